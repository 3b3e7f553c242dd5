"""Tests the sender and the receiver of a snapshot chunk by chunk, in virtual time and without a node."""

import asyncio
import gc
from dataclasses import replace
from random import Random
from unittest import mock

import google_crc32c
import pytest

from shardkv.raft.catch_up.snapshot import (
    FIRST_CHUNK_BYTES,
    GROW_BELOW_SECONDS,
    MIN_CHUNK_BYTES,
    SHRINK_ABOVE_SECONDS,
    VERIFY_REPLY_SECONDS,
    BytesSink,
    BytesSource,
    SnapshotReceiver,
    SnapshotSender,
    SnapshotStreams,
    StreamOptions,
    next_chunk_size,
)
from shardkv.raft.protocol.messages import Envelope, InstallSnapshot, InstallSnapshotReply, SnapshotMeta
from shardkv.raft.protocol.ready import EMPTY_READY
from shardkv.wire.util.tasks import cancel_and_wait
from tests.raft.protocol import roles
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time

META = SnapshotMeta(9, 2)
DATA = b"aaaabbbbcccc"
STREAM = 77
TERM = 3
OPTIONS = StreamOptions(chunk_bytes=4, reply_timeout_seconds=1.0, attempts=3, restarts=2)


def chunk(offset, stream=STREAM):
    data = DATA[offset : offset + OPTIONS.chunk_bytes]
    return InstallSnapshot(META.index, META.term, len(DATA), offset, data, google_crc32c.value(data), stream)


def reply(chunk_offset, next_offset, done=False, stream=STREAM):
    return InstallSnapshotReply(META.index, chunk_offset, next_offset, done, stream)


# ---- The sender


class RunningSender(SnapshotSender):
    """A sender that runs as `task`, and puts its chunks into the queue `sent`."""

    def __init__(self, data=DATA, options=OPTIONS):
        self.source = BytesSource(META, data)
        self.sent = asyncio.Queue()
        super().__init__(2, self.source, lambda peer, chunk: self.sent.put_nowait(chunk), options, STREAM)
        self.task = asyncio.create_task(self.run())

    async def expect(self, offset, at_seconds=0):
        assert await self.sent.get() == chunk(offset)
        assert world_time() == at_seconds

    async def expect_end(self, index, at_seconds=0):
        assert await self.task == index
        assert world_time() == at_seconds
        assert self.sent.empty()
        assert await self.source.read(0, 1) == b"", "the snapshot is released"


@in_virtual_time
async def test_the_sender_continues_at_the_requested_offset_and_reports_its_progress():
    sender = RunningSender()
    await sender.expect(0)
    sender.on_reply(reply(0, 8))
    await sender.expect(8)
    assert sender.progress == (8, 12)
    sender.on_reply(reply(4, 0, done=True))  # This counts whichever chunk it replies to.
    await sender.expect_end(META.index)


@pytest.mark.parametrize(
    "ignored",
    [reply(0, 4, done=True, stream=STREAM + 1), reply(4, 8), reply(0, 0)],
    ids=["another stream", "another chunk", "no progress"],
)
@in_virtual_time
async def test_a_stream_fails_after_its_attempts_however_many_useless_replies_arrive(ignored):
    sender = RunningSender()
    for attempt in range(OPTIONS.attempts):
        await sender.expect(0, at_seconds=attempt)
        for _ in range(100):
            sender.on_reply(ignored)
    await sender.expect_end(0, at_seconds=OPTIONS.attempts)


@in_virtual_time
async def test_the_sender_polls_for_as_long_as_the_follower_verifies():
    sender = RunningSender()
    await sender.expect(0)
    sender.on_reply(reply(0, 99))
    for second in range(10):
        await sender.expect(12, at_seconds=second)
        sender.on_reply(reply(12, 12))
    sender.on_reply(reply(12, 12, done=True))
    await sender.expect_end(META.index, at_seconds=9)


