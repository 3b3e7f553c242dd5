"""Deterministic simulation of a whole cluster, in one thread and on virtual time.

Controllers, groups and clerks are the production classes, wired as in `shardkv_ops/process/serving/run.py`.
Only disk and network are simulated, and all randomness comes from one seed. `tests/sim/checks/invariants.py`
checks the replicas at every step.
"""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

from shardkv.client import AsyncShardClerk
from shardkv.raft.catch_up.snapshot import StreamOptions
from shardkv.raft.errors import CorruptLog, CorruptState
from shardkv.raft.integrity.repair import record_corruption
from shardkv.raft.interfaces import Directory
from shardkv.raft.machine import StateFile
from shardkv.raft.membership.recover import force_single_voter
from shardkv.raft.node import NodeOptions
from shardkv.raft.protocol.membership import Membership, format_incarnation
from shardkv.raft.protocol.messages import Entry, Envelope
from shardkv.raft.protocol.space import Space
from shardkv.raft.replica import ReplicaOptions, membership_of
from shardkv.server.group import GroupServer
from shardkv.server.recovery.tail import unproven_takeovers
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.machine import recovered_command as map_in_doubt
from shardkv.shardctrler.server import ControllerServer
from shardkv.state.machine import ShardMachine, recovery_command
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.calls import Code, Unreachable
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Login
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.util.volumes import Volume
from shardkv_ops.process.directory.identity import Identity, adopt_directory
from shardkv_ops.process.exit_report import ExitReason, as_corruption
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving import wiring
from shardkv_ops.process.serving.user_sources import ControllerUsers, GroupUsers
from shardkv_ops.process.serving.wiring import (
    Interfaces,
    build_controller_server,
    build_group_server,
    open_replica,
)
from tests.helpers.runners import run_with
from tests.sim import loop
from tests.sim.checks.durability import DurabilityChecker
from tests.sim.checks.invariants import Invariants
from tests.sim.checks.twins import Twins
from tests.sim.cluster.engine import SimEngine, TwinEngine, recover_image
from tests.sim.cluster.entrance import Entrance
from tests.sim.cluster.hosts import SimControllerHost, SimGroupHost
from tests.sim.cluster.inspection import Inspection
from tests.sim.cluster.logins import LoginGate
from tests.sim.cluster.trace import Trace
from tests.sim.environment.certificates import TlsNetwork
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.network import SimDialer, SimNetwork, SimTransport
from tests.sim.loop import Host, world_time
from tests.sim.processes import CONTROLLER, Process, Settings

CLUSTER = "sim"
START_MS = 1_700_000_000_000
# A replica's disk reports this much free space at each level.
FREE_BYTES = {Space.ENOUGH: 10_000_000, Space.LOW: 999, Space.FULL: 0}
RESTART_SECONDS = (0.05, 1.5)  # A supervisor restarts a crashed process after a delay in this range.


async def _cancel_at_stop(tasks: Iterable[asyncio.Task[None]]) -> None:
    try:
        await asyncio.Future()
    finally:
        for task in tasks:
            task.cancel()


