"""Entries that are read with one multi-get are those that are read one by one."""

from random import Random
from unittest import mock

import pytest

from shardkv.server.reads.operations import ReadOperations
from shardkv.server.reads.reader import Reader
from shardkv.state import commands
from shardkv.wire.kv.entries import FOR_BOTH, FOR_READ
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import HOLD, PUT, TTL, WITH_TTL
from shardkv.wire.kv.ttl import TAKES_OVER, pack_hold, pack_with_ttl
from tests.server.one_replica import OneReplica, read_frame, read_section, sections_in
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.logged_writes import frame

PLAIN = [(PUT, b"empty", b""), (PUT, b"plain", b"1")]
EXPIRING = [
    (WITH_TTL, b"ttl", pack_with_ttl(9000, PUT, b"2")),
    (HOLD, b"lock", pack_hold(5000, TAKES_OVER, b"3")),
]
KEYS = [b"absent", b"headerless", b"empty", b"plain", b"ttl", b"lock"]


@pytest.mark.parametrize("level", [5, LEVEL])
@pytest.mark.parametrize("writes", [PLAIN, PLAIN + EXPIRING], ids=len)
@in_virtual_time
async def test_a_multi_get_of_entries_agrees_with_single_reads(level, writes):
    rng, replica = Random(1), OneReplica([(b"headerless", b"old")], level)
    replica.log(commands.frame(frame(*writes), 1 << 20))

    async def read(keys, purpose):
        request = read_frame(read_section(TTL, keys, purpose))
        (section,) = sections_in(await Reader(replica.machine, replica.guard_read).read(request))
        return list(zip(section.statuses, section.values or [b""] * len(keys), strict=True))

    entries_in = ReadOperations._entries_in
    with mock.patch.object(ReadOperations, "_entries_in", autospec=True, side_effect=entries_in) as batched:
        for count in (2, 2, 3, 5, 9, 70):
            keys, purpose = rng.choices(KEYS, k=count), FOR_BOTH if count == 5 else FOR_READ
            assert await read(keys, purpose) == [(await read([key], purpose))[0] for key in keys]
    assert batched.called == (level == LEVEL)
