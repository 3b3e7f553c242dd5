"""One caller's trouble does not reach the other callers of its clerk (`client/core/transport/lanes.py`)."""

import asyncio
from dataclasses import replace
from itertools import count

import pytest

from shardkv.client import BatchError, Busy, DeadlineExceeded, ShardClerk
from shardkv.client._sync import driver
from shardkv.client.core.commit.tickets import QueueTicket
from shardkv.client.core.operations import (
    BULK_LANE,
    DETACHED,
    GUARDED_LANE,
    LOAD_LANE,
    PARTICIPANT_TRAFFIC,
    READ_TRAFFIC,
    SLOWED_LANE,
    WRITE_TRAFFIC,
    Operation,
    TransactionOperation,
)
from shardkv.client.core.transport import result_sizes
from shardkv.client.core.transport.lanes import LaneSelector, bulk_maker, update_lane
from shardkv.client.core.transport.result_sizes import ResultSizes
from shardkv.server.expiry import throttle
from shardkv.wire.kv.frames import GET, PREPARE, PUT, SETTLE, WITH_TTL
from tests.addons.resp.simulated import SimulatedProxy
from tests.client.core.commit.scripted_transactions import body_of
from tests.client.core.transport.lane_world import (
    CLERK,
    LARGE,
    LEADER,
    PROMISED_SECONDS,
    bulk_operations,
    load,
    now,
    simulate,
)
from tests.client.one_clerk import against_one_group, fates
from tests.client.one_group import LOST, OneGroup, operations
from tests.helpers.runners import run_with


async def longest_small_call(clerk, seconds: float) -> float:
    async def timed(call):
        began = now()
        await call
        return now() - began

    calls = []
    for number in range(20):
        await asyncio.sleep(seconds / 20)
        across_groups = clerk.atomic().put(f"0/x{number}", "v").put(f"z/{number}", "v")
        for call in clerk.get("0/small"), clerk.put(f"0/{number}", "v", ttl=60), across_groups.commit():
            calls.append(asyncio.create_task(timed(call)))
    return max(await asyncio.gather(*calls))


async def lock_for_ever(world, key: str) -> None:
    dying = world.clerk()
    dying._core._coordinator._resolve = lambda *_: None
    await dying.atomic().put(key, "v").put("z", "v").commit()
    world.kill(world.of(2)[0])


# ---- Large calls


async def scan_all(clerk) -> None:
    assert len([pair async for pair in clerk.scan(prefix="a/")]) == 100


LARGE_CALLS = {
    "batch": lambda clerk: [load(clerk, "a", 300, bytes(10_000))],
    "short batches": lambda clerk: [load(clerk, f"a{n}", 10, bytes(10_000)) for n in range(30)],
    "puts": lambda clerk: [clerk.put(f"a/{n}", LARGE) for n in range(150)],
    "parts": lambda clerk: [clerk.atomic().put(f"a{n}", LARGE).put(f"m{n}", "").commit() for n in range(150)],
    "multi_get": lambda clerk: [clerk.multi_get([f"a/{n:04}" for n in range(100)])],
    "gets": lambda clerk: [clerk.get(f"a/{n:04}") for n in range(100)],
    "scan": lambda clerk: [scan_all(clerk)],
}


@pytest.mark.costly
@pytest.mark.parametrize("name", LARGE_CALLS)
@run_with(simulate)
async def test_small_calls_pass_large_ones_on_a_narrow_link(world, clerk, *, name):
    await load(clerk, "a", 100, LARGE)
    if name in ("gets", "scan"):  # Only replies show that these are large.
        await asyncio.gather(*LARGE_CALLS[name](clerk))
    world.network.narrow([LEADER, CLERK], 1e6)
    longest, *_ = await asyncio.gather(longest_small_call(clerk, 2), *LARGE_CALLS[name](clerk))
    assert longest < 0.1


@pytest.mark.costly
@run_with(simulate)
async def test_large_frames_are_not_taken_for_a_long_path(world, clerk):
    world.network.work_seconds[LEADER] = lambda method, payload: len(payload) / 15e6
    puts = [clerk.put(f"a/{number}", bytes(1 << 20)) for number in range(14)]
    longest, *_ = await asyncio.gather(longest_small_call(clerk, 1), *puts)
    assert longest < 0.3


@pytest.mark.parametrize(("commands", "bulk"), [(64, 0), (65, 1 + 65)])
@run_with(simulate)
async def test_a_long_redis_pipeline_takes_the_bulk_lanes(world, clerk, *, commands, bulk):
    proxy = SimulatedProxy(world)
    connection = proxy.connect()
    await connection.pipeline([("GET", "k")])
    await connection.pipeline([("SET", f"k{number}", "v") for number in range(commands)])
    await connection.pipeline([("GET", f"k{number}") for number in range(commands)])
    assert bulk_operations(proxy.clerk) == bulk


