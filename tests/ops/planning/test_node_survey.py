"""Tests which nodes the planner counts as unusable, what it keeps on them, and why it finds no target."""

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import as_order
from shardkv_ops.planning.options import OPTIONS
from tests.ops.planning.node_scenes import DEAD, LEVEL, START, Scene, State

OPEN_PORTS = "so it gets no replicas: open its ports 7400 and 7401 to 7500 for the other nodes"


def one_group(nodes=4):
    scene = Scene(*[1] * nodes, groups=1)
    scene.add_group(1, 1, 2, 3)
    return scene


def is_target(scene, node=4):
    return any(site.node.id == node for site in scene.survey().targets.sites)


def history(scene):
    return [event.what for event in scene.change().events]


# ---- Unusable nodes


def test_a_node_is_no_target_before_it_replies_and_is_reported_once_a_call_has_timed_out():
    scene = one_group()
    assert is_target(scene)
    for seconds in (0.0, OPTIONS.call_seconds - 0.5):
        scene.close_port(4, seconds)
        assert not is_target(scene) and not scene.survey().closed_ports
    scene.close_port(4, OPTIONS.call_seconds)
    assert scene.survey().closed_ports == {4: f"does not reply to calls at port 7400, {OPEN_PORTS}"}
    assert scene.survey().closed_ports[4].kind == pb.NodeStatus.NO_REPLY_TO_CALLS


def test_a_node_that_is_being_decommissioned_needs_no_open_ports():
    scene = one_group()
    scene.close_port(4)
    scene.decommission(4)
    assert not scene.survey().closed_ports


def test_a_node_is_no_target_while_a_new_replica_on_it_is_overdue():
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=11)
    scene.ignore_calls(14, START - 1)
    assert is_target(scene)
    scene.ignore_calls(14, START)
    advice = f"{OPEN_PORTS}, unless its new replicas are only slow to start"
    assert scene.survey().closed_ports == {4: f"does not reply to calls at port 7414, {advice}"}
    assert not is_target(scene)


def with_probe():
    """Replica 14 was abandoned on node 4, and has never replied."""
    scene = one_group()
    scene.add_replica(1, 4, State.KEPT, is_probe=True)
    return scene


def test_a_probe_keeps_others_off_its_node_until_it_replies_and_then_stops():
    scene = with_probe()
    scene.ignore_calls(14, DEAD)
    assert not is_target(scene) and as_order(scene.planned(14)).state == State.UNDECIDED
    scene.seen.levels[14] = LEVEL
    assert is_target(scene) and as_order(scene.planned(14)).state == State.KEPT


def test_a_probe_without_its_directory_says_nothing_about_its_node():
    scene = with_probe()
    scene.local[14].is_missing = True
    assert is_target(scene) and not scene.planned(14).is_probe


def test_a_probe_that_its_node_has_not_created_yet_keeps_others_off():
    scene = with_probe()
    del scene.seen.heartbeats[4].replicas[:]
    scene.seen.heartbeats[4].settings.next_replica = 14
    assert not is_target(scene)


def test_a_node_whose_probe_keeps_failing_is_tried_again_after_a_backoff():
    scene = with_probe()
    scene.local[14].failure = "address in use"
    scene.ignore_calls(14, 2 * START - 1)
    assert scene.survey().closed_ports[4].endswith("a new replica keeps failing: address in use")
    scene.ignore_calls(14, 2 * START)
    assert is_target(scene)


def test_a_probe_stops_when_its_node_is_being_decommissioned():
    scene = with_probe()
    scene.decommission(4)
    assert not scene.planned(14).is_probe


def test_a_probe_that_its_group_has_promoted_gets_the_orders_of_a_voter():
    scene = with_probe()
    scene.add_member(14, is_voter=True)
    assert as_order(scene.planned(14)).state == State.MEMBER


@pytest.mark.parametrize(
    ("gid", "state", "is_outdated"), [(2, "KEPT", True), (0, "KEPT", False), (2, "MEMBER", False)]
)
def test_an_old_version_is_known_from_the_abandoned_replicas_of_any_group(gid, state, is_outdated):
    """The controllers have levels of their own."""
    scene = one_group()
    old = scene.add_replica(gid, 4, state)
    scene.seen.levels[old.replica] = LEVEL - 1
    survey = scene.survey()
    assert survey.outdated_sites(survey.groups[1]) == [survey.sites[4]] * is_outdated


