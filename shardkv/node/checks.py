"""The checks before a node starts. They change nothing, and each raises CannotStart with the cause."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Sequence
from contextlib import ExitStack, closing

from shardkv.node.agent import read_node_file
from shardkv.node.options import SupervisorOptions, ports_of
from shardkv.process.file_names import IDENTITY, NODE_FILE
from shardkv.process.identity import CannotStart, open_data
from shardkv.process.secret_file import MANIFEST
from shardkv.raft.protocol.membership import majority
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.options import OPTIONS
from shardkv.shardctrler.nodes.service import BY_HAND
from shardkv.shardctrler.nodes.state import changed, check_node
from shardkv.wire.calls import Code, Dialer, HandshakeFailed, Unreachable, parse_reply
from shardkv.wire.rpc.candidates import by_family, candidates_of
from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.security.auth import node_names_in
from shardkv.wire.security.tls import Tls
from shardkv.wire.util.address import split_address
from shardkv.wire.util.platform import MachineLock


def cluster_of(tls: Tls) -> str:
    """The cluster that a node's certificate names. Empty for any other certificate. Raises BadCertificate."""
    return next((name.cluster for name in node_names_in(tls.shown()) if name.group is None), "")


def check_options(options: SupervisorOptions) -> None:
    """Check what depends neither on the disk nor on other nodes. Also raises BadCertificate."""
    host, tls, node = options.host, options.tls, options.describe(None)
    if host in ("0.0.0.0", "::"):
        raise CannotStart(
            f"--address {host} is every interface: give the address at which others reach this node"
        )
    if is_loopback(host) and not all(is_loopback(split_address(at)[0]) for at in options.join):
        raise CannotStart(f"the nodes of --join cannot reach {host}: give this machine's address in --address")
    if not is_loopback(host) and tls is None and options.secret_file is None:
        raise CannotStart(
            f"other machines can reach {host}, so it needs TLS (`shardkv certs --node`) or a --secret-file"
        )
    if ports_of(node)[-1] >= 1 << 16:
        raise CannotStart(
            f"the node needs {len(ports_of(node))} ports: choose a lower --port, or fewer --slots"
        )
    try:
        check_node(changed(node, id=1))
    except ValueError as error:
        raise CannotStart(str(error)) from None
    if tls is not None:
        tls.server()
        if not cluster_of(tls):
            raise CannotStart(
                f"certificate {tls.cert} is not a node's: create one with `shardkv certs DIR --node {host}`"
            )
        tls.check_signed(host)


def check_directory(options: SupervisorOptions) -> pb.NodeFile | None:
    """Return the node's stored state, or None if it is new. Also raises DirectoryInUse."""
    data = options.data
    if not (data / NODE_FILE).is_file():
        if (data / IDENTITY).exists() or (data / MANIFEST).exists():
            raise CannotStart(f"{data} has the data of another cluster: {BY_HAND}")
        if (identity := next(data.glob(f"*/{IDENTITY}"), None)) is not None:
            raise CannotStart(
                f"{data} has the replica {identity.parent.name}, but no file {NODE_FILE!r}, so it belongs to "
                "processes that were started by hand, or has lost that file. Give the node an empty directory"
            )
        return None
    with closing(open_data(data)) as directory:
        stored = read_node_file(directory)
    if stored and stored.founding.id and options.tls and cluster_of(options.tls) != stored.founding.cluster:
        raise CannotStart(
            f"{data} belongs to cluster {stored.founding.cluster!r}, but certificate {options.tls.cert} is for "
            f"{cluster_of(options.tls)!r}: give the node the right certificate, or an empty directory"
        )
    return stored


def claim_ports(options: SupervisorOptions, node: pb.Node, is_new: bool, locks: ExitStack) -> None:
    """Keep the other nodes of this machine out of the node's ports, and check that a new node's are free.

    A node that has data starts even if a replica's port is in use, so that its other replicas serve.
    """
    ports = ports_of(node)
    advice = f"The node needs the ports {ports[0]} to {ports[-1]}"
    advice += ": choose another --port" if is_new else ": stop what uses them"
    for port in ports:
        if not locks.enter_context(MachineLock(f"shardkv node {options.host[-80:]} {port}")).try_acquire():
            raise CannotStart(f"another node at {options.host} uses port {port}. {advice}")
    try:
        family, _, _, _, (host, *_) = socket.getaddrinfo(options.host, 0, type=socket.SOCK_STREAM)[0]
        for port in ports if is_new else ports[:1]:
            socket.create_server((host, port), family=family).close()
    except OSError as error:
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            reason = "is in use by another program" if error.errno == errno.EADDRINUSE else "is privileged"
            raise CannotStart(f"port {port} {reason}. {advice}") from None
        raise CannotStart(f"--address {options.host} is not an address of this machine") from None


async def check_join(dialer: Dialer, join: Sequence[str]) -> None:
    """Raise CannotStart if `join` leads to a hand-started cluster, or if most of it rejects this node's login.

    A minority decides nothing, because the mistake may be theirs.
    """
    replies = await asyncio.gather(*(_rejection_by_name(dialer, address) for address in join))
    if len(rejections := list(filter(None, replies))) >= majority(len(join)):
        raise CannotStart(
            f"the nodes of --join and this one reject each other ({rejections[0]}). All nodes need the same "
            "secret, or certificates of the same CA and cluster"
        )


async def _rejection_by_name(dialer: Dialer, address: str) -> str:
    """A name for several machines rejects the login only if most of them do."""
    rejection = await _login_rejection(dialer, address)
    if not rejection or not (candidates := candidates_of(dialer, address)):
        return rejection
    for family in by_family(candidates):
        replies = await asyncio.gather(*(_login_rejection(dialer, each) for each in family))
        if sum(map(bool, replies)) >= majority(len(family)):
            return rejection
    return ""


async def _login_rejection(dialer: Dialer, address: str) -> str:
    try:
        code, body = parse_reply(await dialer.call(address, "node.found", b"", OPTIONS.call_seconds))
    except HandshakeFailed as error:
        return str(error)
    except (Unreachable, ValueError):
        return ""
    if code is not Code.OK:
        status = await fetch_status(dialer, address, "ctl.status", OPTIONS.call_seconds)
        if status and status.config_num and not status.has_nodes:
            raise CannotStart(f"{address}: {BY_HAND}")
    return f"{address}: {body.decode(errors='replace')}" if code is Code.DENIED else ""
