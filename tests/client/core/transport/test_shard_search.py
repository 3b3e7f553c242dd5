"""Callers reach the group that serves a shard, although its owner in their shard map is down or has lost it."""

import asyncio
from collections import Counter
from functools import partial
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import ShardKVError
from shardkv.client.core.transport.router import (
    HEDGE_SECONDS,
    OUTAGE_GAP_SECONDS,
    OUTAGE_SECONDS,
    STALE_SECONDS,
    Router,
)
from shardkv.shardctrler import shardctrler_pb2 as controller_pb
from shardkv.shardctrler.locating import previous_owners, shard_search
from tests.addons.resp.simulated import SimulatedProxy
from tests.gateway.grpc_world import FrontEnd, leader, service_at
from tests.helpers.cases import cases
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly

TIMEOUT = 10.0  # This is the default of clerks, gRPC calls and the Redis proxy.
SOURCE, TARGET, BYSTANDER = 1, 2, 3
ELSEWHERE = b"\xf0"  # This key stays at the bystander. The keys that begin with "0/" migrate.
SETTINGS = {"groups": (SOURCE, TARGET, BYSTANDER), "controllers": 1, "shards": 3, "compact_bytes": 64 << 20}


# ---- Callers. Each gets a key of its own, which has the value "old".


async def get(clerk, key):
    assert await clerk.get(key) == b"old"


async def put(clerk, key):
    await clerk.put(key, "new")


async def scan(clerk, key):
    assert [pair async for pair in clerk.scan(prefix=key)] == [(key, b"old")]


async def transact_in_two_groups(clerk, key):
    assert await clerk.atomic().put(key, "new").put(ELSEWHERE + key, "new").commit()


async def read_and_commit(clerk, key):
    async with clerk.transaction() as tx:
        tx.put(ELSEWHERE + key, await tx.get(key))


async def lock(clerk, key):
    async with clerk.lock(key + b"/lock") as held:
        assert held.held


async def mirror(clerk, key):
    with await clerk.mirror(key) as copy:
        assert dict(copy) == {key: b"old"}


async def read_snapshot(clerk, key):
    async with await clerk.snapshot(prefix=key) as snapshot:
        assert await snapshot.get(key) == b"old"


async def grpc_get(front_end, key):
    assert (await front_end.call("Get", pb.GetRequest(key=key), TIMEOUT)).value == b"old"


async def grpc_put(front_end, key):
    await front_end.call("Put", pb.PutRequest(key=key, value=b"new"), TIMEOUT)


async def grpc_transact(front_end, key):
    writes = [pb.TxnRequest.Write(key=each, put=b"new") for each in (key, ELSEWHERE + key)]
    await front_end.call("Txn", pb.TxnRequest(write=writes), TIMEOUT)


async def grpc_watch(front_end, key):
    await front_end.call("Watch", pb.WatchRequest(start=key, end=key + b"\0"), TIMEOUT)


async def redis_get(proxy, key):
    assert await proxy.connect()("GET", key.removeprefix(b"0/")) == b"old"


def new_front_end(world):
    return FrontEnd(service_at(world, leader(world, BYSTANDER), f"gateway-{world.rng.getrandbits(32)}:1"))


CLERK_CALLS = (get, put, scan, transact_in_two_groups, read_and_commit, lock, mirror, read_snapshot)
CALLERS = {
    **dict.fromkeys(CLERK_CALLS, lambda world: world.clerk(TIMEOUT)),
    **dict.fromkeys((grpc_get, grpc_put, grpc_transact, grpc_watch), new_front_end),
    redis_get: SimulatedProxy,
}


async def prepare_calls(world: World, age: str) -> dict:
    """Return every call by its name, each with a caller of its own. A "running" one has made it before."""
    writer, calls = world.clerk(), {}
    for call, new_caller in CALLERS.items():
        name = f"{age} {call.__name__}"
        key = f"0/{name}/".encode()
        calls[name] = partial(call, new_caller(world), key)
        await writer.put(key, "old")
        if age == "running":
            await calls[name]()
            await writer.put(key, "old")
    return calls


