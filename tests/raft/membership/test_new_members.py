"""What a leader checks before it adds or promotes a replica: its identity, feature level and apply lag."""

import json

import pytest

from shardkv.raft.errors import Busy, NotLeader
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.service import change_members
from shardkv.wire.calls import QUERY_INCARNATION, Code, Unreachable, ok_reply, parse_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import DiskIdentities, ReplicaStatus
from tests.sim.raft.group import RaftWorld, in_world

LEVEL, DISK = 3, "00000000000000ab"
SILENT = None


def status(gid: int = 1, replica: int = 2, level: int = LEVEL, **fields) -> bytes:
    disks = DiskIdentities(incarnation=DISK)
    return ok_reply(ReplicaStatus(gid=gid, replica=replica, knows_level=level, disks=disks, **fields).encode())


class Newcomer(Dialer):
    """A dialer that reaches only the new replica. It gives these replies in turn, and repeats the last."""

    def __init__(self, *replies: bytes | None) -> None:
        self._replies, self.methods = list(replies), []

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        self.methods.append(method)
        reply = self._replies.pop(0) if len(self._replies) > 1 else self._replies[0]
        if reply is SILENT:
            raise Unreachable("connection refused", was_sent=False)
        return reply


async def change(world: RaftWorld, newcomer: Newcomer, gid: int = 1, level: int = LEVEL, **fields) -> str:
    """Send a request to replica 1. Returns "OK", or the reason for its rejection."""
    payload = json.dumps({"voters": {1: "n1"}} | fields).encode()
    try:
        code, body = parse_reply(await change_members(world.replicas[1], payload, newcomer, gid, lambda: level))
    except Busy as error:
        return f"BUSY {error}"
    return "OK" if code is Code.OK else f"{code.name} {body.decode()}"


@pytest.mark.parametrize(("gid", "method"), [(1, "kv.status"), (0, "ctl.status")])
@in_world(1)
async def test_the_leader_registers_the_disk_that_the_new_replica_reports(
    world: RaftWorld, *, gid: int, method: str
) -> None:
    await world.leader()
    newcomer = Newcomer(status(gid))
    assert await change(world, newcomer, gid, learners={2: "n2:1"}, disks={2: QUERY_INCARNATION}) == "OK"
    assert world.core(1).membership.incarnations[2] == int(DISK, 16)
    assert set(newcomer.methods) == {method}


@pytest.mark.parametrize(
    ("reply", "disks", "level", "outcome"),
    [
        (status(gid=2), {2: QUERY_INCARNATION}, 0, "is not replica 2 of this group"),
        (status(replica=3), {2: QUERY_INCARNATION}, 0, "is not replica 2 of this group"),
        (reject(Code.DENIED, "no"), {2: QUERY_INCARNATION}, 0, "rejected the request for its disk ID"),
        (reject(Code.RETRY, "no"), {2: QUERY_INCARNATION}, 0, "rejected the request for its disk ID"),
        (SILENT, {2: QUERY_INCARNATION}, 0, "no process replies at n2:1"),
        (status(level=LEVEL), {}, LEVEL, "OK"),
        (status(level=LEVEL - 1), {}, LEVEL, f"does not know level {LEVEL}"),
        (SILENT, {}, LEVEL, "OK"),  # The caller may start it afterwards.
        (SILENT, {2: DISK}, LEVEL, "BUSY the leader gets no reply from n2:1"),
        (SILENT, {2: DISK}, 0, "OK"),  # Every version knows level 0.
    ],
    ids=lambda value: "reply" if isinstance(value, bytes) else None,
)
@in_world(1)
async def test_a_replica_is_added_only_if_it_is_the_right_one_and_not_too_old(
    world: RaftWorld, *, reply, disks, level, outcome
) -> None:
    await world.leader()
    assert outcome in await change(world, Newcomer(reply), level=level, learners={2: "n2:1"}, disks=disks)
    assert world.core(1).membership.is_member(2) == (outcome == "OK")


@pytest.mark.parametrize(
    ("replies", "level", "outcome"),
    [
        ([status()], LEVEL, "OK"),
        ([SILENT, status()], LEVEL, "OK"),
        ([SILENT], LEVEL, "BUSY the leader gets no reply from n2"),
        ([SILENT], 0, "OK"),
        ([status(commit_index=6000, applied_index=5000)], LEVEL, "OK"),
        (
            [status(commit_index=6001, applied_index=5000)],
            LEVEL,
            "BUSY replica 2 must apply 1,001 more entries",
        ),
        ([status(level=LEVEL - 1)], LEVEL, f"does not know level {LEVEL}"),
        ([status(), status(level=LEVEL - 1)], LEVEL, f"does not know level {LEVEL}"),
    ],
)
@in_world(1)
async def test_a_learner_is_promoted_only_if_it_knows_the_level_when_it_has_caught_up(
    world: RaftWorld, *, replies, level, outcome
):
    await world.add(2)
    await reconfigure(world.replicas[await world.leader()], {1: "n1"}, {2: "n2"})
    assert outcome in await change(world, Newcomer(*replies), level=level, voters={1: "n1", 2: "n2"})
    assert (2 in world.core(1).membership.voters) == (outcome == "OK")


@in_world(1)
async def test_a_member_is_checked_again_only_if_it_gets_another_disk(world: RaftWorld) -> None:
    await world.leader()
    assert await change(world, Newcomer(status()), learners={2: "n2:1"}, disks={2: DISK}) == "OK"
    old = Newcomer(status(level=LEVEL - 1))
    for disks in ({}, {2: DISK}):
        assert await change(world, old, learners={2: "n2:1"}, disks=disks) == "OK"
    assert "does not know level" in await change(world, old, learners={2: "n2:1"}, disks={2: "cd"})


@in_world(3)
async def test_a_follower_redirects_the_caller_before_it_queries_anybody(world: RaftWorld) -> None:
    newcomer = Newcomer(SILENT)
    with pytest.raises(NotLeader):
        await change(world, newcomer, learners={4: "n4:1"}, disks={4: DISK})
    assert not newcomer.methods


@in_world(1)
async def test_a_change_checks_its_promotions_once_and_nothing_else(world: RaftWorld) -> None:
    leader, checked = world.replicas[await world.leader()], []

    async def check(nodes) -> None:
        checked.append(set(nodes))

    await world.add(2)
    for voters in ({1: "n1", 2: "n2"}, {1: "n1"}):
        await reconfigure(leader, voters, check_promotion=check)
    assert checked == [{2}]
