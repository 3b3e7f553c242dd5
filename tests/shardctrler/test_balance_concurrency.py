"""Tests that a change holds up only its own groups, within the limits for groups and machines."""

import asyncio

import pytest

from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance import rules
from shardkv.shardctrler.balance.balancer import window_from_report
from shardkv.shardctrler.balance.decision import BalanceOperation, Decision
from shardkv.shardctrler.balance.liveness import ExcludedGroups
from shardkv.shardctrler.balance.loads import Peak, ShardLoad
from shardkv.shardctrler.balance.modes import DRY_RUN, ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.shard_map import Group
from tests.helpers.waiting import eventually
from tests.shardctrler.balance_scenes import Scene, disk_at
from tests.shardctrler.load_reports import MB, START_MS, balancer_of
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.soaks import balance_soak
from tests.sim.world import in_world

HOT = [1000] * 20
IDLE = [0]

# ---- Which groups take part


def test_groups_without_a_part_in_a_change_go_on():
    scene = Scene(HOT, IDLE, HOT, IDLE)
    scene.migrate(1, 2)
    scene.fields[3]["num"] = scene.fields[4]["num"] = 1
    assert scene.routes(changed_in={1: 2, 2: 2, 3: 1, 4: 1}) == [(3, 4)]
    assert scene.routes(changed_in={4: 2}) == scene.routes(changed_in={3: 2}) == []


@pytest.mark.parametrize(("groups", "moves"), [(10, False), (11, True)])
def test_late_groups_stop_the_balancing_of_load_only_if_they_are_a_tenth(groups, moves):
    scene = Scene(HOT, *[IDLE] * (groups - 1))
    scene.fields[2]["at_ms"] = START_MS - 60_000
    scene.change(max(scene.loads), size=300 * MB)
    routes = scene.routes()
    assert (groups, 0) in routes and (1, 2) not in routes
    assert ((1, 3) in routes) == moves


def joining():
    """Group 3 gets shards from both other groups."""
    scene = Scene([0] * 8, [0] * 8, [0] * 8, size=100 * MB)
    scene.migrate(1, 3)
    scene.migrate(2, 3)
    return scene


def test_a_long_join_stops_neither_splits_by_size_nor_the_relief_of_a_disk():
    scene = joining()
    scene.change(9, size=300 * MB)
    for gid, percent in {1: 90, 2: 50, 3: 10}.items():
        scene.fields[gid]["disks"] = (disk_at(percent, gid),)
    busy = ExcludedGroups(busy=frozenset({1, 2, 3}))
    assert scene.routes(excluded=busy) == [(1, 2), (2, 0)], "a move to group 3 would queue behind the join"


@pytest.mark.parametrize("doubt", ["arriving", "leaving", "queued", "old report", "restore", "pinned"])
def test_a_shard_that_may_be_migrating_is_not_split(doubt):
    scene = joining()
    scene.change(1, size=300 * MB)
    assert scene.routes() == [(1, 0)]
    match doubt:
        case "arriving":
            scene.arriving.add(1)
        case "leaving":
            scene.config.apply(planner.move(scene.config, 1, 3))
            scene.arriving.add(1)
            scene.fields[1]["shards"] = {1: scene.loads[1]}
        case "queued":
            scene.change(1, has_pending_change=True)
        case "old report":
            scene.fields[1]["num"] = 1
        case "restore":
            scene.fields[1]["partners"] = frozenset()
        case "pinned":
            scene.auto.pinned.add(1)
    assert not scene.routes()


def test_a_decision_neither_splits_nor_merges_a_shard_that_it_moves():
    scene = Scene([1000, 1000], IDLE, size=300 * MB)
    assert [(each.kind, each.shard) for each in scene.decide().operations] == [
        ("move", 1),
        ("split", 2),
        ("split", 3),
    ]
    scene = Scene([0] * 12, IDLE, size=20 * MB)
    peaks = dict.fromkeys(scene.loads, Peak(0, [0.0], MB))
    assert scene.routes(peaks=peaks) == [(1, 2)]
    scene.migrate(1, 2)
    assert not scene.routes(peaks=peaks)


