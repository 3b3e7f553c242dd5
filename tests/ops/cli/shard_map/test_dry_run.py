"""`--dry-run` prints what a change of the map or a decommission then does, and changes nothing."""

import asyncio
import json
from random import Random
from unittest import mock

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import BadQuery
from tests.helpers.refusals import assert_refused
from tests.shardctrler.handlers import replaced_handler
from tests.sim.environment.network import SimDialer
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

PAIR_BYTES = 1000
small = {"controllers": 1, "replicas": 1}


def use_preflight(world):
    server = world.of(0)[0].controller
    server.host.use_preflight(server, SimDialer(world.network, "guard:1"), Random(0))


async def join(world, *gids):
    """Start the groups, and return the command line that lets them join."""
    addresses = {gid: ",".join(await world.start_group(gid)) for gid in gids}
    return ["admin", "join", *(word for gid in gids for word in (str(gid), addresses[gid]))]


async def fill(world, **counts):
    """Write this many pairs below each of the prefixes."""
    async with world.clerk().batch() as batch:
        for prefix, count in counts.items():
            for number in range(count):
                key = f"{prefix}/{number:03}"
                batch.put(key, bytes(PAIR_BYTES - len(key)))
    await asyncio.sleep(1)  # The groups measure their shards in the background.


async def dry_run(world, *words):
    """Run the command with --dry-run, and check that the controllers' state stays as it is."""
    machine = (await world.leader(0)).controller.machine

    def state():
        return machine.config.copy(), len(machine.history), machine.nodes.settings, set(machine.auto.pinned)

    before = state()
    result = await Console(world).type(*words, "--dry-run")
    assert state() == before
    return result


def warnings_of(result):
    lines = result.stderr.replace("the real command would warn: ", "").splitlines()
    return [line for line in lines if line.startswith("shardkv: ")]


async def assert_predicted(world, *words):
    """Check the dry run against the real command and its outcome. Returns the dry run's document."""
    planned = await dry_run(world, *words, "-o", "json")
    assert planned.exit_code == 0, planned.output
    real = await Console(world).type(*words, "-o", "json")
    plan, done = json.loads(planned.stdout), json.loads(real.stdout)
    assert plan["dry_run"] and plan["ok"] and not plan["changed"]
    assert (plan["splits"], plan["merges"]) == (done["splits"], done["merges"])
    assert [{field: move[field] for field in done["moves"][0]} for move in plan["moves"]] == done["moves"]
    assert warnings_of(planned) == warnings_of(real)
    await world.settle()
    config, clerk = await world.config(), world.clerk()
    for gid, group in plan["groups"].items():
        shards = [shard for shard in config.shards() if shard.gid == int(gid)]
        keys = sum([await clerk.count(shard.start, shard.end) for shard in shards])
        assert group["after"] == {"shards": len(shards), "bytes": keys * PAIR_BYTES, "partial": False}
    return plan


@in_world(groups=(1, 2, 3), shards=6, **small)
async def test_a_leave_a_join_and_a_rebalance_are_predicted(world):
    use_preflight(world)
    await fill(world, A=30, Z=20, a=10, z=5)
    addresses = ",".join((await world.config()).groups[2].addresses)
    plan = await assert_predicted(world, "admin", "leave", "2")
    assert sum(move["bytes"] for move in plan["moves"]) == plan["groups"]["2"]["before"]["bytes"] > 0
    assert (await assert_predicted(world, "admin", "join", "2", addresses))["moves"]
    for shard in (1, 2, 3, 4, 5, 6):
        if (await world.config()).by_id[shard].gid != 1:
            await world.move(shard, 1)
    await world.settle()
    assert len((await assert_predicted(world, "admin", "rebalance"))["moves"]) == 4
    assert "no shard moves" in (await dry_run(world, "admin", "rebalance")).stdout


