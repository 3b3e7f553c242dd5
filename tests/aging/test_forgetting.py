"""Clerks and controllers forget only what they no longer need."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

from shardkv.client.core.operations import NO_SHARD
from shardkv.client.core.transport.direct import DirectPath
from shardkv.client.core.transport.router import DEPARTED_SECONDS, STALE_SECONDS
from shardkv.shardctrler.balance.liveness import Liveness
from shardkv.shardctrler.balance.options import OPTIONS
from tests.aging.events import short_lived_node
from tests.aging.worlds import HIGH, LOW, Cluster, skip
from tests.helpers.waiting import eventually
from tests.sim.nodes.node_world import with_nodes
from tests.sim.world import in_world

SMALL = {"controllers": 1, "replicas": 1, "shards": 2}


async def let_clerks_prune():
    for _ in range(3):
        await skip(STALE_SECONDS)


@in_world(groups=(1,), **SMALL)
async def test_a_write_is_applied_once_although_the_clerk_has_dropped_its_session(world):
    clerk = world.clerk(timeout=1000)
    await clerk.put(LOW, "a")
    await clerk.put(HIGH, "a")
    await clerk.get(HIGH)
    before = dict(clerk._core.operations._sessions)
    world.network.blocked_links.add(("g1-1:1", "clerk-0:1"))
    appending = asyncio.ensure_future(clerk.append(HIGH, "b"))
    await asyncio.sleep(0.1)
    assert await world.clerk().get(HIGH) == b"ab"
    await world.merge(1)
    await let_clerks_prune()
    await eventually(lambda: 2 not in clerk._core.operations._sessions, 3 * STALE_SECONDS)
    assert clerk._core.operations._sessions == {shard: before[shard] for shard in (NO_SHARD, 1)}
    world.network.blocked_links.clear()
    await appending
    assert await clerk.get(HIGH) == b"ab"


@in_world(limit=1e6, **SMALL)
async def test_a_clerk_sets_a_departed_group_aside_after_a_day_until_it_returns(world):
    clerk = world.clerk()
    await clerk.multi_get([LOW, HIGH])
    core = clerk._core
    await world.leave(2)
    await world.settle()
    await let_clerks_prune()
    await skip(DEPARTED_SECONDS - 3 * STALE_SECONDS)
    assert core.answered_by_group().keys() == {1, 2}
    await let_clerks_prune()
    assert core.answered_by_group().keys() == {1}
    assert core._router.addresses(2) == ("g2-1:1",)
    await world.join(2)
    await world.settle()
    await clerk.multi_get([LOW, HIGH])
    await let_clerks_prune()
    assert core.answered_by_group().keys() == {1, 2}


def test_the_balancer_forgets_a_departed_group_only_once_it_is_unreachable():
    liveness = Liveness(0)
    for gid in 1, 2:
        liveness.record_report(gid, 1000, waiting={3})
    deadline_ms = 1000 + OPTIONS.unreachable_after_ms
    for now_ms, remembered, unreachable in (deadline_ms, {1, 2}, set()), (deadline_ms + 1, {1}, {1, 2}):
        liveness.forget_departed([1], now_ms)
        excluded = liveness.excluded([1, 2], now_ms)
        assert (excluded.waiting.keys(), excluded.unreachable) == (remembered, unreachable)


@in_world(auto="off", **SMALL)
async def test_departed_groups_are_forgotten_while_balancing_is_off(world):
    balancer = (await world.leader(0)).controller._balancer
    await eventually(lambda: balancer._loads and 2 in balancer._loads.windows, 60)
    await world.leave(2)
    await eventually(lambda: 2 not in balancer._loads.windows, 60)


def test_the_direct_path_drops_only_the_session_ids_of_merged_shards():
    path = SimpleNamespace(_session_ids={1: b"kept", 2: b"merged"})
    DirectPath.retain_sessions(path, {1, 3})
    assert path._session_ids == {1: b"kept"}


@in_world(limit=1e6, **SMALL)
async def test_a_departed_group_is_kept_until_the_search_for_its_shards_has_ended(world):
    clerk = world.clerk()
    await clerk.get(LOW)
    router = clerk._core._router
    router.learn_addresses(9, ("gone:1",))
    router._departed_at[9] = -DEPARTED_SECONDS
    router.search(9, ())
    router._prune_groups(router.config)
    assert not router.is_former(9)
    await let_clerks_prune()
    assert router.is_former(9)


@with_nodes()
async def test_decommissioned_nodes_are_listed_but_do_not_count_towards_the_limit(world):
    await world.admin(groups=1)
    executor = (await world.leader(0)).controller.nodes.executor
    executor.options = replace(executor.options, max_nodes=4)
    for n in range(2):
        await short_lived_node(Cluster(world), n)
    await asyncio.sleep(5)
    *others, last = (await world.listing()).nodes
    assert len(others) == 4
    assert 5000 <= last.silent_ms < 6000
