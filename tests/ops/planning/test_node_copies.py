"""Tests how many replicas a node copies at once, and that more concurrency causes no more moves."""

from collections import Counter
from dataclasses import replace

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import NodeTable
from shardkv.shardctrler.shard_map import Config
from shardkv_ops.planning.monitor import Monitor
from shardkv_ops.planning.options import OPTIONS
from tests.ops.planning.node_models import abandon, fix_groups, joining, loads, running, settled

INTERVAL = OPTIONS.unreachable_seconds
ENOUGH = int(OPTIONS.fast_copy_bytes_per_second * INTERVAL)


def ramp(model, max_fast):
    """The number of copies after each round, if none ends, and more than `max_fast` slow each other down."""
    counts = []
    while True:
        copies = {each.replica for each in joining(model)}
        seen = replace(model.observe(), slow_copies=copies if len(copies) > max_fast else ())
        change = model.plan(seen).change
        if change is None:
            return sorted(set(counts) - {0})
        model.table.apply(change, 0)
        counts.append(len(joining(model)))


@pytest.mark.parametrize(
    ("slots", "max_fast", "expected"),
    [(8, 99, [2]), (9, 99, [2, 3]), (15, 99, [2, 3, 4, 5]), (15, 3, [2, 3, 4]), (15, 1, [2])],
)
def test_only_a_large_node_gets_more_than_two_copies_and_only_while_all_are_fast(slots, max_fast, expected):
    model = settled([9, 9, 9])
    model.add_node(slots)
    assert ramp(model, max_fast) == expected


@pytest.mark.parametrize(("slots", "max_fast", "expected"), [(8, 99, [2]), (9, 99, [2, 3]), (9, 1, [2])])
def test_the_same_holds_for_the_copies_that_a_node_sends(slots, max_fast, expected):
    model = settled([slots] * 3)
    model.leaders = {each.gid: each.replica for each in running(model) if each.node == 1}
    model.preferred = dict(model.leaders)
    model.add_node(15), model.add_node(15)
    assert ramp(model, max_fast) == expected


def test_two_new_nodes_receive_copies_side_by_side():
    model = settled([6, 6, 6])
    model.add_node(8), model.add_node(8)
    ramp(model, 0)
    assert Counter(each.node for each in joining(model)) == {4: 2, 5: 2}


def test_room_is_made_only_for_the_groups_that_are_wanted():
    model = settled([9, 9, 9])
    fix_groups(model, 11)
    model.add_node(30)
    assert ramp(model, 99)[-1] == 4


def test_evening_out_moves_replicas_only_to_the_new_node():
    model = settled([3] * 6)
    fix_groups(model, 8)
    model.settle()
    first = model.table.settings.next_replica
    model.add_node(6)
    model.settle()
    assert loads(model) == [3] * 6 + [6] and model.table.settings.next_replica == first + 6


@pytest.mark.parametrize(
    ("samples", "is_fast"),
    [
        ([], False),
        ([(INTERVAL, ENOUGH, 1)], True),
        ([(INTERVAL, ENOUGH - 1, 1)], False),
        ([(INTERVAL - 1, ENOUGH, 1)], False),
        ([(1, 0, 1), (INTERVAL, ENOUGH, 1), (INTERVAL + 1, ENOUGH, 1)], True),
        ([(INTERVAL, 5 * ENOUGH, 1), (2 * INTERVAL, 5 * ENOUGH + 1, 1)], False),
        ([(INTERVAL, ENOUGH, 2)], False),
        ([(INTERVAL, None, 1)], False),
    ],
)
def test_a_copy_is_fast_only_if_one_stream_had_the_rate_in_the_last_interval(samples, is_fast):
    monitor = Monitor(0.0, OPTIONS)
    table = NodeTable(replicas={4: pb.Assignment(gid=1, replica=4, state="JOINING")})
    for seconds, copied, leader in [(0, 0, 1), *samples]:
        sent = {"snapshot_bytes_left": None if copied is None else 9 * ENOUGH - copied}
        member = {"replica": 4, "is_reached": True, "replication": sent}
        report = pb.GroupReport(gid=1, replica=leader, members=[member])
        monitor.record_reports({1: report}, table, Config(), (), now := 100 + seconds)
    assert monitor.observe(table, now).slow_copies == (set() if is_fast else {4})


def test_no_group_makes_room_by_moving_to_a_node_on_which_it_has_failed():
    model = settled([3, 3, 3])
    node = model.add_node(3)
    model.step()
    abandon(model, node, incarnation=1)
    ramp(model, 0)
    assert {each.gid for each in joining(model)} == {2, 3}
