"""The controllers finish an upgrade by themselves, unless a member blocks that or an operator holds it."""

import asyncio
import json
from functools import partial, wraps
from random import Random
from unittest import mock

import pytest

from shardkv.server import feature_levels
from shardkv.server.group import GroupServer
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.features import LEVEL as CONTROLLER_LEVEL
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv import features
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.observe.collecting.controller_view import ControllerView
from shardkv_ops.observe.collecting.levels import lagging_groups
from shardkv_ops.observe.diagnosing import levels
from shardkv_ops.process.cluster_wide import level_raiser
from tests.sim import loop
from tests.sim import world as sim
from tests.sim.backups.archiver import SlowMigrations
from tests.sim.cluster.hosts import group_handler
from tests.sim.loop import world_time
from tests.sim.workloads.console import Console

HOUR = 20.0
ROUND = 4.0  # This covers a poll of the leader, and the rise itself.
OLD = {0: CONTROLLER_LEVEL - 1, 1: LEVEL - 1, 2: LEVEL - 1}
NEW = {0: CONTROLLER_LEVEL, 1: LEVEL, 2: LEVEL}

pytestmark = pytest.mark.costly


class Upgrade:
    """A cluster that the previous release has founded. A process of that release reports a lower level."""

    def __init__(self, patch):
        self.world = sim.World(0, sim.Settings(shards=2))
        self.upgraded = set()  # The addresses at which a process starts with this release.
        self.type = Console(self.world).type
        for module in (features, feature_levels):  # A release need not add a level for the groups.
            patch(module, "MIN_LEVEL", OLD[1])
        patch(levels, "PROBATION_SECONDS", HOUR)
        patch(level_raiser, "POLL_SECONDS", 1.0)
        patch(level_raiser, "IDLE_SECONDS", HOUR)
        for build in ("build_controller_server", "build_group_server"):
            patch(sim, build, partial(self._build, getattr(sim, build)))

    def _build(self, build, replica, *arguments):
        server = build(replica, *arguments)
        dialer = next(each.dialer for each in arguments if hasattr(each, "dialer"))
        address = next(at for at, process in self.world.processes.items() if process.host is dialer.host)
        is_upgraded, started_at, status = address in self.upgraded, world_time(), server.status

        def status_of_release(*arguments):
            found = status(*arguments)
            if is_upgraded:
                return found | ReplicaStatus(uptime_seconds=world_time() - started_at)
            return found | ReplicaStatus(knows_level=OLD[isinstance(server, GroupServer)])

        server.status = status_of_release
        if is_upgraded and isinstance(server, ControllerServer):
            client = ControllerClient(server.controllers, dialer, Random(0))
            view = ControllerView(client, dialer, lambda: server.machine.config, replica.voters)
            replica.spawn(level_raiser.LevelRaiser(server, dialer, view.overview).run())
        return server

    async def upgrade(self, *, but=()):
        for process in list(self.world.processes.values()):
            if process.address not in self.upgraded and process.address not in but:
                self.upgraded.add(process.address)
                await self.world.restart(process)
        await self.world.settle()

    async def roll_back(self, address):
        self.upgraded.remove(address)
        await self.world.restart(self.world.processes[address])

    async def levels_after(self, seconds):
        await asyncio.sleep(seconds)
        return {gid: (await self.world.leader(gid)).server.machine.level for gid in OLD}

    async def status(self):
        return json.loads((await self.type("status", "-o", "json")).stdout)["levels"]

    async def hold(self, duration):
        held = await self.type("admin", "raise-level", "--hold", duration)
        assert held.exit_code == 0, held.output
        return held


def in_old_cluster(scenario):
    async def main(patch):
        cluster = Upgrade(patch)
        await cluster.world.start_all()
        await cluster.world.join(1, 2)
        await cluster.world.settle()
        assert await cluster.levels_after(2) == OLD
        try:
            await scenario(cluster)
        finally:
            await cluster.world.close()

    @wraps(scenario, assigned=("__name__", "__doc__"))
    def test():
        with pytest.MonkeyPatch.context() as patches:
            loop.run(main(patches.setattr), 1000.0)

    del test.__wrapped__  # Otherwise pytest would take the scenario's parameter for a fixture.
    return test


