"""Tests when the planner gives up a voter, a new replica or a new group, and which reason the operator gets."""

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.verdicts import NO_SPACE, death, hindrance
from tests.ops.planning.node_scenes import DEAD, LEVEL, START, Scene, State

OPERATOR = "an operator has changed the group's members"

# ---- Voters


def one_group(nodes=4):
    scene = Scene(*[1] * nodes, groups=1)
    scene.add_group(1, 1, 2, 3)
    return scene


def repair_reason(scene):
    return "".join(each.reason for each in scene.change().replicas if each.state == State.JOINING)


@pytest.mark.parametrize(
    ("is_reached", "is_full", "is_stalled", "symptom", "reason"),
    [
        (False, True, True, "is down", "was unreachable for 1800 s"),
        (True, False, False, "is down", "was unreachable for 1800 s"),
        (True, True, True, "lacks disk space", "unable to follow for 1800 s, since it lacks disk space"),
        (True, False, True, "makes no progress", "unable to follow for 1800 s, since it makes no progress"),
    ],
)
def test_a_voter_that_does_not_work_is_described_and_then_replaced(
    is_reached, is_full, is_stalled, symptom, reason
):
    scene = one_group()
    scene.member(13).is_reached = is_reached
    if is_full:
        scene.fill_disk(3)
    if is_stalled:
        scene.seen.stalled.add(13)
    scene.seen.down_seconds[1, 13] = DEAD - 1
    assert scene.plan().waits == [f"replica 13 of group 1 {symptom}, and is replaced in 1 s"]
    assert not scene.moves()
    scene.seen.down_seconds[1, 13] = DEAD
    assert scene.moves() == {13: 4} and repair_reason(scene).endswith(reason)


def fill_disks(scene, *nodes, seconds=OPTIONS.unreachable_seconds):
    for node in nodes:
        scene.fill_disk(node)
        scene.seen.down_seconds[1, 10 + node] = seconds


def test_a_voter_is_replaced_early_if_its_group_lacks_the_space_for_writes():
    scene = one_group()
    fill_disks(scene, 2, 3, seconds=OPTIONS.unreachable_seconds - 1)
    assert "replica 12 of group 1 lacks disk space, and is replaced in 1 s" in scene.plan().waits
    assert not scene.moves()
    fill_disks(scene, 2, 3)
    assert scene.moves() == {12: 4}
    assert repair_reason(scene).endswith("lacks disk space, and too few other voters have enough")


def test_one_voter_without_space_gets_the_usual_time():
    scene = one_group()
    fill_disks(scene, 3, seconds=DEAD - 1)
    scene.stop_replica(12, DEAD - 1)
    assert not scene.moves()


def test_a_voter_that_has_space_is_not_replaced_early_for_those_that_lack_it():
    scene = one_group()
    scene.stop_replica(11, DEAD - 1)
    fill_disks(scene, 2, 3)
    assert scene.moves() == {12: 4}


def test_a_learner_without_space_does_not_count_towards_the_majority():
    scene = one_group(nodes=5)
    scene.add_member(scene.add_replica(1, 4, State.UNDECIDED).replica, is_reached=True)
    fill_disks(scene, 3, 4)
    assert not death(scene.survey(), scene.survey().groups[1], 13)


@pytest.mark.parametrize("is_started_by_hand", [False, True])
def test_a_stalled_voter_is_replaced_even_if_no_node_reports_on_it(is_started_by_hand):
    scene = one_group()
    scene.stop_node(3)
    if is_started_by_hand:
        del scene.replicas[13]
    scene.seen.stalled.add(13)
    scene.seen.down_seconds[1, 13] = DEAD
    assert scene.moves() == {13: 4} and repair_reason(scene).endswith("makes no progress")


@pytest.mark.parametrize(("is_reached", "early_seconds"), [(False, 0), (False, 1), (True, 0)])
def test_a_voter_with_a_corrupt_log_is_replaced_early_unless_it_runs_again(is_reached, early_seconds):
    scene = one_group()
    scene.stop_replica(13, OPTIONS.unreachable_seconds - early_seconds)
    scene.member(13).is_reached = is_reached
    scene.local[13].failure = "its log is corrupt"
    scene.local[13].corrupt_log.CopyFrom(
        pb.LogCorruption(file="wal-1.log", reason="corrupt at byte 7: a bad batch")
    )
    if is_reached or early_seconds:
        assert not scene.moves()
    else:
        assert scene.moves() == {13: 4}
        assert repair_reason(scene).endswith("has a corrupt log: wal-1.log: corrupt at byte 7: a bad batch")


