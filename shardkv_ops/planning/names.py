"""Finds the nodes that an operator means by a host, an address or an id. Pure.

A host may have several nodes, and an address may have had several disks, each with an identity of its own. An
unreachable disk may be the real one, whose mount is late. So nothing here guesses which identity is meant.
"""

from collections.abc import Iterable

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.wire.util.address import host_of
from shardkv.wire.util.text import plural
from shardkv_ops.planning.domains import domains_of


def id_of(status: pb.NodeStatus) -> str:
    return f"{status.node.id:016x}"


def describe_identities(found: Iterable[pb.NodeStatus]) -> str:
    """List nodes with what distinguishes them."""
    return "; ".join(map(_describe_identity, found))


def _describe_identity(status: pb.NodeStatus) -> str:
    running = [replica for replica in status.replicas if replica.state in RUNNING]
    facts = ["running" if status.is_reachable else "unreachable", plural(len(running), "replica")]
    if status.node.state == pb.Node.DRAINING:
        facts.append("being decommissioned")
    return f"{id_of(status)} at {status.node.address} ({', '.join(facts)})"


def on_host(listed: pb.NodeList, address: str) -> list[pb.NodeStatus]:
    """All identities on the host of this address, however its name is spelled."""
    host = domains_of(address)[0]
    return [each for each in listed.nodes if domains_of(each.node.address)[0] == host]


def _named(listed: pb.NodeList, name: str) -> list[pb.NodeStatus]:
    """The identities with this host, address or id, oldest first. Decommissioned ones count only if there
    is no other. Raises AdminRejection.
    """
    found = [each for each in listed.nodes if name in (each.node.address, id_of(each))]
    host = name.strip("[]")
    first = next((each for each in listed.nodes if host_of(each.node.address) == host), None)
    if first is not None:
        found = on_host(listed, first.node.address)
    if not found:
        reason = f"there is no node {name!r}: see `shardkv admin node list`"
        raise AdminRejection(RejectionCode.UNKNOWN_NODE, reason)
    present = [each for each in found if each.node.state != pb.Node.REMOVED]
    return sorted(present or found, key=lambda each: each.node.since)


def stopped_with(listed: pb.NodeList, name: str) -> list[pb.NodeStatus]:
    """The identities that stop with this host or node: all at its addresses. Raises AdminRejection."""
    addresses = {each.node.address for each in _named(listed, name)}
    return [each for each in listed.nodes if each.node.address in addresses]


def choose_node(listed: pb.NodeList, name: str, is_cancel: bool) -> pb.NodeStatus:
    """The one identity that a decommission or its cancellation means. Raises AdminRejection."""
    found = _named(listed, name)
    if is_cancel:
        found = [each for each in found if each.node.state == pb.Node.DRAINING] or found[-1:]
    if len(found) > 1 and found[0].node.state != pb.Node.REMOVED:
        reason = f"{name} has {len(found)} nodes, so name one by its id: {describe_identities(found)}"
        raise AdminRejection(RejectionCode.BAD_REQUEST, reason)
    return found[-1]
