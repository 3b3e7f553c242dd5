"""The lifecycle of one server process: open the data, start the replica, listen, and shut down gracefully.

This file supplies the real interfaces: files, sockets, the wall clock and the system's randomness. All code
behind them also runs in the simulator. After corruption or a full disk, the process restarts itself with
`exec`.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from importlib.metadata import version
from pathlib import Path
from random import Random
from typing import Any

import uvloop

from shardkv import shardkv_pb2 as kv_pb
from shardkv import shardkv_pb2_grpc as kv_grpc
from shardkv.access.accounts import ACCOUNTS
from shardkv.access.audit import AUDIT_FILE, AuditLog
from shardkv.gateway.clerks import BorrowedDialer, Gateway
from shardkv.gateway.controller import ControllerService
from shardkv.gateway.controller_proxy import ControllerProxy
from shardkv.gateway.health import CONTROLLER, KV, Health
from shardkv.gateway.interceptor import AccessInterceptor
from shardkv.gateway.local_dialer import CertificateLogin, LocalDialer
from shardkv.gateway.logins import max_logins
from shardkv.gateway.server import GrpcServer, pool_size
from shardkv.gateway.service import KVService
from shardkv.observe.backup_times import BackupTimes
from shardkv.observe.logs import configure
from shardkv.observe.metrics import (
    Metrics,
    acceptor_metrics,
    certificate_metrics,
    placement_metrics,
    replica_metrics,
)
from shardkv.observe.overview import fetch_overview
from shardkv.process.address_space import fit_address_space
from shardkv.process.identity import CannotStart, Identity, claim_directory, learn_cluster, open_data
from shardkv.process.level_guard import LevelGuard, check_recorded_level
from shardkv.process.listeners import (
    Listeners,
    build_authorizer,
    build_greeter,
    check_certificate,
    renew,
)
from shardkv.process.options import CONTROLLER_GROUP, LOG_FILE, STDERR, ProcessOptions
from shardkv.process.preflight import PreflightChecks
from shardkv.process.problem_metrics import ProblemExporter
from shardkv.process.secret_file import BadSecretFile, SecretFile, read_secrets
from shardkv.process.wiring import Interfaces, Server, Settings, open_server, store_of, with_relative_path
from shardkv.raft import replica
from shardkv.raft.disk import RealDirectory, free_bytes
from shardkv.raft.errors import CorruptState, StorageError
from shardkv.raft.file_permissions import restrict_permissions, set_private_umask, warn_if_open
from shardkv.raft.preference import keep_preferred_leader
from shardkv.raft.protocol.space import FULL_RESERVE_DIVISOR
from shardkv.raft.reconfigure import transfer_before_stop
from shardkv.raft.repair import record_corruption
from shardkv.raft.replica import Replica, all_addresses, voters, wall_ms
from shardkv.raft.transport import RAFT_METHOD, TcpTransport
from shardkv.server.group import GroupServer
from shardkv.shardctrler import shardctrler_pb2 as ctl_pb
from shardkv.shardctrler import shardctrler_pb2_grpc as ctl_grpc
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.server import ControllerServer
from shardkv.state.machine import ShardMachine
from shardkv.storage.database import RocksOptions
from shardkv.storage.rocks import RocksEngine
from shardkv.wire import calls
from shardkv.wire.calls import Dialer
from shardkv.wire.rpc.acceptor import DescriptorBudget, TooFewDescriptors
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import FoundingId
from shardkv.wire.rpc.listener import GrpcConnections, Listener
from shardkv.wire.rpc.server_stream import REVOCATION_GRACE_SECONDS, timed, timed_batches
from shardkv.wire.security.auth import AssertedLogin, Login, NodeLogin, may_assert_users
from shardkv.wire.security.certificate_checks import Holder
from shardkv.wire.security.sealing import Sealing, seal, unseal
from shardkv.wire.security.secret_rotation import SecretRotation
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import BadCertificate, TlsFiles
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.address import split_address
from shardkv.wire.util.platform import raise_open_file_limit
from shardkv.wire.util.scratch import remove_abandoned_scratch
from shardkv.wire.util.tasks import cancel, resolve

log = logging.getLogger(__name__)

# Fail at import if a server's handlers do not match the table of calls.
calls.check_streams(calls.ServerKind.CONTROLLER, ControllerServer.HANDLERS)
calls.check_streams(calls.ServerKind.GROUP, GroupServer.HANDLERS)
for service in (kv_pb.DESCRIPTOR.services_by_name["KV"], ctl_pb.DESCRIPTOR.services_by_name["Controller"]):
    calls.check_unary(service)
UNLIMITED = 1 << 20  # The number of file descriptors to plan with if the system sets no limit.
PREFLIGHT_SECONDS = 2.0  # The timeout for the cluster overview in a preflight check.
# The timeout of the leadership transfer at shutdown. It takes about 10 ms, unless the other replicas are
# stopping too.
LEADER_TRANSFER_SECONDS = 0.5


class CannotServe(Exception):
    """The process must exit with a one-line message. `kind` is the reason, for programs."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(text)
        self.kind = kind


