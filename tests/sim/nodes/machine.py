"""The machine below a simulated node: its file systems, its release, and its replicas' processes.

The path of a node's data directory leads to a `Volume`, and a mount changes which one while the node runs. As
on a real machine, every access by path goes to the volume that is mounted at that moment, and a running replica
keeps the files that it has opened.
"""

import asyncio
import errno
import sys
import types
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, lru_cache

from shardkv.raft.protocol.space import Space
from shardkv.server import feature_levels
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv_ops.node.agent import NodeAgent
from shardkv_ops.process.directory.identity import CannotStart, Identity
from shardkv_ops.process.file_names import IDENTITY
from tests.sim.checks.durability import DurabilityChecker
from tests.sim.environment.disk import SimDisk
from tests.sim.loop import Host
from tests.sim.processes import Process

REPLICA_BYTES = 1000
SPARE_BYTES = 1 << 30
FIRST_PORT = 7400  # The port of the first node on a host.
NODE_PORTS = 20  # The ports of further nodes follow at this distance.
REPLICA_PORTS = 12
decode_identity = lru_cache(Identity.decode)


def host_of(address):
    return address.partition(":")[0]


def port_of(address):
    return int(address.partition(":")[2])


@dataclass(eq=False)
class Volume:
    """A file system. `disk` has the node's own files."""

    disk: SimDisk
    directories: dict[int, SimDisk] = field(default_factory=dict)  # The replicas' directories, by number.
    space: Space = Space.ENOUGH

    @property
    def disks(self):
        return [self.disk, *self.directories.values()]


@dataclass(eq=False)
class SimNode:
    """A node's place on a machine, which outlives its runs. `agent` is None while the node is down."""

    address: str
    zone: str
    slots: int
    join: list[str]
    volume: Volume  # The path of the data directory leads to this one.
    mount_point: Volume  # The path leads to this one while nothing is mounted.
    locked: Volume | None = None  # The current run has opened this one.
    level: int = LEVEL  # The highest feature level of a group that its release supports.
    start_seconds: float = 0.0  # A replica's process takes this long to start.
    closed_ports: range = range(0)  # A firewall drops the connections from other hosts to these ports.
    broken: set[int] = field(default_factory=set)  # The processes of these replicas exit at once.
    children: dict[int, Process] = field(default_factory=dict)
    launched: set[int] = field(default_factory=set)  # These replicas were started in this run of the node.
    started_at: float = 0.0
    is_revoked: bool = False  # The nodes that are not revoked reject it, and it does not know that.
    is_gone: bool = False  # Nobody will start it again.
    host: Host | None = None
    agent: NodeAgent | None = None
    task: asyncio.Task | None = None

    @property
    def disk(self) -> SimDisk:
        return self.volume.disk

    @property
    def directories(self) -> dict[int, SimDisk]:
        return self.volume.directories

    @property
    def spare_bytes(self) -> int:
        return SPARE_BYTES if self.volume.space is Space.ENOUGH else 0

    @property
    def ports(self) -> range:
        """The node's own port, followed by those of its replicas."""
        return range(port_of(self.address), port_of(self.address) + 1 + REPLICA_PORTS)

    @property
    def is_usable(self) -> bool:
        """Whether any replica would work here."""
        return not (self.is_gone or self.closed_ports) and self.spare_bytes > 0 and self.level == LEVEL

    def incarnation(self, replica: int) -> int:
        disk = self.directories.get(replica)
        if disk is None or IDENTITY not in disk.names:
            return 0
        return decode_identity(bytes(disk._names[IDENTITY].cached)).incarnation


class DataDirectory:
    """The node's own `Directory`. Like `RealDirectory`, it finds its files by their paths."""

    def __init__(self, world, node: SimNode) -> None:
        self._world, self._node, self._host = world, node, node.host
        self._opened = {node.volume: node.disk.open()}

    def _resolve(self):
        volume = self._node.volume if self._host.alive else next(iter(self._opened))
        if volume not in self._opened:
            self._opened[volume] = volume.disk.open()
        return self._opened[volume]

    def names(self):
        return self._resolve().names()

    def read(self, name):
        return self._resolve().read(name)

    async def replace(self, name, data):
        if self._host.alive:
            self._world.rules.on_write(self._node, name)
        await self._resolve().replace(name, data)