@against_one_group
async def test_a_call_is_small_up_to_64_keys_and_16_kib(group, clerk):
    await load(clerk, "k", 64, bytes(256))
    await clerk.put("k", bytes(16 << 10))
    await clerk.get("k")
    await clerk.get("k")
    assert bulk_operations(clerk) == 0
    await load(clerk, "k", 65)
    await load(clerk, "k", 64, bytes(257))
    assert bulk_operations(clerk) == 65 + 64


@against_one_group
async def test_a_read_takes_the_lane_of_its_last_result(group, clerk):
    for value in LARGE, b"small", LARGE:
        await clerk.put("k", value)
        await clerk.get("k")
        before = bulk_operations(clerk)
        await clerk.get("k")
        assert bulk_operations(clerk) - before == (value is LARGE)


@against_one_group
async def test_queued_reads_change_lanes_after_the_first_large_results(group, clerk):
    await clerk.put("large", LARGE)
    gets = [asyncio.create_task(clerk.get("large")) for _ in range(2000)]
    await asyncio.sleep(0)
    await clerk.get("first")
    assert sum(get.done() for get in gets) < 1000
    assert set(await asyncio.gather(*gets)) == {LARGE}


def test_large_results_are_predicted_by_prefix(monkeypatch):
    sizes = ResultSizes()
    sizes.record(b"image/3", True)
    assert not sizes.is_large(b"image/5")
    sizes.record(b"image/5", True)
    assert all(map(sizes.is_large, [b"image/1", b"image/4", b"image/9"]))
    assert not any(map(sizes.is_large, [b"a", b"user/1"]))
    sizes.record(b"video/1", True)
    sizes.record(b"user/1", False)
    assert not any(map(sizes.is_large, [b"user/0", b"user/1", b"user/2"]))
    assert all(map(sizes.is_large, [b"image/4", b"video/1"]))
    monkeypatch.setattr(result_sizes, "MAX_SAMPLES", 4)
    sizes.record(b"user/1", True)
    assert len(sizes._keys) == 4
    sizes.record(b"z", True)
    assert sizes._keys == list(sizes._prefixes) == [b"z"]


@against_one_group
async def test_writes_of_mixed_sizes_keep_their_order_and_share_frames(group, clerk):
    values = [b"%d" % number + LARGE * (number % 2) for number in range(20)]
    group.frames.clear()
    await asyncio.gather(*[clerk.append("k", value) for value in values])
    assert [value for frame in group.frames for *_, value in operations(frame)] == values
    assert len(group.frames) == 2


def test_a_blocking_batch_is_bulk_and_does_not_flood_the_background_thread(monkeypatch):
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: OneGroup())
    monkeypatch.setattr(driver, "BATCHER_OPTIONS", replace(driver.BATCHER_OPTIONS, max_frame_operations=10))
    with ShardClerk(["c:1"]) as clerk:
        enqueue, lengths = clerk._enqueue, []
        clerk._enqueue = lambda *arguments: (lengths.append(len(clerk._submitted)), enqueue(*arguments))
        with clerk.batch() as batch:
            for number in range(500):
                batch.put(f"{number}", "v")
        assert max(lengths) < 10 and bulk_operations(clerk) == 500


# ---- Slowed writes


@pytest.mark.parametrize(
    ("kind", "traffic_class", "bits"),
    [
        (PUT, WRITE_TRAFFIC, SLOWED_LANE),
        (PREPARE, PARTICIPANT_TRAFFIC, SLOWED_LANE),
        (SETTLE, PARTICIPANT_TRAFFIC, 0),
        (GET, READ_TRAFFIC, 0),
    ],
)
def test_writes_and_prepares_take_the_slowed_lane_until_their_shard_has_moved(kind, traffic_class, bits):
    lanes, operation = LaneSelector(None), Operation(kind, b"k", b"", 0.0, DETACHED)
    assert lanes.on_slowed(operation.shard) and not lanes.on_slowed(operation.shard)
    assert lanes.select(operation, traffic_class) == traffic_class | bits
    lanes.on_moved(operation.shard)
    assert lanes.select(operation, traffic_class) == traffic_class


@pytest.mark.parametrize(("ttls", "idle_timeout", "bits"), [(64, 1.0, 0), (65, 1.0, LOAD_LANE), (65, None, 0)])
def test_a_load_has_more_than_64_ttls_and_no_fixed_deadline(ttls, idle_timeout, bits):
    requests = [(PUT, b"k", b"")] + [(WITH_TTL, b"k", b"")] * ttls
    assert bulk_maker(requests, idle_timeout)(*requests[0], 0.0, DETACHED).lane_bits == BULK_LANE | bits


