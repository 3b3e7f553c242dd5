"""The transport's part of receipts (`protocol/receipts.py`): avoids head-of-line blocking between replicas.

A *receipt* is a follower's reply that says only that a large message of its leader is still arriving. A *batch*
is the Raft messages that `transport.py` packs and sends together, and a *stream* is a TCP connection.

Two replicas have two streams, and each sends on the one that it has dialled. The opposite direction of a
stream is idle. A receipt shows that a large message blocks our stream to its sender. For a short time, all
messages that need no order then take the *bypass*: the idle direction of the stream that brought the receipt.

An incomplete batch cannot be verified or decrypted, so a receiver never looks into it. It attributes the bytes
to the sender and the term of the last complete batch on the same stream. To make sure that there is one, a
leader announces its first large batch of each term and stream with a heartbeat.

    the stream that the leader dialled      leader -> follower    a large entry, which blocks what follows it
    the stream that the follower dialled    follower -> leader    receipts and other replies
    the same stream, as the bypass          leader -> follower    heartbeats
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from shardkv.raft.protocol.messages import AppendEntries, AppendReply, Envelope, InstallSnapshot, NodeId, Term

BYPASS_SECONDS = 0.5  # A bypass stays in use for this long after a receipt, which spans the gap to the next.


class Bypasses[S]:
    """Decides which messages take a bypass, and which batches are announced. `S` is an inbound stream."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.open: dict[NodeId, tuple[S, float]] = {}  # Each blocked peer's stream, and when its use ends.
        self._announced: dict[NodeId, Term] = {}  # The last term that was announced on each peer's stream.

    def on_batch(self, envelopes: Sequence[Envelope], stream: S) -> None:  # Hot path: runs per batch.
        """Open a bypass if this verified batch contains a receipt."""
        for envelope in envelopes:
            message = envelope.message
            if type(message) is AppendReply and message.is_receipt:
                self.open[envelope.sender] = stream, self._clock() + BYPASS_SECONDS

    def route(self, envelope: Envelope) -> S | None:
        """Return the bypass for this message, or None if it takes the usual stream."""
        stream, until = self.open.get(envelope.to, (None, 0.0))
        if self._clock() >= until:
            self.open.pop(envelope.to, None)
            return None
        match envelope.message:
            case AppendEntries(prev_log_index=prev_index, entries=entries) if prev_index or entries:
                return None  # It would be rejected if it overtook the entries before it.
            case InstallSnapshot():
                return None
            case _:
                return stream

    def announcement(self, envelope: Envelope) -> Envelope | None:
        """Return the heartbeat to send ahead of a large batch that ends with `envelope`, if one is needed."""
        if self._announced.get(envelope.to) == envelope.term:
            return None
        match envelope.message:
            case AppendEntries(leader_commit=committed) | InstallSnapshot(last_index=committed):
                self._announced[envelope.to] = envelope.term
                # With a previous index of 0, the heartbeat matches every log, and commits nothing there.
                heartbeat = AppendEntries(
                    prev_log_index=0, prev_log_term=0, entries=(), leader_commit=committed, read_seq=0
                )
                return replace(envelope, message=heartbeat)
            case _:
                return None  # Only a leader may send a heartbeat.

    def on_new_stream(self, peer: NodeId) -> None:
        """Record that our next message to `peer` is the first on its stream."""
        self._announced.pop(peer, None)
