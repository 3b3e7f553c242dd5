"""Both ends of `node.status`, by which a node describes its own machine, also while no controller is up."""

import asyncio
from pathlib import PurePosixPath

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING, directory_name
from shardkv.wire.calls import Reason, Rejection
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import HostedReplica, NodeReport
from shardkv.wire.util.address import split_address

# The reports by the nodes' addresses. None stands for a node that did not reply.
NodeReports = dict[str, NodeReport | None]


def report_of(info: pb.NodeInfo, data: str) -> NodeReport:
    """The part of a report that follows from `info`. It omits the founding, which has a verifier."""
    return NodeReport(
        address=info.heartbeat.node.address,
        is_member=bool(info.founding.id),
        generation=info.founding.generation,
        nodes=[node.address for node in info.founding.nodes] or list(info.join),
        replicas=[
            _hosted(local, data) for local in info.heartbeat.replicas if local.assignment.state in RUNNING
        ],
    )


def _hosted(local: pb.LocalReplica, data: str) -> HostedReplica:
    replica = local.assignment
    return HostedReplica(
        gid=replica.gid,
        replica=replica.replica,
        address=replica.address,
        directory=str(PurePosixPath(data, directory_name(replica))),
        is_missing=local.is_missing,
        failure=local.failure,
    )


async def fetch_node_report(dialer: Dialer, address: str, timeout: float) -> NodeReport | None:
    """The report of the node at this address, or None if it does not reply."""
    rejections: dict[str, Rejection] = {}
    # A node that has not joined a cluster has no users, so it cannot check most logins. It says so in its
    # rejection of the second call.
    status, _ = await asyncio.gather(
        fetch_status(dialer, address, "node.status", timeout),
        fetch_status(dialer, address, "ctl.status", timeout, rejections=rejections),
    )
    if status and status.node:
        return status.node
    if address in rejections and rejections[address].reason is Reason.NOT_FOUNDED:
        return NodeReport(address=address)
    return None


def node_of(reports: NodeReports, replica: str) -> str:
    """The address of the node whose ports include a replica's address, or "" if no such node is known."""
    # This runs several times for each silent replica, so it parses only the addresses on the replica's host.
    host_prefix = replica.rpartition(":")[0] + ":"
    nodes_by_port = {split_address(node)[1]: node for node in reports if node.startswith(host_prefix)}
    # A node's replicas use the ports above its own, so the replica belongs to the nearest node below it.
    _, replica_port = split_address(replica)
    lower_ports = [port for port in nodes_by_port if port < replica_port]
    return nodes_by_port[max(lower_ports)] if lower_ports else ""


def report_rows(reports: NodeReports) -> list[tuple[str, str, str]]:
    """The address, the state and the number of intact replicas of each node, for a table."""
    rows = []
    for address, report in reports.items():
        if report is None:
            rows.append((address, "no answer", "-"))
            continue
        state = "running" if report.is_member else "running, EMPTY"
        intact = [replica for replica in report.replicas if not replica.is_missing]
        rows.append((address, state, str(len(intact)) if report.replicas else "-"))
    return rows
