"""Simulated clusters for the table, whose clients are the real command line and the real blocking clerk.

The test's thread is the only one. Whenever a client would block, the world runs until the client is woken. So
the clients' clocks show virtual time, and the same rows run here and against real processes.
"""

import asyncio
import os
import random
import time
from contextlib import nullcontext
from math import inf
from unittest import mock

from shardkv.client.core.runtime.waiting import Wakeup
from shardkv.raft.membership.reconfigure import transfer_leadership
from shardkv.wire.kv.features import MIN_LEVEL
from tests.helpers.waiting import eventually
from tests.majority.cells import LINK_BYTES_PER_SECOND, LOOKUP_SECONDS, Condition, Kind
from tests.majority.cluster import Cluster
from tests.sim import loop
from tests.sim.environment.name_server import NameServer
from tests.sim.environment.network import SimDialer
from tests.sim.nodes.machine import host_of
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.world import CLUSTER, START_MS, World

CLIENT = "client:1"
MAX_WAIT_SECONDS = 90.0  # A client that waits longer than this hangs.
ELECTION_SECONDS = 5.0  # A group has replaced a lost leader after this long.
SEED = int(os.environ.get("MAJORITY_SEED", "0"))


class _ClientLinks(dict):
    """The bandwidth of every link to or from the client, including those of replicas that start later."""

    def __contains__(self, link):
        return CLIENT in link

    def __missing__(self, link):
        return LINK_BYTES_PER_SECOND


class SimulatedCluster(Cluster):
    world: World
    _dialers_of_command: list[SimDialer] | None = None  # This is None unless a command is running.

    def start(self) -> None:
        self.stack.enter_context(loop.logging_disabled())
        self._loop = self.stack.enter_context(loop.virtual_loop())
        self._connect_clients()
        self.wait(self._start_world())
        self.stack.callback(lambda: self.wait(self._close_world()))
        self.addresses = list(self.world.controllers)
        os.environ["SHARDKV_CONTROLLERS"] = ",".join(self.addresses)

    def wait(self, work):
        """Run the world until a coroutine has ended."""
        return self._loop.run_until_complete(asyncio.wait_for(work, MAX_WAIT_SECONDS))

    def run(self, line: str) -> str:
        with mock.patch.object(self, "_dialers_of_command", []):
            return super().run(line)

    def _connect_clients(self) -> None:
        """Give the clients the world's loop, network, clocks and randomness."""
        rng, seed = random.Random(SEED), random.Random.__init__

        def block(wakeup: Wakeup, seconds: float = inf) -> bool:
            if not wakeup.is_woken:
                self.wait(_woken(wakeup, seconds))
            return wakeup.is_woken

        def dialer(**_) -> SimDialer:
            new = SimDialer(self.world.network, CLIENT)
            if self._dialers_of_command:
                new.resolver = self._dialers_of_command[0].resolver  # A process has only one.
            if self._dialers_of_command is not None:
                self._dialers_of_command.append(new)
            return new

        async def without_thread(function, *arguments, **options):
            return function(*arguments, **options)

        replacements = {
            "shardkv.client.core.runtime.waiting.Wakeup.block": block,
            "shardkv.client._sync.driver._background": self._loop,
            "shardkv.client._sync.driver.TcpDialer": dialer,
            "shardkv_ops.cli.shared.session.TcpDialer": dialer,
            "shardkv.client.coordination.leases.boot_time": self._loop.time,
            "shardkv.wire.util.platform.boot_time": self._loop.time,
            "shardkv_ops.cli.run.init.secrets": mock.Mock(token_hex=lambda _: CLUSTER),
            "shardkv.client.watches.feeds.Feed.is_orphaned": False,  # The loop stops between two waits.
            "asyncio.to_thread": without_thread,
            "time.monotonic": self._loop.time,
            "time.time": lambda: START_MS / 1000 + self._loop.time(),
            "shardkv.client.queues.clock.wall_time_ns": lambda: int(
                (START_MS / 1000 + self._loop.time()) * 1e9
            ),
            "time.sleep": lambda seconds: self.wait(asyncio.sleep(seconds)),
            "random._urandom": rng.randbytes,
            "random.Random.__init__": lambda new, x=None: seed(new, rng.random() if x is None else x),
            # The cleaner would be a real process.
            "shardkv_addons.backup.cli.restore_options.start_cleaner": nullcontext,
        }
        for name, replacement in replacements.items():
            self.stack.enter_context(mock.patch(name, replacement))

    async def _start_world(self) -> None:
        raise NotImplementedError

    async def _close_world(self) -> None:
        for host in self._frozen:
            host.resume()
        await self.world.close()

    _frozen = ()

    def impair(self) -> None:
        self.wait(self._impair())
        time.sleep(ELECTION_SECONDS)

    async def _impair(self) -> None:
        self.faulty_addresses = self._addresses_of_first_machine()
        match self.condition:
            case Condition.DEAD:
                self._kill_first_machine()
            case Condition.FROZEN:
                self._frozen = self._hosts_of_first_machine()
                for host in self._frozen:
                    host.pause()
            case Condition.NO_CONTROLLERS:
                self.faulty_addresses = [process.address for process in self.world.of(CONTROLLER)]
                self._kill_controllers()
            case Condition.NARROW:
                self.world.network.bytes_per_second = _ClientLinks()
            case Condition.EXPIRED:
                await self._expire_first_machine()
            case Condition.SLOW_DNS:
                self.world.network.name_servers[CLIENT] = NameServer(LOOKUP_SECONDS)

    async def _expire_first_machine(self) -> None:
        world = self.world
        for process in world.processes.values():
            if process.address in self.faulty_addresses:
                transfer_leadership((await world.leader(process.gid)).raft, process.replica)
                await eventually(lambda process=process: process.raft.is_leader)
        for address in self.faulty_addresses:
            world.network.expire(address)
        await asyncio.sleep(0.01)
        world.network.hang_up(CLIENT)  # All commands have this address, but each makes new connections.

    def repair(self) -> None:
        async def repair() -> None:
            for host in self._frozen:
                host.resume()
            if self.condition is Condition.EXPIRED:
                for address in self.faulty_addresses:
                    self.world.network.renew(address)
            await self._start_all()

        self.wait(repair())
        time.sleep(ELECTION_SECONDS)


