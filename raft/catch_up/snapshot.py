"""Snapshot transfer (InstallSnapshot, §7): the leader streams chunks, and the follower installs the result.

The transfer is stop-and-wait. One chunk is in flight at a time, so a slow disk or network slows the stream down
(backpressure) and nothing piles up. Any message may be lost: the sender retransmits an unanswered chunk, and
the receiver replies with the next offset that it expects. The state machine installs the snapshot atomically,
by a rename.

A sink may keep the files of an interrupted transfer. When the next stream reaches a file that the sink has, the
receiver replies with the offset after that file, and so the sender skips it.

Unlike in the paper, each stream has a random ID, `stream`, because two senders' snapshots of the same state
have different bytes. The receiver accepts one stream at a time, the newest:

    newer term           The stream replaces the current one.
    older term           Its chunks are dropped. The core replies with the newer term, and the sender stops.
    same term, new ID    The leader has restarted the transfer. The stream replaces the current one.
    same term, old ID    Its chunks are dropped. They were delayed, and their sender has ended.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from io import BytesIO
from math import inf
from random import Random
from typing import Any, Protocol

import google_crc32c

from shardkv.raft.protocol.core import Raft
from shardkv.raft.protocol.messages import (
    NO_NODE,
    AppendReply,
    Envelope,
    Index,
    InstallSnapshot,
    InstallSnapshotReply,
    NodeId,
    SnapshotMeta,
    Term,
)
from shardkv.raft.protocol.ready import Ready

log = logging.getLogger(__name__)


class SnapshotSource(Protocol):
    """The state of a state machine at one index. It does not change while it is streamed."""

    meta: SnapshotMeta
    size: int

    async def read(self, offset: int, length: int) -> bytes: ...

    def close(self) -> None: ...


class SnapshotSink(Protocol):
    """A snapshot that is being received. It is not part of the state machine until it is installed."""

    kept_bytes: int  # Earlier transfers have left this much on the disk, which the sink reuses or frees.

    async def write(self, data: bytes) -> None:
        """Store the next bytes. Raises ValueError if they cannot be part of a snapshot."""

    async def skip(self) -> int:
        """Advance over the next bytes if this replica already has them, and return their number."""

    async def finish(self) -> None:
        """Verify the snapshot and make it durable, which may take long. Raises ValueError if it is corrupt."""

    def abort(self) -> None: ...


@dataclass(frozen=True, slots=True)
class StreamOptions:
    """The tuning values of snapshot streams."""

    chunk_bytes: int = 1 << 20  # The maximum size of a chunk.
    reply_timeout_seconds: float = 1.0  # An unanswered chunk is retransmitted after this time.
    # After this many attempts for one chunk the stream fails. A new one starts if it is still needed.
    attempts: int = 10
    # The receiver may request a restart this many times. After that, the snapshot itself is suspect.
    restarts: int = 3


Send = Callable[[NodeId, InstallSnapshot], None]
# The chunk size adapts to the link (`next_chunk_size`). These are its initial value and its minimum.
FIRST_CHUNK_BYTES = 64 << 10
MIN_CHUNK_BYTES = 4 << 10
# Thresholds for a chunk's delay beyond the minimum RTT. Chunks grow below the first, and shrink above the
# second.
GROW_BELOW_SECONDS = 0.15
SHRINK_ABOVE_SECONDS = 0.4
VERIFY_REPLY_SECONDS = 0.3  # The receiver replies after this time, even if it is still verifying the snapshot.
# After this time without a chunk, the receiver aborts its sink. A sender retransmits for only ten seconds.
RECEIVE_TIMEOUT_SECONDS = 30.0
MAX_REPLACED_STREAMS = 16  # The receiver remembers the IDs of this many replaced streams.


def next_chunk_size(size: int, delay: float) -> int:
    """Return the next chunk's size, after a chunk of `size` took `delay` seconds longer than the minimum RTT.

    With a long RTT, small chunks would waste most of the time waiting. On a narrow link, a large chunk would
    delay all other messages.
    """
    if delay < GROW_BELOW_SECONDS:
        return 2 * size
    return (
        max(MIN_CHUNK_BYTES, int(size * SHRINK_ABOVE_SECONDS / delay)) if delay > SHRINK_ABOVE_SECONDS else size
    )


class SnapshotSender:
    """Streams one snapshot to one follower."""

    def __init__(
        self, peer: NodeId, source: SnapshotSource, send: Send, options: StreamOptions, stream: int
    ) -> None:
        self._peer = peer
        self._source = source
        self._send = send
        self._options = options
        self._stream = stream
        self._replies: asyncio.Queue[InstallSnapshotReply] = asyncio.Queue(16)
        self._aborted = False
        self.progress = 0, source.size  # The acknowledged bytes and the total bytes.
        self._waiting: asyncio.Timeout | None = None

    def on_reply(self, reply: InstallSnapshotReply) -> None:
        """Deliver a reply from the follower. If too many are queued, it is dropped, as if it were lost."""
        if reply.stream == self._stream and not self._replies.full():
            self._replies.put_nowait(reply)

    def on_receipt(self) -> None:
        """Restart the reply timeout, because the chunk or a message ahead of it is still arriving."""
        if self._waiting is not None and not self._waiting.expired() and not self._aborted:
            self._waiting.reschedule(asyncio.get_running_loop().time() + self._options.reply_timeout_seconds)

    def abort(self) -> None:
        """End the stream at once, because the follower was removed or is unreachable, or we no longer lead."""
        self._aborted = True
        if self._waiting is not None and not self._waiting.expired():
            self._waiting.reschedule(asyncio.get_running_loop().time())

    async def run(self) -> Index:
        """Send the snapshot. Returns the index that the follower has then, or 0 if the stream failed."""
        if not self._source.meta.index:
            # A restarted leader may have applied nothing yet. No follower accepts such a snapshot.
            log.info("postponing the snapshot for replica %d, because no entry is applied yet", self._peer)
            self._source.close()
            return 0
        offset = 0
        attempts = 0
        restarts = 0
        meta = self._source.meta
        total = self._source.size
        clock = asyncio.get_running_loop().time
        began = sent_at = clock()
        size = FIRST_CHUNK_BYTES
        min_rtt = inf
        log.info("sending the snapshot at entry %d (%d bytes) to replica %d", meta.index, total, self._peer)
        try:
            while attempts < self._options.attempts and not self._aborted:
                size = min(size, self._options.chunk_bytes)
                data = await self._source.read(offset, size)
                crc = int(google_crc32c.value(data))
                chunk = InstallSnapshot(
                    last_index=meta.index,
                    last_term=meta.term,
                    total=total,
                    offset=offset,
                    data=data,
                    crc=crc,
                    stream=self._stream,
                )
                self._send(self._peer, chunk)
                sent_at = sent_at if attempts else clock()
                attempts += 1
                reply = await self._wait_for_reply(offset)
                elapsed = clock() - sent_at
                if reply is None:
                    size = next_chunk_size(size, elapsed)
                    continue
                min_rtt = min(min_rtt, elapsed)
                size = next_chunk_size(size, elapsed - min_rtt)
                if reply.done:
                    elapsed = clock() - began
                    log.info(
                        "replica %d has the snapshot at entry %d after %.1f s", self._peer, meta.index, elapsed
                    )
                    return meta.index
                attempts = 0
                if reply.offset < offset:
                    restarts += 1
                    if restarts > self._options.restarts:
                        log.warning(
                            "replica %d keeps refusing the snapshot at entry %d: see its log",
                            self._peer,
                            meta.index,
                        )
                        return 0  # The next stream uses a new snapshot.
                offset = min(reply.offset, total)
                self.progress = offset, total
            return 0
        finally:
            self._source.close()

    async def _wait_for_reply(self, offset: int) -> InstallSnapshotReply | None:
        """Wait for the follower's reply to the chunk at `offset`. Returns None on a timeout.

        Replies to other chunks are ignored. Otherwise each message that the network duplicates would trigger
        another chunk, and that chunk another reply.
        """
        verifying_reply: InstallSnapshotReply | None = None
        try:
            async with asyncio.timeout(self._options.reply_timeout_seconds) as self._waiting:
                while True:
                    reply = await self._replies.get()
                    if reply.done or (reply.chunk_offset == offset and reply.offset != offset):
                        return reply
                    if reply.chunk_offset == offset == self._source.size:
                        # The follower has all bytes and is verifying them. Poll again later.
                        verifying_reply = reply
        except TimeoutError:
            return verifying_reply
        finally:
            self._waiting = None


class _IncomingSnapshot:
    """A snapshot being received. It owns the data until the state machine takes it over."""

    def __init__(self, chunk: InstallSnapshot, sink: SnapshotSink) -> None:
        self.meta = SnapshotMeta(chunk.last_index, chunk.last_term)
        self.sink = sink
        self.offset = 0
        self.total = chunk.total
        self._verifying: asyncio.Task[None] | None = None

    async def add_chunk(self, chunk: InstallSnapshot) -> bool:
        """Store the chunk, and return whether the snapshot is complete and verified.

        Raises ValueError if the snapshot is corrupt.
        """
        if self._verifying is None:
            if chunk.offset == self.offset and google_crc32c.value(chunk.data) == chunk.crc:
                await self.sink.write(chunk.data)
                self.offset += len(chunk.data) + await self.sink.skip()
            if self.offset < chunk.total:
                return False
            self._verifying = asyncio.get_running_loop().create_task(self.sink.finish())
        # Keep replying during the verification, or the sender would time out.
        await asyncio.wait({self._verifying}, timeout=VERIFY_REPLY_SECONDS)
        if not self._verifying.done():
            return False
        self._verifying.result()
        return True

    def abort(self) -> None:
        """End the transfer. The sink frees everything that another transfer cannot reuse."""
        if self._verifying is not None:
            self._verifying.cancel()
            self._verifying.add_done_callback(_discard_result)
        self.sink.abort()


class SnapshotReceiver:
    """Receives one snapshot at a time, and passes it on to be installed when it is complete and verified."""

    def __init__(
        self,
        is_needed: Callable[[Index], bool],
        open_sink: Callable[[SnapshotMeta], SnapshotSink],
        install: Callable[[SnapshotMeta, SnapshotSink], None],
        lacks_space: Callable[[int], str] = lambda size: "",
    ) -> None:
        """`install` cannot reject a snapshot, which the sink has verified. An error there is our own fault.

        `lacks_space` returns the reason why a number of bytes does not fit on the disk, or "" if it fits.
        """
        self._is_needed = is_needed
        self._open_sink = open_sink
        self._install = install
        self._lacks_space = lacks_space
        self._term: Term = 0
        self._stream = 0
        self._replaced: deque[int] = deque(maxlen=MAX_REPLACED_STREAMS)
        self._incoming: _IncomingSnapshot | None = None
        # The reason why the last snapshot was rejected. It is cleared when one is installed.
        self.rejection_reason = ""

    @property
    def received(self) -> tuple[int, int] | None:
        """The received and the total bytes of the incoming snapshot, or None if there is none."""
        return (self._incoming.offset, self._incoming.total) if self._incoming is not None else None

    async def receive(self, chunk: InstallSnapshot, term: Term) -> InstallSnapshotReply | None:
        """Process a chunk from the leader of `term`, and return any reply. Raises OSError if our disk fails."""
        meta = SnapshotMeta(chunk.last_index, chunk.last_term)

        def reply(offset: int, done: bool = False) -> InstallSnapshotReply:
            return InstallSnapshotReply(meta.index, chunk.offset, offset, done, chunk.stream)

        if not self._is_needed(meta.index):
            # The snapshot is stale, a duplicate, or overtaken by the log. Never roll the state back.
            if chunk.stream == self._stream:
                self.abort()
            return reply(0, done=True)
        if not self._is_newest(chunk.stream, term):
            return None
        try:
            incoming = self._incoming_for(meta, chunk)
            if not await incoming.add_chunk(chunk):
                return reply(incoming.offset)
        except ValueError as error:
            if not self.rejection_reason:  # Log this only once. `admin status` shows it too.
                log.warning("refused the snapshot at entry %d: %s; requesting it again", meta.index, error)
            self.rejection_reason = str(error)
            self.abort()
            return reply(0)
        if not self._is_needed(meta.index):  # The log has caught up during the verification.
            self.abort()
            return reply(chunk.total, done=True)
        self._install(meta, incoming.sink)
        log.info("installed the snapshot at entry %d (%d bytes)", meta.index, chunk.total)
        self._incoming = None
        self.rejection_reason = ""
        return reply(chunk.total, done=True)

    def _incoming_for(self, meta: SnapshotMeta, chunk: InstallSnapshot) -> _IncomingSnapshot:
        """Return the snapshot to which the chunk belongs. Raises ValueError if a new one does not fit."""
        if self._incoming is None or self._incoming.meta != meta:
            self.abort()
            self._incoming = _IncomingSnapshot(chunk, self._open_sink(meta))
            missing_bytes = chunk.total - self._incoming.sink.kept_bytes
            reason = self._lacks_space(missing_bytes)
            if reason:
                raise ValueError(reason)
        return self._incoming

    def _is_newest(self, stream: int, term: Term) -> bool:
        """Whether to accept chunks of this stream. A new stream replaces the current one."""
        if (term, stream) == (self._term, self._stream):
            return True
        if term < self._term or (term == self._term and stream in self._replaced):
            return False
        self.abort()
        self._replaced.append(self._stream)
        self._term = term
        self._stream = stream
        return True

    def abort(self) -> None:
        """End the incoming transfer, if there is one."""
        incoming, self._incoming = self._incoming, None
        if incoming is not None:
            incoming.abort()


def _discard_result(verifying: asyncio.Task[None]) -> None:
    """Ignore the result of verifying a snapshot that is no longer needed."""
    if not verifying.cancelled():
        verifying.exception()


class BytesSource:
    """A snapshot in memory."""

    def __init__(self, meta: SnapshotMeta, data: bytes) -> None:
        self.meta = meta
        self._data = data
        self.size = len(data)

    async def read(self, offset: int, length: int) -> bytes:
        return self._data[offset : offset + length]

    def close(self) -> None:
        self._data = b""


class BytesSink:
    """Collects a snapshot in memory. `check` verifies it."""

    kept_bytes = 0

    def __init__(self, check: Callable[[bytes], object]) -> None:
        self._check = check
        self._buffer = BytesIO()
        self.data = b""

    async def write(self, data: bytes) -> None:
        self._buffer.write(data)

    async def skip(self) -> int:
        return 0

    async def finish(self) -> None:
        self.data = self._buffer.getvalue()  # This takes over the buffer without a copy.
        self._check(self.data)

    def abort(self) -> None:
        self._buffer = BytesIO()


@dataclass(eq=False)
class SnapshotStreams:
    """Connects one replica's streams to its core: at most one sender for each peer, and one receiver."""

    core: Raft
    call_core: Callable[..., object]  # Every event for the core goes through this (`Node._call_core`).
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    send: Callable[[Sequence[Envelope]], None]
    open_snapshot: Callable[[], Coroutine[Any, Any, SnapshotSource]]
    receiver: SnapshotReceiver
    base_is_durable: asyncio.Event  # Installing a snapshot clears this until the WAL has the new base.
    options: StreamOptions
    rng: Random  # This generates the IDs of streams.

    def __post_init__(self) -> None:
        self.senders: dict[NodeId, SnapshotSender] = {}
        self._opening: set[NodeId] = set()  # A snapshot is being opened for these peers.
        self._chunks: asyncio.Queue[Envelope] = asyncio.Queue(16)  # These chunks wait for the receiver.
        self.receiving_from: NodeId = NO_NODE  # The sender of the newest snapshot chunk.

    def progress(self, peer: NodeId) -> tuple[int, int] | None:
        """The acknowledged and the total bytes of the snapshot for `peer`, or None if none is being sent."""
        return self.senders[peer].progress if peer in self.senders else None

    def abort_sending(self, peer: NodeId) -> None:
        if peer in self.senders:
            self.senders[peer].abort()

    def process(self, ready: Ready) -> None:
        """Start and stop streams as the core requires, and pass its snapshot messages to them."""
        if self.senders:
            # A stream ends when its receiver is removed, and all streams end with our leadership.
            members = self.core.membership.members() if self.core.is_leader else ()
            for peer in sorted(self.senders.keys() - members):
                self.senders[peer].abort()
        for peer in ready.snapshots_needed:
            if peer not in self.senders and peer not in self._opening:
                self.spawn(self._send_snapshot(peer))
        for envelope in ready.snapshot_messages:
            self._handle_message(envelope)

    def _handle_message(self, envelope: Envelope) -> None:
        match envelope.message:
            case InstallSnapshotReply() as reply:
                if envelope.sender in self.senders:
                    self.senders[envelope.sender].on_reply(reply)
            case AppendReply(is_receipt=True):
                if envelope.sender in self.senders:
                    self.senders[envelope.sender].on_receipt()
            case InstallSnapshot():
                self.receiving_from = envelope.sender
                # If the queue is full, drop the chunk. The sender will retransmit it.
                if not self._chunks.full():
                    self._chunks.put_nowait(envelope)
            case _:
                raise AssertionError(f"not a message about snapshots: {envelope}")

    async def _send_snapshot(self, peer: NodeId) -> None:
        def send(to: NodeId, chunk: InstallSnapshot) -> None:
            if self.core.is_leader:
                self.send([Envelope(self.core.id, to, self.core.term, chunk)])

        self._opening.add(peer)
        try:
            source = await self.open_snapshot()  # This may take seconds.
            self.call_core(self.core.snapshot_opened, peer, source.meta.index)
        finally:
            self._opening.discard(peer)
        stream = self.rng.getrandbits(64)
        self.senders[peer] = SnapshotSender(peer, source, send, self.options, stream)
        try:
            index = await self.senders[peer].run()
        finally:
            self.senders.pop(peer, None)
        self.call_core(self.core.report_snapshot, peer, index)

    async def receive_forever(self) -> None:
        while True:
            # A stream whose sender has fallen silent is abandoned. Without a stream, there is no timeout.
            is_receiving = self.receiver.received is not None
            try:
                async with asyncio.timeout(RECEIVE_TIMEOUT_SECONDS if is_receiving else None):
                    envelope = await self._chunks.get()
            except TimeoutError:
                self.receiver.abort()
                continue
            assert isinstance(envelope.message, InstallSnapshot)
            reply = await self.receiver.receive(envelope.message, envelope.term)
            if reply is not None and reply.done:
                # On this reply the leader counts us as having all entries up to the snapshot, so that must be
                # durable.
                await self.base_is_durable.wait()
                if self.core.log.durable_index < reply.last_index:
                    # The log has overtaken the snapshot, but is not durable yet. The leader will retransmit the
                    # chunk.
                    continue
            if reply is not None:
                self.call_core(self.core.reply_to_chunk, envelope.sender, envelope.term, reply)
