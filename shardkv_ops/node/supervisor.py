"""The process of `shardkv node`: it connects the agent to the machine, and serves the node's own port.

That port takes the founding and new secrets. It checks logins as a group does, and redirects all calls for the
controllers. It passes gRPC connections to the replicas (`grpc_port.py`). The next port lists the metrics
addresses of the whole cluster, as a Prometheus HTTP service discovery. The process imports neither RocksDB nor
gRPC, so that it stays small.
"""

import asyncio
import json
import logging
import signal
import socket
import time
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random, SystemRandom
from typing import Any, NoReturn

from google.protobuf.message import DecodeError

from shardkv.access.accounts import ACCOUNTS, AccountsFollower
from shardkv.access.audit import AUDIT_FILE, AuditLog
from shardkv.access.authorizer import AccessControl
from shardkv.raft import RealDirectory
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.nodes.constants import SUPERVISORS
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.wire.calls import Code, HandshakeFailed, ok_reply, reject
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.acceptor import DescriptorBudget, UserRules
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import Authenticator, UsersNotLoaded
from shardkv.wire.rpc.interface import ForwardingDialer
from shardkv.wire.rpc.listener import Listener
from shardkv.wire.rpc.resolver import is_loopback
from shardkv.wire.rpc.users_poll import reply_to_users_poll
from shardkv.wire.security.auth import Caller, Member, NodeLogin
from shardkv.wire.security.certificate_checks import Holder
from shardkv.wire.security.sealing import unseal
from shardkv.wire.security.secret_rotation import SecretRotation, reject_rotation
from shardkv.wire.security.secrets import Secrets, Verifier
from shardkv.wire.security.tls import TlsFiles
from shardkv.wire.status import NodeReport, ReplicaStatus
from shardkv.wire.util.file_permissions import restrict_permissions, warn_if_open
from shardkv.wire.util.platform import raise_open_file_limit
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import plural
from shardkv_ops.node.abandonment import NOTICE_CALLS, Channel
from shardkv_ops.node.addresses import check_addresses, wait_for_new_ips
from shardkv_ops.node.agent import IS_EMPTY, NodeAgent
from shardkv_ops.node.checks import check_directory, check_join, check_options, cluster_of, lock_ports
from shardkv_ops.node.data_directory import HERE, DataDirectory
from shardkv_ops.node.machine import RealMachine
from shardkv_ops.node.notice_port import NoticeDialer, NoticePort
from shardkv_ops.node.options import DISCOVERY_OFFSET, SupervisorOptions, metrics_address, ports_of
from shardkv_ops.node.readiness import NodeReadiness
from shardkv_ops.observe.exporting.http import http_response, serve_http
from shardkv_ops.observe.symptoms.tls_problems import tls_problems
from shardkv_ops.planning.client import list_nodes
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.process.directory.identity import CannotStart
from shardkv_ops.process.directory.pauses import DirectoryLock, is_pause_requested
from shardkv_ops.process.secret_file import SecretFile, read_secrets

log = logging.getLogger("shardkv.node.supervisor")

MAX_DESCRIPTORS = 8192  # The supervisor only redirects its clients, so it plans with at most this many.
MAX_PROBLEM_LENGTH = 1000  # A problem in a heartbeat is truncated to this many characters.
NEEDS_LOGIN = "this node needs the cluster's secret (--secret-file), or a node's certificate"


def supervisor_login(cluster: str, secrets: Secrets) -> NodeLogin:
    return NodeLogin(Member(cluster, SUPERVISORS, 1), secrets)


async def supervise(options: SupervisorOptions, on_ready: Callable[[], None]) -> None:
    """Run a node until SIGTERM or SIGINT, and then stop its processes.

    Raises CannotStart, StorageError, BadCertificate, BadSecretFile, TooFewDescriptors and OSError.
    """
    stopping = asyncio.Event()
    while not stopping.is_set():
        await _run_until_moved(options, on_ready, stopping)


async def _run_until_moved(
    options: SupervisorOptions, on_ready: Callable[[], None], stopping: asyncio.Event
) -> None:
    """Run the node until it stops, or until its name has other IP addresses, which all processes must bind."""
    ips, is_exposed = await check_addresses(options)
    check_options(options)
    if options.tls is None and options.secret_file is None and not is_loopback(options.listen_host):
        # The node stays on one loopback address, wherever its name moves.
        ips = ips[:1]
        options = replace(options, listen=ips[0])

    async def wait_until_moved() -> None:
        moved = await wait_for_new_ips(options.listen_host, ips)
        log.warning("%s has moved to %s, so the node restarts", options.listen_host, ", ".join(moved))

    supervisor = Supervisor(options, is_exposed)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(supervisor.dialer.close)
        stored = check_directory(options)
        node = options.describe(stored)
        is_new = not (stored and stored.founding.id)
        port_locks = stack.enter_context(ExitStack())
        lock_ports(options, node, is_new, port_locks, ips)
        if is_new:
            await check_join(supervisor.dialer, options.join)
        directory = stack.enter_context(closing(DataDirectory(options.data)))
        await supervisor.open(node, directory, stack)
        ports, slots = ports_of(node), plural(node.slots, "slot")
        log.info("node %s has %s, and uses the ports %d to %d", node.address, slots, ports[0], ports[-1])
        if ips != [options.host]:
            scope = "" if is_exposed else ", which is loopback, so no other machine can reach it"
            log.info("the node listens on %s%s", ", ".join(ips), scope)
        on_ready()
        await supervisor.run(stopping, wait_until_moved)