# ---- Limits


def test_a_group_sends_four_shards_at_a_time_and_receives_one():
    assert Scene(HOT, HOT, *[IDLE] * 6).routes() == [(1, 3), (1, 4), (1, 5), (1, 6), (2, 7), (2, 8)]


@pytest.mark.parametrize(
    ("groups", "fields", "moves"),
    [
        (5, {"machine": 7, "processors": 2}, 2),
        (12, {"machine": 7, "processors": 20}, 6),
        (11, {"disks": (disk_at(10, 7),)}, 3),
        (12, {"disks": (disk_at(10, 7),)}, 4),
    ],
)
def test_the_moves_of_a_machine_depend_on_its_size(groups, fields, moves):
    scene = Scene(HOT, HOT, *[IDLE] * (groups - 2))
    for each in scene.fields.values():
        each.update(fields)
    assert len(scene.routes()) == moves


def test_concurrent_moves_do_not_multiply_a_move_rate_at_any_group_or_machine():
    scene = Scene(HOT, HOT, *[IDLE] * 4)
    scene.auto.set_move_rate(MB)
    assert scene.routes() == [(1, 3), (2, 4)]
    for each in scene.fields.values():
        each.update(machine=7, processors=64)
    assert scene.routes() == [(1, 3)]
    scene.fields[5]["low_on_space"] = scene.fields[6]["low_on_space"] = True
    assert scene.routes() == [(5, 1)]


def machine_at_its_limit():
    """Group 1 sends shards 1 and 2, and group 2 waits. Only the records and the reports show that."""
    scene = Scene(HOT, HOT, *[IDLE] * 4)
    for each in scene.fields.values():
        each["machine"] = 7
    for operation in scene.decide().operations:
        scene.move(operation, arrives=False)
    assert scene.arriving == {1, 2} and not scene.routes()
    return scene


def test_a_move_holds_its_slot_until_the_target_reports_the_shard():
    scene = machine_at_its_limit()
    scene.fields[3]["partners"] = frozenset()
    assert not scene.routes(), "the target is splitting another shard"
    scene.fields[3].update(num=2, settled=True)
    assert not scene.routes(), "the target has not learned of the move"
    scene.arriving.remove(2)
    assert scene.routes() == [(2, 5)]


def test_a_stuck_move_frees_its_machine():
    scene = machine_at_its_limit()
    assert scene.routes(excluded=ExcludedGroups(frozenset({3}))) == [(2, 5)]
    scene.now_ms += OPTIONS.max_busy_ms - 1
    assert not scene.routes()
    scene.now_ms += 1
    assert scene.routes() == [(2, 5), (2, 6)]


def test_an_operators_move_of_a_shard_does_not_revive_the_balancers_earlier_one():
    scene = machine_at_its_limit()
    scene.config.apply(planner.move(scene.config, 1, 6))
    scene.migrate(1, 6)
    assert scene.routes() == [(2, 5)]


def test_full_disks_have_one_more_slot():
    scene = machine_at_its_limit()
    for gid in (5, 6):
        scene.fields[gid]["disks"] = (disk_at(100, gid),)
    assert [source for source, _ in scene.routes()] == [5]
    assert not scene.decide().notes, "a move will help group 6 too"


def test_groups_on_one_full_disk_free_no_more_than_it_needs():
    scene = Scene(*[[0]] * 6, size=200 * MB)
    for gid, fields in scene.fields.items():
        fields["disks"] = (disk_at(83, 1) if gid <= 3 else disk_at(10, gid),)
    operations = [each for each in scene.decide().operations if "of its disk" in each.reason]
    assert len(operations) == 2
    for operation in operations:
        scene.move(operation, arrives=False)
    scene.now_ms += 2 * OPTIONS.disk_delay_ms
    assert not [each for each in scene.decide().operations if "of its disk" in each.reason]


# ---- The control loop


