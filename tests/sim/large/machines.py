"""A machine of the large simulation. It runs the production agent and controller, and modelled replicas."""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv_ops.node.agent import NodeAgent
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.serving import wiring
from tests.sim.cluster.hosts import SimControllerHost
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.network import SimDialer, SimTransport
from tests.sim.loop import FIRST_DAY_NS, Host, world_time

NODE_PORT = 7400
DISK_BYTES = 4 * 10**12
INITIAL_SHARDS = 8
DISK_SURVEY_SECONDS = 10.0


def _clock_ms():
    return FIRST_DAY_NS // 10**6 + int(1000 * world_time())


class ModelMachine:
    """Implements `shardkv_ops/node/agent.py::Machine`."""

    engine = "memory"

    def __init__(self, cluster, number, slots):
        self._cluster, self.number, self.slots = cluster, number, slots
        self.address = f"n{number}:{NODE_PORT}"
        self.agent = None
        self.controller = None  # Its `ControllerServer`, if one runs here.
        self._directories: dict[int, SimDisk] = {}
        self._identities: dict[int, Identity] = {}
        self._disk = ctl.ReplicaDisk(id=number, total_bytes=DISK_BYTES, free_bytes=DISK_BYTES)
        self._surveyed_at = 0.0

    async def run_node(self, join, options):
        """Run the agent. A cancellation ends all processes of the machine."""
        rng, host = self._cluster.rng, Host(self.address)
        node = pb.Node(address=self.address, slots=self.slots, first_port=NODE_PORT + 1)
        node.last_port = NODE_PORT + 2 * self.slots + 8
        dialer = SimDialer(self._cluster.network, self.address, host)
        self.agent = await NodeAgent.open(node, join, SimDisk(rng).open(), self, dialer, rng, options)
        with self._listening(host, self._handle):
            await self.agent.run()

    async def _handle(self, method, payload):
        return await self.agent.handle_found(payload) if method == "node.found" else self.agent.redirect()

    @contextmanager
    def _listening(self, host, *handlers):
        self._cluster.network.listen(host, *handlers)
        try:
            yield
        finally:
            host.alive = False
            self._cluster.network.hang_up(host.name)

    # ---- The disk

    def check_path(self): ...

    @contextmanager
    def create_directory(self, replica):
        directory = self._directories.setdefault(replica.replica, SimDisk(self._cluster.rng)).open()
        yield directory
        self._identities[replica.replica] = Identity.decode(directory.read(IDENTITY))

    def incarnation(self, replica):
        identity = self._identities.get(replica.replica)
        return identity.incarnation if identity else 0

    async def delete(self, replica):
        del self._directories[replica.replica], self._identities[replica.replica]

    def read_file(self, replica, name):
        raise FileNotFoundError(name)

    def used_bytes(self, replica):
        group = self._cluster.groups.get(replica.gid)
        return group.bytes_at(replica.replica) if group else 0

    def stored_bytes(self):
        return sum(map(self.used_bytes, self.agent.replicas))

    def spare_bytes(self):
        return self.disk().free_bytes

    def disk(self):
        if world_time() - self._surveyed_at >= DISK_SURVEY_SECONDS:
            self._surveyed_at = world_time()
            self._disk.free_bytes = max(0, DISK_BYTES - self.stored_bytes())
        return self._disk

    # ---- The processes

    async def run(self, replica, cluster, controllers):
        host = Host(replica.address)
        if replica.gid == CONTROLLERS:
            work = self._run_controller(host, replica.replica, cluster, controllers)
            await asyncio.create_task(work, name="the start of a controller", context=host.context)
        else:
            await self._run_replica(host, replica)

    async def _run_replica(self, host, replica):
        group = self._cluster.group_of(replica)
        group.on_start(replica)
        try:
            with self._listening(host, partial(group.handle, replica.replica)):
                await asyncio.Future()
        finally:
            group.on_stop(replica)

    async def _run_controller(self, host, number, name, controllers):
        network, identity = self._cluster.network, self._identities[number]
        directory = self._directories[number].open()
        peers = {peer: address for peer, address in identity.first.items() if peer != number}
        transport = SimTransport(network, name, CONTROLLERS, host, peers, identity.incarnation)

        async def free_bytes():
            return self.spare_bytes()

        def receive_raft_messages(method, batch):
            replica.node.receive(transport.unpack(batch, method))

        store = wiring.store_of(directory, CONTROLLERS, ephemeral=False)
        dialer, rng = SimDialer(network, host.name, host), self._cluster.rng
        interfaces = wiring.Interfaces(directory, store, transport, dialer, rng, _clock_ms, free_bytes)
        settings = wiring.Settings(controllers, INITIAL_SHARDS)
        replica, monitor = await wiring.open_replica(
            identity, identity.disks(identity.first), interfaces, settings
        )
        server = wiring.build_controller_server(replica, name, interfaces, settings, SimControllerHost())
        server.nodes.executor.options = self._cluster.node_options
        replica.attach(replace(server.hooks, on_fault=self._cluster.failures.append))
        self._cluster.steps.watch(host)
        self.controller = server
        try:
            with self._listening(host, server.handle, receive_raft_messages, transport.broke):
                await asyncio.Future()
        finally:
            self.controller = None
            monitor.cancel()
            await server.stop()
