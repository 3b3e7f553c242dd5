"""A simulated cluster of nodes. The agents, the founding and the planner are the production code.

`machine.py` has the machines, whose replicas are the processes of `World`. `rules.py` checks the
safety rules at every step.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from random import Random
from unittest import mock

from shardkv.raft.errors import StorageError
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.space import Space
from shardkv.raft.wal import BATCH_HEADER, SEGMENT_HEADER
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable
from shardkv.wire.calls import Code, HandshakeFailed, Unreachable, ok_reply, parse_reply, reject
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.node.abandonment import NOTICE_CALLS, QUESTION, Channel
from shardkv_ops.node.agent import NodeAgent
from shardkv_ops.node.founding import CannotFound, found_cluster, recover_cluster
from shardkv_ops.node.readiness import NodeReadiness
from shardkv_ops.planning.client import list_nodes, node_admin
from shardkv_ops.planning.options import NodeOptions
from shardkv_ops.process.directory import recovered_members
from shardkv_ops.process.directory.identity import CannotStart
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.sim import loop
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.network import SimDialer
from tests.sim.loop import Host, world_time
from tests.sim.nodes.machine import (
    FIRST_PORT,
    NODE_PORTS,
    DataDirectory,
    SimMachine,
    SimNode,
    Volume,
    host_of,
    in_release,
    older_release,
    port_of,
)
from tests.sim.nodes.rules import NodeRules
from tests.sim.processes import CONTROLLER, Process, Settings
from tests.sim.world import CLUSTER, World

OPTIONS = NodeOptions(
    heartbeat_seconds=0.4,
    unreachable_seconds=2.0,
    call_seconds=1.5,
    busy_round_seconds=0.2,
    idle_round_seconds=1.0,
    transfer_seconds=3.0,
    departed_seconds=1.0,
    restart_seconds=(0.1, 1.0),
    stable_seconds=2.0,
)
REPLACE_AFTER = 6.0
OTHER_FOUNDING = 7  # The founding id of a cluster that was founded by mistake.


class HostLinks(set):
    """Blocked links between hosts, whatever their ports."""

    def __contains__(self, link):
        return bool(self) and super().__contains__((host_of(link[0]), host_of(link[1])))


class NoticeDialer(SimDialer):
    """Calls without a login, from a port that belongs to no node. It still rejects a revoked witness."""

    def __init__(self, world, node, host):
        super().__init__(world.network, f"{host_of(node.address)}:1", host)
        self._world, self._node = world, node

    async def call(self, address, method, payload, timeout):
        callee = self._world.node_by_address.get(address)
        if method == QUESTION and callee is not None and callee.is_revoked and not self._node.is_revoked:
            raise HandshakeFailed("its certificate is revoked", was_sent=False)
        return await super().call(address, method, payload, timeout)


class NodeWorld(World):
    def __init__(self, seed=0, settings=None, founders=3):
        self.nodes: list[SimNode] = []
        self.node_by_address: dict[str, SimNode] = {}  # It also has the addresses of the nodes' replicas.
        self.join_addresses = [f"n{n}:{FIRST_PORT}" for n in range(1, founders + 1)]
        super().__init__(seed, replace(settings or Settings(), controllers=0))
        self.network.blocked_links = HostLinks()
        self.network.may_connect = self._may_connect
        self.rules = NodeRules(self, OPTIONS, REPLACE_AFTER)
        self.network.on_arrival = self.rules.on_arrival
        self.all_ready_count = 0  # How often `probe_readiness` has found all nodes ready.
        self.on_step = lambda process: None  # It is called when the controllers' leader has committed a step.
        self._watching = asyncio.get_running_loop().create_task(self._watch())

    @property
    def controllers(self):
        """Clients know only the nodes' ports."""
        return [node.address for node in self.nodes if not node.is_gone] or self.join_addresses

    @property
    def table(self) -> NodeTable:
        """The newest committed state."""
        return self.rules.table

    async def _watch(self):
        try:
            while True:
                await asyncio.sleep(0.25)
                self.rules.sample()
        except AssertionError as error:
            self._failures.append(error)

    async def close(self):
        self._watching.cancel()
        for clerk in self.clerks:
            await clerk.close()
        for node in self.nodes:
            self.crash_node(node)
        await super().close()

    # ---- Processes

    async def _open(self, process, host):
        level = self.node_of(process).level if process.gid != CONTROLLER else LEVEL
        try:
            server = await in_release(level, super()._open(process, host))
        except StorageError as error:
            if not self._is_too_old(process):
                raise
            raise OSError(str(error)) from error
        if level < LEVEL:
            handle, machine = server.handle, server.machine
            server.handle = lambda method, payload: in_release(level, handle(method, payload))
            machine._raise_level = older_release(level)(machine._raise_level)
        if process.gid == CONTROLLER:
            server.nodes.executor.options = OPTIONS
            server.nodes.executor.on_event = lambda event: self._on_event(process, event)
        self.rules.watch(process.gid, server.machine)
        return server

    def _on_event(self, process, event):
        self.note(f"planner: {event.what}: {event.reason}")
        self.on_step(process)

    def _is_too_old(self, process):
        return process.gid != CONTROLLER and self.node_of(process).level < self.rules.levels[process.gid]

    def _faulted(self, process, host, directory, error):
        if isinstance(error, StorageError) and self._is_too_old(process):
            self._die(process, host, str(error))
        else:
            super()._faulted(process, host, directory, error)

    async def launch(self, process, seconds):
        if seconds:
            with suppress(TimeoutError):
                await asyncio.wait_for(process.exited.wait(), seconds)
        if not process.exited.is_set():
            await self.start(process)

    def kill(self, process, power=None):
        """Kill a replica's process. Its node restarts it."""
        if not process.exited.is_set():
            self.rules.observe(process)
            super().kill(process, power)
            process.exited.set()
            del self.processes[process.address]

    async def _supervise(self, process): ...

    async def crash_all(self): ...

    # ---- Nodes

    def add_node(self, slots=1, zone="", host="", **properties):
        """Start a node on a new host, or on the next ports of `host`. `properties` are fields of `SimNode`."""
        host = host or f"n{len({host_of(each.address) for each in self.nodes}) + 1}"
        address = f"{host}:{FIRST_PORT + NODE_PORTS * len(self.nodes_on(host))}"
        volumes = Volume(SimDisk(self.rng)), Volume(SimDisk(self.rng))
        node = SimNode(address, zone, slots, self.join_addresses, *volumes, **properties)
        self.nodes.append(node)
        self.node_by_address |= {f"{host}:{port}": node for port in node.ports}
        self.start_node(node)
        return node

    def nodes_on(self, host):
        return [node for node in self.nodes if host_of(node.address) == host]

    def start_node(self, node):
        if node.host is None and not node.is_gone:
            host = node.host = Host(node.address)
            node.started_at, node.launched = world_time(), set()
            node.task = asyncio.get_running_loop().create_task(self._run_node(node, host), context=host.context)

    async def _run_node(self, node, host):
        description = pb.Node(address=node.address, zone=node.zone, slots=node.slots)
        description.first_port, description.last_port = node.ports[1], node.ports[-1]
        node.locked = node.volume
        node.disk.on_crash_point = lambda: node.host is host and self.restart_node(node, 0.3)
        if not node.disk.names:  # Whoever sets up a disk also names nodes that still exist.
            node.join = self.join_addresses
        dialer, machine = SimDialer(self.network, node.address, host), SimMachine(self, node, host)
        try:
            rng = Random(self.rng.random())
            directory = DataDirectory(self, node)
            channel = Channel(NoticeDialer(self, node, host), Secrets())
            agent = await NodeAgent.open(
                description, node.join, directory, machine, dialer, rng, OPTIONS, channel
            )
            readiness = NodeReadiness(agent, ControllerClient(agent.controllers, dialer, Random(0)), dialer)

            async def handle(method, payload):
                if method == "node.ready":
                    return await readiness.handle()
                if method in NOTICE_CALLS:
                    return await agent.handle_notice_call(method, payload)
                if method == "node.status":
                    return ok_reply(ReplicaStatus(node=agent.report("/data"), knows_level=node.level).encode())
                return await agent.handle_found(payload) if method == "node.found" else agent.redirect()

            node.agent = agent
            self.network.listen(host, handle)
            await in_release(node.level, agent.run())
        except Exception as error:
            has_cause = node.volume is not node.locked or node.disk.faults.full
            if not (has_cause and isinstance(error, CannotStart | OSError | StorageError)):
                self._failures.append(error)
            elif node.host is host:
                self.note(f"{node.address} exits: {error}")
                self.restart_node(node, 0.3, power=False)  # Its unit restarts it.

    def crash_node(self, node, power=True):
        """The node and its replicas die. With `power`, its disks also lose what was not synced."""
        if node.host is not None:
            self.note(f"{node.address} crashes")
            node.host.alive = False
            node.host = node.agent = None
            self.network.hang_up(node.address)
            node.task.cancel()
            for process in node.children.values():
                self.kill(process, power)
            for volume in dict.fromkeys(filter(None, (node.volume, node.locked))):
                for disk in volume.disks:
                    disk.crash(power)
            node.children.clear()

    def restart_node(self, node, seconds, power=True):
        async def start():
            await asyncio.sleep(seconds)
            self.start_node(node)

        self.crash_node(node, power)
        if not self._watching.cancelling():
            self._spawn(start())

    def lose_node(self, node):
        self.crash_node(node)
        node.is_gone = True

    def wipe_node(self, node):
        """The node starts on an empty disk. Returns the old one, which may only have failed to mount."""
        self.crash_node(node)
        old = self.mount(node, Volume(SimDisk(self.rng)))
        self.start_node(node)
        return old

    def mount(self, node, volume):
        """Let the node's path lead to another volume, even while it runs. Returns the previous one."""
        self.note(f"the path of {node.address} leads to {'a used' if volume.disk.names else 'an empty'} disk")
        old, node.volume = node.volume, volume
        return old

    def unmount(self, node):
        """Let the node's path lead to its mount point. Returns the volume that was mounted."""
        return self.mount(node, node.mount_point)

    def fill_disk(self, node, space=Space.FULL, rejects_writes=True):
        """Another program fills the disk. With `rejects_writes` it leaves nothing, so that writes fail."""
        self.note(f"{node.address}: space {space.name}")
        node.volume.space = space
        for disk in node.volume.disks:
            disk.faults.full = rejects_writes and space is Space.FULL
        for process in node.children.values():
            process.space = space

    def free_disk(self, node):
        self.fill_disk(node, Space.ENOUGH)

    def upgrade_node(self, node):
        self.restart_node(node, 0.1, power=False)
        node.level = LEVEL

    def lose_directory(self, node, replica):
        self.note(f"{node.address} loses the directory of replica {replica}")
        if replica in node.children:
            self.kill(node.children[replica])
        del node.directories[replica]

    def corrupt_log(self, process):
        """Flip a bit in the first batch of a replica's oldest segment, and make its node start it again."""
        self.note(f"{process.address}: its log becomes corrupt")
        self.kill(process, power=False)
        oldest = min(name for name in process.disk.names if name.startswith("wal-"))
        process.disk.flip(oldest, SEGMENT_HEADER.size + BATCH_HEADER.size)

    # ---- The network

    def isolate_node(self, node):
        self.note(f"{node.address} is isolated")
        self.rules.observe_all()  # The rules need the exact time until which each replica has worked.
        self.network.isolate(host_of(node.address), [host_of(each.address) for each in self.nodes])

    def block(self, sources, targets):
        """A one-way partition: drop all packets from the hosts of some nodes to those of others."""
        links = {(host_of(source.address), host_of(target.address)) for source in sources for target in targets}
        self.note(f"packets are dropped on {sorted(links)}")
        self.rules.observe_all()
        self.network.blocked_links |= {(source, target) for source, target in links if source != target}

    def close_ports(self, node, only_replicas=False):
        """A firewall lets the node and its replicas call out, but lets no other host call them."""
        node.closed_ports = node.ports[1:] if only_replicas else node.ports
        self.note(f"{node.address} has the closed ports {node.closed_ports[0]} to {node.closed_ports[-1]}")

    def open_ports(self, node):
        self.note(f"{node.address} opens its ports")
        node.closed_ports = range(0)

    def _may_connect(self, source, target):
        node, caller = self.node_by_address.get(target), self.node_by_address.get(source)
        if node is not None and caller is not None and node.is_revoked != caller.is_revoked:
            return False
        if node is None or not node.closed_ports:
            return True
        return port_of(target) not in node.closed_ports or host_of(source) == host_of(target)

    def pose_as_other_cluster(self, address):
        """Listen as a controller of a cluster that was founded by mistake, and that gives orders to anyone."""

        async def handle(method, payload):
            if method != "ctl.heartbeat" or not (heartbeat := pb.Heartbeat.FromString(payload)).founding:
                return reject(Code.RETRY, "another cluster")
            self.rules.foreign_orders += 1
            orders = pb.Orders(
                founding=OTHER_FOUNDING, generation=heartbeat.generation, cluster=CLUSTER, controllers=[address]
            )
            orders.replicas.add(gid=1, replica=1 << 20, node=heartbeat.node.id, address="other:1")
            return ok_reply(orders.SerializeToString())

        self.network.listen(Host(address), handle)

    # ---- Queries

    def node_of(self, replica) -> SimNode:
        """The node of an assignment, a process, or anything else with an address."""
        return self.node_at(replica.address)

    def node_at(self, address) -> SimNode:
        return self.node_by_address[address]

    def running(self, gid=None) -> list[pb.Assignment]:
        replicas = self.table.replicas.values()
        return [each for each in replicas if each.state in RUNNING and gid in (None, each.gid)]

    def is_intact(self, replica: pb.Assignment) -> bool:
        node = self.node_of(replica)
        return not node.is_gone and replica.replica in node.directories and replica.replica not in node.broken

    # ---- Operators

    async def init(self, **options):
        """Run `shardkv init` until it succeeds."""
        while True:
            try:
                rng, first = Random(self.rng.random()), self.join_addresses[:1]
                return await found_cluster(
                    self._dialer, first, CLUSTER, rng, replace_after=REPLACE_AFTER, **options
                )
            except CannotFound as error:
                self.note(f"init: {error}")
                await asyncio.sleep(0.2)

    async def admin(self, timeout=60.0, **operation):
        return await node_admin(self.controller, pb.NodeAdminRequest(**operation), timeout)

    async def can_stop(self, name, timeout=60.0) -> bool:
        """Run `admin node can-stop` for a host or an address, and check the answer."""
        asked_at = world_time()
        if is_safe := await self.try_admin(timeout=timeout, can_stop=name):
            self.rules.on_can_stop(self.nodes_on(name) or [self.node_at(name)], asked_at)
        return is_safe

    async def why_unready(self, node) -> str:
        """Run `shardkv health --ready`. Returns the reason for a failure, or an empty string."""
        try:
            code, body = parse_reply(await self._dialer.call(node.address, "node.ready", b"", 5.0))
        except Unreachable:
            return "no reply"
        return "" if code is Code.OK else body.decode()

    async def probe_readiness(self):
        """Probe all nodes until cancelled. Whenever all are ready, check that any one of them could stop."""
        while True:
            await asyncio.sleep(0.5)
            # A machine that is gone counts, as an unready pod does, for as long as it has replicas.
            holders = {self.node_of(each) for each in self.running()}
            nodes = [node for node in self.nodes if node in holders or self._is_in_service(node)]
            asked_at = world_time()
            if not any(await asyncio.gather(*map(self.why_unready, nodes))):
                self.all_ready_count += 1
                for node in nodes:
                    self.rules.on_can_stop([node], asked_at)

    def _is_in_service(self, node):
        return not node.is_gone and not (node.agent is not None and node.agent.is_removed)

    async def listing(self) -> pb.NodeList:
        return await list_nodes(self.controller, 60.0)

    def lose_controllers(self):
        for node in self.nodes:
            for number in [number for number in node.directories if self.rules.gids[number] == CONTROLLER]:
                self.lose_directory(node, number)
        self.invariants.forget(CONTROLLER)
        self.rules.on_controllers_lost()

    async def recover_controllers(self):
        """Run `init --recover` and `rebuild-map` until they succeed. Returns the lines of the latter."""
        while True:
            try:
                callable_nodes = [at for at in self.controllers if self._may_connect("admin", at)]
                await recover_cluster(self._dialer, callable_nodes)
                break
            except CannotFound as error:
                self.note(f"init --recover: {error}")
                await asyncio.sleep(0.5)
        return await self.rebuild_map()

    async def force_single_voter(self, replica: pb.Assignment):
        """Run `shardkv recover` on a replica whose node is stopped."""
        self.rules.may_plan = replica.gid != CONTROLLER
        disk = self.node_of(replica).directories[replica.replica]
        survivor = Process(replica.gid, replica.replica, replica.address, {}, disk)
        with mock.patch.object(self, "start", mock.AsyncMock()):  # Its node starts it.
            before = await self.recover(survivor)
        lost = {number: before.incarnations.get(number, 0) for number in before.members()}
        del lost[replica.replica]
        self.rules.on_recovery(replica.replica, lost)
        membership = replace(
            Membership.of({replica.replica: replica.address}),
            incarnations={replica.replica: self.node_of(replica).incarnation(replica.replica)},
            abandoned={**before.abandoned, **lost},
        )
        await recovered_members.record_recovery(disk.open(), membership)

    async def rebuild_map(self):
        reply = {"lines": []}
        while self.table.is_recovering or not self.table.founding:
            with suppress(ControllerUnavailable):
                reply = await self.controller.rebuild((), False, reply.get("plan", ""), 10.0)
                self.note(f"rebuild-map: {reply}")
            await asyncio.sleep(0.0 if "plan" in reply else 0.5)
        return reply["lines"]

    async def resume(self):
        self.rules.may_plan = True
        await self.admin(pause=False)

    async def try_admin(self, **operation) -> bool:
        try:
            await self.admin(**operation)
        except AdminRefused as error:
            self.note(f"{operation}: {error}")
            return False
        return True

    # ---- Waiting

    async def until(self, condition, timeout=80.0, explain=list):
        def is_met():
            if condition():
                return True
            self.check_failures()
            return False

        try:
            await eventually(is_met, timeout, poll_seconds=0.1)
        except TimeoutError as error:
            listing = await self.listing()
            lines = ["timed out:", *explain(), *listing.doing, *listing.waits, *self.describe()]
            raise AssertionError("\n".join(lines)) from error

    def is_idle(self) -> bool:
        """Whether the planner has nothing to do, and all groups have all of their voters intact."""
        leaders = [each for each in self.of(CONTROLLER) if each.server is not None and each.raft.is_leader]
        if len(leaders) != 1 or not leaders[0].controller.machine.config.groups:
            return False
        server = leaders[0].controller
        plan, gids = server.nodes.executor.plan, [CONTROLLER, *server.machine.config.groups]
        replicas, extra = self.running(), (self.table.settings.controllers - 3) * [CONTROLLER]
        return (
            not (plan.change or plan.requests or plan.doing)
            and all("for another one" in reason or "is down" in reason for reason in plan.waits)
            and sorted(each.gid for each in replicas) == sorted(3 * gids + extra)
            and all(each.state == pb.Assignment.MEMBER and self.is_intact(each) for each in replicas)
            and all(each.address in self.processes for each in replicas)
            and all(node.state != pb.Node.DRAINING for node in self.table.nodes.values())
        )

    async def rest(self, seconds=2.0, timeout=80.0):
        """Wait until the planner has been idle for some time."""
        busy_at, version = world_time(), self.table.version

        def has_rested():
            nonlocal busy_at, version
            if not self.is_idle() or version != self.table.version:
                busy_at, version = world_time(), self.table.version
            return world_time() - busy_at >= seconds

        await self.until(has_rested, timeout)


def with_nodes(slots=(1, 1, 1), zones="", seed=0, controllers=3, **settings):
    """Turn an async scenario for a founded, idle cluster into a test. `zones` has a letter for each node."""

    def run_scenario(scenario):
        async def main():
            world = NodeWorld(seed, Settings(**settings), len(slots))
            for n, count in enumerate(slots):
                world.add_node(count, zones[n : n + 1])
            try:
                await world.init(controllers=controllers)
                await world.rest()
                await scenario(world)
            finally:
                await world.close()

        with loop.logging_disabled():
            loop.run(main(), 1000.0)

    return run_with(run_scenario)
