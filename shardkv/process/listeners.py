"""The listeners of one process (main address, metrics and web page), and the setup of their authentication.

Each listener has its own share of the process's file descriptors. All write to the same audit log.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from random import Random

from google.protobuf.message import DecodeError

from shardkv.access.accounts import ACCOUNTS, AccountsFollower
from shardkv.access.authorizer import AccessControl
from shardkv.observe.http import serve_http
from shardkv.observe.logins import LOGIN_ADVICE
from shardkv.observe.metrics import Metrics, MetricsServer
from shardkv.observe.outage import overview_or_outage
from shardkv.observe.overview import STATUS_TIMEOUT_SECONDS, Overview, fetch_overview
from shardkv.process.child import HANDOFF_VARIABLE
from shardkv.process.identity import CannotStart
from shardkv.process.options import ProcessOptions
from shardkv.process.wiring import Server
from shardkv.raft.disk import Unreadable
from shardkv.raft.errors import StorageError
from shardkv.raft.interfaces import Directory
from shardkv.raft.replica import Replica, all_addresses, voters
from shardkv.server.migration.source import target_gid
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.shardctrler.client import (
    AccessDenied,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
    DataIsLost,
)
from shardkv.shardctrler.nodes.options import REPLICAS
from shardkv.shardctrler.nodes.planner import RECOVERING
from shardkv.shardctrler.nodes_pb2 import Node
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import Code, Dialer, Rejection, ok_reply, reject
from shardkv.wire.rpc.acceptor import DescriptorBudget
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handoff import HandoffReceiver
from shardkv.wire.rpc.handshake import Authenticator, FoundingId
from shardkv.wire.rpc.listener import Listener
from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.security.auth import Audit, NodeName, is_valid_for, node_names_in
from shardkv.wire.security.sealing import Sealing, no_sealing, seal, unseal
from shardkv.wire.security.secret_rotation import RETRY_SECONDS, RotationFailed, SecretRotation
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import BadCertificate, TlsFiles
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.address import host_of, split_address
from shardkv.wire.util.extras import install_advice
from shardkv.wire.util.loggers import logger_with_aliases

log = logger_with_aliases(__name__, "shardkv.process.callers", "shardkv.process")

USERS_POLL_SECONDS = 0.5  # The interval of polling whether the users are known yet.
OVERVIEW_SECONDS = 2.0  # The timeout for getting the configuration that the web page shows.

Stop = Callable[[], Awaitable[None]]
# Returns the TLS context for the next connection. It is None without TLS.
TlsContextFactory = Callable[[], ssl.SSLContext] | None


class Listeners:
    """The open listeners. They close in reverse order, because the web page uses the others."""

    def __init__(self, options: ProcessOptions, descriptors: DescriptorBudget, audit: Audit) -> None:
        self._options, self._descriptors, self._audit = options, descriptors, audit
        self._stops: list[Stop] = []

    async def open_main(self, listener: Listener, context: TlsContextFactory) -> None:
        """Open the listener for streams and gRPC. Raises CannotStart."""
        options = self._options
        address = options.listen or options.address
        host, port = split_address(address)
        if options.tls is None and not is_loopback(host):
            log.warning("listening on %s WITHOUT TLS: anyone on the network path can read the data", address)
        try:
            await listener.open(host, port, context)
        except OSError as error:
            option = (
                "--listen"
                if options.listen
                else "--join (this replica's own)"
                if options.joins_as
                else "--peers"
            )
            raise _cannot_listen(address, option, error) from None
        self._stops.append(listener.close)
        log.info("listening on %s%s", address, " with TLS" if options.tls is not None else "")

    def open_handoff(self, listener: Listener, is_usable: Callable[[], bool]) -> None:
        """Take gRPC connections from the port of this process's node, if it has one. Raises CannotStart."""
        if self._options.handoff is None:
            return
        try:
            self._stops.append(HandoffReceiver(self._options.handoff, is_usable, listener.acceptor.adopt).close)
        except OSError as error:
            raise CannotStart(f"only a node may set {HANDOFF_VARIABLE}, so unset it: {error}") from None

    async def open_metrics(self, metrics: Metrics) -> None:
        """Open the listener for Prometheus, if one is configured. Raises CannotStart."""
        address = self._options.metrics
        if not address:
            return
        host, port = split_address(address)
        try:
            respond = MetricsServer(metrics.registry).respond
            stop = await serve_http(respond, host, port, self._descriptors.pages, self._audit)
        except OSError as error:
            raise _cannot_listen(address, "--metrics", error) from None
        self._stops.append(stop)

    async def open_page(
        self,
        server: Server,
        authorizer: AccessControl,
        dialer: TcpDialer,
        rng: Random,
        context: TlsContextFactory,
    ) -> None:
        """Open the listener for the web page, if one is configured. Raises CannotStart."""
        options = self._options
        if not options.web:
            return
        try:
            # The import is late, because the package is large and most processes do not need it.
            from shardkv.web.server import Page, open_page
        except ImportError:
            raise CannotStart(f"--web needs the package aiohttp: {install_advice('web')}") from None
        host, port = split_address(options.web)
        if options.tls is None and not is_loopback(host):
            log.warning(
                "the web page at %s is WITHOUT TLS: anyone on the network path can read the tokens that "
                "users enter",
                options.web,
            )
        client = ControllerClient(server.controllers, dialer, rng)

        def denial_for(address: str) -> str:
            if options.tls is None or options.web_open or not authorizer.is_open:
                return ""
            return remote_browser_denial(address)

        async def fetch(with_sizes: bool) -> Overview:
            """For a browser, a cluster of nodes is also diagnosed while the controllers have no majority."""
            addresses = list(voters(server.replica))
            fetching = fetch_overview(client, dialer, addresses, OVERVIEW_SECONDS, with_sizes=with_sizes)
            if not (with_sizes and isinstance(server, ControllerServer) and server.machine.nodes.founding):
                return await fetching
            return await overview_or_outage(fetching, client, dialer, OVERVIEW_SECONDS, STATUS_TIMEOUT_SECONDS)

        names = {
            socket.gethostname(),
            *options.web_names,
            *(split_address(at)[0] for at in (options.web, options.address)),
        }
        page = Page(
            options.cluster,
            fetch,
            authorizer.page_rejection,
            names,
            denial_for,
            lambda: client.heat(OVERVIEW_SECONDS),
            authorizer.page_visibility,
        )
        try:
            stop = await open_page(page, host, port, context, self._descriptors.pages, self._audit)
        except OSError as error:
            raise _cannot_listen(options.web, "--web", error) from None
        self._stops.append(stop)
        log.info("serving the web page at %s://%s/", "http" if options.tls is None else "https", options.web)

    def missing_protections(self, authorizer: AccessControl) -> list[str]:
        """Which of "TLS" and "access control" are missing although other machines can connect."""
        options = self._options
        main, page = (
            bool(at) and not is_loopback(split_address(at)[0])
            for at in (options.listen or options.address, options.web)
        )
        is_open = authorizer.is_open and (main or (page and (options.tls is None or options.web_open)))
        return [
            *(["TLS"] if options.tls is None and (main or page) else []),
            *(["access control"] if is_open else []),
        ]

    async def warn_if_open(self, replica: Replica, authorizer: AccessControl) -> None:
        """Log one warning if access control is off and other machines can connect, as soon as that is known."""
        options = self._options
        address = options.listen or options.address
        while not authorizer.has_users or not replica.leader_address:
            await asyncio.sleep(USERS_POLL_SECONDS)
        if not authorizer.is_open or (options.tls is None and is_loopback(split_address(address)[0])):
            return
        clients = "has a certificate of the CA" if options.tls is not None else f"reaches {address}"
        log.warning(
            "access control is off: every client that %s may read and change everything (`shardkv admin "
            "access enable`)",
            clients,
        )

    async def close(self) -> None:
        stops, self._stops = self._stops, []
        for stop in reversed(stops):
            await stop()