def test_a_voter_that_keeps_failing_gets_the_usual_time_and_its_error_is_named():
    scene = one_group()
    scene.local[13].failure = "bad checksum"
    scene.stop_replica(13, DEAD - 1)
    assert not scene.moves()
    scene.stop_replica(13, DEAD)
    assert repair_reason(scene) == "replica 13 of group 1 keeps failing: bad checksum"


def test_a_voter_without_its_directory_is_replaced_as_soon_as_it_is_down():
    scene = one_group()
    scene.local[13].is_missing = True
    assert not scene.moves()
    scene.stop_replica(13, 0.0)
    assert repair_reason(scene) == "replica 13 of group 1 has lost its directory"


# ---- New replicas


def moving(nodes=5, is_learner=False):
    """Node 1 is being decommissioned, and replica 14 on node 4 is to replace its replica 11."""
    scene = one_group(nodes)
    scene.decommission(1)
    scene.add_replica(1, 4, State.JOINING, replaces=11)
    if is_learner:
        scene.add_member(14)
    return scene


def cancellation(scene, number=14):
    """Why the next round cancels the addition of a replica, or None if it does not."""
    replica = scene.planned(number)
    return replica.reason if replica.state == State.UNDECIDED else None


def test_the_most_basic_hindrance_of_a_new_replica_is_named():
    scene = moving(is_learner=True)

    def reason():
        survey = scene.survey()
        return hindrance(survey, survey.groups[1], scene.replicas[14])

    assert reason() == ""
    scene.seen.stalled.add(14)
    assert reason() == "it makes no progress"
    scene.ignore_calls(14, START)
    assert reason() == "it does not reply to the controllers' calls"
    scene.local[14].failure = "address in use"
    assert reason() == "address in use"
    scene.fill_disk(4)
    assert reason() == NO_SPACE
    scene.seen.heartbeats[4].failure = "read-only file system"
    assert reason() == "read-only file system"
    scene.stop_node(4)
    assert reason() == "its node is unreachable"
    scene.member(14).is_caught_up = True
    assert reason() == "", "its group shows that it works"
    scene.seen.levels[14] = LEVEL - 1
    assert reason().startswith(f"its version does not know level {LEVEL}")


def test_a_move_is_cancelled_once_its_group_has_been_recovered():
    scene = moving()
    assert cancellation(scene) is None
    scene.seen.reports[1].abandoned = 1
    assert cancellation(scene) == OPERATOR


def test_a_move_is_cancelled_if_an_operator_has_removed_the_voter_that_it_replaces():
    scene = moving()
    del scene.seen.reports[1].members[0]
    scene.replicas[11].state = State.KEPT
    assert cancellation(scene) == OPERATOR


@pytest.mark.parametrize(("nodes", "reason"), [((1, 2), None), ((1, 2, 3), OPERATOR)])
def test_an_additional_voter_is_cancelled_once_the_group_has_enough(nodes, reason):
    scene = Scene(1, 1, 1, 1)
    scene.add_group(1, *nodes)
    added = scene.add_replica(1, 4, State.JOINING)
    assert cancellation(scene, added.replica) == reason


def test_a_move_to_a_node_that_is_being_decommissioned_is_cancelled():
    scene = moving()
    scene.decommission(4)
    assert cancellation(scene) == "its node is being decommissioned"


def test_no_move_is_cancelled_while_half_of_the_nodes_are_unreachable():
    scene = moving()
    scene.stop_node(4, DEAD)
    scene.stop_replica(14, DEAD)
    assert cancellation(scene) == "it was unreachable for 1800 s"
    scene.stop_node(3)
    assert cancellation(scene) is None


def test_a_new_replica_without_its_directory_is_cancelled_even_without_another_node():
    scene = moving(nodes=4)
    scene.stop_replica(14, DEAD)
    assert cancellation(scene) is None
    scene.stop_replica(14, 0.0)
    scene.local[14].is_missing = True
    assert cancellation(scene) == "it has lost its directory"


@pytest.mark.parametrize(("is_learner", "timeout"), [(False, START), (True, DEAD)])
def test_a_learner_gets_more_time_than_a_replica_that_has_copied_nothing(is_learner, timeout):
    scene = moving(is_learner=is_learner)
    scene.stop_replica(14, timeout - 1)
    assert cancellation(scene) is None
    scene.stop_replica(14, timeout)
    assert cancellation(scene) == f"its group has not reached it for {timeout:.0f} s"


