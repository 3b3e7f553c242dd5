"""`status` fails when keys are unavailable, claims only what is true, and gives up data last."""

import asyncio
import json
import re

import pytest

from shardkv.wire.status import START_SECONDS, Members, ReplicaStatus
from shardkv_ops.admin.errors import REJECTED
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.diagnosing.last_resort import is_new_and_unneeded, may_give_up
from shardkv_ops.observe.diagnosing.verdict import health_json
from shardkv_ops.observe.symptoms.replica_problems import LATER_ADVICE, no_leader_problem, restart_advice
from tests.ops.cli.operate.status_output import status
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

LOSES_DATA = re.compile("--data-is-lost|--writes-may-be-lost|init --recover")


async def health(world):
    done = await status(world, options=["-o", "json"])
    document = json.loads(done.stdout)
    assert "error" not in document and done.exit_code == (await status(world)).exit_code
    return document["health"]["verdict"], done.exit_code


async def assert_last_resort_comes_late(world, command, *nodes):
    """The outage has just begun. A group calls the controllers every 10 s, so their record is that coarse."""
    for seconds in (5, START_SECONDS - 30):
        await asyncio.sleep(seconds)
        shown = (await status(world, *nodes)).output
        assert LATER_ADVICE in shown and not LOSES_DATA.search(shown), shown
    await asyncio.sleep(30)
    shown = (await status(world, *nodes)).output
    assert command in shown and LATER_ADVICE not in shown, shown


@in_world(groups=(1, 2), controllers=1)
async def test_the_exit_status_is_1_while_keys_are_unavailable(world):
    await world.settle()
    first, second, _ = world.of(2)
    world.kill(first)
    await world.leader(2)
    await asyncio.sleep(1)
    assert await health(world) == ("degraded", 0)
    world.kill(second)
    await asyncio.sleep(5)
    assert await health(world) == ("critical", REJECTED)
    assert "health is critical" in (await status(world)).stderr


@in_world(groups=(1, 2), controllers=1)
async def test_a_lost_majority_is_critical_before_its_leader_steps_down(world):
    await asyncio.sleep(2 * START_SECONDS)
    for process in world.of(2):
        if not process.group.status().is_leader:
            world.kill(process)
    await asyncio.sleep(0.1)
    assert await health(world) == ("critical", REJECTED)
    shown = (await status(world)).output
    assert "its leader has lost" in shown and "member replace" not in shown and not LOSES_DATA.search(shown)


@in_world(groups=(1,), controllers=1)
async def test_followers_that_only_the_operator_cannot_reach_are_no_lost_majority(world):
    await world.settle()
    overview = await world.overview()
    overview.groups[1] = {at: each if each.is_leader else None for at, each in overview.groups[1].items()}
    found = problems(overview)
    assert health_json(overview, found)["verdict"] == "degraded" and "member replace" not in str(found)


@with_nodes(slots=(1,) * 3)
async def test_the_advice_to_start_a_dead_node_never_vanishes(world):
    await asyncio.sleep(20)
    leaders = [world.node_of(await world.leader(gid)) for gid in (0, 1)]
    world.crash_node(next(node for node in world.nodes if node not in leaders))
    for _ in range(7):
        await asyncio.sleep(2)
        shown = (await status(world, leaders[0])).output
        assert re.search("start (it|the machine and its node) if", shown), shown
    assert "start the machine" not in shown, "the problem of the node has the advice now"


@pytest.mark.parametrize(
    ("gid", "survivors", "command"),
    [(0, 1, "shardkv recover"), (2, 1, "shardkv recover"), (2, 0, "leave 2 --data-is-lost")],
)
@in_world(groups=(1, 2))
async def test_only_a_lasting_outage_gets_a_last_resort(world, *, gid, survivors, command):
    await asyncio.sleep(2 * START_SECONDS)
    for process in world.of(gid)[survivors:]:
        world.kill(process)
    await assert_last_resort_comes_late(world, command)


@pytest.mark.parametrize(("started", "command"), [(1, "shardkv recover"), (0, "leave 1 --data-is-lost")])
@in_world(groups=(1,), controllers=1)
async def test_a_start_of_the_whole_cluster_gets_no_last_resort(world, *, started, command):
    await asyncio.sleep(2 * START_SECONDS)
    for process in world.processes.values():
        world.kill(process)
    await asyncio.sleep(2 * START_SECONDS)
    for process in [*world.of(0), *world.of(1)[:started]]:
        await world.start(process)
    await assert_last_resort_comes_late(world, command)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("has_controller", "command"), [(True, "shardkv recover /"), (False, "init --recover")]
)
@with_nodes(slots=(1,) * 4)
async def test_nodes_that_restart_get_no_last_resort(world, *, has_controller, command):
    await asyncio.sleep(START_SECONDS)
    hosts = [world.node_of(replica) for replica in world.running(0)]
    survivor = next(node for node in world.nodes if (node in hosts) == has_controller)
    for node in world.nodes:
        if node is not survivor:
            world.crash_node(node)
    await assert_last_resort_comes_late(world, command, survivor)


