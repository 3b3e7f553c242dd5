"""A reply that clerks take for one slice shows one instant, even if its frame has paused on a slow disk."""

from unittest import mock

import pytest

from shardkv.server.reads.reader import Reader
from shardkv.state import commands
from shardkv.state.expiry import MAX_TICK_MS
from shardkv.wire.kv.frames import (
    EXPIRE,
    GET,
    PUT,
    RANGE,
    SLICE_BYTES,
    SLICE_PAIRS,
    TTL,
    Status,
    pack_range,
    unpack_sections,
)
from shardkv.wire.kv.ttl import pack_ttl
from tests.server.one_replica import OneReplica, read_frame, read_section, sections_in
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import entry, write

KEYS = [b"k%04d" % number for number in range(SLICE_PAIRS + 100)]
FEW = KEYS[:100]


async def is_cut_short(sections, command, after=1, value=b"v", has_log=True, before=()):
    """Read on a slow disk, and apply `command` in the first pause after `after` results."""
    replica = OneReplica([(key, value if key == KEYS[0] else b"v") for key in KEYS])
    for earlier in before:
        replica.log(earlier)
    replica.slow_down()
    replica.disk.seconds, replica.disk.cache_keys = 0.002, 2
    log, pause = [], Reader._yield

    async def write_meanwhile(reader, read, deadline):
        finished = sum(len(section.keys) for section in all_sections[: len(read.replies)])
        if not log and finished + len(read.statuses) >= after:
            log.append(entry(replica.machine.applied.index + 1, command))
            replica.log(command)
        await pause(reader, read, deadline)

    def log_after(index):
        return [each for each in log if each.index > index] if has_log else None

    frame = read_frame(*sections)
    all_sections = list(unpack_sections(frame))
    reader = Reader(replica.machine, replica.guard_read, replica.wall_ms, log_after)
    with mock.patch.object(Reader, "_yield", write_meanwhile):
        reply = await reader.read(frame)
    statuses = [status for section in sections_in(reply) for status in section.statuses]
    assert log and statuses[0] == Status.OK
    return Status.NOT_ANSWERED in statuses


def put(key):
    return write(1, PUT, key, b"new")


@pytest.mark.parametrize("kind", [GET, TTL])
@in_virtual_time
async def test_only_a_write_to_a_key_that_was_read_ends_the_reply(kind):
    one, two = [read_section(kind, FEW)], [read_section(kind, FEW[:8]), read_section(kind, FEW[8:])]
    assert await is_cut_short(one, put(FEW[0]))
    assert not await is_cut_short(one, put(FEW[-1]))
    assert await is_cut_short(two, put(FEW[0]), after=9)
    assert await is_cut_short(two, put(FEW[8]), after=9)
    assert not await is_cut_short(two, put(FEW[-1]), after=9)


@in_virtual_time
async def test_the_reply_ends_if_the_log_does_not_show_what_has_changed():
    sections, tick = [read_section(GET, FEW)], commands.tick(MAX_TICK_MS, 100)
    assert await is_cut_short(sections, put(b"other"), has_log=False)
    assert not await is_cut_short(sections, tick)
    expire = write(1, EXPIRE, FEW[0], pack_ttl(MAX_TICK_MS * 3 // 2))
    assert await is_cut_short(sections, tick, before=[expire, tick, tick])


@in_virtual_time
async def test_a_reply_that_clerks_know_to_have_several_slices_goes_on():
    many, few = [read_section(TTL, KEYS)], [read_section(GET, FEW)]
    assert not await is_cut_short(many, put(KEYS[0]), after=SLICE_PAIRS)
    assert await is_cut_short(many, put(KEYS[0]), after=SLICE_PAIRS - 4)
    assert not await is_cut_short(few, put(KEYS[0]), value=bytes(SLICE_BYTES))
    assert await is_cut_short(few, put(KEYS[0]), value=bytes(SLICE_BYTES - 100))
    assert not await is_cut_short([*few, read_section(RANGE, [b"x"], pack_range(b"y", 1))], put(KEYS[0]))
