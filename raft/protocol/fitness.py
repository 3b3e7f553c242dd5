"""Fitness to lead: a leader with a *handicap* transfers the leadership to a follower that is fitter.

    low on space        Its disk is LOW or FULL (`space.py`). It can serve, but may soon have to stop.
    full                Its disk is FULL, so it may log nothing. Followers that are only LOW can go on.
    closed to clients   Its certificate has expired, or is about to (`leadership/certificate_monitor.py`).
                        Open connections still work, so it may go on replicating, but no client can make one.

Each follower reports its handicaps in its replies. Leadership moves only to a strictly fitter replica, so it
stays where it is if all have the same handicaps. A handicap never prevents a replica from voting or from
leading, because it may be the only one that can win an election. A replica that is closed to clients merely
campaigns after the others (`elections.py`).
"""

from collections.abc import Container
from typing import NamedTuple

from shardkv.raft.protocol.membership import has_quorum
from shardkv.raft.protocol.messages import NodeId
from shardkv.raft.protocol.state import Leader, RaftState


class Handicaps(NamedTuple):
    """The worst handicap comes first, so the lesser of two such tuples belongs to the fitter replica."""

    closed_to_clients: bool
    low_on_space: bool
    full: bool


def handicaps_of(leader: Leader, follower: NodeId) -> Handicaps:
    """Return the handicaps that a follower has last reported."""
    health = leader.progress[follower].health
    may_be_full = health.low_on_space and not health.is_only_low
    return Handicaps(health.closed_to_clients, health.low_on_space, may_be_full)


def is_fit(leader: Leader, follower: NodeId) -> bool:
    """Return whether a follower has no handicap. Only such a one may replace a leader that could stay."""
    return not any(handicaps_of(leader, follower))


def fitter_followers(raft: RaftState, leader: Leader, hung: Container[NodeId]) -> list[NodeId]:
    """Return the fittest of the followers that could take over, if they are fitter than the leader.

    Those whose disks are `hung` could not, because they would hand the leadership back (`pace.py`).
    """
    # A follower has reported its handicaps once it has acknowledged an entry of this term. A transfer suspends
    # writes, so it is not repeated for a follower that stores no more entries, as with a full or hung disk.
    required_index = max(leader.term_start, leader.last_transfer_index)
    candidates = {
        node: handicaps_of(leader, node)
        for node in leader.eligible_transferees(raft.membership)
        if node not in hung
        and leader.progress[node].health.recently_active
        and leader.progress[node].match_index >= required_index
    }
    # Unless the others can commit without this replica, an election would only risk a failed write of a vote.
    is_dispensable = has_quorum(raft.membership, {node: not each.full for node, each in candidates.items()})
    own = Handicaps(
        raft.health.closed_to_clients, raft.health.low_on_space, raft.health.drops_entries and is_dispensable
    )
    fittest = min(candidates.values(), default=own)
    if fittest >= own:
        return []
    return [node for node, handicaps in candidates.items() if handicaps == fittest]