@pytest.mark.parametrize("started", [0, 1])
@in_world(groups=(1,), controllers=1, shards=2)
async def test_a_new_group_that_starts_slowly_is_not_critical_and_leaves_without_a_loss(world, *, started):
    await world.settle()
    addresses = await world.start_group(2)
    for process in world.of(2)[started:]:
        world.kill(process)
    console = Console(world)
    assert not (await console.type("admin", "join", "2", ",".join(addresses))).exit_code
    for seconds in (0, 2 * START_SECONDS):
        await asyncio.sleep(seconds)
        shown = (await status(world)).output
        assert "Wait for its start" in shown and not LOSES_DATA.search(shown), shown
        assert ("`shardkv admin leave 2`" in shown) == bool(seconds), shown
        assert await health(world) == ("degraded", 0)
        overview = await world.overview()
        assert not may_give_up(overview, 2) and not is_new_and_unneeded(overview, 0)
    left = await console.type("admin", "leave", "2", "--wait")
    assert not left.exit_code, left.output
    assert (await health(world))[1] == 0


@pytest.mark.parametrize(("leader", "is_past_start"), [("", True), ("b:1", False)])
def test_a_replica_that_follows_a_leader_is_no_reason_for_a_recovery(leader, is_past_start):
    assert ReplicaStatus(role="follower", leader=leader, leader_seconds=600).is_past_start == is_past_start


@pytest.mark.parametrize(("host", "is_local"), [("127.0.0.1", True), ("10.0.0.1", False)])
def test_the_advice_for_a_local_cluster_names_up(host, is_local):
    voters = {str(number): f"{host}:{number}" for number in (1, 2, 3)}
    leader = ReplicaStatus(replica=1, members=Members(voters=voters))
    silent = dict.fromkeys(voters.values())
    texts = [restart_advice(voters["2"], each) for each in (None, leader)]
    texts += [no_leader_problem("group 1", each) for each in (silent, silent | {voters["1"]: leader})]
    assert ["`shardkv up --detach`" in text for text in texts] == [is_local] * 4


@pytest.mark.parametrize(
    ("replicas", "effect"), [(1, "the last writes may be lost"), (3, "the leader resends")]
)
def test_only_a_replica_with_peers_is_promised_the_end_of_its_log(replicas, effect):
    @in_world(groups=(1,), controllers=1, replicas=replicas, shards=1)
    async def scenario(world):
        await world.clerk().put("key", "acknowledged")
        replica = await world.leader(1)
        world.kill(replica)
        name = max(name for name in replica.disk.files if name.startswith("wal-"))
        replica.disk.flip(name, replica.disk.files[name].rindex(b"acknowledged"))
        replica.promises.check = lambda envelope: None
        world.invariants.forget(1)
        await world.start(replica)
        await asyncio.sleep(10)
        assert effect in (await status(world)).output

    scenario()


@in_world(groups=(1,), controllers=1)
async def test_a_replica_that_was_given_up_is_forgotten_once_it_has_stopped(world):
    survivor, old, _ = world.of(1)
    await world.recover(survivor)
    await asyncio.sleep(2 * START_SECONDS)
    await world.start(old)
    await asyncio.sleep(30)
    assert "drops messages" in (await status(world)).output
    world.kill(old)
    await asyncio.sleep(61)
    assert "drops messages" not in (await status(world)).output


@in_world(groups=(1,), controllers=1)
async def test_a_link_that_has_been_slow_since_the_election_gets_a_note_with_its_time(world):
    far, *near = world.of(1)
    for process in world.of(1):
        world.kill(process)
    world.network.distance = lambda source, target: 0.1 if far.address in (source, target) else 0.0
    for process in near:
        await world.start(process)
    await world.leader(1)
    await world.start(far)
    await asyncio.sleep(30)
    note = rf"{far.address} is far from its leader, or has a slow link: a round trip takes at least 2\d\d ms"
    assert re.search(note, shown := (await status(world)).output), shown
