"""What a read frame prefetches, and where it lets other tasks run."""

import asyncio
from itertools import count

import pytest

from shardkv.raft.errors import Busy
from shardkv.server.reads import validation
from shardkv.server.reads.budget import REPLY_BYTES
from shardkv.server.reads.operations import MAX_MULTI_GET_KEYS
from shardkv.server.reads.reader import Reader
from shardkv.storage.prefetch import TRIAL_KEYS, Prefetcher
from shardkv.wire.kv.entries import FOR_TRANSACTION, FOR_WATCH
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import COMPARE, GET, IF_VERSION, PUT, RANGE, SLICE_PAIRS, TTL, Status, pack_range
from shardkv.wire.kv.transactions import NO_LOG_POSITION, Body, pack, pack_as_expected, pack_comparison
from shardkv.wire.kv.versions import fingerprint_of_version, pack_if_version
from shardkv.wire.util.time_slice import SLICE_MS
from tests.server.one_replica import (
    SLOW_READ_SECONDS,
    OneReplica,
    count_yields,
    read_frame,
    read_section,
    sections_in,
)
from tests.sim.environment.virtual_time import in_virtual_time

KEYS = [b"k%04d" % number for number in range(3 * SLICE_PAIRS)]
PAIRS = [(key, b"v") for key in KEYS]


def reader_of(replica, **options):
    return Reader(replica.machine, replica.guard_read, replica.wall_ms, **options)


def gets(keys, keys_per_section=SLICE_PAIRS * 3):
    starts = range(0, len(keys), keys_per_section)
    return read_frame(*(read_section(GET, keys[at : at + keys_per_section]) for at in starts))


def statuses_in(reply):
    return [status for section in sections_in(reply) for status in section.statuses]


def comparison(*expected):
    return pack_comparison(NO_LOG_POSITION, pack(Body(expected)))


# ---- Prefetching


@pytest.mark.parametrize("keys_per_section", [100, len(KEYS)])
@in_virtual_time
async def test_a_frame_prefetches_one_slice_at_a_time_and_never_blocks(keys_per_section):
    replica, loaded_before_each_prefetch = OneReplica(PAIRS), []
    replica.slow_down()
    replica.disk.lateness = lambda: loaded_before_each_prefetch.append(replica.prefetched_keys) or 0.0
    reply = await reader_of(replica).read(gets(KEYS, keys_per_section))
    assert statuses_in(reply) == [Status.OK] * len(KEYS) and not replica.blocking_reads
    assert loaded_before_each_prefetch[:2] == [0, SLICE_PAIRS + MAX_MULTI_GET_KEYS]
    assert len(loaded_before_each_prefetch) == 3