@pytest.mark.parametrize(("size", "is_large"), [(256 * MB - 1, False), (256 * MB, True)])
def test_a_window_has_all_fields_of_a_reported_shard(size, is_large):
    load = pb.ShardLoad(shard=1, work=6, size=size, keys=[b"k"], middle=b"m", waits=True)
    window = window_from_report(pb.LoadReport(gid=1, window_ms=2000, shards=[load]), Scene(IDLE).config, 0)
    assert window.shards == {1: ShardLoad(3, size, (b"k",), b"m", has_pending_change=True)}
    assert window.may_have_large_shard == is_large


def test_the_leader_follows_which_groups_each_change_concerns():
    config = Scene(*[[0, 0]] * 4).config
    balancer, _, machine = balancer_of(config, ON)

    def after(change, is_returned=True):
        config.apply(change)
        machine.changes_since = lambda num, limit: [change_to_pb(change)] * is_returned
        balancer._follow_changes()
        return {gid for gid, num in balancer._changed_in.items() if num == config.num}

    assert after(planner.move(config, 1, 2)) == {1, 2, 3, 4}, "a new leader knows no earlier changes"
    assert after(planner.move(config, 1, 3)) == {2, 3}
    assert after(planner.merge(config, 7)) == {4}
    assert after(planner.split(config, 3, b"000035", 9)) == {2}
    assert after(planner.readdress(config, Group(1, ("new:1",)))) == set()
    assert after(planner.merge(config, 3), is_returned=False) == {1, 2, 3, 4}
    assert after(planner.leave(config, [3])) == {1, 2, 4}


@pytest.mark.parametrize("event", ["nothing", "change", "election"])
@in_virtual_time(limit=10.0)
async def test_a_decision_lets_other_tasks_run_and_is_dropped_if_they_outdate_it(event):
    scene = Scene(HOT, *[IDLE] * 5)
    balancer, leader, _ = balancer_of(scene.config, DRY_RUN)
    balancer._check_leadership()
    balancer._follow_changes()
    deciding = asyncio.create_task(balancer._decide_in_steps(scene.statistics()))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not deciding.done()
    if event == "change":
        scene.config.apply(planner.move(scene.config, 1, 2))
    leader.term += event == "election"
    await deciding
    assert bool(balancer._decision.operations) == (event == "nothing")


def splits_of(shards):
    return [BalanceOperation("split", shard.id, "a test", shard.start + b"!") for shard in shards]


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=4, auto=ON)
async def test_any_other_change_of_the_map_ends_a_chain_of_operations(world):
    balancer = (await world.leader(0)).controller._balancer
    config = await world.config()
    shards, propose, replies = config.in_order, balancer._propose, []

    async def propose_after_an_admin(request):
        if len(replies) == 2:
            await world.move(shards[2].id, 3 - shards[2].gid)
        replies.append(await propose(request))
        return replies[-1]

    balancer._propose = propose_after_an_admin
    await balancer._propose_chain(splits_of(shards), config.num)
    assert [pb.AdminReply.FromString(reply).refusal for reply in replies] == ["", "", "Outdated"]
    assert len((await world.config()).by_id) == 6


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=24, auto=ON)
async def test_a_manual_split_gets_its_turn_between_chains_that_outlast_a_window(world, *, monkeypatch):
    def split_always(statistics):
        last = statistics.config.in_order[-1]
        shards = [shard for shard in statistics.config.in_order if shard.gid == last.gid]
        first, *further = splits_of([shard for shard in shards if shard.contains(shard.start + b"!")])
        return Decision(first, further=tuple(further))

    leader = await world.leader(0)
    leader.disk.faults.sync_seconds = (0.1, 0.1)
    monkeypatch.setattr(rules, "decide", split_always)
    await eventually(lambda: len(leader.controller.machine.config.by_id) > 26)
    await world.split(1, b"\1", timeout=10.0)
    await world.merge(1, timeout=10.0)


@pytest.mark.costly
def test_splits_and_moves_overlap_safely_under_faults():
    counts = balance_soak.run_seed(0, steps=5)
    assert counts["automatic splits at a migrating group"] and counts["automatic moves beside a migration"]