async def assert_all_succeed(calls: dict) -> None:
    timed = [asyncio.wait_for(call(), TIMEOUT) for call in calls.values()]
    results = await asyncio.gather(*timed, return_exceptions=True)
    assert not {name: result for name, result in zip(calls, results, strict=True) if result is not None}


# ---- Faults


async def begin_move(world: World, target: int = TARGET, bytes_per_second: int = 100_000) -> None:
    """Begin to move shard 1, which has 400 kB."""
    clerk = world.clerk()
    for number in range(10):
        await clerk.put(f"0/data/{number}", bytes(40_000))
    rate = controller_pb.AdminRequest(set_move_rate={"bytes_per_second": bytes_per_second})
    await world.controller.admin(rate, 60)
    await asyncio.sleep(1)
    await world.move(1, target)


def strike(world: World, gid: int, fault: str, count: int = 3) -> None:
    for process in world.of(gid)[:count]:
        if fault == "dead":
            world.kill(process)
        elif fault == "frozen":
            process.host.pause()
        else:
            world.network.isolate(process.address, [peer.address for peer in world.of(gid)])


async def lose_target(world: World, fault: str, count: int = 3) -> None:
    strike(world, TARGET, fault, count)
    await begin_move(world)


def count_calls(world: World, caller: str) -> Counter:
    """Count the calls of one process from now on, by method and server."""
    counts = Counter()

    def on_arrival(method, source, target, payload):
        if source == caller:
            counts[method, world.processes[target].gid] += 1

    world.network.on_arrival = on_arrival
    return counts


async def seconds_of(call) -> float:
    began = world_time()
    await call
    return world_time() - began


# ---- The target is unavailable


@pytest.mark.parametrize(
    ("fault", "count"), cases([("dead", 2), ("frozen", 3), ("frozen", 2), ("dead", 3), ("split", 3)], fast=2)
)
@in_world(**SETTINGS)
async def test_every_caller_reaches_the_source_while_the_target_has_no_majority(world: World, *, fault, count):
    calls = await prepare_calls(world, "running") | await prepare_calls(world, "new")
    await lose_target(world, fault, count)
    await asyncio.sleep(STALE_SECONDS + 2)  # The running callers refresh their maps.
    await assert_all_succeed(calls)


@in_world(**SETTINGS)
async def test_every_caller_waits_for_only_one_attempt_at_a_target_that_hangs(world: World):
    calls = await prepare_calls(world, "running") | await prepare_calls(world, "new")
    await lose_target(world, "frozen")
    await asyncio.sleep(STALE_SECONDS + 2)
    waits = await asyncio.gather(*[seconds_of(call()) for call in calls.values()])
    assert not {name: seconds for name, seconds in zip(calls, waits, strict=True) if seconds > 2}


@in_world(**SETTINGS)
async def test_writes_that_queue_for_a_target_that_hangs_are_applied_once_and_in_order(world: World):
    await lose_target(world, "frozen")
    clerk, keys = world.clerk(TIMEOUT), [f"0/key/{number}" for number in range(400)]
    appends = [clerk.append(key, letter) for letter in "abc" for key in keys]
    assert await seconds_of(asyncio.gather(*appends)) < 2
    for process in world.of(TARGET):  # The target now receives the first attempts.
        process.host.resume()
    await world.settle()
    assert set((await clerk.multi_get(keys)).values()) == {b"abc"}


@in_world(**SETTINGS)
async def test_every_caller_reaches_a_source_that_shares_a_frozen_machine_with_the_target(world: World):
    calls = await prepare_calls(world, "new")
    strike(world, SOURCE, "frozen", 1)
    await asyncio.sleep(3)
    await lose_target(world, "frozen", 2)
    await assert_all_succeed(calls)


@in_world(**SETTINGS)
async def test_a_source_is_found_that_has_not_learned_of_the_move(world: World):
    for process in world.of(SOURCE):
        world.network.isolate(process.address, world.controllers)
    await lose_target(world, "dead", 2)
    await world.clerk(TIMEOUT).put("0/key", "value")