@pytest.mark.parametrize("keys", [0, 1, 101])
@in_world(groups=(1,), shards=2, **small)
async def test_the_splits_of_a_join_are_predicted(world, *, keys):
    await world.split(1, b"1")
    await world.merge(1)  # So the next new shard does not get the lowest free id.
    use_preflight(world)  # It waits until the new groups have leaders.
    await fill(world, user=keys)
    plan = await assert_predicted(world, *await join(world, 2, 3, 4, 5))
    assert [split["new_shard"] for split in plan["splits"]] == [4, 5, 6]


async def assert_same_plan(world, *words):
    """Like `assert_predicted`, without the outcome. Returns the dry run's warnings."""
    planned = await dry_run(world, *words, "-o", "json")
    real = await Console(world).type(*words, "-o", "json")
    assert planned.exit_code == real.exit_code == 0, planned.output
    plan, done = json.loads(planned.stdout), json.loads(real.stdout)
    for move in plan["moves"]:
        del move["bytes"], move["partial"]
    assert (plan["splits"], plan["moves"]) == (done["splits"], done["moves"])
    assert warnings_of(planned) == warnings_of(real)
    return warnings_of(planned)


@pytest.mark.parametrize(
    ("groups", "shards", "dead"), [((1, 2), 2, 2), ((1,), 1, 1), ((1,), 2, 3), ((1,), 2, 1)]
)
def test_a_join_splits_no_shard_that_a_dead_group_has_or_gets(groups, shards, dead):
    @in_world(groups=groups, shards=shards, **small)
    async def scenario(world):
        use_preflight(world)
        if dead not in groups:
            await fill(world, A=10, a=100)
        words = await join(world, 3, 4)
        await world.crash(world.of(dead)[0])
        warnings = await assert_same_plan(world, *words)
        assert any("some groups have no shard yet" in line for line in warnings) == (groups == (dead,))

    scenario()


@in_world(groups=(1, 2), shards=2, **small)
async def test_the_moves_after_the_splits_suit_the_load(world):
    use_preflight(world)
    await fill(world, A=10, a=100)
    server = world.of(0)[0].controller
    loads = {1: 100.0, 2: 900.0}
    server.redistributor.shard_loads = lambda: dict.fromkeys(server.machine.config.by_id, 0.0) | loads
    await assert_same_plan(world, *await join(world, 3, 4, 5))


@in_world(groups=(1, 2), shards=300, **small)
async def test_many_shards_need_a_longer_timeout_for_their_sizes(world):
    hurried = await dry_run(world, "admin", "leave", "2")
    assert "unknown size" in hurried.stdout and "give a longer --timeout" in hurried.stderr
    patient = await dry_run(world, "admin", "leave", "2", "--timeout", "60")
    assert "unknown size" not in patient.stdout and not warnings_of(patient)


@in_world(groups=(1, 2), shards=2, **small)
async def test_a_join_without_new_groups_is_not_refused_for_another_request(world):
    addresses = ",".join((await world.config()).groups[2].addresses)
    with mock.patch.object(world.of(0)[0].controller.machine, "in_doubt", True):
        await assert_same_plan(world, "admin", "join", "2", addresses, "--if-new")


@in_world(groups=(), shards=1, **small)
async def test_the_first_join_of_a_cluster_is_predicted(world):
    use_preflight(world)
    plan = await assert_predicted(world, *await join(world, 1, 2))
    assert len(plan["splits"]) == 1


@in_world(groups=(1, 2), shards=2, **small)
async def test_the_text_has_the_moves_and_the_groups(world):
    await fill(world, A=100, a=200)
    result = await dry_run(world, *await join(world, 3), "--wait")
    assert result.stdout.splitlines() == [
        "shard 2 is split at 'a/1', where shard 3 begins",
        "shard 3 (keys from 'a/1') moves from group 2 to group 3: 100.0 kB",
        "group  shards  data      shards afterwards  data afterwards",
        "1      1       100.0 kB  1                  100.0 kB",
        "2      1       200.0 kB  1                  100.0 kB",
        "3      0       0 bytes   1                  100.0 kB",
        "dry run: nothing was changed. The plan can differ once the data or the load has changed",
    ]