@in_old_cluster
async def test_the_levels_rise_an_hour_after_the_last_upgrade_whichever_controller_leads(cluster):
    await cluster.upgrade(but=["g2-3:1"])
    assert await cluster.levels_after(HOUR + ROUND) == OLD
    status = await cluster.status()
    assert status["blockers"] == ["the replica of group 2 at g2-3:1 runs an older version"]
    assert (status["controllers"], status["groups"]) == (OLD[0], {"1": OLD[1], "2": OLD[2]})
    refused = await cluster.type("admin", "raise-level")
    assert refused.exit_code == 1 and "keeps its levels: the replica of group 2 at g2-3:1" in refused.stderr

    await cluster.upgrade()
    assert await cluster.levels_after(HOUR / 2) == OLD
    text = (await cluster.type("status")).stdout
    assert f"feature levels: controllers {OLD[0]}, groups {OLD[1]}\n" in text
    assert "rules out a rollback in" in text and "off until the rise: " in text
    leader = await cluster.world.leader(0)
    successor = next(process for process in cluster.world.of(0) if process is not leader)
    await leader.controller.handle("ctl.transfer", b"%d" % successor.replica)
    assert await cluster.levels_after(HOUR / 2 + ROUND) == NEW
    assert successor.raft.is_leader
    text = (await cluster.type("status")).stdout
    assert f"feature levels: controllers {NEW[0]}, groups {NEW[1]}\n" in text and "the rise" not in text


@in_old_cluster
async def test_a_silent_member_blocks_the_rise_and_a_brief_rollback_begins_the_hour_again(cluster):
    await cluster.upgrade()
    cluster.world.kill(cluster.world.processes["g1-2:1"])
    assert await cluster.levels_after(HOUR + ROUND) == OLD
    assert (await cluster.status())["blockers"] == ["the replica of group 1 at g1-2:1 does not reply"]
    await cluster.world.start_all()
    await asyncio.sleep(HOUR / 2)
    await cluster.roll_back("ctl-2:1")
    await cluster.upgrade()
    assert await cluster.levels_after(HOUR / 2 + ROUND) == OLD
    assert await cluster.levels_after(HOUR / 2) == NEW


@in_old_cluster
async def test_a_learner_and_a_group_that_has_left_but_still_serves_block_the_rise(cluster):
    world, migrations = cluster.world, SlowMigrations(cluster.world)
    await cluster.upgrade(but=["g2-1:1"])
    migrations.are_stalled = True
    await world.leave(2)
    learner = world.add_member(1)
    await world.start(learner)
    added = await cluster.type(
        "admin", "member", "add", "1", f"{learner.replica}={learner.address}", "--learner"
    )
    assert added.exit_code == 0, added.output
    assert await cluster.levels_after(HOUR + ROUND) == OLD
    assert (await cluster.status())["blockers"] == [
        f"the replica of group 1 at {learner.address} runs an older version",
        "the replica of group 2 at g2-1:1 runs an older version",
    ]
    for process in learner, world.processes["g2-1:1"]:
        cluster.upgraded.add(process.address)
        await world.restart(process)
    assert await cluster.levels_after(HOUR + ROUND) == NEW


@in_old_cluster
async def test_a_rise_that_is_interrupted_is_finished_by_the_next_leader(cluster):
    async def reject_in_group_2(real, server, payload):
        return reject(Code.RETRY, "") if is_failing and server.machine.gid == 2 else await real(payload)

    is_failing = True
    with group_handler("kv.raise_level", reject_in_group_2):
        await cluster.upgrade()
        assert await cluster.levels_after(HOUR + ROUND) == NEW | {2: OLD[2]}
        assert f"groups {OLD[2]} (2) and {NEW[1]} (1)\n" in (await cluster.type("status")).stdout
        await cluster.world.restart(await cluster.world.leader(0))
        is_failing = False
        assert await cluster.levels_after(HOUR + ROUND) == NEW