def _cannot_listen(address: str, option: str, error: OSError) -> CannotStart:
    return CannotStart(f"cannot listen on {address}, the address of {option}: {error.strerror or error}")


def remote_browser_denial(address: str) -> str:
    """Why a browser at `address` is rejected while access control is off. Empty if it is on this machine."""
    if is_loopback(host_of(address)):
        return ""
    return (
        "access control is off, so only browsers on the controller's machine may see this page (see --web-open)"
    )


# ---- Authentication and authorization


# If the controllers do not reply within this time, a group serves clients without their confirmation.
CONFIRM_SECONDS = 2.0


def check_certificate(options: ProcessOptions) -> None:
    """Raise BadCertificate if the certificate is not for this process, since the others would reject it."""
    if options.tls is None:
        return
    certificate = options.tls.shown()
    if not is_valid_for(certificate, options.member):
        raise BadCertificate(
            f"certificate {options.tls.cert} is not for {options.member}: it needs the URI "
            f"{NodeName(options.cluster, options.gid, options.replica).uri} (`shardkv certs` puts it there)"
        )
    if any(name.covers(options.member) and name.group is None for name in node_names_in(certificate)):
        log.warning(
            "certificate %s is valid for every process of the cluster: a thief of its key can pose as any of "
            "them",
            options.tls.cert,
        )


