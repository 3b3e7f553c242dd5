"""What `status` says about moves, splits and merges that a group has not finished or learned."""

import pytest

from shardkv.wire.util.steps import run_at_once
from shardkv_ops.observe.diagnosing.availability import count_available, unavailable_shards
from shardkv_ops.observe.diagnosing.migrations import blocked_migrations, outdated_groups, stuck_migrations
from shardkv_ops.observe.diagnosing.ownership import ownership_problems
from tests.ops.observe.statuses import parsed
from tests.ops.observe.two_groups import cluster, leader, row

UNDO = "undo the move: `shardkv admin move 2"


@pytest.mark.parametrize(
    ("shards", "unavailable"),
    [
        pytest.param({1: row("SERVING", b"", b"m")}, [2], id="as in the map"),
        pytest.param({1: row("SERVING", b"", b"")}, [], id="a missed split"),
        pytest.param({1: row("SERVING", b"", b"f"), 7: row("SERVING", b"f", b"m")}, [2], id="a missed merge"),
        pytest.param({1: row("SERVING", b"", b"f")}, [1, 2], id="a part of the keys"),
        pytest.param({1: row("SERVING")}, [2], id="no boundaries"),
        pytest.param({1: row("RESTORING", b"", b"m")}, [1, 2], id="a restore"),
    ],
)
def test_a_shard_is_available_if_all_of_its_keys_are_served(shards, unavailable):
    overview = cluster(leader(shards), None)
    assert run_at_once(unavailable_shards(overview)) == unavailable
    assert count_available(overview) == 2 - len(unavailable)


@pytest.mark.parametrize(
    ("source", "unavailable"), [(leader({2: row("LENDING", b"m", peer=2)}), []), (None, [2])]
)
def test_a_group_that_has_left_counts_as_the_source_of_a_move(source, unavailable):
    overview = cluster(leader({1: row("SERVING")}), leader({2: row("PULLING", peer=3)}))
    overview.departed[3] = parsed({"d:1": source})
    assert run_at_once(unavailable_shards(overview)) == unavailable


@pytest.mark.parametrize(
    ("config_num", "overdue_seconds", "is_reported"), [(1, 20.0, True), (2, 20.0, False), (1, 0.0, False)]
)
def test_a_group_is_outdated_if_it_lags_and_the_controllers_do_not_reply(
    config_num, overdue_seconds, is_reported
):
    overview = cluster(leader({}), leader({}, config_num=config_num, map_overdue_seconds=overdue_seconds))
    found = ["group 2 has not learned configuration 2" in each for each in outdated_groups(overview)]
    assert found == [True] * is_reported
    assert overview.held_up_shards() == ({2} if overdue_seconds else set())


@pytest.mark.parametrize(
    ("source", "can_undo"),
    [
        pytest.param(leader({2: row("LENDING", b"m", peer=2)}), True, id="served"),
        pytest.param(leader({2: row("LENDING", peer=2)}), True, id="no boundaries"),
        pytest.param(leader({}), True, id="not reported"),
        pytest.param(leader({2: row("LENDING", b"f", peer=2)}), False, id="other boundaries"),
        pytest.param(leader({2: row("FROZEN", peer=2)}), False, id="frozen"),
        pytest.param(None, False, id="down"),
    ],
)
def test_undoing_a_stuck_move_is_advised_only_if_the_source_can_take_the_shard_back(source, can_undo):
    target = leader({2: row("PULLING", peer=1, stuck_seconds=30.0, why="no reply")})
    (problem,) = stuck_migrations(cluster(source, target))
    assert (UNDO in problem) == can_undo


@pytest.mark.parametrize("state", ["PULLING", "FROZEN"])
@pytest.mark.parametrize(("peer", "has_left"), [(1, False), (3, True)])
def test_a_move_that_waits_for_a_silent_departed_group_names_the_last_resort(state, peer, has_left):
    stuck = row(state, peer=peer, stuck_seconds=30.0, why="no reply", reason="unreachable")
    (problem,) = stuck_migrations(cluster(leader({}), leader({2: stuck})))
    assert (f"`shardkv admin leave {peer} --data-is-lost`" in problem) == has_left


@pytest.mark.parametrize(
    ("second", "is_reported"),
    [
        pytest.param(leader({}, joined=2), True, id="missing"),
        pytest.param(leader({2: row("LENDING", peer=1)}, joined=2), True, id="leaving"),
        pytest.param(leader({2: row("LENDING", peer=1, waiting=1)}, joined=2), False, id="returning"),
        pytest.param(leader({2: row("ABSENT", waiting=1)}, joined=2), False, id="expected"),
        pytest.param(leader({}, joined=2, config_num=1), False, id="not learned yet"),
        pytest.param(leader({}, joined=2, config_num=3), False, id="the map has changed since"),
        pytest.param(leader({}, joined=2, brief={"omitted": 1}), False, id="omitted"),
        pytest.param(leader({}, joined=2, recovery={"shards": [3]}), False, id="recovering"),
        pytest.param(leader({}), False, id="on empty disks"),
    ],
)
def test_a_shard_that_its_group_in_the_map_has_given_away_needs_a_rebuild(second, is_reported):
    found = ownership_problems(cluster(leader({1: row("SERVING", b"", b"m")}, joined=2), second))
    assert any("map gives group 2 shard 2" in problem for problem in found) == is_reported


@pytest.mark.parametrize(("start", "can_undo"), [(b"m", True), (b"f", False)])
def test_undoing_a_move_to_a_dead_group_is_advised_only_for_unchanged_boundaries(start, can_undo):
    overview = cluster(leader({2: row("LENDING", start, peer=2)}), None)
    advice = str(blocked_migrations(overview)[2])
    assert "group 1 serves it meanwhile. Start group 2" in advice
    assert (UNDO in advice) == can_undo
