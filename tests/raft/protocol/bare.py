"""A bare Raft core, for tests that simulate its disk, its clock and all other replicas.

    core = Core()                              # This is replica 1 of 1, 2 and 3.
    core.win()                                 # Replica 2 votes for it.
    core.propose(b"x")
    core.work()                                # Its log is durable, and its messages are sent.
    core.deliver(2, AppendReply(True, 2, 0))   # Replica 2 has stored both entries.
    assert core.commit_index == 2

`tests/sim/raft/cores.py` has whole groups of cores, with a random order of events.
"""

from collections.abc import Iterable, Sequence
from random import Random

from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.membership import Membership, MembershipHistory
from shardkv.raft.protocol.messages import (
    AppendReply,
    Entry,
    Envelope,
    HardState,
    Index,
    Message,
    NodeId,
    RequestVote,
    RequestVoteReply,
    Term,
)
from shardkv.raft.protocol.ready import EMPTY_READY, Options

TICK = 0.05  # The length of a tick, in seconds.


class Core(Raft):
    def __init__(
        self,
        id: NodeId = 1,
        voters: Iterable[NodeId] | Membership = (1, 2, 3),
        entries: Sequence[Entry] = (),
        term: Term = 0,
        voted_for: NodeId = 0,
        state_lost: bool = False,
        **options: object,
    ) -> None:
        """`entries`, `term` and `voted_for` are the durable state. Everything before the first entry is
        compacted.
        """
        first = voters if isinstance(voters, Membership) else Membership(frozenset(voters))
        base = entries[0].index - 1 if entries else 0
        super().__init__(
            id,
            MembershipHistory(base, first, entries),
            Log(base, entries[0].term if base else 0, entries),
            HardState(term, voted_for),
            base,
            Random(id),
            Options(**options),
            state_lost,
        )
        self.sent: list[Envelope] = []  # The messages that `take` has not returned yet.
        self.confirmed_reads: dict[int, Index] = {}  # The read index of each confirmed read request.

    def work(self) -> list[Envelope]:
        """Process all pending work with an instant disk. Returns the messages."""
        messages: list[Envelope] = []
        while True:
            has_work = self.has_work()
            ready = self.ready(self.now)
            assert has_work or ready == EMPTY_READY, (
                "a driver that checks for work first would have missed this Ready"
            )
            messages += ready.messages
            self.confirmed_reads |= dict(ready.reads)
            if ready.write is None:
                self.sent += messages
                return messages
            messages += [promise for promise in ready.write.deferred_messages if promise.to != self.id]
            self.on_write_durable(ready.write)

    def pass_time(self, ticks: int = 1) -> None:
        for _ in range(ticks):
            self.tick(self.now + TICK)
            self.work()

    def take(self, to: NodeId) -> list[Envelope]:
        """Return the messages to replica `to` since the last call."""
        taken = [envelope for envelope in self.sent if envelope.to == to]
        self.sent = [envelope for envelope in self.sent if envelope.to != to]
        return taken

    def deliver(self, sender: NodeId, message: Message, term: Term | None = None) -> None:
        """Deliver a message in this replica's own term, or in `term`."""
        self.step(Envelope(sender, self.id, self.term if term is None else term, message))

    def receive(self, envelopes: Iterable[Envelope]) -> None:
        """Deliver the messages of other cores, and process them."""
        for envelope in envelopes:
            self.step(envelope)
            self.work()

    def acknowledge(self, peer: NodeId, index: Index | None = None, read_seq: int = 0) -> None:
        """Deliver a reply that `peer` has stored all entries up to `index`, or the whole log."""
        last = self.log.last_index if index is None else index
        self.deliver(peer, AppendReply(True, last, read_seq, lease_promised=self.options.lease_seconds > 0))

    def win(self) -> None:
        """Become the leader of the next term, with the vote of replica 2 if others have to vote."""
        while not self.is_leader:
            self.pass_time()
            for envelope in self.take(2):
                if isinstance(envelope.message, RequestVote):
                    self.deliver(2, RequestVoteReply(envelope.message.pre, True), envelope.term)
                    self.work()


def set_progress(peer, **fields):
    """Set fields of a `Progress`, of its health or of its snapshot transfer. An unknown name is an error."""
    for name, value in fields.items():
        # The transfer comes first, so `in_flight` means its stream, and not the window of appends.
        owner = next(part for part in (peer.snapshot, peer.health, peer) if hasattr(part, name))
        setattr(owner, name, value)
