"""The planner replaces a replica whose Raft log is corrupt without the usual wait, and keeps a record of it."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv.raft.errors import CorruptLog
from shardkv_ops.planning import corrupt_logs
from shardkv_ops.planning.client import node_history
from shardkv_ops.planning.corrupt_logs import find_corrupt_logs
from shardkv_ops.planning.options import REPLACE_AFTER_SECONDS
from tests.helpers.cases import cases
from tests.sim.faults.log_damage import LOSSES
from tests.sim.nodes import node_world
from tests.sim.nodes.node_world import OPTIONS, with_nodes
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console

pytestmark = pytest.mark.costly

with_default_wait = mock.patch.object(node_world, "REPLACE_AFTER", REPLACE_AFTER_SECONDS)


@pytest.fixture(autouse=True)
def reworded_messages(monkeypatch):
    """Nothing may depend on the words of the replica's error, or on those of the controllers' messages."""
    monkeypatch.setattr(CorruptLog, "__str__", lambda error: "the journal is unreadable")
    monkeypatch.setattr(corrupt_logs, "HAS_CORRUPT_LOG", "cannot read its journal")


async def findings(world):
    return find_corrupt_logs(await world.listing(), await node_history(world.controller, 60.0))


@pytest.mark.parametrize(("gid", "nodes"), cases([(1, 3), (CONTROLLER, 3), (1, 4)], fast=2))
def test_a_replica_with_a_corrupt_log_is_soon_replaced_and_nothing_is_lost(gid, nodes):
    @with_default_wait
    @with_nodes(slots=(1,) * nodes)
    async def scenario(world):
        await world.clerk().put("k", "v")
        victim = await world.leader(gid)
        world.corrupt_log(victim)
        await world.until(lambda: victim.replica not in world.table.replicas)
        await world.rest()
        assert await world.clerk().get("k") == b"v"
        (found,) = await findings(world)
        assert (found.gid, found.address, found.is_replaced) == (gid, victim.address, True)
        assert found.planned_ms and found.file.startswith("wal-") and found.reason.startswith("corrupt at byte")
        shown = (await Console(world).type("admin", "damage")).output
        assert f"{found.file}: {found.reason}" in shown and "has been replaced" in shown
        (listed,) = json.loads((await Console(world).type("admin", "damage", "-o", "json")).stdout)
        assert (listed["address"], listed["repaired"], listed["state_lost"]) == (victim.address, 1, False)

    scenario()


@pytest.mark.parametrize("gid", [1, CONTROLLER])
@pytest.mark.parametrize("loss", cases(LOSSES, fast=1))
def test_a_replica_that_has_lost_an_end_of_its_log_is_replaced(gid, loss):
    @with_default_wait
    @with_nodes()
    async def scenario(world):
        await world.clerk().put("k", "v")
        await asyncio.sleep(5)
        victim = await world.leader(gid)
        world.kill(victim)
        loss(victim.disk, world.rng)
        await world.until(lambda: victim.replica not in world.table.replicas)
        await world.rest()
        assert await world.clerk().get("k") == b"v"

    scenario()


@with_default_wait
@with_nodes()
async def test_a_replica_on_an_older_copy_is_replaced(world):
    leader = await world.leader(1)
    victim, _ = (each for each in world.of(1) if each is not leader)
    copy = victim.disk.copy()
    await world.clerk().put("k", "v")
    await asyncio.sleep(5)
    for process in world.of(1):
        world.kill(process)
    victim.disk.wipe()
    for name, data in copy.files.items():
        victim.disk.put(name, data)
    await world.until(lambda: victim.replica not in world.table.replicas)
    await world.rest()
    assert await world.clerk().get("k") == b"v"
    (found,) = await findings(world)
    assert found.is_replaced and "older copy" in found.reason


@with_default_wait
@with_nodes()
async def test_without_a_majority_corrupt_logs_are_reported_and_kept(world):
    await world.clerk().put("k", "v")
    victims = world.of(1)[:2]
    for victim in victims:
        world.corrupt_log(victim)
    await asyncio.sleep(10 * OPTIONS.unreachable_seconds)
    assert not world.rules.moves and not world.rules.deletions
    reported = {(found.address, found.planned_ms, found.is_replaced) for found in await findings(world)}
    assert reported == {(victim.address, 0, False) for victim in victims}
    shown = (await Console(world).type("admin", "damage")).output
    assert shown.count("must be replaced") == 2 and "does not reply" not in shown