def test_a_probe_that_is_too_old_keeps_running_until_its_node_is_upgraded():
    scene = with_probe()
    scene.seen.levels[14] = LEVEL - 1
    assert scene.planned(14).is_probe
    scene.seen.levels[14] = LEVEL
    survey = scene.survey()
    assert not scene.planned(14).is_probe and not survey.outdated_sites(survey.groups[1])
    assert history(scene) == ["replica 14 of group 1 at n4:7414 stops, and its directory is kept"]


def test_the_port_of_a_running_replica_is_in_use_even_if_the_map_does_not_list_it():
    scene = one_group()
    joining, _ = scene.add_replica(1, 4, State.JOINING), scene.add_replica(1, 4, State.KEPT)
    assert scene.survey().sites[4].used_addresses == {joining.address}


def test_a_cluster_without_replicas_has_no_outage():
    assert not Scene(1).survey().outage


# ---- Voters that are gone


@pytest.mark.parametrize(
    ("is_replaced", "has_replied", "state", "is_probe"),
    [
        (True, True, State.REMOVED, False),
        (True, False, State.KEPT, True),
        (False, True, State.KEPT, False),
        (False, False, State.KEPT, False),
    ],
)
def test_a_former_voter_is_deleted_or_probes_its_node_only_if_the_planner_has_replaced_it(
    is_replaced, has_replied, state, is_probe
):
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=13)
    scene.add_member(14, is_voter=is_replaced)
    del scene.seen.reports[1].members[2]
    if not has_replied:
        scene.ignore_calls(13, START)
    assert (scene.planned(13).state, scene.planned(13).is_probe) == (state, is_probe)


@pytest.mark.parametrize(
    ("since", "has_replicas", "is_dead"),
    [(1, False, True), (2, False, False), (3, False, False), (3, True, True)],
)
def test_a_silent_empty_disk_is_dead_at_once_if_the_running_one_is_older_or_has_replicas(
    since, has_replicas, is_dead
):
    scene = Scene(1, 1, groups=1)
    running, silent = (scene.add_node(address="n3:7400", since=each) for each in (since, 2))
    if has_replicas:
        scene.add_replica(1, running, State.KEPT)
    scene.stop_node(silent)
    assert [(each.id, each.state) for each in scene.change().nodes] == [(silent, pb.Node.DEAD)] * is_dead
    assert history(scene) == [f"the empty node {silent:016x} is dead"] * is_dead


def test_a_replaced_voter_is_kept_if_its_directory_was_never_identified():
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=13)
    scene.add_member(14, is_voter=True)
    del scene.seen.reports[1].members[2]
    scene.replicas[13].incarnation = scene.local[13].assignment.incarnation = 0
    assert scene.planned(13).state == State.KEPT


def test_the_history_says_that_an_abandoned_replica_keeps_running_as_a_probe():
    scene = one_group()
    scene.add_replica(1, 4, State.UNDECIDED, replaces=13)
    scene.ignore_calls(14, START)
    assert history(scene) == ["replica 14 of group 1 at n4:7414 runs only to probe its node"]


# ---- Moves


@pytest.mark.parametrize(("is_silent", "learners"), [(False, [{14: "n4:7414"}]), (True, [])])
def test_a_new_replica_becomes_a_learner_only_once_it_replies(is_silent, learners):
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=13)
    if is_silent:
        scene.ignore_calls(14, 0.0)
    assert [request.learners for request in scene.plan().requests] == learners


@pytest.mark.parametrize("fault", [None, "overdue", "too old"])
def test_a_new_replica_that_cannot_get_a_copy_does_not_hold_up_the_other_copies_of_its_leaders_node(fault):
    scene = Scene(2, 1, 1, 1, 1, 1, 1, groups=2)
    scene.add_group(1, 1, 2, 3), scene.add_group(2, 1, 5, 6)
    scene.add_replica(1, 4, State.JOINING, replaces=13)
    scene.decommission(6)
    if fault == "overdue":
        scene.ignore_calls(14, START)
    if fault == "too old":
        scene.seen.levels[14] = LEVEL - 1
    assert (23 in scene.moves(max_copies=1)) == bool(fault)


