"""Random walks through two-phase commit across groups: `python -m tests.sim.tx_walk --walks N`.

Each step delivers a message, runs a clerk, a resolver or a collector, splits, merges or moves a shard, expires
session entries, makes a clock jump, or kills a clerk. At the end both faults and clocks stop, so that expiry
cannot hide a problem: no participant may stay prepared, and no clerk may wait. Then the history is checked for
serializability.
"""

import sys
from collections import Counter
from random import Random

from tests.check.serializability import check_appends
from tests.sim.models.two_phase_commit import KEYS, TTL_MS, Clerk, LeaderTasks, Shard, World
from tests.sim.seeds import (
    command_parser,
    run_seeds,
    seed_range,
)

STEPS = 700
REST_STEPS = 8000


class Walk:
    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.world = World(self.rng, 3)
        self.clerks = [Clerk(self.world, f"{n}") for n in range(3)]
        self.leader_tasks = LeaderTasks(self.world)

    def run(self) -> int:
        """Run the walk, and return the number of checked calls. Raises AssertionError or NotSerializable."""
        for _ in range(STEPS):
            self._step()
        self._converge()
        final = {key: self.world.data.get(key) for key in KEYS}
        return check_appends(self.world.history, final)

    def _step(self) -> None:
        world, rng, chance = self.world, self.rng, self.rng.random()
        world.now += 1
        world.time += 1
        if chance < 0.5 and world.in_flight:
            self._deliver()
        elif chance < 0.86:
            rng.choice(self.clerks).step()
        elif chance < 0.895:
            self._reshape()
        elif chance < 0.93:
            self.leader_tasks.resolve()
        elif chance < 0.97:
            self.leader_tasks.collect()
        elif chance < 0.985:
            group = rng.choice(world.groups)
            group.enter()
            for shard in world.shards:
                if shard.group is group:
                    shard.sweep()
        elif chance < 0.989:
            rng.choice(world.groups).ahead += rng.randrange(2 * TTL_MS)
        elif chance < 0.993:
            rng.choice(self.clerks).asleep_until = world.now + rng.randrange(2 * TTL_MS)
        elif chance < 0.996:
            number = rng.randrange(len(self.clerks))
            self.clerks[number].die()
            self.clerks[number] = Clerk(world, f"{self.clerks[number].name}'")
        self._check()

    def _check(self) -> None:
        for shard, part in self.world.prepared():
            record = shard.records.get(part.session)
            assert record is None or part.number >= record.acked_below, "a prepared part was acknowledged"
            assert all(map(shard.contains, (*part.writes, *part.reads))), "a part holds another shard's keys"

    def _deliver(self, faults: bool = True) -> None:
        """Deliver one of the last messages in most cases, so that some arrive very late."""
        in_flight, rng = self.world.in_flight, self.rng
        if not in_flight:
            return
        recent = faults and rng.random() < 0.9
        place = rng.randrange(max(0, len(in_flight) - 15) if recent else 0, len(in_flight))
        message = in_flight[place]
        if not faults or rng.random() < 0.9:  # Otherwise the message is duplicated.
            del in_flight[place]
        if not faults or rng.random() < 0.94:  # Otherwise the message is lost.
            message()

    def _reshape(self) -> None:
        """Split a shard, merge two neighbours (after a move, if necessary), or move a shard."""
        world, rng = self.world, self.rng
        place, chance = rng.randrange(len(world.shards)), rng.random()
        shard = world.shards[place]
        inside = [key for key in KEYS if shard.contains(key)][1:]
        if chance < 0.4:
            if inside:
                world.shards.insert(place + 1, shard.split(rng.choice(inside)))
        elif chance < 0.7 and shard.end:
            other: Shard = world.shards.pop(place + 1)
            other.move(shard.group)
            shard.merge(other)
        else:
            shard.move(rng.choice(world.groups))

    def _converge(self) -> None:
        for clerk in self.clerks:
            clerk.asleep_until = 0
        for _ in range(REST_STEPS):
            self.world.now += 1
            if not self.world.prepared() and not any(clerk.current or clerk.closing for clerk in self.clerks):
                return
            self._deliver(faults=False)
            self._deliver(faults=False)
            self.rng.choice(self.clerks).step(begin=False)
            self.leader_tasks.resolve()
        stuck = [(part.session, part.number) for _, part in self.world.prepared()]
        raise AssertionError(f"stuck: {stuck}, clerks {[bool(c.current or c.closing) for c in self.clerks]}")


def run_seed(seed: int) -> int:
    return Walk(seed).run()


def count_calls(seed: int) -> Counter[str]:
    return Counter({"calls checked": run_seed(seed)})


def main() -> None:
    parser = command_parser()
    parser.add_argument("--walks", dest="seeds", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0)
    sys.exit(run_seeds(count_calls, seed_range(parser.parse_args()), replay="--first {seed} --walks 1"))


if __name__ == "__main__":
    main()