def build_greeter(
    options: ProcessOptions, secrets: Secrets, authorizer: AccessControl, certificates: TlsFiles | None
) -> Authenticator:
    """Build the server side of the handshake."""
    addresses = {options.address, options.listen} - {""}

    def hashes() -> tuple[bytes, ...]:
        return certificates.certificate_hashes if certificates is not None else ()

    founding = FoundingId(options.founding)
    greeter = Authenticator(
        options.member, secrets, addresses, authorizer.user_verifier, hashes, authorizer.refresh, founding
    )
    if certificates is not None:
        greeter.on_dialled = certificates.record_dialled
    return greeter


def build_authorizer(
    options: ProcessOptions,
    directory: Directory,
    server: Server,
    dialer: Dialer,
    secrets: Secrets,
    rng: Random,
    audit: Audit,
    on_change: Callable[[], None],
    revoke: Callable[[Collection[bytes]], None] = lambda ids: None,
) -> tuple[AccessControl, list[asyncio.Task[None]]]:
    """Build the authorizer, and start the tasks that update its users. Each update calls `on_change`.

    `revoke` gets the revoked certificates, at once from the stored copy, and then after each update.
    """
    replica = server.replica
    with_tls = options.tls is not None
    secured = with_tls or bool(secrets)
    try:
        known = directory.read(ACCOUNTS) if ACCOUNTS in directory.names() else None
    except Unreadable as error:
        log.error("%s is corrupt: %s; asking the controllers for the users", ACCOUNTS, error)
        known = b""  # Treat the file as corrupt. The controllers will send the users again.
    follower = AccountsFollower(known, partial(directory.replace, ACCOUNTS), secured)
    revoke(follower.revoked)
    if isinstance(server, ControllerServer):
        controller = server
        last_seen = controller.machine.accounts
        revoke(last_seen.revoked)
        has_changed = asyncio.Event()

        async def store_revocations() -> None:
            """A controller needs a copy too, because it applies no entry after a restart without a majority."""
            while True:
                has_changed.clear()
                try:
                    if last_seen.revoked:
                        await follower.update(Accounts(revoked=last_seen.revoked))
                except OSError as error:
                    log.warning("cannot store the revoked certificates: %s", error)
                await has_changed.wait()

        def accounts() -> Accounts | None:
            """The current users. In a cluster without a secret or TLS, processes must be able to request them
            before this controller is up to date.
            """
            return controller.accounts if secured else controller.machine.accounts

        def on_state_change() -> None:
            nonlocal last_seen
            if controller.machine.accounts is not last_seen:
                last_seen = controller.machine.accounts
                revoke(last_seen.revoked)
                has_changed.set()
                on_change()

        replica.on_ready.append(on_state_change)
        controller.on_current = on_change
        authorizer = AccessControl(accounts, options.member, secrets, with_tls, options.limits, audit)
        authorizer.refresh = controller.refresh_users
        authorizer.users_lost_reason = controller.foreign_groups.login_failure_reason
        return authorizer, [asyncio.create_task(store_revocations())]

    def on_update() -> None:
        revoke(follower.revoked)
        on_change()

    follower.on_change = on_update
    client = ControllerClient(server.controllers, dialer, rng)
    client.member = server.claim
    server.users_version = lambda: follower.accounts.version if follower.accounts is not None else None
    server.users_copy = partial(
        _sealed_copy, follower, no_sealing if with_tls else partial(seal, secrets, ACCOUNTS)
    )
    if not with_tls:
        client.unseal = partial(unseal, secrets, ACCOUNTS)
    following = asyncio.get_running_loop().create_task(follower.follow(client))
    authorizer = AccessControl(
        lambda: follower.accounts, options.member, secrets, with_tls, options.limits, audit
    )
    authorizer.admits_clients = False
    confirming = asyncio.get_running_loop().create_task(_confirm_membership(authorizer, replica, client))
    for task in (following, confirming):
        task.add_done_callback(partial(_on_task_done, replica))
    authorizer.refresh = partial(follower.refresh, client)
    authorizer.migration_target = partial(target_gid, server.machine)
    return authorizer, [following, confirming]


def _sealed_copy(follower: AccountsFollower, sealing: Sealing) -> bytes:
    return sealing(follower.accounts.encode()) if follower.accounts is not None else b""


