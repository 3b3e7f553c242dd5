"""A replica's end of `raft.report`, by which the planner learns the members and the health of a group."""

from contextlib import suppress
from dataclasses import asdict

from shardkv.raft import NotLeader, Replica, check_health
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.shard_map import Gid


async def report_members(replica: Replica, gid: Gid, level: int) -> pb.GroupReport:
    """The Raft part of a replica's report. Raises RaftError."""
    replica.check_running()
    report = pb.GroupReport(gid=gid, replica=replica.id, incarnation=replica.own_incarnation(), level=level)
    with suppress(NotLeader):
        health = await check_health(replica)
        membership = health.membership
        report.is_changing, report.abandoned = health.is_changing, len(membership.abandoned)
        for number in membership.members():
            report.members.add(
                replica=number,
                address=membership.addresses.get(number, ""),
                incarnation=membership.incarnations.get(number, 0),
                is_voter=membership.is_voter(number),
                is_reached=number in health.reached,
                is_caught_up=number in health.caught_up,
                is_slow=number in health.slow,
                is_closed=number in health.closed,
                replication=asdict(health.followers[number]) if number in health.followers else None,
            )
    report.leader, report.preferred_leader = replica.leader_address, replica.preferred_leader
    report.applied_index = replica.machine.applied.index
    return report
