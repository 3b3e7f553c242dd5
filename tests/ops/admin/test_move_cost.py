"""A command with `--wait` reports how long its moves took, and how much data they carried."""

import asyncio
import json
import re
from functools import partial
from unittest import mock

import pytest

from shardkv.shardctrler.shard_map import Change, Config, Group, Move, Shard
from shardkv_ops.admin.shard_map import move_cost
from shardkv_ops.admin.shard_map.map_wait import MapWait
from shardkv_ops.admin.shard_map.superseded import SupersededMoves
from shardkv_ops.cli.shard_map import change_map
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.migrations import MoveProgress
from tests.sim.loop import world_time
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

SIZE_BYTES = 2_000_000
two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)


async def admin(world, line):
    result = await Console(world).type("admin", *line.split())
    assert result.exit_code == 0, result.output
    return result.stdout


async def fill(world):
    """Write to the shard of the key `a`, and make its move take about 20 s. Returns the shard."""
    await world.settle()
    await world.wait_for_levels()
    async with world.clerk().batch() as batch:
        for number in range(40):
            batch.put(b"a%02d" % number, bytes(SIZE_BYTES // 40 - 3))
    await admin(world, "move-rate 0.1")
    return (await world.config()).lookup(b"a")


@two_groups
async def test_a_move_and_a_leave_report_their_time_and_size(world):
    shard = await fill(world)
    began = world_time()
    moved = json.loads(await admin(world, f"move {shard.id} {3 - shard.gid} --wait -o json"))["moved"]
    assert moved["seconds"] == pytest.approx(world_time() - began, abs=0.5) and moved["seconds"] > 10
    assert moved["bytes"] == pytest.approx(SIZE_BYTES, rel=0.01) and not moved["partial"]
    left = await admin(world, f"leave {3 - shard.gid} --wait")
    assert re.search(r"every shard serves\n2 moves took \d\d\.\d s, and carried about 2.0 MB\n", left)


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_join_counts_only_the_half_that_moves(world):
    await fill(world)
    (address,) = await world.start_group(2)
    assert "and carried about 1.0 MB" in await admin(world, f"join 2 {address} --wait")


@two_groups
async def test_a_command_reports_no_moves_but_those_that_it_has_made_and_awaited(world):
    shard = await fill(world)
    move = f"move {shard.id} {3 - shard.gid}"
    assert "took" not in await admin(world, move)
    assert json.loads(await admin(world, f"{move} --wait -o json"))["moved"] is None
    assert "took" not in await admin(world, f"split {shard.id} a2 --wait")
    back = f"admin move {shard.id} {shard.gid} --wait --wait-timeout 2"
    unfinished = await Console(world).type(*back.split())
    assert unfinished.exit_code == 3 and "took" not in unfinished.stdout


UNDONE = "a later change has undone or redirected a move"


async def wait_during(world, line, later_change):
    """Run a command with --wait, and make a change while its moves run. Returns the result of the first."""
    waiting = asyncio.ensure_future(Console(world).type("admin", *line.split(), "--wait"))
    await asyncio.sleep(3)
    await later_change()
    result = await waiting
    assert result.exit_code == 0, result.output
    return result


@pytest.mark.parametrize("output", ["table", "json"])
@pytest.mark.parametrize("command", ["move", "repeated move", "leave"])
@two_groups
async def test_a_move_that_is_undone_gets_a_warning_instead_of_a_summary(world, *, command, output):
    shard = await fill(world)
    line, undo = f"move {shard.id} {3 - shard.gid}", partial(world.move, shard.id, shard.gid)
    if command == "repeated move":
        await admin(world, line)
    elif command == "leave":
        line, undo = f"leave {shard.gid}", partial(world.join, shard.gid)
    result = await wait_during(world, f"{line} -o {output}", undo)
    assert UNDONE in result.stderr and "took" not in result.stdout
    assert ("has joined again" in result.stderr) == (command == "leave")
    if output == "json":
        document = json.loads(result.stdout)
        assert (document["ok"], document["served"], document["moved"]) == (True, True, None)


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_join_that_is_undone_gets_a_warning_instead_of_a_summary(world):
    await fill(world)
    (address,) = await world.start_group(2)
    result = await wait_during(world, f"join 2 {address}", partial(world.leave, 2))
    assert "is no longer assigned to group 2" in result.stderr and "took" not in result.stdout


@two_groups
async def test_the_move_of_another_shard_undoes_nothing(world):
    shard = await fill(world)
    move_other = partial(world.move, 3 - shard.id, shard.gid)
    result = await wait_during(world, f"move {shard.id} {3 - shard.gid}", move_other)
    assert UNDONE not in result.stderr and "1 move took" in result.stdout


@pytest.mark.parametrize(("num", "awaited", "is_undone"), [(5, {1}, True), (5, set(), False), (4, set(), True)])
def test_a_shard_may_move_on_once_it_was_seen_at_its_target(num, awaited, is_undone):
    def config(num, gid):
        return Overview(Config(num, by_id={1: (shard := Shard(1, b"", b"", gid))}, _ordered=[shard]))

    move = Move(1, b"", b"", Group(1, ()), Group(2, ()))
    superseded = SupersededMoves([Change(5, moves=(move,))], 5, ())
    superseded.update(config(num, 2 if num == 5 else 1), awaited)  # Configuration 4 precedes the move.
    assert not superseded.reason
    superseded.update(config(6, 3), {1})
    assert bool(superseded.reason) == is_undone


@pytest.mark.parametrize("is_own", [True, False])
def test_a_repeated_command_follows_only_the_moves_of_its_own_shards(is_own):
    superseded = SupersededMoves([], 5, (), concerns=lambda shard: is_own)
    for num, gid in (5, 2), (6, 3):
        shard = Shard(1, b"", b"", gid)
        superseded.update(Overview(Config(num, by_id={1: shard}, _ordered=[shard])), {1})
    assert bool(superseded.reason) == is_own


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_a_move_that_has_finished_is_not_undone_by_the_next_one(world):
    shard = await fill(world)
    first, second = {1, 2, 3} - {shard.gid}
    poll = MapWait._fetch_overview

    async def move_on_first(*arguments):
        await world.settle()
        if (await world.config()).lookup(b"a").gid == first:
            await world.move(shard.id, second)
            await world.settle()
        return await poll(*arguments)

    with mock.patch.object(MapWait, "_fetch_overview", move_on_first):
        result = await Console(world).type("admin", "move", str(shard.id), str(first), "--wait")
    assert UNDONE not in result.stderr and "carried about 2.0 MB" in result.stdout, result.output


@two_groups
async def test_the_size_includes_what_is_written_during_the_move(world):
    shard = await fill(world)
    write = partial(world.clerk().put, b"a", bytes(500_000))
    assert (
        "carried about 2.5 MB" in (await wait_during(world, f"move {shard.id} {3 - shard.gid}", write)).stdout
    )


@two_groups
async def test_a_move_that_its_target_does_not_report_has_no_size(world):
    shard = await fill(world)
    move = Move(shard.id, shard.start, shard.end, Group(3 - shard.gid, ()), Group(shard.gid, ()))
    cost = move_cost.MoveCost([Change(3, moves=(move,))], asyncio.get_running_loop().time())
    cost.update(await world.overview(), MoveProgress(world_time))
    assert cost.describe().endswith(" s") and cost.as_json()["partial"]


@two_groups
async def test_the_client_sessions_of_an_empty_shard_do_not_count_as_data(world):
    await world.settle()
    await world.wait_for_levels()
    for _ in range(20):
        await world.clerk().delete(b"a")
    shard = (await world.config()).lookup(b"a")
    outputs = [await admin(world, f"move {shard.id} {gid} --wait") for gid in [3 - shard.gid, shard.gid] * 3]
    endings = {output.rpartition(", and ")[2] for output in outputs}
    assert endings == {"carried no data\n"}


@in_world(groups=(1, 2), controllers=1, shards=2)
async def test_a_new_leader_of_the_target_gives_a_lower_bound(world):
    shard = await fill(world)

    async def kill_leader():
        world.kill(await world.leader(3 - shard.gid))

    result = await wait_during(world, f"move {shard.id} {3 - shard.gid} -o json", kill_leader)
    moved = json.loads(result.stdout)["moved"]
    assert moved["partial"] and SIZE_BYTES / 2 < moved["bytes"] < SIZE_BYTES


@two_groups
async def test_the_first_key_of_a_shard_counts(world):
    await world.settle()
    shard = (await world.config()).in_order[-1]
    await world.clerk().put(shard.start, bytes(1_000_000))
    assert "carried about 1.0 MB" in await admin(world, f"move {shard.id} {3 - shard.gid} --wait")


@two_groups
async def test_a_target_lists_an_arrival_for_a_minute(world):
    shard = await fill(world)
    await admin(world, f"move {shard.id} {3 - shard.gid} --wait")
    for seconds, listed in (50, [shard.id]), (15, []):
        await asyncio.sleep(seconds)
        assert list((await world.overview()).leader(3 - shard.gid).arrivals) == listed


@pytest.mark.parametrize("command", ["move", "json", "join"])
@two_groups
async def test_a_command_that_cancels_a_move_says_so(world, *, command):
    shard = await fill(world)
    groups = (await world.config()).groups
    line, undo = f"move {shard.id} {3 - shard.gid}", f"move {shard.id} {shard.gid} --wait"
    if command == "join":
        line, undo = f"leave {shard.gid}", f"join {shard.gid} {groups[shard.gid].addresses[0]} --wait"
    await admin(world, line)
    await asyncio.sleep(3)
    if command == "json":
        moved = json.loads(await admin(world, f"{undo} -o json"))["moved"]
        assert moved == {"seconds": mock.ANY, "bytes": 0, "partial": False}
    else:
        assert (await admin(world, undo)).endswith("serves\n1 unfinished move was cancelled\n")


@two_groups
async def test_a_move_back_counts_if_the_earlier_move_ends_just_before_it(world):
    shard = await fill(world)
    with mock.patch.object(change_map, "find_outgoing", return_value={(3 - shard.gid, shard.id)}):
        assert (await admin(world, f"move {shard.id} {3 - shard.gid} --wait")).endswith("about 2.0 MB\n")


@two_groups
async def test_only_a_command_that_awaits_moves_looks_for_unfinished_ones(world):
    shard = await fill(world)
    with mock.patch.object(change_map, "find_outgoing") as find_outgoing:
        await admin(world, f"split {shard.id} a2 --wait")
        await admin(world, f"move {shard.id} {3 - shard.gid}")
    assert not find_outgoing.called


@pytest.mark.parametrize(("source", "target"), [(None, 1), (1, None), (1, 1)])
def test_a_move_without_a_copy_is_not_counted(source, target):
    move = Move(1, b"", b"", source and Group(source, ()), target and Group(target, ()))
    assert not move_cost.MoveCost([Change(3, moves=(move,))], 0.0).is_lower_bound