@in_virtual_time
async def test_a_stream_fails_if_the_follower_requests_too_many_restarts():
    sender = RunningSender()
    for _ in range(1 + OPTIONS.restarts):
        await sender.expect(0)
        sender.on_reply(reply(0, 4))
        await sender.expect(4)
        sender.on_reply(reply(4, 0))
    await sender.expect_end(0)


@in_virtual_time
async def test_a_receipt_postpones_a_retransmission_but_not_an_abort():
    sender = RunningSender()
    await sender.expect(0)
    await asyncio.sleep(0.5)
    sender.on_receipt()
    await sender.expect(0, at_seconds=1.5)
    sender.abort()
    sender.on_receipt()
    await sender.expect_end(0, at_seconds=1.5)


@in_virtual_time
async def test_a_stream_that_is_aborted_before_it_begins_sends_nothing():
    sender = RunningSender()
    sender.on_receipt()
    sender.abort()
    await sender.expect_end(0)


@in_virtual_time
async def test_a_receipt_and_an_abort_may_arrive_after_the_end():
    sender = RunningSender()
    await sender.expect(0)
    sender.on_reply(reply(0, 0, done=True))
    await sender.expect_end(META.index)
    sender.on_receipt()
    sender.abort()


@in_virtual_time
async def test_a_receipt_and_an_abort_may_arrive_just_as_the_timeout_expires(caplog):
    sender = RunningSender()
    await sender.expect(0)
    for event in (sender.on_receipt, sender.abort):
        asyncio.get_running_loop().call_later(OPTIONS.reply_timeout_seconds, event)
    await sender.expect_end(0, at_seconds=1)
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.parametrize(
    ("delay", "size"),
    [
        (0.99 * GROW_BELOW_SECONDS, 200_000),
        (GROW_BELOW_SECONDS, 100_000),
        (SHRINK_ABOVE_SECONDS, 100_000),
        (2 * SHRINK_ABOVE_SECONDS, 50_000),
        (1000.0, MIN_CHUNK_BYTES),
    ],
)
def test_the_size_of_a_chunk_follows_the_delay_of_the_previous_one(delay, size):
    assert next_chunk_size(100_000, delay) == size


@in_virtual_time
async def test_chunks_grow_despite_a_long_rtt_and_shrink_after_a_delay_or_a_timeout():
    sender = RunningSender(bytes(16 * FIRST_CHUNK_BYTES), StreamOptions(reply_timeout_seconds=1.6))
    sizes = []
    for reply_seconds in (0.5, 0.5, 1.3, None, None, None):
        sent = await sender.sent.get()
        sizes.append(len(sent.data) / FIRST_CHUNK_BYTES)
        if reply_seconds is not None:
            await asyncio.sleep(reply_seconds)
            sender.on_reply(reply(sent.offset, sent.offset + len(sent.data)))
    assert sizes == pytest.approx([1, 2, 4, 2, 1 / 2, 1 / 16], rel=0.01)


# ---- The receiver


class SlowSink(BytesSink):
    """A sink whose verification takes `verify_seconds`, and then raises `error`, if there is one."""

    def __init__(self):
        super().__init__(check=self.verify)
        self.verify_seconds = 0.0
        self.error = ""
        self.events = []

    def verify(self, data):
        if self.error:
            raise ValueError(self.error)
        self.events.append("verified")

    async def finish(self):
        await asyncio.sleep(self.verify_seconds)
        await super().finish()

    def abort(self):
        super().abort()
        self.events.append("aborted")


class Follower(SnapshotReceiver):
    """A receiver that remembers its sinks and what it has installed."""

    def __init__(self, **options):
        self.commit_index = 0
        self.sinks = []
        self.installed = []
        super().__init__(lambda index: index > self.commit_index, self.open_sink, self.install, **options)

    def open_sink(self, meta):
        self.sinks.append(SlowSink())
        return self.sinks[-1]

    def install(self, meta, sink):
        self.installed.append((meta, sink.data))

    async def receive_all_but_the_last_chunk(self):
        """Returns the sink."""
        for offset in (0, 4):
            assert await self.receive(chunk(offset), TERM) == reply(offset, offset + 4)
        return self.sinks[-1]


