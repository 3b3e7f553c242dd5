"""The lasting faults, and whom they strike. In a cluster of nodes, each fault strikes whole machines.

No fault loses a disk, because all are repaired in the end. `tests/sim/soaks/disaster_soak.py` has those that
do.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from random import Random

from shardkv.raft.protocol.space import Space
from tests.majority.liveness.situation import CLIENT, OPERATOR
from tests.sim.nodes.machine import host_of
from tests.sim.nodes.node_world import NodeWorld
from tests.sim.processes import CONTROLLER, Process
from tests.sim.world import World

# The kinds of faults and their victims, with their weights.
KINDS = {
    "dead": 4,
    "frozen": 3,
    "deaf": 1,
    "mute": 1,
    "low": 2,
    "full": 3,
    "cut from a peer": 1,
    "cut from a leader": 2,
    "cut from a group": 2,
    "cut from the clients": 1,
}
VICTIMS = {"leader": 4, "machine": 1, "majority": 3, "whole group": 2}


class LastingFaults:
    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._has_nodes = isinstance(world, NodeWorld)
        self._repairs: list[Callable[[], object]] = []

    def strike(self, gids: Sequence[int]) -> str:
        """Let a random fault strike one of these groups. Returns its description."""
        # The replicas of a dead node are not among the world's processes.
        gids = [gid for gid in gids if self._world.of(gid)] or [
            each.gid for each in self._world.processes.values()
        ]
        if not gids:
            return "no process is left"
        kind, victims, gid = self._draw(KINDS), self._draw(VICTIMS), self._rng.choice(gids)
        other_gid = self._rng.choice([each for each in gids if each != gid] or [gid])
        return self.apply(kind, victims, gid, other_gid)

    def apply(self, kind: str, victims: str, gid: int, other_gid: int = CONTROLLER) -> str:
        """`other_gid` is the group at the other end of the broken links."""
        processes = self._select(victims, gid)
        text = f"{kind}: {victims} of group {gid} ({', '.join(each.address for each in processes)})"
        addresses = [each.address for each in processes]
        everyone = [CLIENT, OPERATOR, *self._world.processes, *self._world.controllers]
        match kind:
            case "dead" | "frozen" | "low" | "full":
                for process in processes:
                    self._impair(process, kind)
            case "deaf":
                self.block(everyone, addresses)
            case "mute":
                self.block(addresses, everyone)
            case "cut from a peer":
                text += self._cut(addresses[:1], self._ranked(gid)[1:2])
            case "cut from a leader":
                text += self._cut(addresses, self._ranked(other_gid)[:1])
            case "cut from a group":
                text += self._cut(addresses, self._ranked(other_gid))
            case "cut from the clients":
                self.block(addresses, [CLIENT, OPERATOR])
                self.block([CLIENT, OPERATOR], addresses)
        return text

    def fail_writes_to_full_disks(self) -> None:
        """Other programs take the last bytes of the FULL disks. Their replicas have had time to notice."""
        for process in self._world.processes.values():
            if process.space is Space.FULL:
                process.disk.faults.full = True
                self._repairs.append(partial(setattr, process.disk.faults, "full", False))

    def repair(self) -> None:
        self._world.network.heal()
        while self._repairs:
            self._repairs.pop()()

    def _draw(self, weights: dict[str, int]) -> str:
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _ranked(self, gid: int) -> list[Process]:
        """The group's processes in a random order, but with its leader first."""
        processes = self._world.of(gid)
        self._rng.shuffle(processes)
        return sorted(processes, key=lambda each: not (each.server and each.raft.is_leader))

    def _select(self, victims: str, gid: int) -> list[Process]:
        ranked = self._ranked(gid)
        if victims == "leader":
            return ranked[:1]
        if victims == "majority":
            return self._rng.sample(ranked, len(ranked) // 2 + 1)
        if victims == "whole group":
            return ranked
        # Replica N of each group is on machine N. A node has replicas with different numbers.
        replica = self._rng.choice(ranked).replica
        return [each for each in self._world.processes.values() if each.replica == replica]

    # ---- Processes and disks

    def _impair(self, process: Process, kind: str) -> None:
        world = self._world
        node = world.node_of(process) if self._has_nodes else None
        if kind == "dead" and node:
            world.crash_node(node)
            self._repairs.append(partial(world.start_node, node))
        elif kind == "dead":
            world.kill(process)
            self._repairs.append(partial(world.start_soon, process))
        elif kind == "frozen":
            for each in (node, *node.children.values()) if node else (process,):
                if each.host is not None:
                    each.host.pause()
                    self._repairs.append(each.host.resume)
        elif node:
            world.fill_disk(node, Space[kind.upper()], rejects_writes=False)
            self._repairs.append(partial(world.free_disk, node))
        else:
            world.set_space(process, Space[kind.upper()])
            self._repairs.append(partial(world.set_space, process, Space.ENOUGH))

    # ---- Links

    def _cut(self, addresses: Sequence[str], others: Sequence[Process]) -> str:
        """Break the links in one or both directions. Returns the rest of the fault's description."""
        other_addresses = [each.address for each in others]
        direction = self._rng.choice(("to and from", "to", "from"))
        if direction != "from":
            self.block(addresses, other_addresses)
        if direction != "to":
            self.block(other_addresses, addresses)
        return f", {direction} {', '.join(other_addresses)}"

    def block(self, sources: Sequence[str], targets: Sequence[str]) -> None:
        name_of = host_of if self._has_nodes else str
        links = product(map(name_of, sources), map(name_of, targets))
        self._world.network.blocked_links |= {(source, target) for source, target in links if source != target}
