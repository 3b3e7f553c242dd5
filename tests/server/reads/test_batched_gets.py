"""Single gets share a barrier. On a slow disk they load in bounded groups, and each still gets one result."""

import asyncio
from collections import Counter

import pytest

from shardkv.raft.errors import OutcomeUnknown, Stopped
from shardkv.server.reads.batched_gets import COLD_GROUP_GETS, MAX_LOADING_GROUPS, BatchedGets
from shardkv.server.reads.reader import Reader
from shardkv.wire.kv.frames import GET, Limits
from shardkv.wire.rpc.fairness import FairSlots
from tests.server.one_replica import SLOW_READ_SECONDS, OneReplica, read_frame, read_section, sections_in
from tests.sim.environment.virtual_time import in_virtual_time

KEYS = [b"k%03d" % number for number in range((MAX_LOADING_GROUPS + 2) * COLD_GROUP_GETS)]


class Server(OneReplica):
    """Stores each key as its own value. A get of the key `faulty` fails."""

    def __init__(self, get_ms=0):
        super().__init__((key, key) for key in KEYS)
        self.slots, self.results, self._get_ms = FairSlots(10_000), {}, get_ms
        self.gets = BatchedGets(self, self.machine, Limits(), self.slots, self._get)
        self._reader = Reader(self.machine, self.guard_read)

    def _get(self, frame, shard, key):
        if key == b"faulty":
            raise RuntimeError("a bug")
        self.work_ms += self._get_ms
        return self._reader.get(shard, key)

    def submit(self, keys):
        for key in keys:

            def on_result(result, key=key):
                assert key not in self.results
                self.results[key] = (
                    sections_in(result)[0].values[0] if isinstance(result, bytes) else type(result)
                )

            assert self.gets.submit(read_frame(read_section(GET, [key])), "owner", on_result)


@in_virtual_time
async def test_cold_gets_are_loaded_a_few_groups_at_a_time_and_never_block():
    server = Server()
    server.slow_down()
    server.submit(KEYS)
    await asyncio.sleep(1.5 * SLOW_READ_SECONDS)
    assert server.prefetched_keys == len(server.results) == MAX_LOADING_GROUPS * COLD_GROUP_GETS
    await asyncio.sleep(SLOW_READ_SECONDS)
    assert server.results == {key: key for key in KEYS}
    assert (server.gets.barriers, server.blocking_reads, server.slots.used) == (1, 0, 0)


@in_virtual_time
async def test_a_cached_key_is_served_at_once_although_the_disk_is_slow():
    server = Server()
    server.slow_down()
    server.engine.get(b"d" + KEYS[1])
    server.submit(KEYS[:2])
    await asyncio.sleep(SLOW_READ_SECONDS / 2)
    assert list(server.results) == [KEYS[1]]


@in_virtual_time
async def test_a_later_cold_get_is_served_too():
    server = Server()
    server.slow_down()
    for key in KEYS[:2]:
        server.submit([key])
        await asyncio.sleep(2 * SLOW_READ_SECONDS)
        assert server.results[key] == key


@in_virtual_time
async def test_a_key_that_has_left_the_cache_again_is_not_loaded_twice():
    server = Server()
    server.slow_down()
    server.disk.cache_keys = 1
    server.submit(KEYS[:3])
    await asyncio.sleep(5 * SLOW_READ_SECONDS)
    assert len(server.results) == server.prefetched_keys == 3


@pytest.mark.parametrize(("get_ms", "groups_at_once"), [(0, MAX_LOADING_GROUPS), (1, 2)])
@in_virtual_time
async def test_groups_that_have_loaded_are_served_together_until_their_time_slice_ends(get_ms, groups_at_once):
    server, count = Server(get_ms), MAX_LOADING_GROUPS * COLD_GROUP_GETS
    server.slow_down()
    server.submit(KEYS[:count])
    await asyncio.sleep(SLOW_READ_SECONDS)
    served_per_iteration = []
    while (before := len(server.results)) < count and len(served_per_iteration) < 100:
        await asyncio.sleep(0)
        served_per_iteration.append(len(server.results) - before)
    assert sum(served_per_iteration) == count and max(served_per_iteration) == groups_at_once * COLD_GROUP_GETS


@in_virtual_time
async def test_stop_waits_until_the_gets_that_wait_for_the_disk_have_failed():
    server = Server()
    server.slow_down()
    server.submit(KEYS)
    await asyncio.sleep(SLOW_READ_SECONDS / 2)
    server.is_stopped = True
    await server.gets.stop()
    assert Counter(server.results.values()) == {Stopped: len(KEYS)} and not server.slots.used


@in_virtual_time
async def test_a_failed_barrier_fails_each_get_of_its_batch():
    server = Server()
    server.submit(KEYS[:3])
    server.is_stopped = True
    await server.gets.stop()
    assert Counter(server.results.values()) == {Stopped: 3} and not server.slots.used


@in_virtual_time
async def test_a_cold_get_has_its_result_although_a_later_get_of_its_batch_fails():
    server = Server()
    server.slow_down()
    server.submit([KEYS[0], b"faulty"])
    await server.gets.stop()
    assert server.results == {KEYS[0]: KEYS[0], b"faulty": OutcomeUnknown} and not server.slots.used