class StateCorrupted(Exception):
    """This replica found corruption in its state and has stopped. The corruption is recorded, so the next start
    repairs the state.
    """

    def __init__(self, corruption: CorruptState, pause_seconds: float | None) -> None:
        """`pause_seconds` is the delay before the restart, or None if a full disk prevented the recording."""
        super().__init__(str(corruption))
        self.corruption, self.pause_seconds = corruption, pause_seconds


async def serve(options: ProcessOptions) -> None:
    """Run one replica until SIGTERM or SIGINT.

    Raises CannotStart, StorageError, StateCorrupted, or the fault that has stopped the replica.
    """
    rng = Random(random.SystemRandom().getrandbits(128))
    directory = open_data(options.data)
    certificates = TlsFiles(options.tls) if options.tls is not None else None
    reload = certificates.wake if certificates is not None else _nothing_to_reload
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)
    tasks: list[asyncio.Task[None]] = []
    try:
        secrets = Secrets(read_secrets(options.secret_file) if options.secret_file is not None else ())
        if not options.cluster:
            options = replace(options, cluster=await learn_cluster(directory, options, secrets, rng))
        check_certificate(options)
        if certificates is not None:
            certificates.holder = Holder.replica(options.member, split_address(options.address)[0])
        login = NodeLogin(options.member, secrets)
        identity = await claim_directory(directory, Identity.new(options, rng), str(options.data))
        check_recorded_level(identity)
        # This must follow the check that the directory belongs to this replica.
        restrict_permissions(options.data)
        disks = identity.disks(options.addresses or {options.replica: options.address})
        peers = {node: at for node, at in disks.addresses(disks.bootstrap).items() if node != options.replica}
        founding = FoundingId(options.founding)
        transport = TcpTransport(
            options.cluster,
            options.gid,
            options.address,
            peers,
            certificates,
            login if secrets or options.tls is not None else None,
            identity.incarnation,
            _raft_message_sealing(secrets, options),
            founding,
        )
        dialer = TcpDialer(options.cluster, certificates, login, founding)
        secrets.on_first_change += [transport.log_in_again, dialer.log_in_again]
        rocks = RocksOptions(block_cache_bytes=options.cache_bytes, open_files=options.descriptors.tables)
        interfaces = Interfaces(
            directory,
            store_of(directory, options.gid, options.ephemeral, rocks),
            transport,
            dialer,
            rng,
            wall_ms,
            partial(asyncio.to_thread, directory.free_bytes),
            partial(asyncio.to_thread, directory.volume),
        )
        settings = Settings(
            options.controllers or options.peers or (options.address,),
            options.initial_shards,
            options.reserve_bytes,
            options.limits,
            raft=options.raft,
            auto=options.auto,
            reports=True,
        )
        server, space = await open_server(identity, disks, interfaces, settings)
        tasks.append(space)
        replica = server.replica
        LevelGuard(options.data, identity, replica)  # No `await` may come between `open_server` and this.
        if options.preferred_leader:
            tasks.append(asyncio.create_task(keep_preferred_leader(replica, options.preferred_leader)))
        transport.on_rejected = replica.node.on_message_rejected
        transport.on_messages = replica.node.receive
        transport.on_arriving = replica.node.report_arriving
        machine = replica.machine
        if isinstance(machine, ShardMachine):
            # The engine's background work may find corruption on another thread.
            loop = asyncio.get_running_loop()
            if isinstance(machine.engine, RocksEngine) and options.scrub_bytes_per_second:
                machine.engine.start_scrub(options.scrub_bytes_per_second)
            machine.engine.on_fault = partial(_fail_from_thread, loop, replica)
        if certificates is not None:
            tasks.append(asyncio.create_task(certificates.watch()))
        metrics = Metrics()
        metrics.export(lambda: replica_metrics(replica))
        directory.on_append = metrics.appends.observe
        await _listen(options, directory, server, transport, dialer, secrets, rng, metrics, certificates)
    except CorruptState as corruption:  # The running replica has found corruption.
        error = with_relative_path(directory.path, corruption)
        raise StateCorrupted(error, await try_record_corruption(directory, error)) from None
    finally:
        cancel(*tasks)
        directory.close()


