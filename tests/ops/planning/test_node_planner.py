"""Tests the nodes' planner against a model in which every step succeeds at once."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import NodeTable, changed
from shardkv.shardctrler.shard_map import Config, Group
from shardkv_ops.planning import planner
from shardkv_ops.planning.bookkeeping import recover_nodes
from shardkv_ops.planning.monitor import Monitor
from shardkv_ops.planning.options import OPTIONS, SKIPPED_NUMBERS
from tests.helpers.cases import cases
from tests.ops.planning.node_models import DEAD, fix_groups, joining, loads, running, settled


@pytest.mark.parametrize(
    ("slots", "zones", "groups"),
    [
        ([4, 4, 4], "", 4),
        ([16, 2, 2], "", 2),
        ([16, 2, 2, 2, 2], "", 4),
        ([3, 3, 3, 3], "aabb", 4),
        ([3, 3, 3, 3], "abca", 3),
    ],
)
def test_the_groups_follow_the_slots_without_any_move(slots, zones, groups):
    model = settled(slots, zones)
    assert len(model.config.groups) == groups and model.table.settings.next_replica == 4 + 3 * groups


def test_a_new_node_takes_its_share_of_replicas_and_leaders():
    model = settled([15, 15, 15])
    model.add_node(15)
    assert not model.settle().waits
    assert loads(model) == [15] * 4
    assert model.table.settings.next_replica == 4 + 3 * 20 + 10, "ten moves make room for five groups"
    leaders = Counter(model.table.replicas[model.leaders[gid]].node for gid in model.config.groups)
    assert max(leaders.values()) - min(leaders.values()) <= 1


def test_a_group_with_a_preferred_leader_keeps_its_leader():
    model = settled([3, 3, 3])
    on_first = {each.gid: each.replica for each in running(model) if each.node == 1}
    model.leaders, model.preferred = dict(on_first), on_first
    model.settle()
    assert model.leaders == on_first


def test_a_slow_node_gets_leaders_only_once_it_is_fast_again():
    model = settled([6, 6, 6])
    model.leaders = {each.gid: each.replica for each in running(model) if each.node == 1}
    for slow, expected in ({3}, {1, 2}), (set(), {1, 2, 3}):
        model.slow = slow
        model.settle()
        assert {model.table.replicas[model.leaders[gid]].node for gid in model.config.groups} == expected


def test_a_fixed_number_of_groups_is_spread_or_overcommitted():
    model = settled([4, 4, 4])
    fix_groups(model, 4)
    model.add_node(4)
    model.settle()
    assert loads(model) == [3] * 4
    fix_groups(model, 8)
    model.settle()
    assert loads(model) == [6] * 4


def test_a_replica_is_replaced_only_once_it_has_been_dead_for_a_while():
    model = settled([2, 2, 2, 2])
    model.down[1] = DEAD - 100
    assert any("is replaced in 100 s" in reason for reason in model.settle().waits) and loads(model)[0]
    model.down[1] = DEAD
    model.settle()
    assert loads(model) == [0, 2, 2, 2] and all(each.node != 1 for each in running(model))
    assert model.table.nodes[1].state == pb.Node.DEAD


def test_repair_pauses_while_half_of_the_nodes_are_unreachable():
    model = settled([1] * 6)
    by_group = {each.gid: each.node for each in running(model) if each.gid}
    model.down = dict.fromkeys({*by_group.values(), 1}, DEAD)
    assert len(model.down) == 3
    before = dict(model.table.replicas)
    assert any("repair pauses, because 3 of the 6" in reason for reason in model.settle().waits)
    assert model.table.replicas == before


@pytest.mark.parametrize(
    ("zone", "spare_bytes", "reason"),
    [
        ("a", 1 << 40, "n4:7400 would give zone a a majority"),
        ("c", 1 << 30, "n4:7400 has less than 1,610,612,736 bytes"),
    ],
)
def test_without_a_legal_target_the_planner_waits_and_gives_the_reason(zone, spare_bytes, reason):
    model = settled([1, 1, 1], "abc")
    model.spare_bytes[model.add_node(1, zone)] = spare_bytes
    model.down[3] = DEAD
    assert any("of group 1 was unreachable" in each and reason in each for each in model.settle().waits)
    assert loads(model) == [1, 1, 1, 0]


def test_a_third_zone_ends_the_majorities_of_the_other_two():
    model = settled([2, 2, 2], "aab")
    model.add_node(2, "c")
    model.settle()
    for gid in (0, 1, 2):
        assert sorted(model.nodes[each.node].zone for each in running(model) if each.gid == gid) == [*"abc"]


@pytest.mark.parametrize("dies", ["voter", "learner"])
def test_a_death_cancels_the_pending_change(dies):
    model = settled([1, 1, 1])
    fix_groups(model, 1)
    model.add_node(1), model.add_node(1), model.add_node(1)
    model.settle()
    model.decommission(1)
    model.step()
    (pending,) = [each for each in joining(model) if each.gid]
    model.down[2 if dies == "voter" else pending.node] = DEAD
    model.settle()
    kept = model.table.replicas[pending.replica]
    assert kept.state == pb.Assignment.KEPT and ("repair" if dies == "voter" else "unreachable") in kept.reason
    assert model.table.nodes[1].state == pb.Node.REMOVED and sum(loads(model)) == 3
    assert not any(each.node in model.down for each in running(model))


def draining(spare_nodes):
    """A cluster of one group whose first node is being emptied, and the group's new replica."""
    model = settled([1, 1, 1])
    fix_groups(model, 1)
    for _ in range(spare_nodes):
        model.add_node(1)
    model.settle()
    model.decommission(1)
    model.step()
    (pending,) = [each for each in joining(model) if each.gid]
    return model, pending