async def _woken(wakeup: Wakeup, seconds: float) -> None:
    woken = asyncio.Event()
    wakeup._sleepers.append(woken.set)
    if seconds < inf:
        asyncio.get_running_loop().call_later(seconds, woken.set)
    if not wakeup.is_woken:
        await woken.wait()


class SimulatedByHand(SimulatedCluster):
    """Machine N has replica N of the controllers and of each group."""

    async def _start_world(self) -> None:
        self.world = World(SEED, Settings(auto="off"))
        await self.world.start_all()
        await self.world.join(1, 2)
        await self.world.settle()

    def _first_machine(self):
        return [process for process in self.world.processes.values() if process.replica == 1]

    def _addresses_of_first_machine(self):
        return [process.address for process in self._first_machine()]

    def _hosts_of_first_machine(self):
        return [process.host for process in self._first_machine()]

    def _kill_first_machine(self) -> None:
        for process in self._first_machine():
            self.world.kill(process)

    def _kill_controllers(self) -> None:
        for process in self.world.of(CONTROLLER):
            self.world.kill(process)

    async def _start_all(self) -> None:
        await self.world.start_all()

    def start_group(self, gid: int) -> None:
        """Start a new group, whose replica on the faulty machine never gets to run."""

        async def start() -> None:
            peers = {n: f"g{gid}-{n}:1" for n in (1, 2, 3)}
            first, *others = (self.world._add(gid, n, peers) for n in peers)
            if self.condition is not Condition.DEAD:
                await self.world.start(first)
            if self.condition is Condition.FROZEN:
                first.host.pause()
                self._frozen.append(first.host)
            for process in others:
                await self.world.start(process)

        self.wait(start())
        time.sleep(ELECTION_SECONDS)

    def start_newcomer(self, gid: int) -> None:
        """Start a replica with --join. Its number and its address become attributes."""
        process = self.world.add_member(gid)
        self.wait(self.world.start(process))
        self.newcomer, self.newcomer_address = process.replica, process.address


class SimulatedNodes(SimulatedCluster):
    world: NodeWorld

    async def _start_world(self) -> None:
        self.world = NodeWorld(SEED, Settings(auto="off", certificates=self.condition is Condition.EXPIRED))
        older = {"level": MIN_LEVEL} if self.kind is Kind.UPGRADED else {}
        for _ in range(3):
            self.world.add_node(slots=2, **older)

    def start(self) -> None:
        super().start()
        if self.kind is not Kind.UNFOUNDED:
            self.run("init --no-access-control")
            self.wait(self.world.rest(0.5))
            self.wait(self._continue_history())

    async def _continue_history(self) -> None:
        world = self.world
        match self.kind:
            case Kind.WITH_SPARE:
                await world.admin(groups=2)
                world.add_node(slots=2)
                await world.until(lambda: len(world.table.nodes) == 4)
                await world.rest(0.5)
            case Kind.UPGRADED:
                for node in world.nodes:
                    world.upgrade_node(node)
                    await asyncio.sleep(ELECTION_SECONDS)
            case Kind.MAP_LOST:
                world.lose_controllers()

    def _first_machine(self):
        return [self.world.nodes[0], *self.world.nodes[0].children.values()]

    def _addresses_of_first_machine(self):
        return [each.address for each in self._first_machine()]

    def _hosts_of_first_machine(self):
        return [each.host for each in self._first_machine() if each.host is not None]

    def _kill_first_machine(self) -> None:
        self.world.crash_node(self.world.nodes[0])

    def _kill_controllers(self) -> None:
        for process in self.world.of(CONTROLLER):
            self.world.node_of(process).broken.add(process.replica)
            self.world.kill(process)

    async def _start_all(self) -> None:
        for node in self.world.nodes:
            node.broken.clear()
            self.world.start_node(node)

    def foundings(self) -> list:
        """What the two other machines have stored."""
        return [sorted(node.directories) for node in self.world.nodes[1:]]

    @property
    def other_host(self) -> str:
        return host_of(self.addresses[1])
