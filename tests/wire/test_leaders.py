"""Tests that leader discovery finds a group's leader, whatever hints the other replicas give."""

from random import Random

import pytest

from shardkv.wire.util.address import LeaderTracker

ADDRESSES = ("a:1", "b:1", "c:1")


@pytest.mark.parametrize("callers", [1, 2, 3, 6])
@pytest.mark.parametrize("seed", range(5))
def test_a_dead_leader_that_another_replica_names_is_not_retried_forever(callers: int, seed: int) -> None:
    """`a` is partitioned and still names `b`, which is dead, while `c` leads. All callers see each failure in
    turn.
    """
    rng, leader = Random(seed), LeaderTracker("a:1", Random(seed))
    asked = [leader.address for _ in range(callers)]
    for _ in range(6 * callers):
        caller = rng.randrange(callers)
        address = asked[caller]
        if address == "c:1":
            leader.on_reply(address)
            break
        leader.on_failure(address, ADDRESSES, "b:1" if address == "a:1" else "")
        asked[caller] = leader.address
    assert leader.address == "c:1"


def test_one_failure_that_many_callers_see_advances_by_one_replica() -> None:
    """If each of three callers advanced to the next address, they would arrive at the dead one again."""
    leader = LeaderTracker("a:1", Random(1))
    for _ in range(3):
        leader.on_failure("a:1", ADDRESSES)
    assert leader.address == "b:1"


def test_a_leader_at_an_unknown_address_is_tried_and_left_again() -> None:
    leader = LeaderTracker("a:1", Random(1))
    leader.on_failure("a:1", ADDRESSES, "new:1")
    assert leader.address == "new:1"
    leader.on_failure("new:1", ADDRESSES)
    assert leader.address == "b:1", "the rotation continues after the replica that gave the hint"
    leader.on_failure("b:1", ADDRESSES, "b:1")
    assert leader.address == "c:1", "a replica that names itself but does not lead is skipped"