def test_a_move_to_a_disk_that_fills_up_begins_again_elsewhere_and_deletes_its_source():
    model, pending = draining(spare_nodes=2)
    model.spare_bytes[pending.node] = 0
    model.settle()
    kept = model.table.replicas[pending.replica]
    assert kept.state == pb.Assignment.KEPT and "no disk space" in kept.reason
    assert model.table.nodes[1].state == pb.Node.REMOVED and not model.table.replicas_on(1)


def test_a_move_to_a_full_disk_without_an_alternative_says_why_it_waits():
    model, pending = draining(spare_nodes=1)
    model.spare_bytes[pending.node] = 0
    assert any("cannot catch up: its node has no disk space" in each for each in model.step().waits)


def test_a_node_that_cannot_write_is_no_target():
    model = settled([1, 1, 1])
    model.add_node(1)
    model.settle()
    model.down[1] = DEAD
    seen = model.observe()
    seen.heartbeats[4].failure = "Read-only file system"
    plan = model.plan(seen)
    assert not plan.doing and any("Read-only file system" in each for each in plan.waits)


@pytest.mark.parametrize("change", ["learner", "recover", "changing"])
def test_a_replaced_replica_is_not_deleted_while_its_group_may_need_it(change):
    model, pending = draining(spare_nodes=1)
    while model.table.replicas[pending.replaces].state != pb.Assignment.REMOVED:
        model.step()
    seen = model.observe()
    if change == "learner":
        seen.reports[1].members.add(replica=pending.replaces)
    seen.reports[1].abandoned, seen.reports[1].is_changing = int(change == "recover"), change == "changing"
    planned = model.plan(seen).change or pb.NodeChange()
    assert not any(each.gid and each.state == pb.Assignment.DELETING for each in planned.replicas)


def test_a_paused_planner_only_registers_nodes():
    model = settled([1, 1, 1])
    model.table.settings = changed(model.table.settings, is_paused=True)
    model.add_node(4)
    model.down[1] = DEAD
    assert "paused" in model.settle().waits[0]
    assert len(model.table.nodes) == 4 and loads(model) == [1, 1, 1, 0]


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(20), fast=8))
def test_random_clusters_settle_safely_within_the_limits_and_without_returning_moves(seed):
    rng = Random(seed)
    zones = rng.choice(([""], [*"ab"], [*"abc"], [*"abcd"]))
    model = settled([rng.randint(1, 6) for _ in range(4)], [zones[n % len(zones)] for n in range(4)])
    for _ in range(3):
        new = model.add_node(rng.randint(1, 6), rng.choice(zones))
        old = rng.choice([id for id, node in model.table.nodes.items() if node.state == pb.Node.ACTIVE])
        if (kind := rng.choice(("add", "add", "drain", "kill"))) != "add":
            model.nodes[new].zone = model.nodes[old].zone
            model.decommission(old) if kind == "drain" else model.down.update({old: DEAD})
        left, before = set(), set(model.table.replicas)
        while (plan := model.step()).change is not None or plan.requests:
            pending = joining(model)
            begun = [each for each in pending if each.replica not in before]
            senders = Counter(model.table.replicas[model.leaders[each.gid]].node for each in begun)
            assert max([0, *senders.values(), *Counter(each.node for each in pending).values()]) <= 2
            for each in begun:
                assert (each.gid, each.node) not in left
                left.add((each.gid, model.table.replicas[each.replaces].node))
            before = set(model.table.replicas)
        assert not plan.doing and not plan.waits
        for gid in (0, *model.config.groups):
            nodes = [model.table.nodes[each.node] for each in running(model) if each.gid == gid]
            assert len({node.id for node in nodes if node.state == pb.Node.ACTIVE}) == len(nodes) == 3
            has_zones = (
                len({node.zone for node in model.table.nodes.values() if node.state != pb.Node.REMOVED}) > 2
            )
            assert not has_zones or len({node.zone for node in nodes}) == 3