class World(Inspection):
    def __init__(self, seed: int = 0, settings: Settings | None = None) -> None:
        self.settings = settings or Settings()
        self.rng = Random(seed)
        network_class = TlsNetwork if self.settings.certificates else SimNetwork
        self.network = network_class(self.rng, self.settings.network_faults)
        self.trace = Trace()
        self.note = self.trace.record
        self.network.on_messages = self._sent
        self.processes: dict[str, Process] = {}
        self.clerks: list[AsyncShardClerk] = []
        self.clerk_hosts: dict[str, Host] = {}
        self.twins = Twins(seed, TwinEngine)
        self.invariants = Invariants(self.twins if self.settings.twins else None)
        # This callback runs for a process that cannot start because its log is corrupt.
        self.on_refused: Callable[[Process], None] = lambda process: None
        # If this is set, the groups that start afterwards authorize and batch their calls, as real ones do.
        self.entrance: Entrance | None = None
        self.logins: dict[str, Login | None] = {}  # The login of each client's address (`Settings.logins`).
        self.start_ms = START_MS  # The time of day at which the world began. Raising it steps all clocks.
        self.deaths = 0  # This counts the processes that died of a disk fault or at a crash point.
        self.joining = Counter[int]()  # This counts the joins in progress for each group.
        self.tables = Counter[str]()  # This counts the ingested and the rejected tables of all replicas.
        self._next_replica = 100
        self._background: dict[asyncio.Task[None], None] = {}
        self._failures: list[BaseException] = []
        asyncio.get_running_loop().set_exception_handler(self._on_loop_error)
        node_options = NodeOptions(core=self.settings.core, snapshots=StreamOptions(self.settings.chunk_bytes))
        if self.settings.spares_followers:
            node_options = replace(
                node_options, spare_append_seconds=0.05, fast_commit_seconds=10.0, fast_sync_seconds=10.0
            )
        self.replica_options = ReplicaOptions(
            node_options,
            compact_bytes=self.settings.compact_bytes,
            segment_bytes=self.settings.segment_bytes,
            aging=self.settings.aging,
        )
        self._dialer = SimDialer(self.network, "admin:1")
        for n in range(1, self.settings.controllers + 1):
            self._add(CONTROLLER, n, {m: f"ctl-{m}:1" for m in range(1, self.settings.controllers + 1)})
        self.controller = ControllerClient(self.controllers, self._dialer, Random(self.rng.random()))

    def trace_messages(self, printing: Callable[[str], None] | None) -> None:
        """Add every message to the trace, which costs too much for scenarios that never look at it."""
        self.network.on_arrival, self.trace.printing = self.trace.arrived, printing

    def _add(self, gid: int, replica: int, peers: dict[int, str]) -> Process:
        process = Process(gid, replica, peers[replica], peers, SimDisk(self.rng))
        process.promises = DurabilityChecker(process.disk)
        # No two clocks differ by so much that `status` reports it. `faults/` injects larger errors.
        process.skew_ms = self.rng.randrange(-2000, 2000) // 2
        process.rate = 1.0 + self.settings.drift * self.rng.uniform(-1, 1)
        self.processes[process.address] = process
        return process

    def add_member(self, gid: int) -> Process:
        """A process with a new number and a new address, which will start with `--join`."""
        number = self._next_replica = self._next_replica + 1
        process = self._add(gid, number, {number: f"{f'g{gid}' if gid else 'ctl'}-{number}:1"})
        process.joining = True
        return process

    def _sent(self, source: str, target: str, envelopes: Sequence[Envelope]) -> None:
        for envelope in envelopes:
            # None means that the process is moving to another address, and is dead at this one.
            process = self.processes.get(source)
            if process is not None:
                process.promises.check(envelope)

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Record the unexpected error of a task or a callback."""
        if "exception" in context:
            self._failures.append(context["exception"])

    def check_failures(self) -> None:
        """Raise errors that happened outside of the scenario, such as a broken invariant inside a replica."""
        if self._failures:
            raise self._failures[0]
        for process in self.processes.values():
            if process.server is not None:
                self.invariants.check_bounds(process.raft)

    # ---- Starting and crashing processes

    async def start_group(self, gid: int) -> list[str]:
        """Start a new group's replicas; `join` adds it to the map. Returns its addresses."""
        peers = {n: f"g{gid}-{n}:1" for n in range(1, self.settings.replicas + 1)}
        for n in peers:
            await self.start(self._add(gid, n, peers))
        return list(peers.values())

    async def start(self, process: Process) -> None:
        """Start a process, and wait until it serves or has died again. Does nothing if it is already
        running.
        """
        while process.host is not None and process.server is None:
            await asyncio.sleep(0.01)  # The process is already being started.
        if process.host is not None:
            return
        host = process.host = Host(process.address, process.rate)
        process.disk.on_crash_point = lambda: self._die(process, host, "crash point")
        task = asyncio.get_running_loop().create_task(self._open(process, host), context=host.context)
        while not task.done() and host.alive:
            await asyncio.wait([task], timeout=0.01)
        if not host.alive:
            task.cancel()
            return
        try:
            server = task.result()
        except OSError:  # Its disk has not recovered yet.
            self._die(process, host, "disk fault at the start")
            return
        except CorruptLog as error:  # A restart would not help.
            self._refuse(process, error)
            return
        process.server = server
        node = server.replica.node
        transport = process.transport
        handle = server.handle
        if self.entrance is not None:
            is_controller = process.gid == CONTROLLER
            handle = partial(
                self.entrance.handle_at_controller if is_controller else self.entrance.handle, server
            )
        self.network.listen(
            host,
            partial(server.host.login_gate.handle, handle) if self.settings.logins else handle,
            lambda method, batch: node.receive(transport.unpack(batch, method)),
            transport.broke,
            transport.arriving,
        )
        self.note(f"{process.address} starts")

    def _refuse(self, process: Process, error: CorruptLog) -> None:
        self.note(f"{process.address} refuses to start: {error.file}")
        process.exit_reason = ExitReason(f"shardkv: {error}", as_corruption(error))
        self.kill(process, power=False)
        self.on_refused(process)

    async def _open(self, process: Process, host: Host) -> ControllerServer | GroupServer:
        recover_image(process.disk)
        directory = process.disk.open()
        peers = {n: address for n, address in process.peers.items() if n != process.replica}
        rng = Random(self.rng.random())
        first = {} if process.joining else process.peers
        wanted = Identity(CLUSTER, process.gid, process.replica, "memory", rng.getrandbits(64), first)
        identity = await adopt_directory(directory, wanted, process.address)
        transport = process.transport = SimTransport(
            self.network, CLUSTER, process.gid, host, peers, identity.incarnation
        )

        def clock_ms() -> int:
            return self.start_ms + process.skew_ms + int(process.reads.now() * 1000)

        def machine() -> ControllerMachine | ShardMachine:
            if process.gid == CONTROLLER:
                controller = ControllerMachine(directory, self.settings.session_ttl_ms)
                controller.recover()
                made: ControllerMachine | ShardMachine = controller
            else:
                engine = SimEngine(directory, rng, self.tables, process.reads)
                made = ShardMachine(process.gid, engine, self.settings.session_ttl_ms)
            self.invariants.watch(process.gid, made)
            return made

        async def free_bytes() -> int:
            if process.disk_bytes and process.server is not None:
                return max(0, process.disk_bytes - self.used_bytes(process))
            return FREE_BYTES[process.space]

        async def volume() -> Volume | None:
            id = process.shared_disk or process.gid << 32 | process.replica
            return Volume(id, process.disk_bytes) if process.disk_bytes else None

        dialer = SimDialer(self.network, process.address, host)
        process.configured = process.configured or tuple(self.controllers)
        interfaces = Interfaces(
            directory, StateFile(directory, machine), transport, dialer, rng, clock_ms, free_bytes, volume
        )
        if self.settings.certificates:
            interfaces = replace(interfaces, certificate_seconds=partial(self.network.seconds_left, host.name))
        settings = wiring.Settings(
            process.configured,
            self.settings.shards,
            FREE_BYTES[Space.LOW] + 1,
            migration=self.settings.migration,
            raft=self.replica_options,
            auto=self.settings.auto,
            reports=bool(self.settings.auto),
        )
        if self.settings.limits != Limits():  # Otherwise the servers' own defaults apply.
            settings = replace(settings, limits=self.settings.limits)
        replica, _ = await open_replica(identity, identity.disks(first), interfaces, settings)
        if process.gid == CONTROLLER:
            server = build_controller_server(replica, CLUSTER, interfaces, settings, SimControllerHost())
            if self.settings.preflight:
                server.host.use_preflight(server, dialer, rng)
        else:
            server = build_group_server(replica, interfaces, settings, SimGroupHost())
            self.invariants.watch_gate(server.machine, server.gate)
        # Ignore a dead process that is still shutting down. Its group ID may belong to another group by then.
        replica.on_ready.append(lambda: self.invariants.on_ready(process.gid, replica) if host.alive else None)
        replica.attach(replace(server.hooks, on_fault=partial(self._faulted, process, host, directory)))
        if self.settings.users and process.gid == CONTROLLER:
            server.host.server, server.host.dialer = server, server.outward_dialer
        if self.settings.logins or (self.settings.users and process.gid != CONTROLLER):
            self._follow_users(process, server, interfaces)
        return server

    def _follow_users(
        self, process: Process, server: ControllerServer | GroupServer, interfaces: Interfaces
    ) -> None:
        options = ProcessOptions(process.replica, (), Path(), CLUSTER, process.gid, process.configured)
        if self.settings.logins:
            options = replace(options, tls=Mock())  # Only a cluster with TLS or a secret has access control.
        gate = server.host.login_gate = LoginGate(self.logins)
        rest = Secrets(), Mock(), gate.on_change, lambda ids: None
        if process.gid == CONTROLLER:
            users = ControllerUsers(server, options, interfaces.directory, *rest)
        else:
            users = server.host.users = GroupUsers(server, options, interfaces, *rest)
        gate.access = users.authorizer
        server.replica.node.spawn(_cancel_at_stop(users.tasks))

    def used_bytes(self, process: Process) -> int:
        """The bytes of the running replicas on this process's disk."""
        sharing = [process]
        if process.shared_disk:
            sharing = [other for other in self.processes.values() if other.shared_disk == process.shared_disk]
        return sum(
            each.raft.machine.size_bytes + each.raft.backlog.size_bytes for each in sharing if each.server
        )

    def set_space(self, process: Process, space: Space) -> None:
        """Set the free space of the replica's disk, which its monitor will then detect."""
        self.note(f"{process.address}: space {space.name}")
        process.space = space

    def _faulted(self, process: Process, host: Host, directory: Directory, error: BaseException) -> None:
        """A replica stopped by itself, either because its disk failed, as it must, or because of a bug."""
        if isinstance(error, OSError):
            self._die(process, host, f"disk fault: {error}")
        elif isinstance(error, CorruptLog):
            self._refuse(process, error)
        elif isinstance(error, CorruptState):

            async def note() -> None:  # A real process also records this before it restarts.
                with contextlib.suppress(OSError):  # If this fails, the next start finds the corruption itself.
                    await record_corruption(directory, error, START_MS + int(world_time() * 1000))
                self._die(process, host, f"damage: {error}")

            asyncio.get_running_loop().create_task(note(), context=host.context)
        else:
            self._failures.append(error)

    def kill(self, process: Process, power: bool | None = None) -> None:
        """Kill a process, or cut the `power` of its machine (None: random), at any point of its work.

        Power may also fail while the process is down: then its data in the page cache is lost.
        """
        if power is None:
            power = self.rng.random() >= self.settings.process_death
        host, server = process.host, process.server
        if host is None:
            if power:
                process.disk.crash()
            return
        self.note(f"{process.address} {'loses power' if power else 'dies'}")
        host.alive = False
        process.host = process.server = None
        self.network.hang_up(process.address)
        process.disk.crash(power)
        if host.paused:
            host.resume()  # Nothing that the process does has an effect any more.
        if server is not None:
            self._spawn(server.stop())

    def _die(self, process: Process, host: Host, reason: str) -> None:
        """The process died by itself. A supervisor will start it again, as often as necessary."""
        if process.host is not host:
            return
        self.note(f"{process.address}: {reason}")
        self.deaths += 1
        self.kill(process)
        self._spawn(self._supervise(process))

    async def _supervise(self, process: Process) -> None:
        await asyncio.sleep(self.rng.uniform(*RESTART_SECONDS))
        await self.start(process)

    def _spawn(self, work: Awaitable[None]) -> None:
        async def run() -> None:
            try:
                await work
            except BaseException as error:
                if not isinstance(error, asyncio.CancelledError):
                    self._failures.append(error)

        # Use a fresh context, because the calling process may be dying.
        task = asyncio.get_running_loop().create_task(run(), context=self.network.context)
        self._background[task] = None
        task.add_done_callback(lambda task: self._background.pop(task, None))

    async def replace_disk(self, process: Process, timeout: float, same_number: bool = False) -> None:
        """Replace a replica whose disk is permanently lost, as an operator would.

        With `same_number` the replica starts on an empty disk with its old command, and `member replace N N=`
        admits it again. Otherwise the new replica has another ID, and in a group possibly another address.
        (Controllers keep their addresses here; `faults/replacement.py` moves them.)

        A replica that lost its disk must not simply rejoin, because it has lost votes and acknowledged entries.
        """
        self.kill(process)
        process.disk.wipe()
        self.note(f"{process.address} has lost its disk")
        lost = process.replica
        if not same_number:
            process.replica = self._next_replica = self._next_replica + 1
            process.joining = True
        if not same_number and process.gid != CONTROLLER and self.rng.random() < 0.5:
            del self.processes[process.address]
            process.address = f"g{process.gid}-{process.replica}:1"
            self.processes[process.address] = process
        await self.start(process)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while loop.time() < deadline:
            # Only the leader's reply gives the current members.
            leaders = [p for p in self.of(process.gid) if p.server is not None and p.raft.is_leader]
            for leader in leaders:
                addresses = leader.raft.core.membership.addresses.items()
                voters = {node: address for node, address in addresses if node != lost}
                voters[process.replica] = process.address
                # For a process that is just starting or dying, the command gets the incarnation a little later.
                disk = process.raft.node.disks.own if process.server is not None else 0
                if same_number and not disk:
                    continue
                disks = {process.replica: format_incarnation(disk)} if disk else {}
                payload = json.dumps({"voters": voters, "disks": disks}).encode()
                with contextlib.suppress(Unreachable):
                    reply = await self._dialer.call(leader.address, "raft.members", payload, 5.0)
                    if reply[0] == Code.OK:
                        return
            await asyncio.sleep(0.1)
        raise TimeoutError(f"{process.address} did not get its place")

    async def recover(self, survivor: Process, wall_ms: int = 0) -> Membership:
        """The other disks of its group are lost for good, and an operator lets this replica continue alone.

        By default, the operator's clock is as wrong as it can be. Returns the previous membership.
        """
        for process in self.of(survivor.gid):
            self.kill(process, power=False)
        for process in self.of(survivor.gid):
            if process is not survivor:
                process.disk.wipe()
        self.note(f"{survivor.address} goes on alone")
        self.invariants.forget(survivor.gid)
        recover_image(survivor.disk)
        directory = survivor.disk.open()
        identity = Identity.decode(directory.read(IDENTITY))
        machine: ControllerMachine | ShardMachine
        if survivor.gid == CONTROLLER:
            machine = ControllerMachine(directory, self.settings.session_ttl_ms)
            machine.recover()
            doubt = map_in_doubt(machine)
        else:
            machine, doubt = ShardMachine(survivor.gid, MemoryEngine(directory)), b""
        known = membership_of(machine, Membership.of(identity.first))
        disk, applied = identity.incarnation, machine.applied

        def command(entries: Sequence[Entry]) -> bytes:
            return recovery_command(machine, entries, wall_ms) if isinstance(machine, ShardMachine) else doubt

        index, before = await force_single_voter(
            directory,
            self.rng,
            survivor.replica,
            disk,
            "",
            applied,
            known,
            command,
            is_recovering=survivor.gid != CONTROLLER,
            unproven=lambda tail: (
                unproven_takeovers(machine.ownership, tail) if isinstance(machine, ShardMachine) else ()
            ),
        )
        self.invariants.skip_replay(survivor.gid, index)
        await self.start(survivor)
        return before

    async def lose_group(self, gid: int) -> None:
        """A group loses all of its disks at once, and starts again on empty ones."""
        self.wipe_group(gid)
        for process in self.of(gid):
            await self.start(process)

    def wipe_group(self, gid: int) -> None:
        """All processes of the group die, and their disks are emptied. A group that starts there is a new
        one.
        """
        members = self.of(gid)
        peers = {process.replica: process.address for process in members}
        for process in members:
            self.kill(process)
            process.disk.wipe()
            process.peers, process.joining = peers, False
        self.note(f"group {gid} has lost all of its disks")
        self.invariants.forget(gid)

    def start_soon(self, process: Process) -> None:
        self._spawn(self.start(process))

    async def crash(self, process: Process) -> None:
        self.kill(process)
        await asyncio.sleep(0)

    async def restart(self, process: Process) -> None:
        await self.crash(process)
        await self.start(process)

    async def crash_all(self) -> None:
        for process in self.processes.values():
            await self.crash(process)

    async def start_all(self) -> None:
        for process in list(self.processes.values()):  # An admin may add a process in the meantime.
            await self.start(process)

    async def close(self) -> None:
        for clerk in self.clerks:
            await clerk.close()
        self.check_failures()
        await self.crash_all()
        while self._background:
            await asyncio.sleep(0.01)
        self.check_failures()

    # ---- Clients and admin operations

    def clerk(self, timeout: float = 60.0, kind: type[AsyncShardClerk] = AsyncShardClerk) -> AsyncShardClerk:
        name = f"clerk-{len(self.clerks)}:1"
        dialer = SimDialer(self.network, name)
        clerk = kind(self.controllers, timeout, dialer=dialer, rng=Random(self.rng.random()))
        self.clerks.append(clerk)
        host = Host(name, 1.0 + self.settings.drift * self.rng.uniform(-1, 1))
        self.clerk_hosts[name] = dialer.host = host
        return clerk

    async def kill_clerk(self, clerk: AsyncShardClerk) -> None:
        """The clerk's process dies: whatever it still does has no effect."""
        self.host_of(clerk).alive = False
        await clerk.close()

    def host_of(self, clerk: AsyncShardClerk) -> Host:
        """The host for this clerk's callers, if they get their own clock and may be paused."""
        return list(self.clerk_hosts.values())[self.clerks.index(clerk)]

    async def join(self, *gids: int, timeout: float = 60.0) -> int:
        request = pb.AdminRequest(join=pb.Join())
        for gid in gids:
            addresses = [process.address for process in self.of(gid)] or await self.start_group(gid)
            request.join.groups.add(gid=gid, addresses=addresses)
        self.joining.update(gids)
        try:
            return await self.controller.admin(request, timeout)
        finally:
            self.joining.subtract(gids)

    async def leave(self, *gids: int, timeout: float = 60.0, force: bool = False) -> int:
        request = pb.AdminRequest(leave=pb.Leave(gids=gids, force=force))
        return await self.controller.admin(request, timeout)

    async def move(self, shard: int, gid: int, timeout: float = 60.0) -> int:
        return await self.controller.admin(pb.AdminRequest(move=pb.MoveShard(shard=shard, gid=gid)), timeout)

    async def split(self, shard: int, key: bytes, timeout: float = 60.0, force: bool = False) -> int:
        split = pb.SplitShard(shard=shard, key=key, force=force)
        return await self.controller.admin(pb.AdminRequest(split=split), timeout)

    async def merge(self, shard: int, timeout: float = 60.0, force: bool = False) -> int:
        return await self.controller.admin(
            pb.AdminRequest(merge=pb.MergeShard(shard=shard, force=force)), timeout
        )

    async def set_auto(self, mode: str, timeout: float = 60.0) -> int:
        return await self.controller.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode=mode)), timeout)


def in_world(
    groups: Iterable[int] = (1, 2), seed: int = 0, limit: float = 5000.0, **settings: object
) -> Callable[[Callable[[World], Awaitable[None]]], Callable[..., None]]:
    """Turn an async scenario for a cluster with these groups joined into a test."""

    def run_scenario(scenario: Callable[[World], Awaitable[None]]) -> None:
        async def main() -> None:
            world = World(seed, Settings(**settings))  # type: ignore[arg-type]
            await world.start_all()
            if groups:
                await world.join(*groups)
                await world.settle()
            try:
                await scenario(world)
            finally:
                await world.close()

        loop.run(main(), limit)

    return run_with(run_scenario)
