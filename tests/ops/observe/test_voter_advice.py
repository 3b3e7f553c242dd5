"""What `node_advice.py` says about a group's voters, and about the planner's work on them."""

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.status import Members, ReplicaStatus
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.node_advice import MAY_REPAIR, missing_voters, planner_text, voter_problems
from shardkv_ops.planning.lines import PlannerLine, add_lines


def led_by_a(voters, outgoing=""):
    """The statuses of a group in which only the leader replies. Each letter is the host of one member."""

    def by_id(hosts):
        return {str(ord(host)): f"{host}:1" for host in hosts}

    members = Members(voters=by_id(voters), outgoing=by_id(outgoing), learners={})
    return {"a:1": ReplicaStatus(role="leader", term=1, members=members)}


@pytest.mark.parametrize(
    ("gid", "voters", "expected"),
    [
        (1, "", None),
        (1, "a", "only 1 voter instead of 3"),
        (1, "ab", "only 2 voters instead of 3"),
        (1, "abc", None),
        (CONTROLLERS, "abcd", "only 4 voters instead of 5"),
        (CONTROLLERS, "abcde", None),
    ],
)
def test_only_the_controllers_may_want_more_than_three_voters(gid, voters, expected):
    nodes = pb.NodeList(settings={"controllers": 5})
    overview = Overview(Config(), controllers=led_by_a(voters), groups={1: led_by_a(voters)}, nodes=nodes)
    texts = missing_voters(overview, gid, "the group")
    assert len(texts) == (expected is not None)
    assert all(expected in text for text in texts)


def test_a_silent_voter_is_a_problem_until_it_has_left():
    overview = Overview(Config(), groups={1: led_by_a("abd", outgoing="abc")})
    reported = [host for host in "bcde" if voter_problems(overview, 1, f"{host}:1", None)]
    assert reported == ["b", "c", "d"]


@pytest.mark.parametrize("has_leader", [False, True])
def test_a_repair_by_the_planner_is_mentioned_only_if_the_group_has_a_leader(has_leader):
    statuses = led_by_a("abc")
    if not has_leader:
        follower = ReplicaStatus(role="follower", term=1, members=statuses["a:1"].members)
        statuses = {"a:1": follower, "b:1": follower}
    (problem,) = voter_problems(Overview(Config(), groups={1: statuses}), 1, "c:1", None)
    assert "does not answer" in problem
    assert (MAY_REPAIR in problem) is has_leader


def test_the_planner_is_quoted_about_a_group_or_else_about_the_cluster():
    def text(*waits):
        nodes = pb.NodeList()
        add_lines(nodes, [], waits)
        return planner_text(Overview(Config(), nodes=nodes), 1)

    own = [PlannerLine(f"reason {number}", [1]) for number in range(3)]
    foreign, general = PlannerLine("for another group", [2]), PlannerLine("for all")
    assert text(general, foreign, *own) == "The planner waits: reason 0. The planner waits: reason 1"
    assert text(general, foreign) == "The planner waits: for all"
    assert text(foreign) == MAY_REPAIR
