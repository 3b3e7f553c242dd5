"""Tests how the planner creates a group, replaces its voters that do not start, and lets it join."""

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv_ops.planning.options import OPTIONS
from tests.ops.planning.node_scenes import DEAD, FIRST_PLANNED, LEVEL, START, Scene, State

# ---- Creation


def created_on(scene):
    return sorted(each.node for each in scene.change().replicas if each.gid == FIRST_PLANNED)


def test_no_group_is_created_on_a_full_disk():
    scene = Scene(1, 1, 1)
    assert created_on(scene) == [1, 2, 3]
    scene.fill_disk(3)
    assert created_on(scene) == []


def test_a_silent_node_delays_new_groups_but_one_with_a_closed_port_does_not():
    scene = Scene(1, 1, 1, 1)
    scene.close_port(1)
    assert created_on(scene) == [2, 3, 4]
    scene.stop_node(1)
    assert scene.plan().waits == ["no groups are created or evened out while node n1:7400 is unreachable"]
    assert created_on(scene) == []


def test_the_groups_on_a_node_with_a_closed_port_do_not_hide_the_free_slots_of_others():
    scene = Scene(*[1] * 6)
    scene.add_group(1, 1, 2, 3)
    scene.close_port(1)
    assert created_on(scene) == [4, 5, 6]


def test_room_is_not_made_by_moving_a_group_to_a_node_on_which_it_has_failed():
    scene = Scene(2, 2, 2, 3)
    scene.add_group(1, 1, 2, 3), scene.add_group(2, 1, 2, 3)
    assert scene.moves() == {11: 4, 22: 4}
    scene.add_replica(1, 4, State.KEPT)
    assert scene.moves() == {21: 4}


# ---- Voters that do not start


def with_broken_voter(seconds=START, **settings):
    """Replica 23 of the new group 2 on the nodes 1 to 3 does not start. Group 1 fills the nodes 4 to 6."""
    scene = Scene(*[1] * 6, **settings)
    scene.add_group(1, 4, 5, 6)
    scene.add_group(2, 1, 2, 3, is_new=True)
    scene.stop_replica(23, seconds)
    return scene


@pytest.mark.parametrize("abandoned", [0, 1])
def test_a_voter_that_does_not_start_moves_to_a_free_slot_after_a_growing_timeout(abandoned):
    for early in (1, 0):
        scene = with_broken_voter(START * 2**abandoned - early)
        free = scene.add_node()
        for _ in range(abandoned):
            scene.add_replica(2, 4, State.KEPT)
        assert scene.moves() == ({} if early else {23: free})


def test_a_voter_of_a_new_group_gets_the_usual_time_if_its_node_is_unreachable():
    scene = with_broken_voter(DEAD - 1)
    free = scene.add_node()
    scene.stop_node(3)
    assert not scene.moves()
    scene.stop_replica(23, DEAD)
    assert scene.moves() == {23: free}


def test_a_voter_that_does_not_start_overcommits_a_node_only_for_a_fixed_number_of_groups():
    assert with_broken_voter().moves() == {}
    assert with_broken_voter(groups=2).moves()[23] == 4


def test_the_first_group_may_overcommit_a_node():
    scene = with_broken_voter()
    scene.config.groups.clear(), scene.known_groups.clear()
    assert scene.moves() == {23: 4}


def test_a_voter_that_does_not_start_waits_for_the_change_in_progress():
    scene = with_broken_voter(groups=2)
    scene.seen.reports[2].is_changing = True
    assert not scene.moves()


def test_a_voter_that_does_not_start_does_not_move_to_a_node_that_is_too_old():
    scene = with_broken_voter()
    probe = scene.add_replica(1, scene.add_node(), State.KEPT, is_probe=True)
    scene.seen.levels[probe.replica] = LEVEL - 1
    assert not scene.moves()


@pytest.mark.parametrize("fault", [{"failure": "address in use"}, {"is_missing": True}])
def test_a_broken_voter_is_created_again_on_its_own_node_if_no_other_is_free(fault):
    scene = with_broken_voter()
    scene.local[23].MergeFrom(pb.LocalReplica(**fault))
    assert scene.moves() == {23: 3}
    free = scene.add_node()
    assert scene.moves() == {23: free}


@pytest.mark.parametrize("fault", [Scene.close_port, Scene.fill_disk])
def test_a_broken_voter_is_not_created_again_on_a_node_that_cannot_run_it(fault):
    scene = with_broken_voter()
    scene.local[23].failure = "address in use"
    fault(scene, 3)
    assert not scene.moves()


def test_the_only_three_nodes_wait_for_a_voter_that_they_have_not_created_yet():
    scene = Scene(2, 2, 2)
    scene.add_group(1, 1, 2, 3), scene.add_group(2, 1, 2, 3, is_new=True)
    scene.stop_replica(23, START)
    del scene.seen.heartbeats[3].replicas[-1]
    scene.seen.heartbeats[3].settings.next_replica = 23
    assert not scene.moves()


