"""A poll of a group waits only briefly for a follower that the leader reports as silent."""

import asyncio

import pytest

from shardkv.wire.status import Members, ReplicaStatus
from shardkv_ops.observe.collecting.group_statuses import GRACE_SECONDS, gather_members, gather_statuses
from tests.sim import loop

MEMBERS = Members(voters={"1": "a:1", "2": "b:1", "3": "c:1"})
FOLLOWER = ReplicaStatus(role="follower", members=MEMBERS)
SLOW = 3.0


def leader(*silent: int, term: int = 2) -> ReplicaStatus:
    return ReplicaStatus(role="leader", term=term, members=MEMBERS, silent_followers=list(silent))


def poll(replies: dict[str, tuple[float, ReplicaStatus]], known=()) -> tuple[list[str], float]:
    """Returns the addresses that count as unreachable, and the duration. Each reply comes after a delay."""

    async def fetch(address: str) -> ReplicaStatus:
        return await asyncio.sleep(*replies[address])

    async def main() -> tuple[list[str], float]:
        before = asyncio.all_tasks()
        statuses = await gather_statuses(replies, fetch, known)
        await asyncio.sleep(0)
        assert list(statuses) == list(replies) and asyncio.all_tasks() == before
        return [address for address, status in statuses.items() if not status], loop.world_time()

    return loop.run(main())


@pytest.mark.parametrize("delay", [0.0, 1.0], ids=["near", "distant"])
def test_a_silent_follower_gets_as_long_again_as_the_others_and_the_grace(delay):
    others = {"b:1": (delay, leader(1)), "c:1": (delay, FOLLOWER)}
    limit = 2 * delay + GRACE_SECONDS
    assert poll({"a:1": (limit - 0.01, FOLLOWER)} | others) == ([], limit - 0.01)
    assert poll({"a:1": (limit + 0.01, FOLLOWER)} | others) == (["a:1"], limit)


def test_a_slow_follower_that_the_leader_hears_gets_its_whole_timeout():
    assert poll({"a:1": (SLOW, FOLLOWER), "b:1": (0, leader()), "c:1": (0, FOLLOWER)}) == ([], SLOW)
    assert poll({"a:1": (SLOW, FOLLOWER), "b:1": (0, leader(3)), "c:1": (0, FOLLOWER)}) == ([], SLOW)


def test_without_a_leader_every_replica_gets_its_whole_timeout():
    assert poll({"a:1": (SLOW, FOLLOWER), "b:1": (0, FOLLOWER), "c:1": (0, FOLLOWER)}) == ([], SLOW)


def test_a_former_leader_does_not_decide():
    assert poll({"a:1": (SLOW, FOLLOWER), "b:1": (0, leader()), "c:1": (0, leader(1, term=1))}) == ([], SLOW)


def test_an_earlier_reply_of_the_leader_counts():
    assert poll({"a:1": (SLOW, FOLLOWER)}, known=[None, leader(1)]) == (["a:1"], GRACE_SECONDS)


def test_a_leader_that_has_replied_before_its_election_is_asked_again():
    def follower(term: int, of: str) -> ReplicaStatus:
        return ReplicaStatus(role="follower", term=term, leader=of, members=MEMBERS)

    replies = {"a:1": [follower(2, "b:1")], "b:1": [follower(1, "a:1"), leader()], "c:1": [follower(1, "a:1")]}

    async def fetch(address: str) -> ReplicaStatus:
        return replies[address].pop(0)

    assert loop.run(gather_members(replies, fetch, {}))["b:1"].is_leader
