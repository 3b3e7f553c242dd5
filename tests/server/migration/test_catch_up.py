"""When the source of a migration begins and stops to slow the shard's writers."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration.catch_up import CatchUp, CatchUpMeter
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.state.codec import cursor_to_pb
from shardkv.state.ownership import JOURNAL, Cursor, ShardDescriptor, State
from shardkv.wire.kv import frames
from tests.sim.environment.virtual_time import in_virtual_time


@pytest.mark.parametrize(
    ("added", "is_outrun"),
    [
        pytest.param([90] * 10, False, id="the journal shrinks"),
        pytest.param([91] * 3, True, id="it hardly shrinks"),
        pytest.param([1000] * 2, False, id="too few periods"),
        pytest.param([50, 170, 50, 50], False, id="a burst"),
        pytest.param([0] * 100 + [100] * 3, True, id="earlier progress does not count"),
        pytest.param([100] * 3 + [0] * 100, True, id="it stays so while the writers are slowed"),
    ],
)
def test_writers_outrun_a_copy_of_100_items_per_second(added, is_outrun):
    length = 10**6
    catch_up = CatchUp(0, length, 0.0, DEFAULT_OPTIONS)
    for second, items in enumerate(added, 1):
        length += items
        catch_up.record_pull(100 * second, length, 1, second)
    assert catch_up.is_outrun == is_outrun


def test_the_rate_of_a_copy_is_smoothed_over_its_periods():
    catch_up, rates = CatchUp(0, 0, 0.0, DEFAULT_OPTIONS), []
    for now, cost in (0, 600), (0.5, 400), (1, 4000), (3, 0):
        catch_up.record_pull(0, 0, cost, now)
        rates.append(catch_up.bytes_per_second)
    assert rates == [0, 0, 1000, 1500]


class OutrunTarget:
    """Pulls from a journal that grows twice as fast."""

    def __init__(self):
        self.meter, self.position = CatchUpMeter(None, None, DEFAULT_OPTIONS), 0
        self.descriptor = ShardDescriptor(1, State.LENDING, epoch=2, journal_length=100)

    def pull(self, step=10, attempt=0):
        self.position += step
        self.descriptor.journal_length += 2 * step
        request = pb.PullRequest(shard=1, epoch=2, attempt=attempt)
        getattr(request, "from").CopyFrom(cursor_to_pb(Cursor(JOURNAL, b"", self.position)))
        reply = pb.PullReply(next=cursor_to_pb(Cursor(JOURNAL, b"", self.position + step)))
        self.meter.record_pull(self.descriptor, request, reply)

    async def keep_pulling(self, gap, pulls, step=10):
        for _ in range(pulls):
            await asyncio.sleep(gap)
            self.pull(step)


@pytest.mark.parametrize(("gap", "stall_seconds"), [(0.3, 1), (12, 24), (40, 60)])
@in_virtual_time
async def test_writers_are_slowed_until_the_target_pauses_for_longer_than_usual(gap, stall_seconds):
    target = OutrunTarget()
    await target.keep_pulling(1000, 2)  # One stall does not count as usual.
    await target.keep_pulling(gap, 15)
    bucket, _ = target.meter.slowed[1]
    await asyncio.sleep(stall_seconds - 0.1)
    assert target.meter.slowed
    await asyncio.sleep(0.2)
    assert not target.meter.slowed and bucket.lifted.is_set()
    target.pull()
    assert not target.meter.slowed, "a new catch-up begins"


@pytest.mark.parametrize("has_everything", [False, True])
@in_virtual_time
async def test_a_repeated_pull_is_progress_only_at_the_end_of_the_journal(has_everything):
    target = OutrunTarget()
    await target.keep_pulling(0.3, 15)
    if has_everything:
        target.descriptor.journal_length = target.position
    await target.keep_pulling(0.3, 5, step=0)
    assert bool(target.meter.slowed) == has_everything


@pytest.mark.parametrize("event", ["a new attempt", "the replica stops"])
@in_virtual_time
async def test_the_limit_ends_with_its_attempt(event):
    target = OutrunTarget()
    await target.keep_pulling(0.3, 15)
    assert target.meter.slowed
    target.pull(attempt=1) if event == "a new attempt" else target.meter.stop()
    assert not target.meter.slowed


@in_virtual_time
async def test_only_a_frame_for_a_slowed_shard_leaves_the_fast_path():
    def frame_for(*shards):
        sections = [frames.pack_section(shard, bytes(16), 0, b"\1", [1], [b"k"], [b"v"]) for shard in shards]
        return frames.pack_frame(frames.WRITE, 0, 0, sections)

    target = OutrunTarget()
    await target.keep_pulling(0.3, 15)
    candidates = [frame_for(2, 1), frame_for(2, 3), frame_for(2, 1)[:60]]
    assert [target.meter.may_slow(frame) for frame in candidates] == [True, False, False]


def test_a_reply_marks_only_the_served_sections_of_slowed_shards():
    served = frames.pack_results(bytes(2), [b"a", b"bc"])
    rejected = frames.pack_section_rejection(frames.SectionStatus.WRONG_GROUP, 2, ["g2:1"])
    reply = frames.with_slowed_sections(frames.pack_reply(7, [rejected, served, served]), [True, True, False])
    clock_ms, sections = frames.unpack_reply(frames.with_base_latency(reply, 0.25))
    assert [section.addresses for section in sections] == [("g2:1",), ("slowed",), ()]
    assert [section.values for section in sections] == [[], [b"a", b"bc"], [b"a", b"bc"]]
    assert (clock_ms, frames.base_latency_of(sections)) == (7, 0.25)


@pytest.mark.parametrize("seconds", [0.0, 1.25])
def test_a_slowed_section_carries_the_hold_that_is_left_to_the_clerk(seconds):
    reply = frames.pack_reply(7, [frames.pack_results(bytes(1), [b"a"])])
    _, (section,) = frames.unpack_reply(frames.with_slowed_sections(reply, [True], seconds))
    assert (frames.hold_seconds_of(section), section.values) == (seconds, [b"a"])