def test_a_silent_replica_is_cancelled_only_once_the_controllers_have_called_it_for_long_enough():
    scene = moving()
    scene.stop_replica(14, 2 * START)
    scene.ignore_calls(14, START - 1)
    assert cancellation(scene) is None
    scene.ignore_calls(14, START)
    assert cancellation(scene) == "it does not reply to the controllers' calls"


def test_a_new_replica_that_keeps_failing_is_cancelled_even_without_another_node():
    """Another port or directory of the same node may work."""
    scene = moving(nodes=4)
    scene.local[14].failure = "address in use"
    scene.stop_replica(14, START - 1)
    assert cancellation(scene) is None
    scene.stop_replica(14, START)
    assert cancellation(scene) == "it keeps failing: address in use"


def test_a_new_replica_on_a_silent_node_moves_elsewhere_before_the_node_is_dead():
    scene = moving()
    scene.stop_node(4)
    scene.stop_replica(14, START)
    assert cancellation(scene) == "its node is unreachable"


def test_a_full_disk_is_left_for_a_node_that_has_failed_before_only_after_the_timeout():
    scene = moving()
    scene.fill_disk(4)
    assert cancellation(scene) == NO_SPACE
    scene.add_replica(1, 5, State.KEPT)
    scene.stop_replica(14, 2 * START - 1)
    assert cancellation(scene) is None
    scene.stop_replica(14, 2 * START)
    assert cancellation(scene) == NO_SPACE


def test_a_replica_that_is_too_old_is_cancelled_at_once_unless_the_other_node_is_too():
    scene = moving()
    scene.seen.levels[14] = LEVEL
    assert cancellation(scene) is None
    scene.seen.levels[14] = LEVEL - 1
    assert "does not know level" in cancellation(scene)
    probe = scene.add_replica(1, 5, State.KEPT, is_probe=True)
    scene.seen.levels[probe.replica] = LEVEL - 1
    assert cancellation(scene) is None


@pytest.mark.parametrize("is_started_by_hand", [False, True])
def test_a_slow_repair_is_not_given_up_for_the_node_of_the_broken_voter(is_started_by_hand):
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=13)
    scene.stop_replica(14, START)
    assert cancellation(scene), "a voter that works can stay where it is"
    scene.stop_replica(13, DEAD)
    if is_started_by_hand:
        del scene.replicas[13], scene.seen.heartbeats[3].replicas[:]
    assert bool(cancellation(scene)) == is_started_by_hand, "only then is node 3 above suspicion"


def test_a_repair_on_an_outdated_node_is_given_up_for_the_node_of_the_broken_voter():
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=13)
    scene.stop_replica(13, DEAD)
    assert cancellation(scene) is None
    scene.seen.levels[14] = LEVEL - 1
    assert "does not know level" in cancellation(scene)


def test_a_silent_repair_is_given_up_for_the_node_that_has_only_lost_the_directory():
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=13)
    scene.stop_replica(14, START)
    scene.stop_replica(13, START)
    assert cancellation(scene) is None
    scene.local[13].is_missing = True
    assert cancellation(scene)


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_silent_replica_becomes_a_probe_although_the_controllers_change_their_leader(is_silent):
    scene = moving()
    scene.stop_replica(14, START)
    if is_silent:
        scene.ignore_calls(14, START)
    scene.replicas[14] = scene.planned(14)
    assert scene.replicas[14].state == State.UNDECIDED
    scene.ignore_calls(14, 0.0)  # The new leader has only begun to call it.
    abandoned = scene.planned(14)
    assert (abandoned.state, abandoned.is_probe) == (State.KEPT, is_silent)


@pytest.mark.parametrize(
    ("dead", "reason"), [((13,), "the repair of replica 13 comes first"), ((11,), None), ((11, 13), None)]
)
def test_a_repair_cancels_a_move_unless_that_is_a_repair_too(dead, reason):
    scene = moving()
    for number in dead:
        scene.stop_replica(number, DEAD)
    assert cancellation(scene) == reason


def test_a_repair_does_not_cancel_the_addition_of_a_missing_voter():
    scene = Scene(1, 1, 1, 1)
    scene.add_group(1, 1, 2)
    scene.add_replica(1, 3, State.JOINING)
    scene.stop_replica(12, DEAD)
    assert cancellation(scene, 13) is None


