"""The checks before a node starts. They change nothing, and each raises CannotStart with the cause."""

import asyncio
import errno
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product

from shardkv.raft import majority
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import changed, check_node
from shardkv.wire.calls import Code, HandshakeFailed
from shardkv.wire.rpc.candidates import by_family
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.security.auth import node_names_in
from shardkv.wire.security.tls import Tls
from shardkv.wire.util.platform import MachineLock
from shardkv_ops.node.addresses import bind
from shardkv_ops.node.agent import check_address, decode_node_file
from shardkv_ops.node.options import SupervisorOptions, ports_of
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.service import BY_HAND
from shardkv_ops.process.directory.identity import CannotStart, open_data
from shardkv_ops.process.file_names import IDENTITY, NODE_FILE
from shardkv_ops.process.secret_file import MANIFEST


class LoginRejected(CannotStart):
    """The nodes of --join and this one do not accept each other's credentials."""

    def __init__(self, reasons: Sequence[str]) -> None:
        # OpenSSL's verification error and the TLS alert both have this word.
        expired = [reason for reason in reasons if "expired" in reason]
        self.is_expiry = bool(expired)
        self.reason = expired[0] if expired else reasons[0]
        advice = "All nodes need the same secret, or certificates of the same CA and cluster"
        if expired:
            advice = "Renew the expired certificates with `shardkv certs`, and check the clocks"
        super().__init__(f"the nodes of --join and this one reject each other ({self.reason}). {advice}")


def cluster_of(tls: Tls) -> str:
    """The cluster that a node's certificate names. Empty for any other certificate. Raises BadCertificate."""
    return next((name.cluster for name in node_names_in(tls.shown()) if name.group is None), "")


def check_options(options: SupervisorOptions) -> None:
    """Check what depends neither on the disk nor on the network. Also raises BadCertificate."""
    host, tls = options.host, options.tls
    node = options.describe(None)
    highest_port = ports_of(node)[-1] + max(0, options.listen_offset)
    if highest_port >= 1 << 16:
        raise CannotStart(f"the node needs {len(ports_of(node))} ports: choose a lower port, or fewer --slots")
    try:
        check_node(changed(node, id=1))  # The real id comes from the disk.
    except ValueError as error:
        raise CannotStart(str(error)) from None
    if tls is not None:
        tls.server()  # This only checks that the files can be loaded.
        if not cluster_of(tls):
            raise CannotStart(
                f"certificate {tls.cert} is not a node's: create one with `shardkv certs DIR --node {host}`"
            )
        tls.check_signed(host)


def check_directory(options: SupervisorOptions, may_be_running: bool = False) -> pb.NodeFile | None:
    """Return the node's stored state, or None if it is new. Also raises DirectoryInUse."""
    data = options.data
    if not (data / NODE_FILE).is_file():
        if (data / IDENTITY).exists() or (data / MANIFEST).exists():
            raise CannotStart(f"{data} has the data of another cluster: {BY_HAND}")
        identity = next(data.glob(f"*/{IDENTITY}"), None)
        if identity is not None:
            raise CannotStart(
                f"{data} has the replica {identity.parent.name}, but no file {NODE_FILE!r}, so it belongs to "
                "processes that were started by hand, or has lost that file. Keep this directory, and give the "
                "node another --data"
            )
        return None
    if not may_be_running:
        open_data(data).close()  # This fails if another process has locked the directory.
    stored = decode_node_file((data / NODE_FILE).read_bytes)
    if stored.founding.id and options.tls and cluster_of(options.tls) != stored.founding.cluster:
        raise CannotStart(
            f"{data} belongs to cluster {stored.founding.cluster!r}, but certificate {options.tls.cert} is for "
            f"{cluster_of(options.tls)!r}: give the node a certificate from `shardkv certs --cluster "
            f"{stored.founding.cluster}`. A node of another cluster needs another --data"
        )
    check_address(stored, options.address())
    return stored


def lock_ports(
    options: SupervisorOptions, node: pb.Node, is_new: bool, locks: ExitStack, ips: Sequence[str] = ()
) -> None:
    """Keep the other nodes of this machine out of the node's ports, and check that they are free at `ips`.

    A node that has data starts even if a replica's port is in use, so that its other replicas serve.
    """
    host = options.listen_host
    ports = [port + options.listen_offset for port in ports_of(node)]
    advice = f"The node needs the ports {ports[0]} to {ports[-1]}"
    option = "port in --listen" if options.listen_offset else "--port"
    advice += f": choose another {option}" if is_new else ": stop what uses them"
    for port in ports:
        lock = locks.enter_context(MachineLock(f"shardkv node {host[-80:]} {port}"))
        if not lock.try_acquire():
            raise CannotStart(f"another node at {host} uses port {port}. {advice}")
    required_ports = ports if is_new else ports[:1]
    for ip, port in product(ips, required_ports):
        try:
            bind(ip, port)
        except OSError as error:
            reasons = {errno.EADDRINUSE: "is in use by another program", errno.EACCES: "is privileged"}
            reason = reasons.get(error.errno or 0, f"cannot be opened: {error.strerror}")
            raise CannotStart(f"port {port} {reason}. {advice}") from None


async def check_join(dialer: Dialer, join: Sequence[str]) -> None:
    """Raise CannotStart if `join` leads to a hand-started cluster, or if most of it rejects this node's login.

    A minority decides nothing, because the mistake may be theirs.
    """
    replies = await asyncio.gather(*(_rejection_by_name(dialer, address) for address in join))
    rejections = [reason for reason in replies if reason]
    if len(rejections) >= majority(len(join)):
        raise LoginRejected(rejections)


async def _rejection_by_name(dialer: Dialer, address: str) -> str:
    """A name for several machines rejects the login only if most of them do."""
    rejection = await _login_rejection(dialer, address)
    if not rejection:
        return ""
    candidates = dialer.candidates(address)
    if not candidates:
        return rejection
    for family in by_family(candidates):
        replies = await asyncio.gather(*(_login_rejection(dialer, each) for each in family))
        rejections = [reason for reason in replies if reason]
        if len(rejections) >= majority(len(family)):
            return rejection
    return ""


async def _login_rejection(dialer: Dialer, address: str) -> str:
    """Why the process at this address rejects our login, or an empty string. Raises CannotStart."""
    # Without a founding, this call changes nothing.
    result = await call_once(dialer, address, "node.found", b"", OPTIONS.call_seconds)
    if result.error is not None:
        return result.detail if isinstance(result.error, HandshakeFailed) else ""
    if result.code is not Code.OK:
        status = await fetch_status(dialer, address, "ctl.status", OPTIONS.call_seconds)
        if status and status.config_num and not status.has_nodes:
            raise CannotStart(f"{address}: {BY_HAND}")
    return f"{address}: {result.text}" if result.code is Code.DENIED else ""