@pytest.mark.parametrize("command", ["leave 1 2", "leave 7", "join 2 elsewhere:1", "leave 1"])
@in_world(groups=(1, 2), shards=2, **small)
async def test_a_refusal_is_that_of_the_real_command(world, *, command):
    use_preflight(world)
    await fill(world, A=200, a=200)
    for gid, disk_bytes in (1, 10_000_000), (2, 400_000):
        (replica,) = world.of(gid)
        await replica.raft.machine.flush()
        replica.disk_bytes = disk_bytes
    await asyncio.sleep(1)
    planned = await dry_run(world, "admin", *command.split())
    real = await Console(world).type("admin", *command.split())
    assert planned.exit_code == real.exit_code == 1
    assert planned.output == real.output


@in_world(groups=(1, 2), shards=2, **small)
async def test_a_repetition_succeeds_only_if_the_real_command_would(world):
    await world.leave(2)
    await world.settle()
    assert_refused(await dry_run(world, "admin", "leave", "2"), 1, "The map has this change already")
    for option in ("--wait", "--if-needed"):
        result = await dry_run(world, "admin", "leave", "2", option)
        assert result.exit_code == 0 and "no shard moves" in result.stdout


@in_world(groups=(1, 2, 3), shards=3, **small)
async def test_a_dead_group_gets_a_warning_and_an_unknown_size(world):
    use_preflight(world)
    await world.crash(world.of(3)[0])
    result = await dry_run(world, "admin", "leave", "1", "2")
    assert result.exit_code == 0 and "group 3 gets shards, but has no leader" in result.stderr
    assert "unknown size" in result.stdout


@pytest.mark.parametrize("command", ["leave", "join", "rebalance"])
@in_world(groups=(1, 2, 3), shards=3, **small)
async def test_unfinished_moves_are_cancelled_only_in_the_plan(world, *, command):
    machine = world.of(0)[0].controller.machine
    await world.split(1, b"1")
    await world.settle()
    await world.crash(world.of(3)[0])
    await world.move(4, 3)
    if command == "rebalance":
        await world.move(2, 3)
    use_preflight(world)
    words = {"leave": ["admin", "leave", "3"], "rebalance": ["admin", "rebalance"]}.get(command)
    await assert_same_history(world, machine, words or await join(world, 4))


@in_world(groups=(1, 2), shards=6, **small)
async def test_a_join_under_load_has_the_moves_that_suit_the_load(world):
    server = world.of(0)[0].controller
    server.redistributor.shard_loads = lambda: {1: 900.0, 2: 800.0, 3: 1.0, 4: 700.0, 5: 1.0, 6: 1.0}
    await assert_same_history(world, server.machine, await join(world, 3))


async def assert_same_history(world, machine, words):
    """The plan has the moves of all changes of the real command, including those that it does not print."""
    plan = json.loads((await dry_run(world, *words, "-o", "json")).stdout)
    assert (await Console(world).type(*words)).exit_code == 0
    changes = machine.changes_since(plan["num"], 100)
    made = [(move.shard, move.source.gid, move.target.gid) for change in changes for move in change.moves]
    assert made and [(move["shard"], move["from"], move["to"]) for move in plan["moves"]] == made


@with_nodes(slots=(2, 2, 2))
async def test_a_leave_on_nodes_has_the_warnings_of_the_real_command(world):
    planned = await dry_run(world, "admin", "leave", "2")
    real = await Console(world).type("admin", "leave", "2")
    assert "planner stops adding groups" in planned.stderr
    assert planned.stderr == real.stderr.replace("shardkv: ", "shardkv: the real command would warn: ")


@in_world(groups=(1, 2), shards=2, **small)
async def test_controllers_that_are_being_recovered_refuse_a_dry_run_too(world):
    with mock.patch.object(world.of(0)[0].controller.machine.nodes, "is_recovering", True):
        planned = await dry_run(world, "admin", "leave", "2")
        real = await Console(world).type("admin", "leave", "2")
    assert planned.exit_code == real.exit_code == 1 and planned.output == real.output