@in_world(**SETTINGS)
async def test_a_previous_owner_that_is_still_copying_leads_to_its_source(world: World):
    await begin_move(world, BYSTANDER)
    strike(world, TARGET, "dead", 2)
    await world.move(1, TARGET)
    await world.clerk(TIMEOUT).put("0/key", "value")
    assert leader(world, SOURCE).machine.served_descriptor(b"0/key")


@in_world(**SETTINGS)
async def test_one_search_finds_all_shards_and_outlasts_a_change_of_the_map_and_an_election(world: World):
    await world.split(1, b"1")
    await world.settle()
    await lose_target(world, "frozen")
    await world.move((await world.config()).lookup(b"1").id, TARGET)
    clerk = world.clerk(TIMEOUT)
    await clerk.put("0/key", "value")
    assert await seconds_of(clerk.put("1/key", "value")) < 0.5
    await clerk.put("0/watched", "old")
    assert await seconds_of(mirror(clerk, b"0/watched")) < 0.5

    counts = count_calls(world, world.host_of(clerk).name)
    await world.split(3, ELSEWHERE)
    await asyncio.sleep(STALE_SECONDS)
    world.kill(await world.leader(SOURCE))
    await clerk.put("0/key", "value")
    assert not counts["kv.write", TARGET]


@in_world(**SETTINGS)
async def test_a_clerk_leaves_the_source_that_it_has_found_if_that_stops_after_the_move(world: World):
    strike(world, TARGET, "dead", 2)
    await begin_move(world, bytes_per_second=0)
    clerk = world.clerk(TIMEOUT)
    await clerk.put("0/key", "value")
    for process in world.of(TARGET)[:2]:
        await world.start(process)
    await world.settle()
    strike(world, SOURCE, "frozen")
    assert await clerk.get("0/key") == b"value"


@in_world(**SETTINGS)
async def test_a_source_is_found_again_after_a_search_for_other_shards_of_the_same_change(world: World):
    await world.split(1, b"1")
    await world.settle()
    strike(world, TARGET, "dead", 2)
    await world.leave(SOURCE, BYSTANDER)
    router = Router(world.controller)
    await router.load(TIMEOUT)
    for shard in (router.config.lookup(key) for key in (b"0", b"1")):
        router.on_wrong_group(shard.id, TARGET, SOURCE, tuple(each.address for each in world.of(SOURCE)))
    router.search(TARGET, ())
    await asyncio.sleep(1)
    router.drop_redirects_to(SOURCE)
    router.search(TARGET, ())
    await asyncio.sleep(1)
    assert [router.lookup(key)[1] for key in (b"0", b"1", ELSEWHERE)] == [SOURCE, SOURCE, BYSTANDER]
    await router.close()


@in_world(**SETTINGS | {"controllers": 3})
async def test_a_source_is_found_after_a_search_at_a_controller_that_lacks_the_move(world: World):
    current = await world.leader(0)
    outdated = next(process for process in world.of(0) if process is not current)
    world.network.isolate(outdated.address, world.controllers)
    await lose_target(world, "dead")
    router = Router(world.controller)
    await router.load(TIMEOUT)
    for controller, routed_gid in ((outdated, TARGET), (current, SOURCE)):
        world.controller._leader.on_reply(controller.address)
        router.search(TARGET, ())
        await asyncio.sleep(1)
        assert router.lookup(b"0/key")[1] == routed_gid
    await router.close()


@in_world(**SETTINGS)
async def test_a_source_is_found_while_calls_wait_for_many_later_shards_of_the_target(world: World):
    keys = [ELSEWHERE + bytes([number]) for number in range(previous_owners.MAX_PAGES)]
    for key in keys:
        await world.split((await world.config()).lookup(key).id, key)
    await world.clerk().put("0/key", "old")
    await world.settle()
    for process in world.of(SOURCE):
        world.network.isolate(process.address, [peer.address for peer in world.of(TARGET)])
    await world.move(1, TARGET)
    for key in keys:
        await world.move((await world.config()).lookup(key).id, TARGET)
    await asyncio.sleep(3)
    strike(world, TARGET, "dead")
    clerk = world.clerk(TIMEOUT)
    *lost, found = await asyncio.gather(*map(clerk.get, [*keys, b"0/key"]), return_exceptions=True)
    assert found == b"old"
    assert all(isinstance(each, ShardKVError) for each in lost)