class Supervisor:
    """The services of one node's process. Call `open`, and then `run`."""

    def __init__(self, options: SupervisorOptions, is_exposed: bool = True) -> None:
        self._options = options
        self._rng = Random(SystemRandom().getrandbits(128))
        self._is_exposed = is_exposed
        self._started_at = time.monotonic()
        self._certified_cluster = cluster_of(options.tls) if options.tls is not None else ""
        holder = Holder.node(self._certified_cluster, options.host)
        self._certificates = TlsFiles(options.tls, holder=holder) if options.tls is not None else None
        self._secrets = Secrets(read_secrets(options.secret_file) if options.secret_file is not None else ())
        self._login = supervisor_login(self._certified_cluster, self._secrets)
        self.dialer = TcpDialer(self._certified_cluster, self._certificates, self._login)
        self._secrets.on_first_change.append(self.dialer.log_in_again)
        self._secret_step = reject_rotation
        # `run` starts a task for each of these, and ends when one of them does.
        self._jobs: list[Callable[[], Coroutine[Any, Any, None]]] = [self._follow_cluster]

    async def open(self, node: pb.Node, directory: DataDirectory, stack: AsyncExitStack) -> None:
        """Load the node's state, and listen. `stack` gets what must be closed at the end."""
        options = self._options
        restrict_permissions(HERE, deep=False)
        for file in filter(None, (options.secret_file, options.tls.key if options.tls else None)):
            warn_if_open(file)
        machine = RealMachine(options, node, directory)
        await self._open_agent(node, directory, machine, stack)
        audit = AuditLog(HERE / AUDIT_FILE)
        stack.callback(audit.close)
        budget = DescriptorBudget.divide(min(raise_open_file_limit() or MAX_DESCRIPTORS, MAX_DESCRIPTORS))
        listener = self._create_listener(node, directory, machine, budget, audit)
        self._divert_notices(listener, machine, budget, stack)
        self._follow_credentials(listener, audit)
        await self._listen(listener, machine, budget, audit, stack)

    async def _open_agent(
        self, node: pb.Node, directory: DataDirectory, machine: RealMachine, stack: AsyncExitStack
    ) -> None:
        """Load the agent, and create the controllers' client and the readiness check, which depend on it."""
        options, secrets, certificates = self._options, self._secrets, self._certificates
        dialer = _DenialAsFailure(self.dialer)
        notice_dialer = NoticeDialer(lambda: self.dialer.cluster, certificates)
        stack.push_async_callback(notice_dialer.close)
        channel = Channel(notice_dialer, secrets if certificates is None else Secrets())
        self._agent = await NodeAgent.open(
            node, options.join, directory, machine, dialer, self._rng, channel=channel
        )
        self._agent.is_exposed = self._is_exposed
        # The stack closes this lock, so it is held until all replicas have stopped.
        own_lock = stack.enter_context(closing(DirectoryLock(HERE)))
        self._jobs += [partial(machine.offer_pauses, own_lock), self._agent.run, machine.survey]
        machine.founding = lambda: self._agent.founding
        machine.abandoned = self._agent.witness.abandoned_replicas
        machine.grpc_port.is_spare = lambda: self._agent.is_spare
        self._controller = ControllerClient(self._agent.controllers, self.dialer, self._rng)
        if certificates is None:
            self._controller.unseal = partial(unseal, secrets, ACCOUNTS)
        self._readiness = NodeReadiness(self._agent, self._controller, self.dialer)
        stack.push_async_callback(self._readiness.stop)

    def _create_listener(
        self,
        node: pb.Node,
        directory: DataDirectory,
        machine: RealMachine,
        budget: DescriptorBudget,
        audit: AuditLog,
    ) -> Listener:
        """Create the listener of the node's own port, with the stored users by which it checks logins."""
        options, secrets, certificates = self._options, self._secrets, self._certificates
        is_secured = certificates is not None or bool(secrets)
        self._users = AccountsFollower(_stored_users(directory), partial(_store_users, directory), is_secured)
        member = self._login.member
        access = _NodeAccess(lambda: self._users.accounts, member, secrets, bool(certificates), Limits(), audit)
        access.agent = self._agent
        self._authenticator = Authenticator(
            member,
            secrets,
            {node.address, options.bound(node.address)},
            access.user_verifier,
            lambda: certificates.certificate_hashes if certificates is not None else (),
            partial(self._users.refresh, self._controller),
            self.dialer.founding,
        )
        self._adopt_cluster()
        return Listener(
            self._authenticator,
            self._handle,
            lambda *_: None,
            _no_grpc,
            access,
            budget,
            audit,
            users=UserRules(has_users=lambda: access.has_users),
            divert=machine.grpc_port.divert,
            serving_status=machine.grpc_port.status,
        )

    def _divert_notices(
        self, listener: Listener, machine: RealMachine, budget: DescriptorBudget, stack: AsyncExitStack
    ) -> None:
        """Under TLS, pass the streams for abandonment notices to an acceptor that needs no certificate."""
        if self._certificates is None:
            return
        # A supervisor has no database, so these streams get the descriptors that are reserved for one.
        port = NoticePort(self._certified_cluster, self._certificates, self._handle, budget.tables)
        stack.push_async_callback(port.close)

        async def divert(connection: socket.socket) -> bool:
            return port.divert(connection) or await machine.grpc_port.divert(connection)

        listener.acceptor.divert = divert

    def _follow_credentials(self, listener: Listener, audit: AuditLog) -> None:
        """Watch the users, the secret and the TLS files, and check the open connections when they change."""
        options, secrets, certificates = self._options, self._secrets, self._certificates

        def on_users() -> None:
            if certificates is not None and certificates.revoke(self._users.revoked):
                listener.acceptor.evict_revoked(certificates.revoked)
            listener.recheck()

        self._users.on_change = on_users
        on_users()
        secrets.on_change.append(listener.recheck)
        if secrets or certificates is not None:
            self._agent.credentials = partial(_credentials_for_heartbeat, certificates)
        if options.secret_file is not None:
            secret_file = SecretFile(options.secret_file, secrets)
            self._secret_step = SecretRotation(secrets, secret_file.write, self.dialer).handle
            self._jobs.append(secret_file.watch)
        if certificates is not None:
            certificates.audit = audit
            certificates.on_revocations = lambda: listener.acceptor.evict_all("the revocation list changed")
            self._authenticator.on_dialled = certificates.record_dialled
            self._agent.tls_problems = partial(_tls_problems_for_heartbeat, certificates)
            self._jobs.append(certificates.watch)

    async def _listen(
        self,
        listener: Listener,
        machine: RealMachine,
        budget: DescriptorBudget,
        audit: AuditLog,
        stack: AsyncExitStack,
    ) -> None:
        """Open the node's own port, and the next one for HTTP. Raises CannotStart."""
        options, certificates = self._options, self._certificates
        host = options.listen_host
        port = options.port + options.listen_offset
        try:
            await listener.open(host, port, certificates.server if certificates is not None else None)
            stack.push_async_callback(listener.close)
            if options.has_metrics:
                port += DISCOVERY_OFFSET
                pages = {"/serving": machine.grpc_port.serving_page}
                stop_serving = await serve_http(self._targets, host, port, budget.pages, audit, pages)
                stack.push_async_callback(stop_serving)
        except OSError as error:
            raise CannotStart(f"cannot listen on port {port}: {error.strerror or error}") from None

    async def run(self, stopping: asyncio.Event, until: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the jobs until one of them fails, a signal sets `stopping`, or `until` returns."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stopping.set)
        loop.add_signal_handler(signal.SIGHUP, self._certificates.wake if self._certificates else lambda: None)
        tasks = [loop.create_task(job()) for job in (*self._jobs, stopping.wait, until)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            log.info("stopping the node's processes")
        finally:
            await cancel_and_wait(*tasks)

    # ---- The cluster's name and users

    def _adopt_cluster(self) -> None:
        """From now on, reject the processes of other clusters. Without TLS, the founding brings the name."""
        cluster = self._agent.cluster
        if cluster:
            self.dialer.cluster = cluster
            self.dialer.founding.value = self._agent.founding
            self._authenticator.member = Member(cluster, SUPERVISORS, 1)

    async def _follow_cluster(self) -> None:
        """Wait until the node belongs to a cluster, and then keep a copy of its users."""
        while not self._agent.cluster:
            await asyncio.sleep(OPTIONS.heartbeat_seconds)
            try:
                await check_join(self.dialer, self._options.join)
            except CannotStart:
                if not self._agent.cluster:
                    raise
        self._adopt_cluster()
        log.info("the node belongs to cluster %s", self._agent.cluster)
        await self._users.follow(self._controller)

    # ---- The node's ports

    async def _handle(self, method: str, payload: bytes) -> bytes:
        if method.startswith("ctl."):
            return self._agent.redirect()
        if method == "node.status":
            own = NodeReport(unit=self._options.unit, login=self._options.login_arguments())
            own.pod, own.namespace = self._options.pod, self._options.namespace
            own.dialled_hosts = sorted(self._certificates.dialled_hosts) if self._certificates else []
            report = self._agent.report(str(self._options.data)) | own
            for replica in report.replicas:
                replica.is_paused = is_pause_requested(Path(replica.directory))
            status = ReplicaStatus(node=report, revoked_certificates=len(self._users.revoked))
            status.secrets = self._secrets.ids
            status.knows_level, status.uptime_seconds = LEVEL, int(time.monotonic() - self._started_at)
            return ok_reply(status.encode())
        if method in NOTICE_CALLS:
            return await self._agent.handle_notice_call(method, payload)
        if method == "node.ready":
            return await self._readiness.handle()
        if method == "node.users":
            refresh = partial(self._users.refresh, self._controller)
            return await reply_to_users_poll(payload, self._users.version, refresh)
        if method == "node.secret":
            return await self._secret_step(payload)
        if method == "node.found":
            reply = await self._agent.handle_found(payload)
            self._adopt_cluster()
            return reply
        return reject(
            Code.BAD_REQUEST, f"this process is the supervisor of a node, and does not serve {method!r}"
        )

    async def _targets(self, accept: str) -> bytes:
        """The list of targets. After an error, Prometheus keeps the previous one."""
        try:
            listed = await list_nodes(self._controller, OPTIONS.call_seconds)
        except AccessDenied, BadQuery, ControllerUnavailable, DecodeError:
            return http_response("503 Service Unavailable", b"", "text/plain")
        targets = [
            {
                "targets": [metrics_address(status.node, replica)],
                "labels": {"instance": replica.address, "host": status.node.address, "group": str(replica.gid)},
            }
            for status in listed.nodes
            for replica in status.replicas
            if replica.state in RUNNING
        ]
        return http_response("200 OK", json.dumps(targets).encode(), "application/json")


class _NodeAccess(AccessControl):
    """The access control of a port that executes no call of a user, and that has no users before `init`."""

    agent: NodeAgent

    def rejection(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
        if method in NOTICE_CALLS:
            return None  # An old machine may have no valid login.
        rejection = super().rejection(caller, method, payload)
        if rejection is None or self.has_users:
            return rejection
        if method == "node.found":
            return reject(Code.DENIED, NEEDS_LOGIN)
        return rejection if self.agent.cluster else self.agent.redirect()

    def user_verifier(self, name: str) -> Verifier | None:
        if not self.has_users and not self.agent.cluster:
            raise UsersNotLoaded(IS_EMPTY)
        return super().user_verifier(name)

    def admit(self, caller: Caller, method: str, payload: bytes) -> bytes:
        return payload  # A redirected call is audited where it is executed.


class _DenialAsFailure(ForwardingDialer):
    """A dialer for the heartbeats. One node with a wrong secret must not keep them from trying the others."""

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        reply = await self.wrapped.call(address, method, payload, timeout)
        if reply[:1] == bytes([Code.DENIED]):
            raise HandshakeFailed(f"{address}: {reply[1:].decode(errors='replace')}", was_sent=False)
        return reply

    async def close(self) -> None:
        await self.wrapped.close()


def _credentials_for_heartbeat(certificates: TlsFiles | None) -> dict[str, object]:
    if certificates is None:
        return {"access": pb.Node.HELD}
    from shardkv_ops.process.certificates import revocation_of  # This loads the package cryptography.

    revocation = revocation_of(certificates.presented.certificate)
    return {"access": pb.Node.HELD, "certificate": revocation.SerializeToString()}


def _tls_problems_for_heartbeat(certificates: TlsFiles) -> list[str]:
    """A node reports these itself, because it may host no replica, and clients may dial it by other names."""
    texts = tls_problems(certificates.status(), time.time())
    # A path may have bytes that are not UTF-8, which protobuf rejects.
    return [text[:MAX_PROBLEM_LENGTH].encode(errors="replace").decode() for text in texts]


async def _no_grpc() -> NoReturn:
    raise OSError("a node's port serves gRPC over TLS only to clients that offer HTTP/2 by ALPN")


def _stored_users(directory: RealDirectory) -> bytes | None:
    try:
        return directory.read(ACCOUNTS) if ACCOUNTS in directory.names() else None
    except OSError:
        return b""  # The file counts as corrupt, and the controllers send the users again.


async def _store_users(directory: RealDirectory, contents: bytes) -> None:
    """A full disk must not end the supervisor, which would stop all replicas."""
    try:
        await directory.replace(ACCOUNTS, contents)
    except OSError as error:
        log.warning("cannot store the users: %s", error)
