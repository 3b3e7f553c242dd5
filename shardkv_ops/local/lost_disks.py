"""Detects the replicas of a local cluster that have lost their disks, and explains how to repair them.

A replica on an empty directory has forgotten its votes and the entries that it acknowledged. Starting it as if
nothing had happened could violate Raft's safety, so `shardkv up` leaves it stopped and prints the steps
instead.
"""

import shlex
from collections.abc import Iterator, Sequence

from shardkv.wire.status import Statuses
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.processes import Process
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.symptoms.replica_problems import lacks_voters_since_recovery, lost_group_advice


def lost_replicas(cluster: Cluster) -> list[Process]:
    """Return the stopped replicas whose directory had data and is now empty."""
    return [process for process in cluster.members if process.is_lost and not process.running]


def awaiting_replacement(cluster: Cluster, overview: Overview) -> list[Process]:
    """Return the lost replicas that `shardkv recover` has removed from groups that still lack voters."""
    return [
        process
        for process in cluster.processes
        if process.retired and process.is_lost
        if (leader := overview.leader(process.gid)) and lacks_voters_since_recovery(leader)
        if process.index + 1 in leader.lost_replicas and str(process.index + 1) not in leader.members.voters
    ]


def lost_groups(cluster: Cluster) -> list[int]:
    """Return the groups that have lost all their disks."""
    lost = lost_replicas(cluster)
    kept = {process.gid for process in cluster.members if process.role == "group" and process not in lost}
    return sorted({process.gid for process in lost if process.role == "group"} - kept)


def has_lost_quorum(cluster: Cluster, replicas: Statuses) -> bool:
    """Return whether a group has lost so many disks that none of its replicas can win an election.

    That is so if, in the membership that each surviving replica reports, at least half of the voters are lost.
    """
    lost = {process.address for process in lost_replicas(cluster)}
    if any(status is None and address not in lost for address, status in replicas.items()):
        return False  # A replica that is still starting may have a different membership.
    statuses = [status for status in replicas.values() if status]
    if not statuses or any(status.is_leader for status in statuses):
        return False
    memberships = [status.members.voters.values() for status in statuses]
    return all(2 * len(lost.intersection(voters)) >= len(voters) for voters in memberships)


def repair_advice(cluster: Cluster, lost: Sequence[Process]) -> Iterator[str]:
    """Yield the lines of advice for each group that is lost entirely, and for each other replica in `lost`."""
    lost_gids = set(lost_groups(cluster)) & {process.gid for process in lost if process.role == "group"}
    for gid in sorted(lost_gids):
        directories = ", ".join(process.data for process in lost if process.gid == gid)
        yield (
            f"group {gid} was not started: its directories have lost their data or are not mounted "
            f"({directories}). Mount them and run `up` again. If the data is lost, {lost_group_advice(gid)}. "
            "After that, `up` starts the group anew"
        )
    for process in lost:
        if process.role == "group" and process.gid in lost_gids:
            continue
        if process.retired:
            yield f"{process.role} at {process.address} has lost its data, and the others go on without it."
            yield from _rejoin_steps(cluster, process)
            continue
        yield (
            f"{process.role} at {process.address} was not started: its directory {process.data} has lost its "
            "data or is not mounted. Mount the directory and run `up` again."
        )
        yield from _recovery_steps(cluster, process)


def _recovery_steps(cluster: Cluster, process: Process) -> Iterator[str]:
    """Yield the steps that bring a lost replica back, depending on how many of its group survive."""
    members = [member for member in cluster.members if (member.role, member.gid) == (process.role, process.gid)]
    survivors = [member for member in members if not member.is_lost]
    has_majority = 2 * len(survivors) > len(members)
    if has_majority or not survivors:
        yield "If the data is lost, start the replica on the empty directory with its usual command:"
        yield f"  {shlex.join(cluster.command(process))}"
        if has_majority:
            number = process.index + 1
            yield "Then add it to the group:"
            yield f"  shardkv admin member replace {process.gid} {number} {number}={process.address}"
        else:
            yield "Do so for each controller. Then rebuild the map from the groups:"
            yield "  shardkv admin rebuild-map"
        return
    have_data = "has its data" if len(survivors) == 1 else "have their data"
    few = f"If the data is lost, only {len(survivors)} of {len(members)} replicas {have_data}, so"
    if len(survivors) > 1:
        yield f"{few} the one with the newest log has to continue alone first: `shardkv status` names it."
    else:
        address, data = survivors[0].address, shlex.quote(survivors[0].data)
        yield f"{few} {address} has to continue alone first. Unless it does already, stop it, and run:"
        yield f"  shardkv recover {data} --writes-may-be-lost --address {address}"
        yield "Then run `up` again."
    yield from _rejoin_steps(cluster, process)


def _rejoin_steps(cluster: Cluster, process: Process) -> Iterator[str]:
    """Yield the steps that add a replica again after its group has removed it."""
    command = cluster.command(process)
    if "--peers" in command:
        position = command.index("--peers")
        command[position : position + 2] = ["--join", process.address]
    yield "To have the lost replica back, start it as a new one in the background, and then add it:"
    yield f"  {shlex.join(command)}"
    yield f"  shardkv admin member add {process.gid} {process.index + 1}={process.address}"