@pytest.mark.parametrize("fault", cases(["dead", "frozen"], fast=1))
@in_world(**SETTINGS)
async def test_a_source_is_found_although_the_target_redirects_to_an_earlier_owner_that_is_down(
    world: World, *, fault
):
    await world.join(4)
    await world.split(1, b"0/")  # A mirror of all keys then reads only another shard before it watches.
    await world.settle()
    shard = (await world.config()).lookup(b"0/").id
    for gid in (TARGET, 4):
        await world.move(shard, gid)
        await world.settle()
    for process in world.of(TARGET):  # It keeps naming group 4, because it learns of no further move.
        world.network.isolate(process.address, world.controllers)
    await world.move(shard, SOURCE)
    await asyncio.sleep(3)
    await world.move(shard, TARGET)
    calls = await prepare_calls(world, "new")

    async def mirror_all_keys():
        with await world.clerk(TIMEOUT).mirror("") as copy:
            assert b"0/new get/" in copy

    strike(world, 4, fault)
    await assert_all_succeed(calls | {"mirror of all keys": mirror_all_keys})


# ---- Moves are chained

CHAIN_SETTINGS = SETTINGS | {"groups": (1, 2, 3, 4, 5)}


@pytest.mark.parametrize("has_left", cases([True, False], fast=1))
@pytest.mark.parametrize(
    ("owners", "failed", "fault"),
    cases(
        [
            ((2, 4), (2,), "dead"),
            ((2, 4), (2,), "frozen"),
            ((2, 4, 5), (2, 4, 5), "dead"),
            ((2, 4, 5), (2,), "split"),
            ((2, 4, 2), (2,), "dead"),
        ],
        fast=1,
    ),
)
@in_world(**CHAIN_SETTINGS)
async def test_every_caller_reaches_the_first_source_of_a_chain(
    world: World, *, owners, failed, fault, has_left
):
    calls = await prepare_calls(world, "running") | await prepare_calls(world, "new")
    await begin_move(world, owners[0])
    for gid in owners[1:]:
        await world.move(1, gid)
    if has_left:
        await world.leave(SOURCE)
    for gid in failed:
        strike(world, gid, fault)
    await asyncio.sleep(STALE_SECONDS + 2)
    await assert_all_succeed(calls)


@in_world(**CHAIN_SETTINGS)
async def test_every_caller_leaves_a_cycle_of_redirects(world: World):
    for gid in (TARGET, 4):
        await world.move(1, gid)
        await world.settle()
    for process in world.of(TARGET):  # It keeps naming group 4, which will wait for it.
        world.network.isolate(process.address, world.controllers)
    await world.move(1, SOURCE)
    await asyncio.sleep(3)
    calls = await prepare_calls(world, "new")
    for gid in (TARGET, 4):
        await world.move(1, gid)
    await assert_all_succeed(calls)


# ---- What a search costs


@in_world(**SETTINGS)
async def test_only_failures_that_go_on_cause_a_search_and_a_finished_source_is_asked_once(world: World):
    await world.move(1, TARGET)
    await world.settle()
    router = Router(world.controller)
    await router.load(TIMEOUT)
    counts = count_calls(world, world.controller.dialer._address)
    for pause in (OUTAGE_SECONDS - 0.1, OUTAGE_GAP_SECONDS + 0.1, OUTAGE_SECONDS + 0.1):
        router.on_unavailable(TARGET)
        await asyncio.sleep(pause)
    assert not counts
    for _ in range(3):
        router.on_unavailable(TARGET)
        await asyncio.sleep(1)
        assert counts == {("ctl.changes", 0): 1, ("kv.status", SOURCE): 3}
    await router.close()


