"""Snapshot streams: a receiver accepts only the newest, never mixes two, and verifies a snapshot before
installing it.
"""

import asyncio

import google_crc32c
import pytest

from shardkv.raft.catch_up.snapshot import (
    VERIFY_REPLY_SECONDS,
    BytesSink,
    BytesSource,
    SnapshotReceiver,
    SnapshotSender,
    SnapshotSink,
    StreamOptions,
)
from shardkv.raft.errors import Stopped
from shardkv.raft.protocol.messages import (
    Entry,
    EntryKind,
    Envelope,
    InstallSnapshot,
    InstallSnapshotReply,
    SnapshotMeta,
)
from shardkv.raft.protocol.ready import Ready
from shardkv.raft.transport import decode_batch, encode_batch
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.raft.group import RaftWorld, in_world

META = SnapshotMeta(9, 3)
FAST = StreamOptions(chunk_bytes=4, reply_timeout_seconds=1.0, attempts=3)


def chunk(stream: int, data: bytes, offset: int, total: int = 12) -> InstallSnapshot:
    return InstallSnapshot(*_of(META), total, offset, data, int(google_crc32c.value(data)), stream)


def _of(meta: SnapshotMeta) -> tuple[int, int]:
    return meta.index, meta.term


class Receiving:
    """A follower's end of a stream. Its state is the last installed data."""

    def __init__(self, proof_seconds: float = 0.0, refuses: bool = False) -> None:
        self.installed = b""
        self.sinks: list[BytesSink] = []
        self._proof_seconds, self._refuses = proof_seconds, refuses
        self.receiver = SnapshotReceiver(lambda index: not self.installed, self._open, self._install)

    def _open(self, meta: SnapshotMeta) -> SnapshotSink:
        outer = self

        class Sink(BytesSink):
            async def finish(self) -> None:
                if outer._refuses:
                    raise ValueError("cannot be opened")
                await asyncio.sleep(outer._proof_seconds)
                await super().finish()

        self.sinks.append(Sink(lambda data: None))
        return self.sinks[-1]

    def _install(self, meta: SnapshotMeta, sink: SnapshotSink) -> None:
        assert isinstance(sink, BytesSink)
        self.installed = sink.data


def test_the_stream_id_survives_encoding() -> None:
    sent = [
        Envelope(1, 2, 5, chunk(2**64 - 1, b"abcd", 0)),
        Envelope(2, 1, 5, InstallSnapshotReply(9, 0, 4, False, 2**63)),
    ]
    assert decode_batch("c", 1, encode_batch("c", 1, "a:1", sent))[1] == sent


@in_virtual_time
async def test_two_streams_of_one_state_are_never_spliced() -> None:
    at = Receiving()
    # An old leader and a new one each send a stream. The old one's delayed chunks arrive in between.
    for term in (5, 6):
        assert await at.receiver.receive(chunk(term * 100, b"%d000" % term, 0), term)
    assert await at.receiver.receive(chunk(500, b"5111", 4), 5) is None, "it learns of the newer term"
    reply = await at.receiver.receive(chunk(600, b"6111", 4), 6)
    assert reply is not None and reply.offset == 8 and reply.stream == 600
    await at.receiver.receive(chunk(600, b"6222", 8), 6)
    assert at.installed == b"600061116222"


@in_virtual_time
async def test_a_stream_that_was_replaced_does_not_come_back() -> None:
    """The leader gave up stream 1 and sends stream 2. Late chunks of stream 1 must not replace it."""
    at = Receiving()
    await at.receiver.receive(chunk(1, b"1000", 0), 5)
    for offset, data in ((0, b"2000"), (4, b"2111"), (8, b"2222")):
        assert await at.receiver.receive(chunk(2, data, offset), 5)
        assert at.installed or await at.receiver.receive(chunk(1, b"1000", 0), 5) is None
    assert at.installed == b"200021112222"
    assert len(at.sinks) == 2


@in_virtual_time
async def test_a_reelected_leader_continues_with_a_newer_term() -> None:
    at = Receiving()
    await at.receiver.receive(chunk(1, b"1000", 0), 5)
    reply = await at.receiver.receive(chunk(1, b"1111", 4), 7)
    assert reply is not None and reply.offset == 0, "the transfer restarts from the beginning"


