"""Simulates two operators who change one group's membership concurrently, while its replicas fail.

Each does what `admin member` does: read the membership, request a change relative to it, and retry until the
leader confirms or rejects the change.

Two invariants are checked. A confirmed change stays in effect until an operator who has seen it changes it
again. And the membership never changes while a voter has lost its state machine.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

from shardkv.raft.errors import RaftError
from shardkv.raft.membership.reconfigure import reconfigure
from shardkv.raft.protocol.membership import Membership
from tests.sim import loop
from tests.sim.environment.network import NetworkFaults
from tests.sim.raft.group import RaftWorld

NODES = range(1, 7)
TIMEOUT_SECONDS = 20.0


def roles_of(voters: Iterable[int], learners: Iterable[int]) -> dict[int, str]:
    return dict.fromkeys(voters, "voter") | dict.fromkeys(learners, "learner")


@dataclass
class ConfirmedChange:
    """A confirmed change, with the membership that its operator had seen."""

    seen: dict[int, str]
    wanted: dict[int, str]

    def undoes(self, other: ConfirmedChange) -> bool:
        """Return whether this change reverts `other`, although its operator had not seen that."""
        return any(
            other.seen.get(node) != other.wanted.get(node) != self.wanted.get(node)
            and self.seen.get(node) != other.wanted.get(node)
            for node in NODES
        )


class Operators:
    def __init__(self, world: RaftWorld, rng: Random) -> None:
        self._world, self._rng = world, rng
        self.done: list[ConfirmedChange] = []
        self.refused = 0

    async def work(self, changes: int) -> None:
        for _ in range(changes):
            await asyncio.sleep(self._rng.uniform(0, 1))
            await self._change()

    async def _change(self) -> None:
        leader = await self._world.leader()
        now, seen = asyncio.get_running_loop().time, self._world.core(leader).membership
        voters, learners = self._choose_target(seen)
        change, begun = (
            ConfirmedChange(roles_of(seen.voters, seen.learners), roles_of(voters, learners)),
            len(self.done),
        )
        request = {node: f"n{node}" for node in voters}, {node: f"n{node}" for node in learners}
        end = now() + TIMEOUT_SECONDS
        while now() < end:
            leader = await self._world.leader()
            try:
                async with asyncio.timeout(5):
                    await reconfigure(self._world.replicas[leader], *request, made_for=seen)
            except ValueError:
                self.refused += 1
                return
            except RaftError, TimeoutError:
                await asyncio.sleep(0.2)
                continue
            for other in self.done[begun:]:
                assert not change.undoes(other), f"{other} was done, and then {change} was done, too"
            self.done.append(change)
            return

    def _choose_target(self, seen: Membership) -> tuple[frozenset[int], frozenset[int]]:
        """Choose a target membership that adds, removes or replaces one replica."""
        rng, voters = self._rng, set(seen.voters)
        non_voters = [node for node in NODES if node not in voters]
        if len(voters) > 2 and (not non_voters or rng.random() < 0.6):
            voters.remove(rng.choice(sorted(voters)))
        if non_voters and rng.random() < 0.8:
            voters.add(rng.choice(non_voters))
        return frozenset(voters), frozenset(seen.learners - voters)


async def scenario(seed: int) -> None:
    rng = Random(seed * 17 + 3)
    network_faults = NetworkFaults(loss=rng.choice([0, 0.05]), long_delay=rng.choice([0, 0.1]))
    world = RaftWorld(3, seed, compact_bytes=rng.choice([200, 1 << 20]), network_faults=network_faults)
    await world.start()
    for node in NODES:
        if node not in world.ids:
            await world.add(node)
    operators = Operators(world, rng)
    work = [asyncio.ensure_future(operators.work(4)) for _ in range(2)]
    count = 0
    while not all(task.done() for task in work):
        await asyncio.sleep(rng.uniform(0, 2))
        count += 1
        await world.propose(f"{count}")
        if rng.random() < 0.3:
            await world.restart(rng.choice(sorted(world.replicas)))
    await asyncio.gather(*work)
    await world.propose("end")
    await world.crash(list(world.replicas))


def run_seed(seed: int) -> None:
    loop.run(scenario(seed), limit=3000)