@in_world(groups=(1, 2), shards=2, **small)
async def test_a_loss_is_not_confirmed_by_a_dry_run(world):
    await world.crash(world.of(2)[0])
    result = await dry_run(world, "admin", "leave", "2", "--data-is-lost", "--yes", "--wait")
    assert "nothing is written yet" in result.stdout


@in_world(groups=(1, 2), shards=2, **small)
async def test_an_older_controller_refuses_a_dry_run(world):
    with replaced_handler(world, "ctl.preview", None):
        assert_refused(await dry_run(world, "admin", "leave", "2"), 1, "upgrade all servers first")


@in_world(groups=(1, 2), shards=2, **small)
async def test_no_other_request_can_be_previewed(world):
    with pytest.raises(BadQuery, match="can be previewed"):
        await world.controller.preview(pb.AdminRequest(initialize={}), 5)


@in_world(groups=(1, 2), shards=2, **small)
async def test_a_move_a_split_and_a_merge_are_predicted(world):
    use_preflight(world)
    await fill(world, a=10, z=5)
    shard = (await world.config()).lookup(b"a")
    id, other = str(shard.id), str(3 - shard.gid)
    await dry_run(world, "admin", "move", id, str(shard.gid), "--if-needed")  # The real command would pin it.
    assert (await assert_predicted(world, "admin", "move", id, other))["moves"][0]["bytes"]
    (split,) = (await assert_predicted(world, "admin", "split", id, "a/005"))["splits"]
    right = str(split["new_shard"])
    assert f"shard {right} becomes a part of shard {id}" in (await dry_run(world, "admin", "merge", id)).stdout
    for words in (("move", id, "9"), ("move", id, other), ("split", "99", "k"), ("merge", id, id)):
        planned, real = await dry_run(world, "admin", *words), await Console(world).type("admin", *words)
        assert planned.exit_code == real.exit_code == 1 and planned.output == real.output
    await asyncio.sleep(1)  # The group measures both parts.
    assert (await assert_predicted(world, "admin", "merge", id, right))["merges"]


@in_world(groups=(1, 2), shards=2, **small)
async def test_the_dry_run_of_a_split_says_that_it_must_wait_for_a_move(world):
    shard = (await world.config()).lookup(b"z")
    await world.crash(world.of(shard.gid)[0])
    await world.move(shard.id, 3 - shard.gid)
    words = "admin", "split", str(shard.id), "zz"
    assert "the split must wait, because shard" in (await dry_run(world, *words)).stderr
    assert "must wait" not in (await dry_run(world, *words, "--force")).stderr


@with_nodes(slots=(2, 2, 2, 2))
async def test_the_dry_run_of_a_decommission_predicts_its_result(world):
    async def states():
        listed = json.loads((await Console(world).type("admin", "node", "list", "-o", "json")).stdout)
        return [node["state"] for node in listed["nodes"]]

    words, before = ("admin", "node", "decommission"), await states()
    plan = json.loads((await dry_run(world, *words, "n1", "--wait", "-o", "json")).stdout)
    assert plan["replicas"] and all(each["address"].startswith("n1:") for each in plan["replicas"])
    assert (await dry_run(world, *words, "n1")).stdout.count("moves to another") == len(plan["replicas"])
    assert_refused(await dry_run(world, *words, "n1", "--cancel"), 2, "either --dry-run or --cancel")
    assert await states() == before
    assert json.loads((await Console(world).type(*words, "n1", "-o", "json")).stdout)["id"] == plan["id"]
    assert await states() != before
    planned = await Console(world).type(*words, "n2", "--dry-run")  # The planner changes the state meanwhile.
    real = await Console(world).type(*words, "n2")
    assert planned.exit_code == real.exit_code == 1 and planned.output == real.output