@pytest.mark.parametrize(
    "ignored",
    [chunk(4), replace(chunk(8), offset=9), replace(chunk(8), data=b"cccd")],
    ids=["old", "ahead", "corrupt"],
)
@in_virtual_time
async def test_only_the_intact_next_chunk_becomes_part_of_the_snapshot(ignored):
    follower = Follower()
    sink = await follower.receive_all_but_the_last_chunk()
    assert await follower.receive(ignored, TERM) == reply(ignored.offset, 8)
    assert follower.received == (8, 12)
    assert await follower.receive(chunk(8), TERM) == reply(8, 12, done=True)
    assert follower.installed == [(META, DATA)]
    assert follower.received is None
    follower.abort()
    assert sink.events == ["verified"], "the sink belongs to the state machine now"


@pytest.mark.parametrize(
    ("other", "term", "replaces"),
    [
        (chunk(0, STREAM + 1), TERM - 1, False),
        (chunk(0, STREAM - 1), TERM, False),
        (chunk(0, STREAM + 1), TERM, True),
        (chunk(0, STREAM - 1), TERM + 1, True),
        (replace(chunk(0), last_index=10), TERM, True),
    ],
    ids=["older term", "replaced stream", "new stream", "newer term", "another snapshot"],
)
@in_virtual_time
async def test_only_a_newer_stream_replaces_the_current_one(other, term, replaces):
    follower = Follower()
    await follower.receive(chunk(0, STREAM - 1), TERM)
    sink = await follower.receive_all_but_the_last_chunk()
    assert (await follower.receive(other, term) is not None) == replaces
    assert follower.received == ((4, 12) if replaces else (8, 12))
    assert sink.events == (["aborted"] if replaces else [])


@pytest.mark.parametrize(("stream", "events"), [(STREAM, ["aborted"]), (STREAM - 1, [])])
@in_virtual_time
async def test_a_chunk_that_is_not_needed_ends_only_its_own_stream(stream, events):
    follower = Follower()
    sink = await follower.receive_all_but_the_last_chunk()
    follower.commit_index = META.index
    assert await follower.receive(chunk(8, stream), TERM) == reply(8, 0, done=True, stream=stream)
    assert sink.events == events


@in_virtual_time
async def test_the_receiver_keeps_replying_during_a_long_verification():
    follower = Follower()
    sink = await follower.receive_all_but_the_last_chunk()
    sink.verify_seconds = 2.5 * VERIFY_REPLY_SECONDS
    assert await follower.receive(chunk(8), TERM) == reply(8, 12)
    assert await follower.receive(chunk(12), TERM) == reply(12, 12)
    assert await follower.receive(chunk(12), TERM) == reply(12, 12, done=True)
    assert sink.events == ["verified"]


@in_virtual_time
async def test_a_snapshot_that_the_log_overtakes_during_its_verification_is_discarded():
    follower = Follower()
    sink = await follower.receive_all_but_the_last_chunk()
    sink.verify_seconds = VERIFY_REPLY_SECONDS / 2
    receiving = asyncio.create_task(follower.receive(chunk(8), TERM))
    await asyncio.sleep(sink.verify_seconds / 2)
    follower.commit_index = META.index
    assert await receiving == reply(8, 12, done=True)
    assert follower.installed == []
    assert sink.events == ["verified", "aborted"]