class SimMachine:
    """The `Machine` of one run of a node. After that run has ended, its calls have no effect."""

    engine = "memory"

    def __init__(self, world, node: SimNode, host: Host) -> None:
        self._world, self._node, self._host = world, node, host

    def check_path(self):
        if self._host.alive and self._node.volume is not self._node.locked:
            raise CannotStart("the path leads to another volume")

    @contextmanager
    def create_directory(self, replica):
        node = self._node
        if not self._host.alive:
            raise OSError("the node is dead")
        if node.disk.faults.full and replica.replica not in node.directories:
            raise OSError(errno.ENOSPC, "No space left on device")
        self._world.rules.on_create(node, replica)
        disk = node.directories.setdefault(replica.replica, SimDisk(self._world.rng))
        disk.faults.crash, disk.on_crash_point = node.disk.faults.crash, node.disk.on_crash_point
        try:
            yield disk.open()
        finally:
            disk.faults.crash = 0.0

    def incarnation(self, replica):
        return self._node.incarnation(replica.replica)

    async def delete(self, replica):
        directories = self._node.directories
        if self._host.alive and (disk := directories.get(replica.replica)) is not None:
            self._world.rules.on_delete(self._node, replica)
            disk.faults.full = False  # A deletion needs no space.
            await disk.open().remove([IDENTITY])
            del directories[replica.replica]

    def read_file(self, replica, name):
        disk = self._node.directories.get(replica.replica)
        if disk is None or name not in disk.names:
            raise FileNotFoundError(name)
        return bytes(disk._names[name].cached)

    async def create_marker(self, replica, name):
        self._world.rules.on_notice(replica)
        disk = self._node.directories[replica.replica]
        if not self._host.alive or disk.faults.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        disk.put(name, b"")

    async def run(self, replica, cluster, controllers):
        world, node, number = self._world, self._node, replica.replica
        node.launched.add(number)
        if not self._host.alive or number in node.broken or replica.address in world.processes:
            return "it cannot start"
        world.rules.on_run(node, replica)
        process = Process(replica.gid, number, replica.address, {}, node.directories[number], joining=True)
        process.promises, process.configured = DurabilityChecker(process.disk), tuple(controllers)
        process.exited, process.space = asyncio.Event(), node.volume.space
        world.processes[process.address] = node.children[number] = process
        world._spawn(world.launch(process, node.start_seconds))
        try:
            await process.exited.wait()
        finally:
            world.kill(process, power=False)
        return process.exit_reason

    def used_bytes(self, replica):
        return REPLICA_BYTES

    def spare_bytes(self):
        return self._node.spare_bytes


# ---- Older releases


@cache
def _modules_with_level():
    """The product's modules that have a name for the groups' highest feature level."""
    modules = [
        module
        for name, module in sys.modules.items()
        if name.startswith(("shardkv.", "shardkv_ops.", "shardkv_addons."))
    ]
    # The controllers' highest level has the same name, and may have the same number.
    modules = [module for module in modules if not module.__name__.startswith("shardkv.shardctrler.")]
    return [module for module in modules if vars(module).get("LEVEL") == LEVEL]


@contextmanager
def older_release(level):
    """Let the product support only this feature level of groups. It also decorates a function.

    Replicas that start meanwhile keep it as their minimum level, if it is lower, until they restart.
    """
    before = [(module, module.LEVEL) for module in _modules_with_level()]
    for module, _ in before:
        module.LEVEL = level
    min_level, feature_levels.MIN_LEVEL = feature_levels.MIN_LEVEL, min(level, MIN_LEVEL)
    try:
        yield
    finally:
        feature_levels.MIN_LEVEL = min_level
        for module, value in before:
            module.LEVEL = value


@types.coroutine
def in_release(level, coroutine):
    """Await a coroutine, whose steps alone see `level` as the highest feature level."""
    if level == LEVEL:
        return (yield from coroutine)
    step, argument = coroutine.send, None
    while True:
        try:
            with older_release(level):
                future = step(argument)
        except StopIteration as stop:
            return stop.value
        try:
            step, argument = coroutine.send, (yield future)
        except BaseException as error:
            step, argument = coroutine.throw, error