@pytest.mark.parametrize("keys_per_section", [TRIAL_KEYS // 2, len(KEYS)])
@in_virtual_time
async def test_a_long_frame_finds_out_that_the_disk_has_become_slow_before_it_reads(keys_per_section):
    replica = OneReplica(PAIRS)
    replica.disk.seconds = SLOW_READ_SECONDS
    await reader_of(replica).read(gets(KEYS[:500], keys_per_section))
    assert replica.blocking_reads <= 3 and replica.prefetched_keys >= 497


@in_virtual_time
async def test_operations_that_no_longer_fit_into_the_reply_are_not_prefetched():
    replica = OneReplica([(b"large", bytes(REPLY_BYTES)), (b"cold", b"")])
    replica.slow_down()
    replica.engine.get(b"dlarge")
    reply = await reader_of(replica).read(
        read_frame(read_section(GET, [b"large"]), read_section(TTL, [b"cold"]))
    )
    assert statuses_in(reply) == [Status.OK, Status.NOT_ANSWERED] and not replica.prefetched_keys


@in_virtual_time
async def test_a_frame_waits_for_the_disk_only_until_its_deadline():
    replica, clock = OneReplica(PAIRS[:2]), asyncio.get_running_loop().time
    replica.slow_down()
    with pytest.raises(Busy, match="wait too long for the disk"):
        await reader_of(replica).read(gets(KEYS[:2]), deadline=SLOW_READ_SECONDS / 2)
    assert clock() == SLOW_READ_SECONDS / 2


@pytest.mark.parametrize("keys_per_section", [16, SLICE_PAIRS])
@in_virtual_time
async def test_slices_get_shorter_if_the_cache_cannot_hold_one(keys_per_section):
    replica = OneReplica(PAIRS)
    replica.slow_down()
    replica.disk.seconds, replica.disk.cache_keys = 0.001, SLICE_PAIRS // 8
    reply = await reader_of(replica).read(gets(KEYS[:SLICE_PAIRS], keys_per_section))
    assert statuses_in(reply) == [Status.OK] * SLICE_PAIRS and replica.blocking_reads < SLICE_PAIRS // 8


@in_virtual_time
async def test_the_sections_of_a_slice_are_read_without_waiting_for_the_disk_in_between():
    replica, keys = OneReplica(PAIRS[:2]), KEYS[:2]
    replica.slow_down()
    replica.disk.cache_keys = 1
    await reader_of(replica).read(read_frame(read_section(GET, [b"absent"]), read_section(GET, keys)))
    assert replica.prefetched_keys == len(keys)


# ---- Time slices


@in_virtual_time
async def test_on_a_fast_disk_a_slice_of_gets_is_read_at_one_instant_however_long_it_takes():
    replica = OneReplica(PAIRS)
    reader = Reader(replica.machine, replica.guard_read, count(0, SLICE_MS).__next__)
    assert (await count_yields(reader.read(gets(KEYS[:SLICE_PAIRS]))))[1] == 0


@in_virtual_time
async def test_a_frame_keeps_whole_slices_when_the_disk_becomes_fast_again():
    replica = OneReplica(PAIRS)
    replica.slow_down()
    replica.disk.seconds = 0.0  # Every key is cached, but the first slice still counts as prefetched.

    def run_other_tasks():
        replica.engine.prefetcher = Prefetcher()
        replica.work_ms += SLICE_MS

    _, yields = await count_yields(reader_of(replica).read(gets(KEYS)), run_other_tasks)
    assert yields == 2


@pytest.mark.parametrize(
    ("kind", "argument"),
    [(RANGE, pack_range(b"", 1)), (COMPARE, comparison((b"absent", None)))],
    ids=["range", "comparison"],
)
@in_virtual_time
async def test_range_reads_and_comparisons_yield_once_their_shared_time_is_used_up(kind, argument):
    replica, frame = OneReplica(PAIRS[:3]), read_frame(read_section(kind, KEYS[:3], argument))
    reader = reader_of(replica)
    for _ in range(2):  # Each iteration of the event loop has its own time.
        assert (await count_yields(reader.read(frame)))[1] == 0
        replica.work_ms += SLICE_MS
    slow = Reader(replica.machine, replica.guard_read, count(0, SLICE_MS).__next__)
    reply, yields = await count_yields(slow.read(frame))
    assert statuses_in(reply) == [Status.OK] * 3 and yields == 2


# ---- Comparisons


@pytest.mark.parametrize(
    ("level", "is_below_min_level", "status"),
    [(0, True, Status.NOT_YET), (0, False, Status.NO_VERSIONS), (6, True, Status.OK)],
)
@in_virtual_time
async def test_a_comparison_of_versions_is_postponed_only_while_a_group_rises_to_them(
    level, is_below_min_level, status
):
    reader = reader_of(OneReplica(level=level), is_below_min_level=lambda: is_below_min_level)
    of_version, of_value = comparison((b"k", fingerprint_of_version(0))), comparison((b"k", None))
    frame = read_frame(read_section(COMPARE, [b"k"], of_version), read_section(COMPARE, [b"k"], of_value))
    assert statuses_in(await reader.read(frame)) == [status, Status.OK]


@in_virtual_time
async def test_a_conditional_write_in_a_read_frame_is_a_bad_operation_at_any_level():
    frame = read_frame(read_section(IF_VERSION, [b"k"], pack_if_version(0, PUT)))
    assert statuses_in(await reader_of(OneReplica(level=5)).read(frame)) == [Status.BAD_OPERATION]


@pytest.mark.parametrize(("max_bytes", "left"), [(2, [2]), (3, [])])
def test_a_validation_that_has_read_its_limit_leaves_the_other_reads_to_the_next(max_bytes, left, monkeypatch):
    monkeypatch.setattr(validation, "MAX_VALIDATION_BYTES", max_bytes)
    machine = OneReplica(PAIRS[:3]).machine
    _, result, _ = validation.validate_reads(machine, comparison(*PAIRS[:3]), lambda index: None)
    assert result == pack_as_expected((machine.incarnation, machine.applied.index), left)


# ---- Feature levels


@pytest.mark.parametrize(
    ("level", "is_below_min_level", "expected"),
    [(0, True, Status.NOT_YET), (0, False, Status.OK), (Feature.VERSIONS.level, True, Status.OK)],
)
@in_virtual_time
async def test_a_read_of_an_entry_waits_only_while_a_group_rises_to_versions(
    level, is_below_min_level, expected
):
    replica = OneReplica(PAIRS[:1], level=level)
    reader = reader_of(replica, is_below_min_level=lambda: is_below_min_level)
    reply = await reader.read(read_frame(read_section(TTL, KEYS[:1], FOR_TRANSACTION)))
    assert statuses_in(reply) == [expected]


@pytest.mark.parametrize(("level", "expected"), [(13, Status.NOT_YET), (Feature.TOUCHES.level, Status.OK)])
@in_virtual_time
async def test_a_read_for_watch_waits_while_a_group_rises_to_touches(level, expected):
    reader = reader_of(OneReplica(PAIRS[:1], level=level), is_below_min_level=lambda: True)
    reply = await reader.read(read_frame(read_section(TTL, KEYS[:1], FOR_WATCH)))
    assert statuses_in(reply) == [expected]
