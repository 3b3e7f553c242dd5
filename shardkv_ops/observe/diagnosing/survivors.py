"""Finds out which replicas of a group have survived, in a cluster of nodes.

There are two sources in the `Overview` that `shardkv status` has collected: a replica's own status, and the
report of its node. The node also knows a replica that does not reply because it is still starting, keeps
exiting, has lost its directory, or was abandoned by `shardkv recover`.

For a group with the voters a, b and c:

    down       alive       lost
    c          a, b        none, because a and b are a majority
    b, c       a           b, c
    a, b, c    none        a, b, c
"""

from typing import NamedTuple

from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.status import HostedReplica, NodeReport, reachable
from shardkv_ops.observe.collecting.node_reports import node_of
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.symptoms.corrupt_voters import survivor_rank

UNKNOWN_LOG_POSITION = (-1, -1)  # A replica without a status ranks below all intact ones that have one.


class Survivors(NamedTuple):
    """The addresses of the replicas of a group that has no leader."""

    alive: list[str]  # Those that run or are being started. The intact one with the newest log is first.
    # The voters that are down, but only if the others are no majority. So if this is empty and `alive` is not,
    # the group can still elect a leader.
    lost: list[str]


def report_of_node(overview: Overview, replica_address: str) -> NodeReport | None:
    """The report of a replica's node, or None if that node has not replied."""
    return overview.reports.get(node_of(overview.reports, replica_address))


def hosted_replica(overview: Overview, gid: Gid, address: str) -> HostedReplica | None:
    """What a replica's node reports about it, or None if the node has not replied or does not list it."""
    report = report_of_node(overview, address)
    if report is None:
        return None
    return next((each for each in report.replicas if each.gid == gid and each.address == address), None)


def find_survivors(overview: Overview, gid: Gid) -> Survivors:
    """Sort the replicas of a group that has no leader into the living and the lost."""
    replicas = overview.replicas(gid)
    statuses = reachable(replicas)

    def rank(address: str) -> tuple[bool, tuple[int, int]]:
        return survivor_rank(statuses[address]) if address in statuses else (True, UNKNOWN_LOG_POSITION)

    alive = [address for address in replicas if _is_alive(overview, gid, address)]
    alive.sort(key=rank, reverse=True)

    # The newest log has the newest membership.
    members = next((statuses[address].members for address in alive if address in statuses), None)
    if members:
        # In joint consensus, both sets of voters need a majority.
        voter_sets = [list(members.voters.values()), list(members.outgoing.values())]
    elif members is None and alive and not any(address in overview.rejections for address in alive):
        # All survivors are still starting. One of them may be the only voter, as after `shardkv recover`.
        return Survivors(alive, lost=[])
    else:
        voter_sets = [list(replicas)]  # No replica has told us the membership, so all count as voters.

    for voters in voter_sets:
        down = [address for address in voters if address and not _is_alive(overview, gid, address)]
        if down and 2 * len(down) >= len(voters):
            return Survivors(alive, lost=down)
    return Survivors(alive, lost=[])


def _is_alive(overview: Overview, gid: Gid, address: str) -> bool:
    """Whether a replica runs on its own disk, or is being started."""
    status = overview.replicas(gid).get(address)
    if status:
        return not status.has_wrong_disk  # With another disk than its group knows, it cannot vote.
    if address in overview.rejections:
        return True  # It runs, but has rejected our login. Without a leader, it may be unable to check logins.
    # It has not replied. It counts as starting if its node has its directory, and knows no reason against that.
    hosted = hosted_replica(overview, gid, address)
    return hosted is not None and not hosted.is_missing and not hosted.failure and not hosted.is_abandoned
