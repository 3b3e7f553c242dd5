"""Tests which timers of the failure detector outlast elections and changes of the map, and which must not."""

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv_ops.planning.monitor import OWN_PORT, Monitor
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.retention import UNARCHIVED
from shardkv_ops.planning.timers import HeldTimers
from tests.ops.planning.node_scenes import Scene, State

MAX_AGE = OPTIONS.max_timer_age_seconds


class Terms(Scene):
    """Successive leaders with unrelated clocks watch group 1 on the nodes 1 to 3."""

    def __init__(self):
        super().__init__(1, 1, 1, 1)
        self.add_group(1, 1, 2, 3)
        self.held = {node: HeldTimers() for node in self.nodes}
        self.now = self.offset = 0.0
        self.unanswering = set()
        self.elect()

    def elect(self, after=0.0):
        self.now += after
        self.offset -= 5000
        self.monitor = Monitor(self.now + self.offset, OPTIONS)

    def run(self, seconds=0.0):
        """Run a round now, and another one later. Returns the observations."""
        self._run_round()
        self.now += seconds
        return self._run_round()

    def _run_round(self):
        monitor, clock = self.monitor, self.now + self.offset
        for node, heartbeat in self.seen.heartbeats.items():
            sent = pb.Heartbeat.FromString(heartbeat.SerializeToString())
            self.held[node].add_to(sent, self.now)
            monitor.record_heartbeat(sent, clock)
        first, again = monitor.due_calls(self.table, self.known_groups, clock)
        for callee in first + again:
            monitor.record_call(callee, clock, None if (callee.node, callee.replica) in self.unanswering else 1)
        polled = {gid: self.seen.reports.get(gid) for gid in self.known_groups}
        monitor.record_reports(polled, self.table, self.config, self.known_groups, clock)
        orders = pb.Orders()
        monitor.published.add_to(orders, clock)
        for node in self.seen.heartbeats:
            self.held[node].take_from(orders, self.now)
        return monitor.observe(self.table, clock)


def with_dead_node():
    terms = Terms()
    terms.stop_node(3), terms.stop_replica(13, 0)
    terms.run(100)
    return terms


@pytest.mark.parametrize(("gap", "seconds"), [(1, 300), (MAX_AGE, 300), (MAX_AGE + 1, 100)])
def test_the_times_of_all_leaders_add_up_without_the_gaps_unless_one_is_long(gap, seconds):
    terms = with_dead_node()
    for _ in range(2):
        terms.elect(after=gap)
        seen = terms.run(100)
    assert seen.down_seconds == {(1, 13): seconds}
    assert seen.silent_seconds == {1: 0, 2: 0, 3: seconds, 4: 0}


def test_a_new_leader_waits_less_for_the_nodes_that_were_already_unreachable():
    terms = with_dead_node()
    terms.elect()
    terms.run(3)
    assert not terms.monitor.is_complete(terms.table, terms.now + terms.offset)
    assert terms.run(1).down_seconds == {(1, 13): 104}
    terms.stop_node(4), terms.elect(), terms.run(9)
    assert not terms.monitor.is_complete(terms.table, terms.now + terms.offset)
    terms.elect()
    assert terms.run(20).down_seconds == {(1, 13): 124}, "a term without a complete round has lost the timers"


def test_a_replica_that_has_caught_up_between_two_leaders_gets_the_full_time_again():
    terms = with_dead_node()
    terms.member(13).replication.match_index += 1
    terms.elect(after=60)
    assert terms.run(5).down_seconds == {(1, 13): 5}


@pytest.mark.parametrize("outdated", [1, 4])
def test_a_node_with_outdated_timers_does_not_revive_one_that_has_ended(outdated):
    terms = with_dead_node()
    heartbeat = terms.seen.heartbeats.pop(outdated)
    terms.member(13).is_reached = True
    assert not terms.run(5).down_seconds
    terms.seen.heartbeats[outdated] = heartbeat
    terms.stop_replica(13, 0), terms.elect()
    assert terms.run(7).down_seconds == {(1, 13): 7}