@in_old_cluster
async def test_a_hold_survives_restarts_can_be_shortened_and_expires(cluster):
    await cluster.hold("7d")
    await cluster.upgrade()
    assert await cluster.levels_after(HOUR + ROUND) == OLD
    assert 0 < 7 * 86_400 - (await cluster.status())["hold_seconds"] < 100
    assert "on hold for another 7 days" in (await cluster.type("status")).stdout
    await cluster.hold("15s")
    assert await cluster.levels_after(10) == OLD
    assert await cluster.levels_after(5 + ROUND) == NEW
    assert (await cluster.status())["hold_seconds"] == 0
    assert "cannot bring back a rollback for the cluster" in (await cluster.hold("1h")).stderr


@in_old_cluster
async def test_a_hold_that_arrives_during_a_round_stops_it(cluster):
    async def hold_meanwhile(overview, dialer):
        if levels.assess_rise(overview).is_due:
            await cluster.hold("1d")

    with mock.patch.object(level_raiser, "add_bystanders", hold_meanwhile):
        await cluster.upgrade()
        assert await cluster.levels_after(HOUR + ROUND) == OLD
    assert (await cluster.status())["hold_seconds"]


@in_old_cluster
async def test_a_leader_that_is_deposed_during_a_round_does_not_ignore_a_hold_of_its_successor(cluster):
    world, is_held = cluster.world, asyncio.Event()

    async def depose_and_hold(overview, dialer):
        if not levels.assess_rise(overview).is_due:
            return
        if not world.network.blocked_links:
            world.network.isolate((await world.leader(0)).address, [each.address for each in world.of(0)])
            await asyncio.sleep(ROUND)
            await cluster.hold("1d")
            is_held.set()
        await is_held.wait()  # The successor's round must not overtake the hold.

    await cluster.upgrade()
    # Only the groups are left to raise, for which the deposed leader needs no other controller.
    await (await world.leader(0)).controller.handle("ctl.raise_level", b"%d" % NEW[0])
    with mock.patch.object(level_raiser, "add_bystanders", depose_and_hold):
        await is_held.wait()
        assert await cluster.levels_after(ROUND) == OLD | {0: NEW[0]}


@in_old_cluster
async def test_the_command_waits_for_neither_the_hour_nor_a_hold(cluster):
    await cluster.upgrade()
    await cluster.hold("1d")
    for wrong in (("1", "--hold", "1d"), ("--hold", "7"), ("--hold", "366d"), ("--hold", "-1s")):
        assert (await cluster.type("admin", "raise-level", *wrong)).exit_code == 2
    assert (await cluster.type("admin", "raise-level", "1")).exit_code == 0
    assert await cluster.levels_after(0) == OLD | {1: NEW[1]}
    raised = json.loads((await cluster.type("admin", "raise-level", "-o", "json")).stdout)
    assert raised["groups"] == [{"gid": gid, "level": NEW[gid], "changed": gid != 1} for gid in NEW]
    assert await cluster.levels_after(0) == NEW


@sim.in_world(groups=(1,), controllers=1, replicas=1, shards=2)
async def test_a_joining_group_is_not_taken_for_an_unfinished_upgrade(world):
    await world.wait_for_levels()
    await world.start_group(2)
    world.network.partition([world.of(2)[0].address], [world.of(0)[0].address])
    await world.join(2)
    overview = await world.overview()
    assert levels.levels_json(overview)["groups"]["2"] < LEVEL
    assert len(levels.describe_levels(overview)) == 1 and not levels.levels_json(overview)["switched_off"]
    world.network.heal()
    await world.settle()
    assert levels.levels_json(await world.overview())["groups"]["2"] == LEVEL


@sim.in_world(groups=(1, 2), controllers=1, replicas=1, shards=2)
async def test_a_group_that_joins_again_is_among_those_whose_level_must_rise(world):
    await world.wait_for_levels()
    await world.leave(2)
    await world.settle()
    world.network.partition([world.of(2)[0].address], [world.of(0)[0].address])
    await world.join(2)
    overview = await world.overview()
    with mock.patch("shardkv_ops.observe.collecting.levels.newest_level", return_value=LEVEL + 1):
        assert 2 in lagging_groups(overview)
