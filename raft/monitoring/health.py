"""The leader's linearizable view of its group: the members, and which of them it reaches."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass

from shardkv.raft.errors import NotLeader
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import NodeId
from shardkv.raft.protocol.progress import Mode, Progress
from shardkv.raft.protocol.state import Leader
from shardkv.raft.replica import Replica

# A healthy follower replies within this time, even while the group is quiescent.
REPLY_SECONDS = 1.0
POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class Replication:
    """How far the leader has got with a follower."""

    match_index: int  # It is 0 while the follower's state is lost, because entries do not repair that.
    snapshot_bytes_left: int | None  # It is None unless a snapshot is being sent.
    failed_snapshots: int


@dataclass(frozen=True, slots=True)
class GroupHealth:
    """The members of a group that has a quorum."""

    membership: Membership
    is_changing: bool  # A change of the members is requested, or not committed yet.
    reached: frozenset[NodeId]  # These are the leader, and the followers that reply to it.
    # These members have all entries that were committed when the check began, and could lead.
    caught_up: frozenset[NodeId]
    followers: Mapping[NodeId, Replication]
    # These followers should not lead. They are much slower than the leader (`pace.py`), or closed to clients.
    slow: frozenset[NodeId] = frozenset()
    # These members are closed to clients (`fitness.py`), and so accept no new connection from a peer either.
    # The next leader may have no connection to them, so no plan for a majority may count on them.
    closed: frozenset[NodeId] = frozenset()


def _replication(replica: Replica, node: NodeId, peer: Progress) -> Replication:
    snapshot = replica.node.snapshots.progress(node)
    bytes_left = None
    if snapshot is not None:
        acknowledged_bytes, total_bytes = snapshot
        bytes_left = total_bytes - acknowledged_bytes
    match_index = 0 if peer.health.state_lost else peer.match_index
    return Replication(match_index, bytes_left, peer.snapshot.failures)


async def check_health(replica: Replica) -> GroupHealth:
    """Confirm the leadership with a quorum, and wait briefly for the other members. Raises RaftError."""
    core = replica.core
    clock = asyncio.get_running_loop().time
    role = core.role
    if not isinstance(role, Leader):
        raise NotLeader(core.leader)
    await replica.read_barrier()
    goal = core.commit_index
    deadline = clock() + REPLY_SECONDS
    reached = {core.id}
    caught_up = {core.id}
    while core.role is role:
        for node, peer in role.progress.items():
            health = peer.health
            # A new leader counts every follower as active, so the follower must also have replied once.
            has_replied = peer.match_index > 0 or peer.snapshot.catching_up
            if has_replied and health.is_responding:
                reached.add(node)
                is_fit = peer.mode is Mode.REPLICATE and not health.state_lost and not health.low_on_space
                if is_fit and peer.match_index >= goal:
                    caught_up.add(node)
        membership = core.membership
        if caught_up.issuperset(membership.members()) or clock() >= deadline:
            is_committed = not membership.is_joint and core.memberships.index <= core.commit_index
            is_changing = bool(replica.membership_changes) or not is_committed
            followers = {node: _replication(replica, node, peer) for node, peer in role.progress.items()}
            slow = frozenset(node for node, peer in role.progress.items() if replica.node.pace.is_slow(peer))
            closed = frozenset(node for node, peer in role.progress.items() if peer.health.closed_to_clients)
            slow |= closed
            if core.health.closed_to_clients:
                closed |= {core.id}
            return GroupHealth(
                membership=membership,
                is_changing=is_changing,
                reached=frozenset(reached),
                caught_up=frozenset(caught_up),
                followers=followers,
                slow=slow,
                closed=closed,
            )
        await asyncio.sleep(POLL_SECONDS)
    raise NotLeader(core.leader)
