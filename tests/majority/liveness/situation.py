"""Reads the facts that the model needs from a simulated world. Nothing here calls a server."""

from itertools import combinations

from shardkv.shardctrler.shard_map import Config
from shardkv.state.ownership import ShardDescriptor, State
from tests.majority.liveness.model import Group, Model, Place
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import CONTROLLER, Process
from tests.sim.world import World

CLIENT, OPERATOR = "client:1", "console:1"


class Situation:
    """The state of a world at one moment."""

    def __init__(self, world: World) -> None:
        running = [each for each in world.processes.values() if each.server and not each.host.paused]
        # The replica of each group that knows the most.
        self._newest: dict[int, Process] = {each.gid: each for each in sorted(running, key=_progress)}
        blocked = world.network.blocked_links
        addresses = [CLIENT, OPERATOR, *(each.address for each in running)]
        broken = [pair for pair in combinations(addresses, 2) if pair in blocked or pair[::-1] in blocked]
        broken += _undiscoverable_controllers(running, set(map(frozenset, broken)))
        self.model = Model(
            {gid: _group_of(process, running) for gid, process in self._newest.items()},
            {each.address: each.space for each in running},
            frozenset(map(frozenset, broken)),
            world.invariants.is_map_empty,
        )
        self.working = [gid for gid in sorted(self._newest) if self.model.candidates(gid)]
        started = world.table.replicas.values() if isinstance(world, NodeWorld) else world.processes.values()
        self.lost_groups = sorted({each.gid for each in started} - set(self.working))

    @property
    def config(self) -> Config:
        """The latest map. The controllers must be working."""
        return self._newest[CONTROLLER].controller.machine.config

    def descriptors(self, key: bytes) -> dict[int, ShardDescriptor]:
        """The descriptor of the key's shard at each working group that has some of its data."""
        return {
            gid: descriptor
            for gid in self.working
            if gid != CONTROLLER
            for descriptor in self._newest[gid].group.machine.ownership.descriptors.values()
            if descriptor.state is not State.ABSENT and descriptor.contains(key)
        }

    def place_of(self, key: bytes) -> Place | None:
        """None if no working group has all of the key's data."""
        descriptors = self.descriptors(key)
        for gid, descriptor in descriptors.items():
            if descriptor.serves:
                return Place(gid)
        frozen = {gid: each for gid, each in descriptors.items() if each.state is State.FROZEN}
        if not frozen:
            return None
        gid = max(frozen, key=lambda gid: frozen[gid].epoch)
        return Place(gid, frozen_for=frozen[gid].peer.gid)

    def route_of(self, key: bytes) -> list[int]:
        """The groups through which the key must still pass, from its place to its holder."""
        place = self.place_of(key)
        descriptors = self.descriptors(key).values()
        peers = [event.peer for each in descriptors for event in (each, *each.queue) if event.peer]
        gids = [place.gid, *(peer.gid for peer in peers), self.config.lookup(key).holder]
        return list(dict.fromkeys(gids))

    def has_arrived(self, key: bytes) -> bool:
        """Whether the key's holder serves its shard as the latest map describes it.

        The holder is the shard's owner, or its last owner if the map has no group.
        """
        shard = self.config.lookup(key)
        descriptor = self.descriptors(key).get(shard.holder)
        if descriptor is None or descriptor.state is not State.SERVING:
            return False
        return (descriptor.shard, descriptor.start, descriptor.end) == (shard.id, shard.start, shard.end)


def _undiscoverable_controllers(running: list[Process], broken: set[frozenset[str]]) -> list[tuple[str, str]]:
    """A replica that is cut off from all controllers that it knows cannot learn of a new one."""
    controllers = {each.address for each in running if each.gid == CONTROLLER}
    links = []
    for replica in [each for each in running if each.gid != CONTROLLER]:
        known = controllers.intersection(replica.group.controllers)
        if known and all(frozenset((replica.address, each)) in broken for each in known):
            links += [(replica.address, each) for each in controllers - known]
    return links


def _progress(process: Process) -> tuple[int, int]:
    """A leader ranks first, although a follower may apply an entry a moment sooner."""
    term = process.raft.core.term if process.raft.is_leader else 0
    return term, process.raft.machine.applied.index


def _group_of(process: Process, running: list[Process]) -> Group:
    membership = process.raft.core.membership
    addresses = {**process.peers, **membership.addresses}
    voter_sets = [{addresses[number] for number in each} for each in (membership.voters, membership.outgoing)]
    leader = process.address if process.raft.is_leader else ""
    is_registered = process.gid == CONTROLLER or bool(process.group.machine.ownership.joins[0])
    replicas = [each for each in running if each.gid == process.gid]
    lagging = {
        each.address for each in replicas if each.raft.core.commit_index < process.raft.core.commit_index
    }
    return Group([each for each in voter_sets if each], leader, is_registered, lagging)


def applied_entries(world: World) -> int:
    return sum(each.server.machine.applied.index for each in world.processes.values() if each.server)


def phase_of(world: World) -> tuple:
    """A value that changes with each phase of an admin operation, at the replica that is furthest ahead."""
    running = sorted((each for each in world.processes.values() if each.server), key=_progress)
    phases = {}
    for process in running:
        machine = process.server.machine
        if process.gid == CONTROLLER:
            shards = machine.config.num
        else:
            shards = [(each.shard, each.state, each.end) for each in machine.ownership.descriptors.values()]
        phases[process.gid] = process.raft.core.membership.describe(), shards
    return tuple(sorted(phases.items()))