@pytest.mark.costly
@pytest.mark.parametrize(
    ("other_key", "size"), [("0/index", 15_000), ("z/index", 15_000), ("0/index", 100_000)]
)
@run_with(simulate)
async def test_transactions_into_a_moving_shard_do_not_slow_other_shards(world, clerk, *, other_key, size):
    async def write():
        for number in count():
            atomic = clerk.atomic().put(f"{other_key}/{number}", "").put(f"a/{number}", bytes(size))
            writes.append(asyncio.create_task(atomic.commit()))
            await asyncio.sleep(size / 2.5e6)

    await load(clerk, "a", 200, LARGE)
    writes = [asyncio.create_task(write())]
    world.network.bytes_per_second[LEADER, "g2-1:1"] = 2e6
    await world.move((await world.config()).lookup(b"a").id, 2)
    assert await longest_small_call(clerk, 14) < PROMISED_SECONDS
    assert world.of(1)[0].group.throttle.held_seconds["migration"] > 2
    writes[0].cancel()
    await asyncio.gather(*writes, return_exceptions=True)


@pytest.fixture
def slow_expiry(monkeypatch):
    """A group accepts 400 new TTLs per second."""
    monkeypatch.setattr(throttle, "OPTIONS", replace(throttle.OPTIONS, assumed_key_seconds=1.5e-3))


@pytest.mark.costly
@pytest.mark.parametrize("clerks", [1, 40])
@run_with(simulate)
async def test_parallel_loads_with_ttls_are_slowed_and_succeed(world, clerk, *, slow_expiry, clerks):
    clerk._core._overflow.limit = 4000
    loaders, began = [clerk] + [world.clerk(10) for _ in range(clerks - 1)], now()
    loads = [load(loaders[number % clerks], f"a{number}", 330, ttl=3600) for number in range(40)]
    longest, *_ = await asyncio.gather(longest_small_call(clerk, 10), *loads)
    assert longest < PROMISED_SECONDS and now() - began > clerk.timeout


@run_with(simulate)
async def test_many_lone_puts_with_ttls_do_not_delay_the_others(world, clerk, *, slow_expiry):
    puts = [clerk.put(f"a/{number}", "v", ttl=3600) for number in range(2500)]
    longest, *_ = await asyncio.gather(longest_small_call(clerk, 3), *puts)
    assert longest < PROMISED_SECONDS


@pytest.mark.costly
@run_with(simulate)
async def test_a_load_fails_one_timeout_after_the_last_reply(world, clerk, *, slow_expiry):
    loading = asyncio.create_task(load(clerk, "a", 8000, ttl=3600))
    await asyncio.sleep(12)
    world.kill(world.of(1)[0])
    killed_at = now()
    with pytest.raises(BatchError):
        await loading
    assert 8 < now() - killed_at < 10.1


@run_with(simulate)
async def test_a_load_does_not_wait_for_a_locked_key_beyond_its_timeout(world, clerk):
    await lock_for_ever(world, "a/0099")
    began = now()
    with pytest.raises(BatchError, match="99 were done"):
        await load(clerk, "a", 100, ttl=3600)
    assert now() - began < 10.1


# ---- Calls that wait


@pytest.mark.costly
@run_with(simulate)
async def test_retries_at_a_locked_key_are_rare_and_have_frames_of_their_own(world, clerk):
    await lock_for_ever(world, "a/locked")
    reads = []
    waiting = asyncio.gather(*[clerk.get("a/locked") for _ in range(2000)], return_exceptions=True)
    await asyncio.sleep(3)
    world.network.on_arrival = lambda what, _, __, frame: what == "kv.read" and reads.append(frame)
    until = now() + 1
    while now() < until:
        await clerk.get("a/free")
    assert not any(b"a/free" in frame and b"a/locked" in frame for frame in reads)
    # The ordinary backoff would allow each read more than 20 attempts.
    assert 1 <= sum(frame.count(b"a/locked") for frame in reads) / 2000 < 10
    waiting.cancel()


@pytest.mark.parametrize("key", ["a/locked", "z/dead"])
@run_with(simulate)
async def test_calls_that_wait_do_not_use_up_the_limit_of_the_clerk(world, clerk, *, key):
    await lock_for_ever(world, "a/locked")
    clerk._core._overflow.limit = 200
    waiting = asyncio.gather(*[clerk.get(key, timeout=1) for _ in range(200)], return_exceptions=True)
    for _ in range(3):
        await asyncio.sleep(0.2)
        await clerk.put("a/free", "v")
        with pytest.raises(Busy):
            await clerk.get(key)
    with pytest.raises(BatchError, match="0 were done"):
        await load(clerk, "0", 65)
    with pytest.raises(BatchError, match="600 were done"):
        await load(clerk, "0", 700, ttl=60)
    gets = await asyncio.gather(*[clerk.get("0/small") for _ in range(3)], return_exceptions=True)
    assert list(map(type, gets)) == [bytes, bytes, Busy]
    assert set(map(type, await waiting)) == {DeadlineExceeded}