async def try_record_corruption(directory: RealDirectory, corruption: CorruptState) -> float | None:
    """Like `record_corruption`, but returns None if the disk is full. Raises OSError for any other failure."""
    try:
        return await record_corruption(directory, corruption, wall_ms())
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        return None


def record_corruption_when_space_is_free(options: ProcessOptions, corruption: CorruptState) -> float:
    """Wait for disk space, and then record the corruption. Raises OSError.

    The process must not restart before that, or it would use the corrupt state again.
    """
    while True:
        _wait_for_space(options)
        directory = RealDirectory(options.data)
        try:
            delay = asyncio.run(try_record_corruption(directory, corruption))
        finally:
            directory.close()
        if delay is not None:
            return delay
        # The limit may be a disk quota, which `free_bytes` does not reflect.
        time.sleep(replica.SPACE_POLL_SECONDS)


def _fail_from_thread(loop: asyncio.AbstractEventLoop, replica: Replica, fault: BaseException) -> None:
    loop.call_soon_threadsafe(replica.node.fail, fault)


async def _listen(
    options: ProcessOptions,
    directory: RealDirectory,
    server: Server,
    transport: TcpTransport,
    dialer: TcpDialer,
    secrets: Secrets,
    rng: Random,
    metrics: Metrics,
    certificates: TlsFiles | None,
) -> None:
    """Connect the services to the listeners, serve until a signal or a fault arrives, and shut down."""
    replica = server.replica
    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, resolve, ended)

    def on_fault(error: BaseException) -> None:
        if not ended.done():
            ended.set_exception(error)

    replica.node.on_fault = on_fault

    def on_change() -> None:
        listener.recheck()

    def revoke(ids: Collection[bytes]) -> None:
        if certificates is not None and certificates.revoke(ids):
            # An admin who has revoked its own certificate still gets the controller's reply.
            grace = REVOCATION_GRACE_SECONDS[0] if isinstance(server, ControllerServer) else 0
            ended.get_loop().call_later(grace, lambda: listener.acceptor.evict_revoked(certificates.revoked))

    audit = AuditLog(None if options.audit == STDERR else options.data / AUDIT_FILE)
    authorizer, background = build_authorizer(
        options, directory, server, dialer, secrets, rng, audit, on_change, revoke
    )
    if options.secret_file is not None:
        secrets.on_change.append(on_change)
        file = SecretFile(options.secret_file, secrets)
        background.append(asyncio.create_task(file.watch()))
        renewal = SecretRotation(secrets, file.write, dialer)
        server.secret_step = renewal.handle
        if isinstance(server, ControllerServer):
            server.renew_secret = partial(renew, renewal, server, dialer, options.address)
    greeter = build_greeter(options, secrets, authorizer, certificates)
    pipes = GrpcConnections()
    dial = partial(TcpDialer, options.cluster, certificates, founding=dialer.founding)

    def dialer_of(login: Login | None) -> Dialer:
        if isinstance(login, CertificateLogin | AssertedLogin):
            asserting = dial(login) if isinstance(login, AssertedLogin) else None
            own_addresses = partial(all_addresses, replica)
            return LocalDialer(login.name, dialer, own_addresses, server.handle, authorizer, asserting)
        return BorrowedDialer(dialer) if login is None else dial(login)

    gateway = Gateway(server.controllers, options.limits, dialer_of, rng, max_logins(options.descriptors.limit))
    if isinstance(server, ControllerServer):
        server.secrets = secrets
        server.nodes.executor.on_event = lambda step: audit.record(
            "admin", who=step.user, what=step.what, allowed=True, why=step.reason
        )
        backed_up = BackupTimes(options.data)
        server.on_backup = backed_up.record
        metrics.export_backups(backed_up)
        metrics.export(
            lambda: placement_metrics(replica, server.nodes.node_list()) if replica.is_leader else ()
        )
        controller_client = ControllerClient(server.controllers, dialer, rng)
        problems = ProblemExporter(
            replica,
            lambda: fetch_overview(
                controller_client, dialer, list(voters(replica)), PREFLIGHT_SECONDS, with_sizes=False
            ),
        )
        metrics.export(problems.gather)
        background.append(asyncio.create_task(problems.diagnose_on_demand()))
        server.guard = PreflightChecks(
            server,
            dialer,
            lambda: fetch_overview(controller_client, dialer, list(voters(replica)), PREFLIGHT_SECONDS),
        ).check
        if options.tls is None:
            server.sealing = partial(seal, secrets, ACCOUNTS)
            server.foreign_groups.unseal = partial(unseal, secrets, ACCOUNTS)
    services = [CONTROLLER] if options.gid == CONTROLLER_GROUP else [KV]
    if options.handoff is not None:
        services.append(CONTROLLER)
    health = Health(replica, services, lambda: authorizer.has_users)

    def add_services(grpc_server: Any) -> None:
        health.add_to(grpc_server)
        if isinstance(server, GroupServer):
            kv = KVService(server, gateway, lambda: authorizer.admits_clients)
            kv_grpc.add_KVServicer_to_server(kv, grpc_server)
            if CONTROLLER in services:
                client = ControllerClient(server.controllers, dialer, rng)
                proxy = ControllerProxy(client, options.tls is not None, dial, rng)
                ctl_grpc.add_ControllerServicer_to_server(proxy, grpc_server)
        else:
            controller = ControllerService(server, options.tls is not None, dial)
            ctl_grpc.add_ControllerServicer_to_server(controller, grpc_server)

    may_assert = options.tls is not None and may_assert_users(options.tls.shown(), options.cluster)
    interceptor = AccessInterceptor(authorizer, pipes, may_assert)
    grpc_server = GrpcServer(
        interceptor,
        options.limits.value_bytes,
        add_services,
        pool_size(options.descriptors.limit) if isinstance(server, GroupServer) else 1,
    )
    handler = timed(server.handle, metrics.call_observer)
    listener = Listener(
        greeter,
        handler,
        transport.on_one_way_rpc,
        grpc_server.address,
        authorizer,
        options.descriptors,
        audit,
        pipes,
        timed_batches(server.start_call, metrics.call_observer) if isinstance(server, GroupServer) else None,
    )
    metrics.export(lambda: acceptor_metrics(listener.acceptor.status()))
    metrics.export_quotas(authorizer.quotas.rejected)
    if isinstance(server, GroupServer):
        metrics.export_resolved(server.resolver.decided)
        metrics.export_batching(server.group_commit, server.batched_gets)
        metrics.export_watches(server.watches)
        metrics.export_read_snapshots(server.snapshots)
        server.reporter.sample_machine = CpuSampler().sample
    listener.acceptor.max_connections_of = authorizer.quotas.max_connections
    listener.acceptor.on_over_quota = lambda user: authorizer.quotas.throttling.record(user, "connections")
    server.throttled = authorizer.quotas.throttling.status
    listener.acceptor.has_users = lambda: authorizer.has_users
    static_status = ReplicaStatus(
        cluster=options.cluster,
        knows_processes=authorizer.authenticates_processes,
        version=version("shardkv"),
    )

    listeners = Listeners(options, options.descriptors, audit)

    def process_status() -> ReplicaStatus:
        status = static_status | ReplicaStatus(secrets=secrets.ids, connections=listener.acceptor.status())
        status.latency, status.knows_users = metrics.latency(), authorizer.has_users
        status.revoked_certificates = len(certificates.revoked) if certificates is not None else 0
        status.lacks = listeners.missing_protections(authorizer) + ["strong secret"] * secrets.any_guessable
        if isinstance(server, ControllerServer):
            status.backup_ms = backed_up.until_ms["backup"]
            status.backups = backed_up.status()
        return status if certificates is None else status | ReplicaStatus(certificates=certificates.status())

    server.process_status = process_status
    if certificates is not None:
        metrics.export(partial(certificate_metrics, certificates))
        certificates.audit = audit
        certificates.on_revocations = lambda: listener.acceptor.evict_all("the revocation list changed")
    try:
        await listeners.open_main(listener, certificates.server if certificates is not None else None)
        listeners.open_handoff(listener, lambda: health.is_serving() and authorizer.admits_clients)
        await listeners.open_metrics(metrics)
        await listeners.open_page(
            server, authorizer, dialer, rng, certificates.browsers if certificates is not None else None
        )
        background.append(asyncio.create_task(listeners.warn_if_open(replica, authorizer)))
        # The objects so far live forever. Scanning them in each full collection blocks the loop for 28 ms.
        gc.freeze()
        await ended
        health.begin_shutdown()
        await transfer_before_stop(replica, LEADER_TRANSFER_SECONDS)
        if pipes.count:
            listener.acceptor.stop_accepting()
            await grpc_server.drain(pipes, interceptor.calls)
            await transfer_before_stop(replica, LEADER_TRANSFER_SECONDS)  # It may have been elected meanwhile.
    finally:
        cancel(*background)
        await listeners.close()
        await grpc_server.stop()
        await gateway.close()
        await server.stop()
        await transport.close()
        await dialer.close()
        await asyncio.to_thread(audit.close)