@pytest.mark.parametrize("fails_when_cancelled", [False, True])
@in_virtual_time
async def test_an_abort_ends_the_verification_and_ignores_its_outcome(fails_when_cancelled, caplog):
    async def verify_forever():
        try:
            await asyncio.Event().wait()
        finally:
            sink.events.append("cancelled")
            if fails_when_cancelled:
                raise OSError("the files are gone")

    follower = Follower()
    sink = await follower.receive_all_but_the_last_chunk()
    sink.finish = verify_forever
    await follower.receive(chunk(8), TERM)
    follower.abort()
    await asyncio.sleep(1)
    assert sink.events == ["aborted", "cancelled"]
    gc.collect()  # asyncio logs an unretrieved exception when its task is freed.
    assert not caplog.records


@in_virtual_time
async def test_a_corrupt_snapshot_is_requested_again_and_reported_until_one_is_installed(caplog):
    follower = Follower()
    for reason in ("first reason", "second reason"):
        sink = await follower.receive_all_but_the_last_chunk()
        sink.error = reason
        assert await follower.receive(chunk(8), TERM) == reply(8, 0)
        assert follower.rejection_reason == reason
        assert sink.events == ["aborted"]
    (line,) = caplog.messages
    assert "first reason" in line
    await follower.receive_all_but_the_last_chunk()
    await follower.receive(chunk(8), TERM)
    assert follower.installed == [(META, DATA)]
    assert follower.rejection_reason == ""


@pytest.mark.parametrize(("kept_bytes", "next_offset", "reason"), [(1, 0, "no space"), (2, 4, "")])
@in_virtual_time
async def test_a_snapshot_needs_space_only_for_what_is_not_kept(kept_bytes, next_offset, reason, monkeypatch):
    monkeypatch.setattr(SlowSink, "kept_bytes", kept_bytes)
    follower = Follower(lacks_space=lambda size: "no space" if size > 10 else "")
    assert await follower.receive(chunk(0), TERM) == reply(0, next_offset)
    assert follower.rejection_reason == reason


# ---- The streams of one replica


class BareStreams(SnapshotStreams):
    """The streams of a bare core. They record what they send and what they report to the core."""

    def __init__(self, core):
        self.sent, self.events, self.tasks = [], [], []
        super().__init__(
            core,
            call_core=lambda event, *arguments: self.events.append((event.__name__, *arguments)),
            spawn=lambda work: self.tasks.append(asyncio.create_task(work)),
            send=self.sent.extend,
            open_snapshot=mock.AsyncMock(return_value=BytesSource(META, DATA)),
            receiver=SnapshotReceiver(core.needs_snapshot, lambda meta: BytesSink(len), mock.Mock()),
            base_is_durable=asyncio.Event(),
            options=OPTIONS,
            rng=Random(1),
        )

    async def handle(self, **work):
        self.process(replace(EMPTY_READY, **work))
        await asyncio.sleep(0.01)


@in_virtual_time
async def test_a_peer_gets_one_stream_whose_beginning_and_end_are_reported_to_the_core():
    streams = BareStreams(roles.leader())
    for _ in range(2):
        await streams.handle(snapshots_needed=[2])
    [envelope] = streams.sent
    assert (envelope.to, streams.progress(2)) == (2, (0, len(DATA)))
    done = reply(0, len(DATA), done=True, stream=envelope.message.stream)
    await streams.handle(snapshot_messages=[Envelope(2, 1, envelope.term, done)])
    assert streams.events == [("snapshot_opened", 2, META.index), ("report_snapshot", 2, META.index)]
    assert streams.progress(2) is None


@in_virtual_time
async def test_the_last_chunk_is_acknowledged_only_when_the_new_base_is_durable():
    streams = BareStreams(roles.follower(entries=roles.commands(*META.index * [1])))
    streams.spawn(streams.receive_forever())
    await streams.handle(snapshot_messages=[Envelope(2, 1, TERM, chunk(offset)) for offset in (0, 4, 8)])
    assert [event[-1] for event in streams.events] == [reply(0, 4), reply(4, 8)]
    streams.base_is_durable.set()
    await streams.handle()
    assert streams.events[2:] == [("reply_to_chunk", 2, TERM, reply(8, len(DATA), done=True))]
    await cancel_and_wait(*streams.tasks)
