"""The lifecycle of one server process: open the data, start the replica, serve, and restart if that helps.

This file supplies the real interfaces: files, sockets, the wall clock and the system's randomness. All code
behind them also runs in the simulator. `ControllerProcess` or `GroupProcess` then assembles the server around
the replica, and serves. After corruption or a full disk, the process restarts itself with `exec`.
"""

import asyncio
import errno
import logging
import os
import random
import signal
import sys
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

import uvloop

from shardkv import kv_pb2 as kv_pb
from shardkv.raft import (
    FULL_RESERVE_DIVISOR,
    SPACE_POLL_SECONDS,
    CorruptLog,
    CorruptState,
    IncarnationTracker,
    RealDirectory,
    Replica,
    StorageError,
    TcpTransport,
    keep_preferred_leader,
    record_corruption,
    wall_ms,
)
from shardkv.shardctrler import controller_pb2 as ctl_pb
from shardkv.state.machine import ShardMachine
from shardkv.storage.database import RocksOptions
from shardkv.storage.rocks import RocksEngine
from shardkv.wire import calls
from shardkv.wire.calls import RAFT_METHOD
from shardkv.wire.rpc.acceptor import DescriptorBudget, TooFewDescriptors
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import FoundingId
from shardkv.wire.security.auth import NodeLogin
from shardkv.wire.security.certificate_checks import Holder
from shardkv.wire.security.sealing import Sealing, seal, unseal
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import BadCertificate, TlsFiles
from shardkv.wire.util.address import split_address
from shardkv.wire.util.file_permissions import (
    GROUP_AND_WORLD_BITS,
    restrict_permissions,
    set_private_umask,
    warn_if_open,
)
from shardkv.wire.util.os_errors import describe_os_error
from shardkv.wire.util.platform import raise_open_file_limit
from shardkv.wire.util.scratch import remove_abandoned_scratch
from shardkv.wire.util.tasks import cancel
from shardkv.wire.util.volumes import free_bytes
from shardkv_ops.observe.exporting.log_output import configure
from shardkv_ops.observe.exporting.metrics import Metrics, replica_metrics
from shardkv_ops.process.directory.identity import (
    CannotStart,
    Identity,
    adopt_directory,
    learn_cluster,
    open_data,
)
from shardkv_ops.process.directory.level_guard import LevelGuard, check_recorded_level
from shardkv_ops.process.directory.pauses import between_pauses
from shardkv_ops.process.exit_report import report_to_node
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.options import CONTROLLER_GROUP, LOG_FILE, ProcessOptions
from shardkv_ops.process.secret_file import BadSecretFile, read_secrets
from shardkv_ops.process.serving.address_space import fit_address_space
from shardkv_ops.process.serving.controller_process import ControllerProcess
from shardkv_ops.process.serving.group_process import GroupProcess
from shardkv_ops.process.serving.listeners import check_certificate
from shardkv_ops.process.serving.resources import Resources
from shardkv_ops.process.serving.version_check import check_member_versions
from shardkv_ops.process.serving.wiring import Interfaces, Settings, open_replica, store_of, with_relative_path

log = logging.getLogger("shardkv.process.serving.run")

# Fail at import if the gRPC services do not match the table of calls. Each server checks its other calls.
for service in (kv_pb.DESCRIPTOR.services_by_name["KV"], ctl_pb.DESCRIPTOR.services_by_name["Controller"]):
    calls.check_unary(service)
UNLIMITED = 1 << 20  # The number of file descriptors to plan with if the system sets no limit.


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
    directory = await _open_directory(options)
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
        await check_member_versions(directory, options, certificates, secrets)
        identity = await adopt_directory(directory, Identity.new(options, rng), str(options.data.absolute()))
        check_recorded_level(identity)
        # This must follow the check that the directory belongs to this replica. If the identity file is
        # private, then so are the replica's other files, and any that are not belong to the user.
        has_open_files = bool((options.data / IDENTITY).stat().st_mode & GROUP_AND_WORLD_BITS)
        restrict_permissions(options.data, deep=has_open_files)
        disks = identity.disks(options.addresses or {options.replica: options.address})
        resources = _open_resources(options, directory, identity, disks, secrets, certificates, rng)
        replica, space_monitor = await open_replica(identity, disks, resources.interfaces, resources.settings)
        tasks.append(space_monitor)
        guard = LevelGuard(options.data, identity, replica)
        _connect_replica(replica, resources, directory)
        kind = ControllerProcess if options.gid == CONTROLLER_GROUP else GroupProcess
        process = kind(resources, replica)
        hooks = replace(process.server.hooks, before_append=guard.before_append, on_fault=process.on_fault)
        replica.attach(hooks)  # No `await` may come between `open_replica` and this.
        if options.preferred_leader:
            tasks.append(asyncio.create_task(keep_preferred_leader(replica, options.preferred_leader)))
        if certificates is not None:
            tasks.append(asyncio.create_task(certificates.watch()))
        await process.serve()
        with suppress(OSError):  # The earlier record remains true.
            await replica.record_log_extent()
    except CorruptState as corruption:  # The running replica has found corruption.
        error = with_relative_path(directory.path, corruption)
        raise StateCorrupted(error, await try_record_corruption(directory, error)) from None
    finally:
        cancel(*tasks)
        directory.close()


async def _open_directory(options: ProcessOptions) -> RealDirectory:
    if not options.founding:  # Only a node's replicas are paused.
        return open_data(options.data)
    async with between_pauses(options.data):
        return open_data(options.data)