def test_a_repair_without_a_target_does_not_cancel_a_move():
    scene = Scene(1, 1, 1, 1, zones="abca")
    scene.add_group(1, 1, 2, 3)
    scene.add_replica(1, 4, State.JOINING, replaces=11)
    scene.stop_node(3, DEAD)
    scene.stop_replica(13, DEAD)
    assert cancellation(scene) is None
    scene.add_replica(1, scene.add_node(zone="c"), State.KEPT)  # An abandoned replica does not take the zone.
    assert cancellation(scene) == "the repair of replica 13 comes first"


def test_a_new_group_finishes_one_move_before_it_repairs_another_voter():
    scene = moving()
    scene.config.groups.clear()
    scene.known_groups.clear()
    scene.stop_replica(13, DEAD)
    assert cancellation(scene) is None


# ---- New groups


def not_starting(seconds=START, zones="", **settings):
    """The new group 2 on the nodes 1 to 3 has no majority. Group 1 fills the nodes 4 to 6."""
    scene = Scene(*[1] * 6, zones=zones, **settings)
    scene.add_group(1, 4, 5, 6)
    scene.add_group(2, 1, 2, 3, is_new=True)
    scene.lose_majority(2, seconds)
    return scene


def is_given_up(scene):
    return scene.planned(21).reason == "its group has never started"


@pytest.mark.parametrize("abandoned", [0, 1, 2])
def test_each_replica_that_was_abandoned_on_its_node_doubles_the_time_of_a_new_group(abandoned):
    for early in (1, 0):
        scene = not_starting(START * 2**abandoned - early)
        for _ in range(abandoned):
            scene.add_replica(3, 2, State.KEPT)
        assert is_given_up(scene) == (not early)


def test_a_new_group_is_not_given_up_before_it_has_been_polled():
    scene = not_starting()
    scene.decommission(3)
    scene.seen.down_seconds.clear()
    assert not is_given_up(scene)


def test_a_new_group_is_not_given_up_while_one_of_its_replicas_may_still_start():
    scene = not_starting()
    scene.ignore_calls(23, START - 1)
    assert not is_given_up(scene)


def test_a_new_group_on_a_decommissioned_node_is_given_up_at_once_except_in_an_outage():
    scene = not_starting(seconds=0.0)
    scene.decommission(3)
    scene.stop_node(4), scene.stop_node(5)
    assert is_given_up(scene)
    scene.stop_node(6)
    assert not is_given_up(scene)


@pytest.mark.parametrize(
    ("is_changing", "down", "expected"),
    [(True, (21, 22), True), (True, (21,), False), (False, (21, 22), False)],
)
def test_a_new_group_whose_leader_cannot_commit_does_not_hold_up_a_decommission(is_changing, down, expected):
    """A voter on a full disk replies, so the leader stays."""
    scene = Scene(*[1] * 7)
    scene.add_group(1, 4, 5, 6)
    scene.add_group(2, 1, 2, 3, is_new=True)
    scene.decommission(3)
    scene.add_replica(2, 7, State.JOINING, replaces=23)
    scene.seen.reports[2].is_changing = is_changing
    for number in down:
        scene.stop_replica(number, 1.0)
    assert is_given_up(scene) == expected


@pytest.mark.parametrize("early", [0, 1])
def test_a_new_group_with_a_leader_has_no_majority_since_its_second_voter_has_failed(early):
    scene = Scene(*[1] * 6)
    scene.add_group(1, 4, 5, 6)
    scene.add_group(2, 1, 2, 3, is_new=True)
    scene.seen.reports[2].is_changing = True
    scene.stop_replica(22, 2 * START)
    scene.stop_replica(23, START - early)
    assert is_given_up(scene) == (not early)


@pytest.mark.parametrize(("free_nodes", "expected"), [(0, False), (1, True), (2, True)])
def test_a_new_group_is_given_up_only_if_another_one_would_fit(free_nodes, expected):
    scene = not_starting()
    scene.close_port(3)
    for _ in range(free_nodes):
        scene.add_node()
    assert is_given_up(scene) == expected


def test_full_nodes_count_for_another_attempt_if_the_number_of_groups_is_fixed():
    scene = not_starting(groups=2)
    scene.close_port(3)
    assert is_given_up(scene)


@pytest.mark.parametrize(
    ("zone", "is_full", "expected"), [("c", False, True), ("c", True, False), ("a", False, False)]
)
def test_another_attempt_needs_disk_space_in_three_zones(zone, is_full, expected):
    scene = not_starting(zones="abcabc")
    scene.close_port(3)
    node = scene.add_node(zone=zone)
    if is_full:
        scene.fill_disk(node)
    assert is_given_up(scene) == expected