def test_the_moves_of_one_round_spread_over_the_free_nodes():
    scene = Scene(2, 2, 2, 2, 2, groups=2)
    scene.add_group(1, 1, 2, 3), scene.add_group(2, 1, 2, 3)
    scene.decommission(3)
    assert scene.moves() == {13: 4, 23: 5}


def test_two_voters_never_share_a_node_even_if_all_nodes_share_a_host():
    scene = Scene(groups=1)
    for port in (7400, 7600, 7800):
        scene.add_node(2, address=f"host:{port}", first_port=port + 1, last_port=port + 100)
    scene.add_group(1, 1, 2, 3)
    scene.decommission(3)
    assert not scene.moves() and "too few nodes" in scene.plan().waits[0]


def test_an_unsafe_placement_is_repaired_only_while_all_voters_are_caught_up():
    scene = Scene(1, 1, 1, 1, zones="aabc", groups=1)
    scene.add_group(1, 1, 2, 3)
    assert scene.moves() == {12: 4}
    scene.member(13).is_caught_up = False
    assert not scene.moves()


# ---- The lack of a target


def test_a_repair_without_a_target_gives_the_reasons_of_the_first_three_nodes():
    scene = one_group(nodes=6)
    scene.stop_node(3), scene.stop_replica(13, DEAD)
    old = scene.add_replica(1, 4, State.KEPT, is_probe=True)
    scene.seen.levels[old.replica] = LEVEL - 1
    scene.fill_disk(5), scene.fill_disk(6)
    assert scene.plan().waits[0].partition(", but ")[2].split("; ") == [
        "n3:7400 is unreachable",
        "n4:7400 runs a version that is too old for the group: upgrade it",
        "n5:7400 has less than 1,500 bytes to spare",
        "and so on. If those machines are gone for good, add new ones",
    ]


@pytest.mark.parametrize(("is_new", "obstacle"), [(False, "group 1 has no majority that replies"), (True, "")])
def test_a_group_without_a_majority_prevents_a_decommission_unless_it_has_never_joined(is_new, obstacle):
    scene = Scene(1, 1, 1)
    scene.add_group(1, 1, 2, 3, is_new=is_new)
    scene.decommission(1)
    assert scene.survey().decommission_obstacle(1).startswith("no node can take a replica of group 1")
    scene.lose_majority(1, 0.0)
    assert scene.survey().decommission_obstacle(1) == obstacle


# ---- Replicas that are closed, because their TLS files are invalid


def test_a_node_with_an_invalid_certificate_gets_no_advice_about_ports():
    scene = one_group()
    scene.close_port(4)
    scene.seen.certificate_faults[4] = "has expired"
    assert not is_target(scene)
    assert "certificate has expired, so new connections to it fail. Renew" in scene.survey().closed_ports[4]


@pytest.mark.parametrize(("closed", "may_leave"), [([12], True), ([12, 13], False), ([11, 12], True)])
def test_a_voter_stays_if_its_successor_would_need_closed_replicas(closed, may_leave):
    scene = one_group()
    for number in closed:
        scene.member(number).is_closed = True
    scene.decommission(1)
    assert scene.moves() == ({11: 4} if may_leave else {})
    assert ("First renew" not in scene.survey().decommission_obstacle(1)) == may_leave


@pytest.mark.parametrize(("closed", "is_promoted"), [([12], True), ([12, 13], False), ([14], False)])
def test_no_promotion_counts_on_closed_replicas(closed, is_promoted):
    scene = one_group()
    scene.add_replica(1, 4, State.JOINING, replaces=11)
    scene.add_member(14, is_reached=True, is_caught_up=True)
    for number in closed:
        scene.member(number).is_closed = True
    plan = scene.plan()
    assert bool(plan.requests) == is_promoted
    assert any("TLS files" in line for line in plan.waits) != is_promoted


def test_a_closed_voter_is_replaced_like_a_dead_one():
    scene = one_group()
    scene.member(13).is_closed = True
    scene.seen.down_seconds[1, 13] = DEAD - 1
    assert any("has invalid TLS files, and is replaced in 1 s" in line for line in scene.plan().waits)
    scene.seen.down_seconds[1, 13] = DEAD
    assert scene.moves() == {13: 4} and not is_target(scene, 3)
