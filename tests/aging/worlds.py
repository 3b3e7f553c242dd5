"""A simulated cluster together with the long-lived processes around it: clerks, proxies and an archiver."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random
from types import SimpleNamespace

from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.archiving.archiver import Archiver
from tests.addons.backup.in_memory import InMemory
from tests.aging.bounds import LOG_AGING
from tests.neighbours.ways import Grpc, Http, Redis
from tests.sim.backups.writers import true_ms
from tests.sim.checks.durability import read_state
from tests.sim.environment.network import SimDialer
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.world import Settings, World

LOW, HIGH = b"0/key", b"\xf0/key"  # With two groups, each has one of these keys.
ROUND_SECONDS = 5.0
HOUR = 3600.0
SETTINGS = Settings(controllers=1, replicas=1, shards=2, auto="dry-run")


class Cluster:
    """The subject of a census."""

    def __init__(self, world):
        self.world = world
        self.clerk, self.other_clerk = world.clerk(), world.clerk()
        self.proxies = []
        dialer = SimDialer(world.network, "archiver:1")
        controller = ControllerClient(world.controllers, dialer, Random(0))
        session, store = SimpleNamespace(controller=controller, dialer=dialer), InMemory()
        self.runner = ArchiveRunner(session, store, ROUND_SECONDS, _ignore, _ignore, _ignore)
        self.runner.archiver = Archiver(controller, dialer, store, true_ms)

    def roots(self):
        """The objects of the product from which all of its state can be reached."""
        roots = [self.clerk, self.other_clerk, self.runner]
        roots += [process.server for process in self.world.processes.values()]
        roots += [node.agent for node in getattr(self.world, "nodes", ())]
        for way in self.proxies:
            roots += vars(getattr(way, "proxy", way)).values()
            roots += vars(getattr(way, "front", way)).values()
        return roots

    def entries_to_replay(self):
        """The most log entries that any replica would apply again after a crash."""
        running = [each for each in self.world.processes.values() if each.server is not None]
        return max(each.raft.machine.applied.index - read_state(each.disk.files) for each in running)

    async def use(self):
        """Write and read in all ways."""
        for key in LOW, HIGH:
            await self.clerk.put(key, b"value")
            await self.clerk.get(key)
        for proxy in self.proxies:
            await proxy.put(LOW, b"value")
            await proxy.get(LOW)


def _ignore(*output):
    pass


async def skip(seconds, awake_seconds=1.25):
    """Let time pass at no cost: all clocks advance at once, and each timer that is due then fires once.

    The pause after that lets the clerks finish a refresh of the map, which the next skip would time out.
    """
    asyncio.get_running_loop()._now += seconds
    await asyncio.sleep(awake_seconds)


def _configure(world):
    world.replica_options = replace(world.replica_options, aging=LOG_AGING)
    # The simulator's checks are costly, and call functions of the product, which would count.
    world.invariants.watch = world.network.on_messages = _ignore


@asynccontextmanager
async def _running(cluster):
    archiving = asyncio.create_task(cluster.runner.run_until_failure())
    try:
        with await cluster.clerk.mirror(""):
            yield cluster
        assert not archiving.done(), archiving.exception()
    finally:
        await cancel_and_wait(archiving)
        await cluster.world.close()


@asynccontextmanager
async def two_groups(**settings):
    world = World(0, replace(SETTINGS, **settings))
    _configure(world)
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    await world.wait_for_levels()
    async with _running(Cluster(world)) as cluster:
        cluster.proxies += [Redis(world), Http(world), Grpc(world)]
        yield cluster


@asynccontextmanager
async def three_nodes():
    world = NodeWorld(0, replace(SETTINGS, replicas=3))
    _configure(world)
    for _ in range(3):
        world.add_node()
    await world.init()
    await world.rest()
    await world.admin(groups=1)
    async with _running(Cluster(world)) as cluster:
        yield cluster