def _raft_message_sealing(secrets: Secrets, options: ProcessOptions) -> tuple[Sealing, Sealing] | None:
    """The functions that seal and unseal the controllers' Raft messages if there is no TLS. Their log contains
    the verifiers of the users' tokens.
    """
    if options.gid != CONTROLLER_GROUP or options.tls is not None:
        return None
    return partial(seal, secrets, RAFT_METHOD), partial(unseal, secrets, RAFT_METHOD)


def _nothing_to_reload() -> None:
    log.info("SIGHUP: no TLS files to reload")


def run(options: ProcessOptions) -> None:
    """Run `serve`, and restart the process after corruption or a full disk. Raises CannotServe."""
    if not __debug__:
        raise CannotServe(
            "Python", "shardkv must not run under python -O, because its assertions protect the data"
        )
    set_private_umask()
    configure(options.log_format, options.log_level, options.data / LOG_FILE)
    for secret in (options.secret_file, options.tls.key if options.tls is not None else None):
        if secret is not None:
            warn_if_open(secret)
    remove_abandoned_scratch()
    # Allow more connections and SST files. The low soft limit only protects programs that use select(2).
    max_files = raise_open_file_limit() or UNLIMITED
    try:
        fit_address_space(options.gid == CONTROLLER_GROUP)
        options = replace(options, descriptors=DescriptorBudget.divide(max_files))
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(serve(options))
    except (CannotStart, TooFewDescriptors, StorageError, BadCertificate, BadSecretFile) as error:
        raise CannotServe(type(error).__name__, str(error)) from None
    except StateCorrupted as error:
        print(
            f"shardkv: {error}; restarting to repair it from the other replicas",
            file=sys.stderr,
            flush=True,
        )
        _end_on_sigterm()
        delay = error.pause_seconds
        if delay is None:
            try:
                delay = record_corruption_when_space_is_free(options, error.corruption)
            except OSError as failed:
                raise CannotServe(
                    "Disk", f"the disk has failed, so the corruption cannot be recorded: {failed}"
                ) from None
        if delay:
            print(
                "shardkv: corruption keeps recurring, probably because of the disk: replace it. Waiting "
                f"{delay:g} s",
                file=sys.stderr,
                flush=True,
            )
            time.sleep(delay)
        # Start a new process, because other data in memory may be corrupt too.
        os.execv(sys.executable, sys.orig_argv)
    except MemoryError:
        raise CannotServe(
            "Memory", "out of memory, so this replica has stopped: give it more, and start it again"
        ) from None
    except OSError as error:
        text = f"the disk has failed, so this replica has stopped: {error}"
        if error.errno != errno.ENOSPC:
            raise CannotServe("Disk", text) from None
        print(f"shardkv: {text}", file=sys.stderr)
        _wait_for_space(options)
        # Start a new process, because the state in memory may be ahead of the disk.
        os.execv(sys.executable, sys.orig_argv)