def _open_resources(
    options: ProcessOptions,
    directory: RealDirectory,
    identity: Identity,
    disks: IncarnationTracker,
    secrets: Secrets,
    certificates: TlsFiles | None,
    rng: Random,
) -> Resources:
    """Create the real interfaces of a replica. Nothing connects or listens yet."""
    login = NodeLogin(options.member, secrets)
    is_secured = bool(secrets) or options.tls is not None
    members = disks.addresses(disks.bootstrap)
    peers = {node: address for node, address in members.items() if node != options.replica}
    transport = TcpTransport(
        cluster=options.cluster,
        group=options.gid,
        address=options.address,
        peers=peers,
        tls=certificates,
        login=login if is_secured else None,
        incarnation=identity.incarnation,
        sealing=_raft_message_sealing(secrets, options),
        founding=FoundingId(options.founding),  # It is not shared, because Raft must notify abandoned replicas.
    )
    dialer = TcpDialer(options.cluster, certificates, login, FoundingId(options.founding))
    secrets.on_first_change += [transport.log_in_again, dialer.log_in_again]
    rocks = RocksOptions(block_cache_bytes=options.cache_bytes, open_files=options.descriptors.tables)
    interfaces = Interfaces(
        directory=directory,
        store=store_of(directory, options.gid, options.ephemeral, rocks),
        transport=transport,
        dialer=dialer,
        rng=rng,
        clock_ms=wall_ms,
        free_bytes=partial(asyncio.to_thread, directory.free_bytes),
        volume=partial(asyncio.to_thread, directory.volume),
        certificate_seconds=certificates.seconds_until_rejected if certificates is not None else None,
    )
    settings = Settings(
        controllers=options.controllers or options.peers or (options.address,),
        initial_shards=options.initial_shards,
        reserve_bytes=options.reserve_bytes,
        limits=options.limits,
        raft=replace(options.raft, preferred_leader=options.preferred_leader),
        auto=options.auto,
        reports=True,
    )
    return Resources(options, interfaces, settings, transport, dialer, secrets, certificates, Metrics())


def _connect_replica(replica: Replica, resources: Resources, directory: RealDirectory) -> None:
    """Pass the events of the storage engine to the replica, and export its metrics."""
    metrics = resources.metrics
    if isinstance(replica.machine, ShardMachine):
        engine = replica.machine.engine
        scrub_rate = resources.options.scrub_bytes_per_second
        if isinstance(engine, RocksEngine) and scrub_rate:
            engine.start_scrub(scrub_rate)
        # The engine's background work may find corruption on another thread.
        engine.on_fault = partial(_fail_from_thread, asyncio.get_running_loop(), replica)
    metrics.export(lambda: replica_metrics(replica))
    directory.on_append = metrics.appends.observe


async def try_record_corruption(directory: RealDirectory, corruption: CorruptState) -> float | None:
    """Like `record_corruption`, but returns None if the disk is full. Raises OSError for any other failure."""
    try:
        return await record_corruption(directory, corruption, wall_ms())
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        return None


def record_corruption_when_space_is_free(options: ProcessOptions, corruption: CorruptState) -> float:
    """Wait for disk space, and then record the corruption. Raises CannotStart, OSError.

    The process must not restart before that, or it would use the corrupt state again.
    """
    while True:
        _wait_for_space(options)
        directory = asyncio.run(_open_directory(options))
        try:
            delay = asyncio.run(try_record_corruption(directory, corruption))
        finally:
            directory.close()
        if delay is not None:
            return delay
        # The limit may be a disk quota, which `free_bytes` does not reflect.
        time.sleep(SPACE_POLL_SECONDS)


def _fail_from_thread(loop: asyncio.AbstractEventLoop, replica: Replica, fault: BaseException) -> None:
    loop.call_soon_threadsafe(replica.fail, fault)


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
    except CorruptLog as error:
        report_to_node(error)
        # The error's own advice is for a replica that was started by hand.
        under_node = (
            f"{error.finding}. The planner replaces this replica if its group has a majority. If the group has "
            "no other replica, run `shardkv recover` on this one"
        )
        raise CannotServe(error.kind, under_node if options.founding else str(error)) from None
    except (CannotStart, TooFewDescriptors, StorageError, BadCertificate, BadSecretFile) as error:
        raise CannotServe(error.kind, str(error)) from None
    except StateCorrupted as error:
        _restart_for_repair(options, error)
    except MemoryError:
        raise CannotServe(
            "Memory", "out of memory, so this replica has stopped: give it more, and start it again"
        ) from None
    except OSError as error:
        text = f"this replica has stopped: {describe_os_error(error)}"
        if error.errno != errno.ENOSPC:
            raise CannotServe("Disk", text) from None
        print(f"shardkv: {text}", file=sys.stderr)
        _wait_for_space(options)
        # Start a new process, because the state in memory may be ahead of the disk.
        os.execv(sys.executable, sys.orig_argv)


def _restart_for_repair(options: ProcessOptions, error: StateCorrupted) -> None:
    """Replace this process with a new one, once the corruption is recorded. Raises CannotServe."""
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
            raise CannotServe("Disk", f"this replica has stopped: {describe_os_error(failed)}") from None
        except CannotStart as failed:
            raise CannotServe("Disk", f"this replica has stopped: {failed}") from None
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
        time.sleep(SPACE_POLL_SECONDS)