@run_with(simulate)
async def test_a_transaction_does_not_wait_long_for_the_tickets_of_other_keys(world, clerk):
    clerk._core.wait_queue.slots = asyncio.Semaphore(0)
    began = now()
    assert set(await asyncio.gather(clerk.pop("0/small"), clerk.pop("0/small"))) == {b"v", None}
    assert now() - began < PROMISED_SECONDS


@pytest.mark.costly
@run_with(simulate)
async def test_a_busy_watch_does_not_starve_a_quiet_one(world, clerk):
    async def follow(prefix):
        with clerk.watch(prefix=prefix) as events:
            async for event in events:
                if getattr(event, "key", b"") == b"0/flag":
                    return

    writer = world.clerk()
    world.network.bytes_per_second[LEADER, CLERK] = 6e6
    busy = asyncio.create_task(follow("a/"))
    await asyncio.sleep(1)
    quiet = asyncio.create_task(follow("0/"))
    await asyncio.sleep(1)
    for _ in range(60):
        await writer.put("a/hot", bytes(200_000))
    await writer.put("0/flag", "on")
    await asyncio.wait_for(quiet, PROMISED_SECONDS)
    busy.cancel()


# ---- Transactions beside the clerk's own writes


@against_one_group
async def test_the_ticket_of_another_transaction_lets_no_commit_overtake(group, clerk):
    wait_queue = clerk._core.wait_queue
    wait_queue.active[QueueTicket(wait_queue)] = None
    group.fate = fates(LOST)
    await asyncio.gather(clerk.put("k", "earlier"), clerk.atomic().put("k", "later").commit())
    assert group.value(b"k") == b"later"


def test_a_write_never_follows_a_commit_into_the_guarded_lane():
    write = Operation(PUT, b"a", b"", 0.0, DETACHED)
    write.predecessor = TransactionOperation(body_of([b"a"]), 0.0, DETACHED)
    write.predecessor.lane_bits = GUARDED_LANE | BULK_LANE
    update_lane(write)
    assert write.lane_bits == BULK_LANE


@pytest.mark.parametrize("prefix", [b"a", b"b", b"c"])
def test_the_lane_that_a_transaction_inherits_does_not_depend_on_the_hashes_of_its_keys(prefix):
    earlier = {key: Operation(PUT, key, b"", 0.0, DETACHED) for key in [prefix + b"%d" % n for n in range(50)]}
    earlier[prefix + b"49"].lane_bits = BULK_LANE
    commit = TransactionOperation(body_of(list(earlier)), 0.0, DETACHED)
    commit.link(dict(earlier))
    update_lane(commit)
    assert commit.lane_bits & BULK_LANE


@pytest.mark.parametrize(("finished", "unfinished"), [(b"a", b"b"), (b"b", b"a")])
def test_explaining_the_wait_of_a_transaction_keeps_it_in_order(finished, unfinished):
    earlier = {key: Operation(PUT, key, b"", 0.0, DETACHED) for key in (b"a", b"b")}
    commit = TransactionOperation(body_of([b"a", b"b"]), 0.0, DETACHED)
    commit.link(dict(earlier))
    earlier[finished].waiter = None
    assert commit.unfinished_predecessor() is earlier[unfinished]
    assert commit.predecessor is not None


@pytest.mark.parametrize("writers", [1, 8])
@pytest.mark.parametrize("copy_key", [None, "0/copy", "z/copy"])
@run_with(simulate)
async def test_the_writes_of_its_own_clerk_do_not_starve_a_transaction(world, clerk, *, writers, copy_key):
    sent, drained = [], []

    async def append():
        while len(drained) < 5:
            sent.append(b"%d," % len(sent) + LARGE * (len(sent) % 29 == 0))
            await clerk.append("a/log", sent[-1])

    async def drain(tx):
        value = await tx.get("a/log", b"")
        tx.delete("a/log")
        tx.put(copy_key, value)
        return value

    appending = asyncio.gather(*[append() for _ in range(writers)])
    while len(drained) < 5:
        await asyncio.sleep(0.02)
        async with asyncio.timeout(PROMISED_SECONDS):
            drained.append(await (clerk.transact(drain) if copy_key else clerk.pop("a/log", b"")))
    await appending
    assert b"".join(drained) + await clerk.get("a/log", b"") == b"".join(sent)