async def _confirm_membership(authorizer: AccessControl, replica: Replica, client: ControllerClient) -> None:
    """Admit clients once the controllers confirm that the group is in the cluster, or cannot be reached.

    A group's disks may come back after an admin has declared its data lost (`shardctrler/recovery/loss.py`). By
    then other groups have its shards, but clients with an old map would still be routed to this one. In that
    case this raises DataIsLost.
    """
    if not await replica.wait_until_current():  # The group's last join may be in the log but not yet applied.
        return
    try:
        await client.accounts(0, 0.0, CONFIRM_SECONDS, latest=True)
    except DataIsLost:
        raise
    except (AccessDenied, BadQuery, ControllerUnavailable, DecodeError, ValueError) as error:
        log.warning("no controller says whether this group is still in the cluster, so it serves: %s", error)
    authorizer.admits_clients = True


def _on_task_done(replica: Replica, task: asyncio.Task[None]) -> None:
    """Stop the replica if a task has failed: the users could not be stored, or the group must not serve."""
    if not task.cancelled() and (error := task.exception()) is not None:
        replica.node.fail(StorageError(str(error)) if isinstance(error, DataIsLost) else error)


# ---- Secret rotation, which a controller drives at all processes


# A required process counts as unreachable once the status calls to it have failed for this long.
UNREACHABLE_SECONDS = 2.0


async def renew(rotation: SecretRotation, server: ControllerServer, dialer: Dialer, own: str) -> bytes:
    """Rotate the secret, and return the reply to `ctl.renew_secret`."""
    try:
        await rotation.rotate(await _all_process_addresses(server, dialer), own)
    except RotationFailed as error:
        advice = _advice_for_absent_node(server, error.unreachable)
        return reject(Code.BAD_REQUEST, f"the cluster's secret was not renewed: {error}{advice}")
    return ok_reply(b"")


def _advice_for_absent_node(server: ControllerServer, address: str) -> str:
    """What to do if the process at `address` is a node, or runs on one. Otherwise an empty string."""
    present = _present_nodes(server)
    hosts = {replica.node for replica in server.machine.nodes.replicas.values() if replica.address == address}
    gone = [node for node in present if node.address == address or node.id in hosts]
    if not gone:
        return ""
    advice = ". Start that node or, if its machine is gone for good,"
    if len(present) - len(gone) < REPLICAS:
        return f"{advice} add another machine, and then decommission this one"
    commands = " and ".join(f"`shardkv admin node decommission {node.id:016x}`" for node in gone)
    return f"{advice} run {commands}"


def _present_nodes(server: ControllerServer) -> list[Node]:
    """The nodes that need the secret. That includes the dead ones, because they may return."""
    return [node for node in server.machine.nodes.nodes.values() if node.state != Node.REMOVED]


async def _all_process_addresses(server: ControllerServer, dialer: Dialer) -> set[str]:
    """The addresses of all processes. Raises RotationFailed if one that the cluster needs is unreachable."""
    machine = server.machine
    if machine.nodes.is_recovering:  # The controllers do not know all nodes and groups yet.
        raise RotationFailed(RECOVERING)
    found = {*all_addresses(server.replica), *(node.address for node in _present_nodes(server))}
    present = [group.addresses for group in machine.config.groups.values()]
    # A group that has left may still have shards to migrate out. If it is unreachable, it counts as gone.
    departed = [
        group.addresses for gid, group in machine.known_groups.items() if gid not in machine.config.groups
    ]
    for addresses, is_needed in [(each, True) for each in present] + [(each, False) for each in departed]:
        rejections: dict[str, Rejection] = {}
        statuses = await asyncio.gather(
            *(_status_with_retries(dialer, address, is_needed, rejections) for address in addresses)
        )
        for address, status in zip(addresses, statuses, strict=True):
            if status is not None:
                found |= {address, *(member for _, member in status.members.everyone() if member)}
            elif is_needed and address in rejections:
                raise RotationFailed(f"{address} rejects the login ({rejections[address]}). {LOGIN_ADVICE}")
            elif is_needed:
                raise RotationFailed(
                    f"{address} does not answer, so it would be locked out after the renewal: start it first",
                    unreachable=address,
                )
    return found


async def _status_with_retries(
    dialer: Dialer, address: str, is_needed: bool, rejections: dict[str, Rejection]
) -> ReplicaStatus | None:
    """The status of a process, or None if it is unreachable. This retries, because old connections are rejected
    after a rotation.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + UNREACHABLE_SECONDS
    while True:
        status = await fetch_status(dialer, address, "kv.status", rejections=rejections)
        if status is not None or not is_needed or clock() >= deadline:
            return status
        await asyncio.sleep(RETRY_SECONDS)