@in_world(**SETTINGS)
async def test_a_slow_group_causes_one_round_of_a_search_and_gets_each_write_once(world: World):
    await world.move(1, TARGET)
    await world.settle()
    clerk = world.clerk(TIMEOUT)
    await clerk.put("0/key", "value")
    caller, server = world.host_of(clerk).name, (await world.leader(TARGET)).address
    counts, router = count_calls(world, caller), clerk._core._router
    with mock.patch.object(router, "search", wraps=router.search) as search:
        for delay, rounds in ((HEDGE_SECONDS - 0.1, 0), (3 * HEDGE_SECONDS, 1)):
            world.network.slow[server, caller] = delay
            for _ in range(3):
                await asyncio.sleep(HEDGE_SECONDS)  # Idle time is no wait for a reply.
                await clerk.put("0/key", "value")
            assert search.call_count == rounds
    assert counts["kv.write", TARGET] == 6


@in_world(**SETTINGS)
async def test_a_frozen_previous_owner_does_not_delay_a_failover(world: World):
    await world.move(1, TARGET)
    await world.settle()
    clerk = world.clerk(TIMEOUT)
    await clerk.put("0/key", "value")
    strike(world, SOURCE, "frozen")
    strike(world, TARGET, "dead")
    counts = count_calls(world, world.host_of(clerk).name)
    waiting = asyncio.ensure_future(clerk.put("0/key", "value"))
    await asyncio.sleep(3)
    for process in world.of(TARGET):
        await world.start(process)
    await waiting
    assert counts["kv.status", SOURCE] and not counts["kv.write", SOURCE]


# ---- A move ends while the controllers are down


async def finish_move_without_controllers(world: World, target: int) -> None:
    await begin_move(world, target)
    await asyncio.sleep(0.5)
    strike(world, 0, "dead")
    assert leader(world, SOURCE).machine.served_descriptor(b"0/")
    await asyncio.sleep(6)
    assert leader(world, SOURCE).machine.ownership.find(1).peer is None


@in_world(**SETTINGS)
async def test_the_source_redirects_running_callers_to_a_group_that_their_maps_lack(world: World):
    calls = await prepare_calls(world, "running")
    await asyncio.sleep(3)  # The callers' requests for changes of the map end.
    await world.join(4)
    await world.settle()
    await finish_move_without_controllers(world, 4)
    await assert_all_succeed(calls)


@pytest.mark.parametrize("source", cases(["has restarted", "is dead"], fast=1))
def test_running_callers_find_the_target_without_a_redirect(source, monkeypatch):
    """A source of release 0.10 gives no redirect either."""
    monkeypatch.setattr(shard_search, "MAX_CANDIDATES", 1)

    @in_world(**SETTINGS)
    async def scenario(world: World):
        calls = await prepare_calls(world, "running")
        await finish_move_without_controllers(world, TARGET)
        if source == "is dead":
            strike(world, SOURCE, "dead")
        for process in world.of(SOURCE) if source == "has restarted" else ():
            process.group.machine.ownership._departures.clear()
        await assert_all_succeed(calls)

    scenario()


@in_world(**SETTINGS)
async def test_a_group_names_where_a_shard_has_gone_until_the_map_changes_it_again(world: World):
    def redirects_at(gid):
        return [each.group.gid for each in leader(world, gid).machine.ownership.redirects()]

    await begin_move(world)
    await asyncio.sleep(1)
    await world.move(1, SOURCE)  # This cancels the move.
    await world.settle()
    assert (redirects_at(SOURCE), redirects_at(TARGET)) == ([], [SOURCE])
    await world.move(1, TARGET)
    await world.settle()
    assert (redirects_at(SOURCE), redirects_at(TARGET)) == ([TARGET], [])
    await world.move(1, BYSTANDER)
    await world.settle()
    assert (redirects_at(SOURCE), redirects_at(TARGET)) == ([], [BYSTANDER])