def test_the_state_survives_a_snapshot():
    model = settled([2, 2, 2])
    table = model.table
    table.record_leave([2], 1, is_forced=True)
    assert replace(NodeTable.decode(table.encode()), _by_node=None) == replace(table, _by_node=None)
    assert NodeTable().encode() == b"" and NodeTable.decode(b"") == NodeTable()


def test_a_departed_group_is_retained_for_migrations_snapshots_and_archivers():
    monitor, config, table = Monitor(0.0, OPTIONS), Config(), NodeTable()
    config.num, config.groups = 5, {1: Group(1, ())}

    def reason(now, other=None, **own):
        polled = {
            1: pb.GroupReport(**{"gid": 1, "config_num": 5} | (other or {})),
            2: pb.GroupReport(gid=2, config_num=5, applied_index=9, **own),
        }
        monitor.record_reports(polled, table, config, {1, 2}, now)
        return monitor.observe(table, now).departed[2]

    assert "group 1 may not have finished" in reason(0, {"config_num": 4})
    assert "group 1 may not have finished" in reason(100, {"partners": [2]})
    assert "snapshots" in reason(200, is_in_use=True)
    assert "archiver may still read" in reason(300)
    assert "archiver has not read" in reason(400, archived_index=8)
    assert reason(401, archived_index=9) == ""


@pytest.mark.parametrize(("abandoned", "state"), [(0, pb.Assignment.DELETING), (2, pb.Assignment.KEPT)])
def test_a_departed_group_is_deleted_unless_it_was_recovered(abandoned, state):
    model = settled([2, 2, 2])
    seen = replace(model.observe(), departed={2: ""})
    seen.reports[2].abandoned = abandoned
    del model.config.groups[2]
    change = planner.plan(model.table, model.config, {1, 2}, seen).change
    assert [each.state for each in change.replicas if each.gid == 2] == [state] * 3


def test_time_without_a_majority_does_not_count_towards_a_death():
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    report = pb.GroupReport(gid=1, members=[{"replica": 4, "is_voter": True}])
    for now, polled in ((0, report), (10, report), (20, None), (DEAD, None), (DEAD + 10, report)):
        monitor.record_reports({1: polled}, table, Config(), (), now)
    assert monitor.observe(table, DEAD + 10).down_seconds[1, 4] == 20


def test_a_recovery_skips_the_numbers_that_only_unreachable_nodes_may_have_seen():
    model = settled([2, 2, 2])
    before = model.table.settings
    after = recover_nodes(NodeTable(), model.observe().heartbeats, ())[0].settings
    assert after.first_gid == after.next_gid == before.next_gid + SKIPPED_NUMBERS
    assert after.next_replica == before.next_replica + SKIPPED_NUMBERS


@pytest.mark.parametrize("is_down", [False, True])
def test_a_decommission_replaces_a_replica_of_a_leaving_group_only_if_that_is_down(is_down):
    model = settled([1, 1, 1])
    fix_groups(model, 1)
    spare = model.add_node(1)
    model.settle()
    node = next(each.node for each in running(model) if each.gid == 1 and each.node != spare)
    del model.config.groups[1]
    model.down = {node: 10} if is_down else {}
    model.decommission(node)
    change = planner.plan(model.table, model.config, {1}, model.observe()).change or pb.NodeChange()
    assert [each.state for each in change.replicas if each.gid == 1] == [pb.Assignment.JOINING] * is_down