@in_virtual_time
async def test_a_snapshot_that_cannot_be_opened_is_requested_again() -> None:
    at = Receiving(refuses=True)
    reply = await at.receiver.receive(chunk(1, b"abcd", 0, total=4), 5)
    assert reply is not None and (reply.done, reply.offset) == (False, 0)
    assert at.receiver.rejection_reason == "cannot be opened", "the status shows this reason"
    at._refuses = False
    reply = await at.receiver.receive(chunk(1, b"abcd", 0, total=4), 5)
    assert reply is not None and reply.done and at.installed == b"abcd" and not at.receiver.rejection_reason


@in_virtual_time
async def test_a_snapshot_that_the_log_overtook_during_verification_is_not_installed() -> None:
    """The snapshot would roll the state back, although later entries were applied and acknowledged."""
    at = Receiving(proof_seconds=2 * VERIFY_REPLY_SECONDS)
    wanted = True
    at.receiver = SnapshotReceiver(lambda index: wanted, at._open, at._install)
    reply = await at.receiver.receive(chunk(1, b"abcd", 0, total=4), 5)
    assert reply is not None and not reply.done, "the snapshot is still being verified"
    receiving = asyncio.create_task(at.receiver.receive(chunk(1, b"abcd", 0, total=4), 5))
    await asyncio.sleep(VERIFY_REPLY_SECONDS / 2)
    wanted = False
    reply = await receiving
    while reply is None or not reply.done:
        reply = await at.receiver.receive(chunk(1, b"abcd", 0, total=4), 5)
    assert at.installed == b""


async def converse(at: Receiving, options: StreamOptions = FAST, repeat: int = 1) -> tuple[int, int]:
    """Connect a sender to this receiver, and deliver each message `repeat` times. Returns the sender's result
    and its messages.
    """
    queue: asyncio.Queue[InstallSnapshot] = asyncio.Queue()
    sent = 0

    def send(peer: int, message: InstallSnapshot) -> None:
        nonlocal sent
        sent += 1
        for _ in range(repeat):
            queue.put_nowait(message)

    sender = SnapshotSender(2, BytesSource(META, b"0123456789ab"), send, options, 77)

    async def receive() -> None:
        while True:
            reply = await at.receiver.receive(await queue.get(), 5)
            for _ in range(repeat):
                if reply is not None:
                    sender.on_reply(reply)

    receiving = asyncio.create_task(receive())
    index = await sender.run()
    receiving.cancel()
    return index, sent


@pytest.mark.parametrize("repeat", [1, 3])
@in_virtual_time
async def test_a_sender_waits_while_the_receiver_verifies_the_snapshot(repeat: int) -> None:
    """The sender waits much longer than for a receiver that does not reply."""
    seconds = 30 * VERIFY_REPLY_SECONDS + FAST.attempts * FAST.reply_timeout_seconds
    at = Receiving(proof_seconds=seconds)
    index, sent = await converse(at, repeat=repeat)
    assert (index, at.installed) == (META.index, b"0123456789ab")
    assert len(at.sinks) == 1, "the snapshot was received once"
    assert sent <= 4 + 2 * seconds / FAST.reply_timeout_seconds, (
        "the sender polls at a bounded rate, however many replies are duplicated"
    )


@in_virtual_time
async def test_a_sender_gives_up_a_snapshot_that_is_rejected_repeatedly() -> None:
    at = Receiving(refuses=True)
    assert (await converse(at))[0] == 0
    assert len(at.sinks) == FAST.restarts + 1


@in_virtual_time
async def test_a_reply_to_another_stream_is_ignored() -> None:
    sent: list[InstallSnapshot] = []
    sender = SnapshotSender(2, BytesSource(META, b"0123"), lambda _, c: sent.append(c), FAST, 77)
    for stream in (76, 0):
        sender.on_reply(InstallSnapshotReply(META.index, 0, 4, True, stream))
    assert await sender.run() == 0
    assert {each.stream for each in sent} == {77}


@in_world(3)
async def test_an_error_in_applying_our_own_entries_is_not_blamed_on_the_snapshot(world: RaftWorld) -> None:
    """The replica must stop, and not reject the snapshot as corrupt and keep running."""
    leader = await world.propose("first")
    node = next(node for node in world.ids if node != leader)
    replica = world.replicas[node]
    applied = replica.machine.applied

    def apply(entries: object) -> list[bytes]:
        raise ValueError("a bug of ours")

    replica.machine.apply = apply  # type: ignore[method-assign]
    replica.node._deferred.append(
        Ready((), None, (Entry(applied.index + 1, applied.term, EntryKind.NOOP, b""),))
    )
    with pytest.raises(Stopped):
        replica.node._install(META, BytesSink(lambda data: None))
    assert isinstance(replica.node.fault, ValueError)
