"""Tests when the controllers' leader counts a replica or a node as failed, and when it must not."""

from dataclasses import replace

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.monitor import Monitor
from shardkv.shardctrler.nodes.options import OPTIONS
from shardkv.shardctrler.nodes.state import NodeTable, changed
from shardkv.shardctrler.nodes.survey import Survey
from shardkv.shardctrler.shard_map import Config
from tests.shardctrler.test_node_planner import DEAD, joining, running, settled

State = pb.Assignment


def is_stalled(progress):
    """Whether a follower counts as stalled after these (failed snapshots, bytes left), which are far apart."""
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    for step, (failed, left) in enumerate(progress):
        sent = {"failed_snapshots": failed, "snapshot_bytes_left": left}
        report = pb.GroupReport(gid=1, members=[{"replica": 4, "is_reached": True, "replication": sent}])
        monitor.record_reports({1: report}, table, Config(), (), now := step * OPTIONS.unreachable_seconds)
    return (1, 4) in monitor.observe(table, now).down_seconds


def test_a_long_snapshot_is_progress_but_one_that_keeps_failing_at_the_same_place_is_not():
    assert not is_stalled([(0, 9), (0, 8), (0, 7)])
    assert is_stalled([(0, 9), (0, 8), (0, 8)])
    assert is_stalled([(failed, 8) for failed in range(5)])
    assert not is_stalled([(failed, 8 - failed) for failed in range(5)])


def test_only_the_first_start_of_a_new_replica_resets_its_timer():
    node, monitor = pb.Node(id=1, address="n1:7400"), Monitor(0.0, OPTIONS)
    table = NodeTable(replicas={4: State(gid=1, replica=4, node=1, state=State.JOINING, incarnation=1)})
    for now, level in enumerate([None, 1, None, 1, None, 1]):
        monitor.record_heartbeat(pb.Heartbeat(node=node), now)
        for callee in monitor.due_calls(table, {1}, now)[0] or list(monitor._calls):
            monitor.record_call(callee, now, level)
        monitor.record_reports({1: pb.GroupReport(gid=1)}, table, Config(), {1}, now)
    assert monitor.observe(table, now).down_seconds[1, 4] == now - 1


def test_a_stalled_replica_is_replaced_only_after_a_while():
    model = settled([1, 1, 1, 1])
    number = next(each.replica for each in running(model) if each.gid)
    for seconds in (DEAD - 1, DEAD):
        plan = model.plan(replace(model.observe(), stalled={number}, down_seconds={(1, number): seconds}))
        replaced = [each.replaces for each in plan.change.replicas] if plan.change else []
        assert replaced == [number] * (seconds == DEAD)


@pytest.mark.parametrize("node", [1, 4])
def test_a_silent_disk_is_dead_at_once_only_if_it_is_empty_and_an_older_one_has_its_address(node):
    model = settled([1, 1, 1, 1])
    other = model.add_node(1)
    model.nodes[other].address = model.nodes[node].address
    model.step()
    model.table.apply(pb.NodeChange(nodes=[changed(model.table.nodes[node], since=1 << 20)]), 0)
    model.down[node] = OPTIONS.unreachable_seconds
    model.step()
    assert model.table.nodes[node].state == (pb.Node.DEAD if node == 4 else pb.Node.ACTIVE)


def abandon(model, node, **fields):
    """Add a replica of group 1 that was given up on this node."""
    number = model.table.settings.next_replica
    kept = State(gid=1, replica=number, node=node, address=f"n{node}:7499", state=State.KEPT, **fields)
    settings = changed(model.table.settings, next_replica=number + 1)
    model.table.apply(pb.NodeChange(replicas=[kept], settings=settings), 0)
    return kept


@pytest.mark.parametrize("abandoned", [0, 2])
def test_each_abandoned_replica_doubles_the_time_in_which_the_next_may_start(abandoned):
    model = settled([1, 1, 1, 1, 1])
    for _ in range(abandoned):
        abandon(model, 5)
    model.decommission(1)
    model.step()
    (new,), timeout = [each for each in joining(model) if each.gid], OPTIONS.start_seconds * 2**abandoned
    for seconds, state in ((timeout - 1, State.JOINING), (timeout, State.UNDECIDED)):
        change = model.plan(replace(model.observe(), down_seconds={(1, new.replica): seconds})).change
        assert [each.state for each in change.replicas if each.replica == new.replica] == [state]


def test_the_port_of_a_probe_is_not_given_to_another_replica():
    model = settled([1, 1, 1, 1])
    probe = abandon(model, 4, is_probe=True)
    survey = Survey(model.table, model.config, model.config.groups, model.observe(), OPTIONS)
    assert survey.sites[4].used_addresses == {probe.address}
