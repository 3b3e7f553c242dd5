"""The composition root: builds a server from injected interfaces for disk, network, time and randomness.

A process passes the real ones, and the simulator passes its own. So production and the simulator run the same
code. Both call `open_replica`, and then, without awaiting in between, `build_controller_server` or
`build_group_server`, and `Replica.attach` with that server's `hooks`. Every other controller client of the
process must use the server's `controllers`.
"""

import asyncio
import shutil
import traceback
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

from shardkv.raft import (
    CorruptState,
    Directory,
    IncarnationTracker,
    RealDirectory,
    RelayingDialer,
    Replica,
    ReplicaOptions,
    ReplicaTransport,
    StateFile,
    StateMachine,
    StateStore,
    monitor_certificate,
    monitor_disk_space,
    open_or_repair,
)
from shardkv.server.group import GroupServer
from shardkv.server.host import GroupHost
from shardkv.server.migration.options import DEFAULT_OPTIONS, MigrationOptions
from shardkv.shardctrler.addresses import ControllerAddresses
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.host import ControllerHost
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.server import ControllerServer
from shardkv.state.machine import ShardMachine
from shardkv.storage.database import RocksOptions
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.relayed_calls import GROUP_CALLS
from shardkv.wire.util.files import sync_directory
from shardkv.wire.util.volumes import Volume
from shardkv_ops.planning.service import NodeService
from shardkv_ops.process.directory import controller_addresses, recovered_members
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.file_names import FOUNDING
from shardkv_ops.process.options import CONTROLLER_GROUP

Server = ControllerServer | GroupServer

# A controller compacts its log at this size, which is about 10,000 commands. A restart applies them all again,
# and every full garbage collection visits them.
CONTROLLER_LOG_BYTES = 2 << 20


@dataclass(frozen=True, slots=True)
class Interfaces:
    """The interfaces through which one replica uses disk, network and time."""

    directory: Directory
    store: StateStore
    transport: ReplicaTransport
    dialer: Dialer
    rng: Random
    clock_ms: Callable[[], int]  # The wall clock.
    free_bytes: Callable[[], Awaitable[int]]  # Returns the free disk space.
    volume: Callable[[], Awaitable[Volume]] | None = None
    # With TLS, this returns for how many more seconds clients can connect.
    certificate_seconds: Callable[[], float] | None = None


@dataclass(frozen=True, slots=True)
class Settings:
    """The parameters of a server that are not interfaces."""

    controllers: Sequence[str] = ()  # The configured addresses. A controller's list includes itself.
    initial_shards: int = 0
    reserve_bytes: int = 0  # With less free disk space than this, the group rejects writes.
    limits: Limits = field(default_factory=Limits)
    migration: MigrationOptions = DEFAULT_OPTIONS
    raft: ReplicaOptions = field(default_factory=ReplicaOptions)
    auto: str = ""  # The balancer's initial mode (`shardctrler/planner.py`).
    reports: bool = False  # Whether a group's leader reports its load to the controllers.


async def open_replica(
    identity: Identity, disks: IncarnationTracker, interfaces: Interfaces, settings: Settings
) -> tuple[Replica, asyncio.Task[None]]:
    """Start a replica. Also returns the task that watches the free disk space. Raises StorageError."""
    replica = await open_or_repair(
        identity.replica,
        disks.bootstrap,
        interfaces.directory,
        interfaces.transport,
        interfaces.store,
        interfaces.rng,
        interfaces.clock_ms,
        _with_short_log(settings.raft) if identity.gid == CONTROLLER_GROUP else settings.raft,
        disks,
    )
    replica.receive_from(interfaces.transport)
    if interfaces.certificate_seconds is not None:
        replica.spawn(monitor_certificate(replica, interfaces.certificate_seconds))
    recovered_members.follow_membership(replica, interfaces.directory)
    monitor = monitor_disk_space(replica, interfaces.free_bytes, settings.reserve_bytes, interfaces.volume)
    return replica, asyncio.get_running_loop().create_task(monitor)


def _with_short_log(options: ReplicaOptions) -> ReplicaOptions:
    return replace(
        options,
        compact_bytes=min(options.compact_bytes, CONTROLLER_LOG_BYTES),
        segment_bytes=min(options.segment_bytes, CONTROLLER_LOG_BYTES),
    )


