"""Calls `raft.report`, by which the controllers' leader learns the members and the health of a group."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from google.protobuf.message import DecodeError

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import NodeTable
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import Code
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once


def _is_own(table: NodeTable, report: pb.GroupReport) -> bool:
    """Whether a report comes from this cluster. One that was founded by mistake may use the same addresses and
    the same numbers, but has other incarnations.
    """
    known = table.replicas.get(report.replica)
    if known is not None:
        return known.gid == report.gid and known.incarnation in (0, report.incarnation)
    # An operator has added this replica, or its node has not registered since a recovery. So one of the other
    # members must be ours. A follower lists none, and cannot be checked.
    return not report.members or any(_is_own_member(table, report.gid, member) for member in report.members)


def _is_own_member(table: NodeTable, gid: Gid, member: pb.MemberReport) -> bool:
    known = table.replicas.get(member.replica)
    if known is None:
        return False
    return known.gid == gid and known.address == member.address and known.incarnation in (0, member.incarnation)


async def fetch_report(
    dialer: Dialer, table: NodeTable, gid: Gid, addresses: Sequence[str], timeout: float, from_all: bool = False
) -> pb.GroupReport | None:
    """The report of the group's leader, or None if the group has no leader with a quorum that replies.

    The first address is tried alone, because it usually leads. With `from_all`, every replica is queried, and
    the result includes what the followers are used for.
    """

    async def fetch(address: str) -> pb.GroupReport:
        result = await call_once(dialer, address, "raft.report", b"", timeout)
        if result.code is Code.OK:
            with suppress(ValueError, DecodeError):
                report = pb.GroupReport.FromString(result.body)
                if report.gid == gid and _is_own(table, report):
                    return report
        return pb.GroupReport()

    # Only the report of a leader with a quorum has members.
    reports = [await fetch(address) for address in addresses[:1]]
    if from_all or not any(report.members for report in reports):
        reports += await asyncio.gather(*map(fetch, addresses[1:]))
    if not any(report.members for report in reports):
        named_leaders = sorted({each.leader for each in reports if each.leader})
        reports += await asyncio.gather(*map(fetch, named_leaders))
    found = next((report for report in reports if report.members), None)
    if found is not None:
        found.is_in_use = any(report.is_in_use for report in reports)
        found.archived_index = max(report.archived_index for report in reports)
    return found