def test_a_timer_stands_still_through_a_term_in_which_its_group_has_no_majority():
    terms = with_dead_node()
    report = terms.seen.reports.pop(1)
    terms.elect(), terms.run(500), terms.elect()
    terms.seen.reports[1] = report
    assert terms.run(5).down_seconds == {(1, 13): 105}


@pytest.mark.parametrize("is_reached", [True, False])
def test_a_replica_that_keeps_exiting_stays_down_although_it_gets_entries(is_reached):
    terms = Terms()
    terms.local[13].failure, terms.member(13).is_reached = "it exits", is_reached
    terms.run(100), terms.elect()
    terms.member(13).replication.match_index += 1
    assert terms.run(5).down_seconds == {(1, 13): 105}


def test_a_stalled_replica_stays_so_through_elections_of_the_controllers_and_of_its_group():
    terms = Terms()
    member = terms.member(13)
    member.is_caught_up, member.replication.match_index = False, 7
    terms.run(OPTIONS.unreachable_seconds), terms.run(100), terms.elect()
    assert terms.run(5).down_seconds == {(1, 13): 105}
    report = terms.seen.reports.pop(1)
    terms.run(1)
    terms.seen.reports[1], report.replica = report, 12
    for member.replication.match_index in (0, 7):
        seen = terms.run(5)
    assert seen.down_seconds == {(1, 13): 115}
    member.replication.match_index = 8
    assert not terms.run().down_seconds


def test_failed_calls_add_up_and_a_replica_that_starts_during_an_election_gets_the_time_to_join():
    terms = Terms()
    terms.add_replica(1, 4, State.JOINING)
    terms.unanswering = {(4, 14), (2, OWN_PORT)}
    terms.run(20), terms.elect()
    seen = terms.run(20)
    assert seen.unanswered_seconds == dict.fromkeys(terms.unanswering, 40)
    assert seen.down_seconds == {(1, 14): 40}
    terms.unanswering.clear(), terms.elect()
    seen = terms.run(1)
    assert not seen.unanswered_seconds and seen.down_seconds == {(1, 14): 1}


def with_departed_group():
    terms = Terms()
    terms.add_group(2, 1, 2, 3)
    del terms.config.groups[2]
    for report in terms.seen.reports.values():
        report.config_num = terms.config.num
    return terms


@pytest.mark.parametrize("is_used_again", [False, True])
def test_the_wait_for_an_archiver_outlasts_elections_but_not_a_use_of_the_group(is_used_again):
    terms = with_departed_group()
    own = terms.seen.reports[2]
    own.applied_index, own.archived_index = 9, 8
    terms.run(ARCHIVER_SECONDS - 100), terms.elect()
    other, own.is_in_use = terms.seen.reports.pop(1), is_used_again
    terms.run(500)
    terms.seen.reports[1], own.is_in_use = other, False
    assert terms.run(99).departed == {2: UNARCHIVED}
    assert terms.run(1).departed == {2: UNARCHIVED if is_used_again else ""}


@pytest.mark.parametrize("is_used_again", [False, True])
def test_a_departed_group_waits_only_for_the_maps_from_before_it_was_empty(is_used_again):
    terms = with_departed_group()
    terms.run()
    terms.config.num += 1
    for terms.seen.reports[2].is_in_use in (is_used_again, False):
        seen = terms.run(OPTIONS.departed_seconds)
    assert bool(seen.departed[2]) == is_used_again


def test_the_snapshot_of_a_new_leader_of_a_group_is_progress_once_it_advances():
    terms = Terms()
    member = terms.member(13)
    member.is_caught_up, member.replication.snapshot_bytes_left = False, 5
    terms.run(OPTIONS.unreachable_seconds)
    terms.seen.reports[1].replica, member.replication.snapshot_bytes_left = 12, 9
    assert terms.run(1).stalled == {13}
    member.replication.snapshot_bytes_left = 8
    assert not terms.run(1).stalled


def test_the_time_since_a_successful_call_does_not_count_as_unanswered():
    terms = Terms()
    terms.run(5), terms.elect()
    terms.unanswering = {(2, OWN_PORT)}
    assert terms.run(1).unanswered_seconds == {(2, OWN_PORT): 1}