def build_controller_server(
    replica: Replica, cluster: str, interfaces: Interfaces, settings: Settings, host: ControllerHost
) -> ControllerServer:
    directory = interfaces.directory
    founding = directory.read(FOUNDING) if FOUNDING in directory.names() else b""
    addresses = ControllerAddresses(settings.controllers)
    server = ControllerServer(
        replica,
        cluster,
        settings.initial_shards,
        interfaces.dialer,
        settings.auto,
        founding,
        controllers=addresses,
        host=host,
        create_planner=NodeService,
    )
    controller_addresses.follow_own_membership(replica, addresses)
    return server


def build_group_server(
    replica: Replica, interfaces: Interfaces, settings: Settings, host: GroupHost
) -> GroupServer:
    dialer, rng = interfaces.dialer, interfaces.rng
    addresses = controller_addresses.load(interfaces.directory, settings.controllers)
    outward_dialer = RelayingDialer(replica, dialer, GROUP_CALLS)
    address_follower = ControllerClient(addresses, outward_dialer, rng)
    controller_addresses.follow_controllers(replica, address_follower, interfaces.directory)
    controller = ControllerClient(addresses, outward_dialer, rng)
    server = GroupServer(replica, controller, dialer, rng, settings.limits, settings.migration, host=host)
    if settings.reports:
        server.reporter.start()
    return server


# ---- The files of a state machine
#
# Corrupt files are quarantined, and deleted after the repair. A controller or an ephemeral replica keeps its
# state in `state`, which is quarantined as `state.damaged`. Any other replica uses `rocks/` and
# `rocks.damaged/`.


ROCKS = "rocks"
ROCKS_QUARANTINE = "rocks.damaged"


def store_of(
    directory: RealDirectory, gid: int, ephemeral: bool, rocks: RocksOptions | None = None
) -> StateStore:
    """The store for the state machine in a data directory."""

    def controller() -> ControllerMachine:
        machine = ControllerMachine(directory)
        machine.recover()
        return machine

    if gid == CONTROLLER_GROUP:
        return StateFile(directory, controller)
    if ephemeral:
        return StateFile(directory, lambda: ShardMachine(gid, MemoryEngine(directory)))
    return RocksStore(directory, gid, rocks)


def with_relative_path(data: Path, error: CorruptState) -> CorruptState:
    """The same error with a path relative to the data directory, since the status names the replica anyway."""
    file = Path(error.file)
    return CorruptState(str(file.relative_to(data)), error.reason) if file.is_relative_to(data) else error


def _release_iterators(error: BaseException | None) -> None:
    """Drop the local variables that an error's tracebacks keep. RocksDB stays open while an iterator exists."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


class RocksStore:
    """Opens and quarantines a RocksDB state machine. Implements `StateStore`."""

    def __init__(self, directory: RealDirectory, gid: int, options: RocksOptions | None = None) -> None:
        self._path, self._gid, self._options = directory.path, gid, options

    def open(self) -> StateMachine:
        try:
            return self._load(RocksEngine(self._path / ROCKS, self._options))
        except CorruptState as error:
            raise with_relative_path(self._path, error) from None

    def _load(self, engine: RocksEngine) -> ShardMachine:
        """Load the state machine, or close the database, because a repair creates another one at its path."""
        try:
            return ShardMachine(self._gid, engine)
        except BaseException as error:
            _release_iterators(error)
            engine.close()
            raise

    async def quarantine(self) -> None:
        await asyncio.to_thread(self._quarantine)

    def _quarantine(self) -> None:
        if (self._path / ROCKS_QUARANTINE).exists():
            shutil.rmtree(self._path / ROCKS, ignore_errors=True)
        elif (self._path / ROCKS).exists():
            (self._path / ROCKS).rename(self._path / ROCKS_QUARANTINE)
        sync_directory(self._path)

    async def delete_quarantined(self) -> None:
        if (self._path / ROCKS_QUARANTINE).exists():
            await asyncio.to_thread(shutil.rmtree, self._path / ROCKS_QUARANTINE)