# ---- Several groups that wait for a slot


def two_stuck(slots=(1,) * 9, zones="", second=(4, 5, 6)):
    """The last voters of the new groups 2 and 3 do not start, and no slot is free."""
    scene = Scene(*slots, zones=zones)
    scene.add_group(1, 7, 8, 9)
    scene.add_group(2, 1, 2, 3, is_new=True), scene.add_group(3, *second, is_new=True)
    scene.stop_replica(23, START), scene.stop_replica(33, START)
    return scene


def given_up(scene):
    return [
        each.replica for each in scene.change().replicas if each.reason == "another new group needs its slots"
    ]


def test_of_two_groups_that_wait_for_a_slot_the_later_one_gives_way():
    scene = two_stuck()
    assert given_up(scene) == [31, 32, 33]
    assert not any("group 3" in each for each in scene.plan().doing)
    for number in (31, 32, 33):
        scene.replicas[number].state = State.KEPT
    del scene.seen.reports[3]
    assert scene.moves() == {23: 4}


def test_a_single_group_that_waits_for_a_slot_stays():
    assert not given_up(with_broken_voter())


@pytest.mark.parametrize("fault", [Scene.close_port, Scene.fill_disk])
def test_no_group_gives_way_if_its_nodes_can_take_no_replica(fault):
    scene = two_stuck()
    fault(scene, 4)
    assert given_up(scene)
    fault(scene, 5)
    assert not given_up(scene)


def test_no_group_gives_way_if_its_nodes_would_still_be_full():
    scene = two_stuck()
    scene.add_group(4, 4, 5, 7)
    assert not given_up(scene)


def test_no_group_gives_way_if_the_other_one_is_on_the_same_nodes():
    assert not given_up(two_stuck((2, 2, 2, 1, 1, 1, 1, 1, 1), second=(1, 2, 3)))
    assert not given_up(two_stuck((2, 1, 2, 1, 1, 1, 1, 1, 1), second=(1, 3, 4)))


@pytest.mark.parametrize(("second", "expected"), [((4, 5, 6), []), ((6, 5, 4), [31, 32, 33])])
def test_a_group_gives_way_if_it_frees_a_slot_in_the_zone_that_the_other_one_lacks(second, expected):
    assert given_up(two_stuck(zones="abcabcabc", second=second)) == expected


# ---- Joining


def two_new_groups(**settings):
    scene = Scene(2, 2, 2, **settings)
    scene.add_group(1, 1, 2, 3, is_new=True), scene.add_group(2, 1, 2, 3, is_new=True)
    return scene


@pytest.mark.parametrize("fault", [lambda s, t: s.stop_replica(23, t), lambda s, t: s.lose_majority(2, t)])
def test_a_group_waits_a_little_for_those_that_start_with_it(fault):
    assert two_new_groups().change().joins == [1, 2]
    for early in (1, 0):
        scene = two_new_groups()
        fault(scene, OPTIONS.unreachable_seconds - early)
        assert scene.change().joins == ([] if early else [1])


def test_no_more_groups_join_than_the_operator_has_asked_for():
    change = two_new_groups(groups=1).change()
    assert change.joins == [1] and [event.what for event in change.events] == ["group 1 joins"]


def test_a_new_group_that_replaces_a_voter_is_not_also_described_as_starting():
    scene = with_broken_voter()
    scene.add_node()
    (doing,) = scene.plan().doing
    assert doing.endswith("replica 23 of the new group 2 does not work")


def test_a_group_does_not_join_while_a_voter_lags_or_keeps_failing_or_is_absent():
    lagging, failing, small = Scene(1, 1, 1), Scene(1, 1, 1), Scene(1, 1)
    for scene in (lagging, failing, small):
        scene.add_group(1, *scene.nodes, is_new=True)
    lagging.member(13).is_caught_up = False
    failing.seen.down_seconds[1, 13] = 0.0
    for scene in (lagging, failing, small):
        assert not scene.change().joins and scene.plan().doing == ["starting group 1"]


@pytest.mark.parametrize("has_majority", [False, True])
def test_the_operator_learns_which_voter_keeps_a_group_from_joining(has_majority):
    scene = with_broken_voter(seconds=0.0)
    scene.add_replica(2, 4, State.KEPT)
    scene.fill_disk(4)
    if not has_majority:
        scene.lose_majority(2, 0.0)
    assert scene.plan().doing == ["starting group 2"], "an abandoned replica does not matter"
    scene.local[23].failure = "address in use"
    plan = scene.plan()
    assert "group 2 joins once replica 23 of group 2 at n3:7423 works: address in use" in plan.waits
    assert not plan.doing
