"""Tests when the controllers' leader counts a replica or a node as failed, and when it must not."""

from dataclasses import replace

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.archiver import ArchiverRecord
from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv.shardctrler.nodes.state import NodeTable, changed
from shardkv.shardctrler.shard_map import Config
from shardkv_ops.planning.monitor import OWN_PORT, WHOLE_GROUP, Callee, Monitor
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.retention import UNARCHIVED
from shardkv_ops.planning.survey import Survey
from tests.ops.planning.node_models import DEAD, State, abandon, joining, running, settled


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


def test_a_follower_is_not_stalled_if_its_leader_is_too_old_to_report_its_progress():
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    report = pb.GroupReport(gid=1, members=[{"replica": 4, "is_reached": True}])
    for now in (0.0, DEAD):
        monitor.record_reports({1: report}, table, Config(), (), now)
    assert not monitor.observe(table, now).down_seconds


@pytest.mark.parametrize(
    ("archived_index", "seconds", "reason"),
    [
        (0, OPTIONS.departed_seconds, "an archiver may still read its log"),
        (8, ARCHIVER_SECONDS, UNARCHIVED),
    ],
)
def test_a_departed_group_waits_for_an_archiver_only_for_a_limited_time(archived_index, seconds, reason):
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    report = pb.GroupReport(gid=1, applied_index=9, archived_index=archived_index)
    for now, expected in ((0, reason), (seconds - 1, reason), (seconds, "")):
        monitor.record_reports({1: report}, table, Config(), {1}, now)
        assert monitor.observe(table, now).departed == {1: expected}


@pytest.mark.parametrize("later", [ArchiverRecord(), ArchiverRecord(is_forgotten=True)])
def test_a_departed_group_that_no_archiver_has_called_waits_while_the_controllers_expect_one(later):
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    report = pb.GroupReport(gid=1, applied_index=9)
    expecting = ArchiverRecord(departed_since={1})
    for now, archiver, expected in (
        (0, expecting, UNARCHIVED),
        (3600, expecting, UNARCHIVED),
        (3601, later, ""),
    ):
        monitor.record_reports({1: report}, table, Config(), {1}, now, archiver)
        assert monitor.observe(table, now).departed == {1: expected}


@pytest.mark.parametrize(
    ("member", "later", "expected"),
    [
        ({"is_reached": True}, {}, {4}),
        ({"is_reached": True}, {"match_index": 1}, set()),
        ({"is_reached": True}, {"failed_snapshots": 1}, set()),
        ({"is_reached": True, "is_caught_up": True}, {}, set()),
        ({"is_reached": False}, {}, set()),
    ],
)
def test_a_follower_is_stalled_only_if_it_replies_lags_and_stays_where_it_is(member, later, expected):
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    for now, sent in ((0, {}), (OPTIONS.unreachable_seconds, later)):
        report = pb.GroupReport(gid=1, members=[{"replica": 4, "replication": sent, **member}])
        monitor.record_reports({1: report}, table, Config(), (), now)
    assert monitor.observe(table, now).stalled == expected


@pytest.mark.parametrize(
    ("failure", "spare_bytes", "is_down"), [("", 1, False), ("it exits", 1, True), ("", 0, True)]
)
def test_a_replica_that_replies_is_down_if_it_keeps_failing_or_has_no_disk_space(failure, spare_bytes, is_down):
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    local = {"assignment": {"replica": 4}, "failure": failure}
    monitor.record_heartbeat(pb.Heartbeat(replicas=[local], spare_bytes=spare_bytes), 0)
    report = pb.GroupReport(gid=1, members=[{"replica": 4, "is_reached": True}])
    monitor.record_reports({1: report}, table, Config(), (), 0)
    assert ((1, 4) in monitor.observe(table, 0).down_seconds) == is_down


@pytest.mark.parametrize(
    ("state", "has_majority", "is_paused", "is_timed"),
    [
        (State.JOINING, True, False, True),
        (State.KEPT, True, False, False),
        (State.JOINING, False, False, False),
        (State.JOINING, True, True, False),
    ],
)
def test_the_timer_of_a_new_replica_runs_only_while_it_can_be_added(state, has_majority, is_paused, is_timed):
    monitor, replica = Monitor(0.0, OPTIONS), State(gid=1, replica=4, state=state)
    table = NodeTable(settings=pb.Settings(is_paused=is_paused), replicas={4: replica})
    monitor.record_reports({1: pb.GroupReport(gid=1) if has_majority else None}, table, Config(), (), 0)
    assert ((1, 4) in monitor.observe(table, 0).down_seconds) == is_timed


# ---- The calls to nodes and to their new replicas

SUPERVISOR, REPLICA = Callee(1, "n1:7400"), Callee(1, "n1:7404", 1, 4)