def _end_on_sigterm() -> None:
    """Exit on SIGTERM while waiting outside the event loop. A container's first process has no default action
    for SIGTERM, and would ignore it.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))


def _wait_for_space(options: ProcessOptions) -> None:
    """Wait for free space, after the disk has filled up so quickly that the reserve did not help."""
    _end_on_sigterm()
    print("shardkv: waiting for free space on the disk", file=sys.stderr, flush=True)
    enough = options.reserve_bytes // FULL_RESERVE_DIVISOR
    while free_bytes(options.data) <= enough:
        time.sleep(replica.SPACE_POLL_SECONDS)


# ---- CPU usage of this machine, so that the balancer moves no load between groups that share their CPUs


STAT, BOOT_ID = Path("/proc/stat"), Path("/proc/sys/kernel/random/boot_id")


class CpuSampler:
    """Samples the machine's CPU usage from /proc. Outside Linux, the machine's id is 0, which means unknown."""

    def __init__(self) -> None:
        try:
            self._machine = int.from_bytes(blake2b(BOOT_ID.read_bytes(), digest_size=8).digest(), "big")
        except OSError:
            self._machine = 0
        self._before = self._times()

    def sample(self) -> tuple[int, int, int]:
        """The machine's id, the percentage of all CPUs' time that was used since the last sample, and the
        number of CPUs.
        """
        before, self._before = self._before, self._times()
        idle, total = (now - then for now, then in zip(self._before, before, strict=True))
        return self._machine, round(100 * (1 - idle / total)) if total > 0 else 0, os.cpu_count() or 0

    def _times(self) -> tuple[int, int]:
        """The idle and the total CPU time since boot, in the kernel's ticks."""
        try:
            ticks = [int(each) for each in STAT.read_text().split("\n", 1)[0].split()[1:9]]
        except (OSError, ValueError):
            return 0, 0
        return sum(ticks[3:5]), sum(ticks)