class OneNode:
    """A monitor of node 1, which has the new replica 4 of group 1."""

    def __init__(self):
        self.replica = State(gid=1, replica=4, node=1, address=REPLICA.address, state="JOINING", incarnation=1)
        self.table = NodeTable(nodes={1: pb.Node(id=1, address=SUPERVISOR.address)}, replicas={4: self.replica})
        self.monitor = Monitor(0.0, OPTIONS)

    def due(self, now, known_groups=(1,)):
        """The first and the repeated calls that are due after a heartbeat."""
        self.monitor.record_heartbeat(pb.Heartbeat(node=self.table.nodes[1]), now)
        return self.monitor.due_calls(self.table, known_groups, now)

    def observe(self, now):
        return self.monitor.observe(self.table, now)


@pytest.mark.parametrize(
    ("fields", "has_joined", "is_called"),
    [
        ({}, True, True),
        ({"incarnation": 0}, True, False),
        ({"node": 2}, True, False),
        ({"state": State.MEMBER}, False, True),
        ({"state": State.MEMBER}, True, False),
        ({"state": State.MEMBER, "gid": 0}, False, False),
        ({"state": State.KEPT}, True, False),
        ({"state": State.KEPT, "is_probe": True}, True, True),
    ],
)
def test_only_new_replicas_that_should_be_running_are_called(fields, has_joined, is_called):
    node = OneNode()
    node.table.replicas[4] = changed(node.replica, **fields)
    assert node.due(0, {1} if has_joined else ()) == ([SUPERVISOR, *[REPLICA] * is_called], [])


def test_a_failed_call_is_repeated_at_once_and_a_successful_one_after_a_while():
    node = OneNode()
    node.due(0)
    node.monitor.record_call(SUPERVISOR, 0, 0), node.monitor.record_call(REPLICA, 0, None)
    assert node.due(0) == node.due(OPTIONS.unreachable_seconds) == ([], [REPLICA])
    assert node.due(OPTIONS.unreachable_seconds + 1) == ([], [SUPERVISOR, REPLICA])


def test_a_new_leader_plans_only_after_it_has_called_each_registered_node():
    node = OneNode()
    node.due(0)
    assert not node.monitor.is_complete(node.table, 0) and node.monitor.is_complete(NodeTable(), 0)
    node.monitor.record_call(SUPERVISOR, 0, None)
    assert node.monitor.is_complete(node.table, 0)


def test_silence_counts_from_the_first_failed_call_to_the_last_heartbeat():
    node = OneNode()
    node.due(0)
    assert node.observe(0).unanswered_seconds == {(1, OWN_PORT): 0, (1, 4): 0}
    for now in (1, 2, 3):
        node.due(now)
        node.monitor.record_call(SUPERVISOR, now, 0), node.monitor.record_call(REPLICA, now, None)
    assert node.observe(9).unanswered_seconds == {(1, 4): 2} and not node.observe(9).levels
    node.monitor.record_call(REPLICA, 9, 5)
    assert not node.observe(9).unanswered_seconds and node.observe(9).levels == {4: 5}
    node.monitor.record_call(REPLICA, 9, None)
    assert (1, 4) in node.observe(9).unanswered_seconds


def test_a_call_that_ends_after_its_replica_was_promoted_is_ignored():
    node = OneNode()
    node.due(0)
    node.replica.state = State.MEMBER
    node.due(1)
    node.monitor.record_call(REPLICA, 0, None)
    assert (1, 4) not in node.observe(1).unanswered_seconds


@pytest.mark.parametrize(
    ("callee", "levels", "is_reset"),
    [
        (REPLICA, [None, 1], True),
        (REPLICA, [None, None], False),
        (REPLICA, [1], False),
        (REPLICA, [1, None, 1], False),
        (SUPERVISOR, [None, 0], False),
    ],
)
def test_a_group_gets_the_full_time_to_elect_a_leader_after_the_late_start_of_a_replica(
    callee, levels, is_reset
):
    node, timer = OneNode(), (callee.gid, WHOLE_GROUP)
    node.due(0)
    node.monitor.record_reports({callee.gid: None}, node.table, Config(), (), 0)
    for level in levels:
        node.monitor.record_call(callee, 1, level)
    node.monitor.record_reports({callee.gid: None}, node.table, Config(), (), 5)
    assert node.observe(5).down_seconds == {timer: 0 if is_reset else 5}


@pytest.mark.parametrize(("closed", "down"), [({5}, {(1, 5)}), ({4, 5}, set())])
def test_a_closed_replica_is_down_unless_its_leader_is_closed_too(closed, down):
    monitor, table = Monitor(0.0, OPTIONS), NodeTable()
    members = [{"replica": each, "is_reached": True, "is_closed": each in closed} for each in (4, 5, 6)]
    monitor.record_reports({1: pb.GroupReport(gid=1, replica=4, members=members)}, table, Config(), (), 0.0)
    assert monitor.observe(table, 1.0).down_seconds.keys() == down
