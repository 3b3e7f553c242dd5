"""The fault schedule of `schedule.py`, and beside it faults that strike while a short-lived state is held open.

As in FoundationDB's simulator, a seed makes rare states last. An *episode* chooses a key of the workloads, and
one or two holds (`holds.py`). It then aims a few *strikes* at the key's shard, such as a split, a move or a
restart. Between two strikes, a hold may let its protocol advance by one step. A change of the map is often
followed by its opposite, so a split is merged again, and a move is cancelled.

The counts name each strike with the state that was open when it began.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from random import Random
from unittest import mock

from shardkv.raft.protocol.space import Space
from shardkv.server import participant_collector
from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.shard_map import Config, inside, shortest_separator
from shardkv.state import deduplication
from shardkv.state.ownership import State
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim.faults.holds import HOLDS, Hold, Place
from tests.sim.faults.schedule import ADMIN_SECONDS, Faults
from tests.sim.loop import world_time
from tests.sim.world import World

# The usual weight of each strike. Those in `OPPOSITES` change the map.
STRIKES = {
    "split": 3.0,
    "merge": 1.0,
    "move": 3.0,
    "leave": 0.3,
    "restart": 1.5,
    "new leader": 1.0,
    "little space": 1.0,
    "long wait": 0.7,
}
OPPOSITES = {"split": "merge", "merge": "split", "move": "move back", "leave": "join"}
MAP_CHANGES = {*OPPOSITES, *OPPOSITES.values()}
STRIKES_PER_EPISODE = (2, 5)
OPPOSITE_RATE = 0.6  # This share of the changes of the map is followed by its opposite.
DIVIDE_RATE = 0.6  # The probability that a prepared participant attracts the episode's first split.
STALL_RATE = 0.4  # The probability that a frozen shard attracts a strike after which its target gives up.
WAIT_SECONDS = 1.0  # An episode waits this long for each change of the map.
PAUSES_SECONDS = (0.03, 0.1, 0.4)
LONG_WAIT_SECONDS = 4.0  # This outlasts the timeouts of a migration, and the sessions of some seeds.
REUNITE_RATE = 0.8  # After this share of the episodes, the splits among the target keys are undone.


@contextmanager
def short_session_pages(seed: int) -> Iterator[None]:
    """In most seeds, give the few sessions of a simulation several pages, and collect participants early."""
    if seed % 4 == 3:
        yield
        return
    with (
        mock.patch.multiple(deduplication, COPY_PAGE_SESSIONS=1 + seed % 2, SWEEP_PAGE_SESSIONS=8),
        mock.patch.dict(vars(participant_collector.OPTIONS), committed_seconds=2.0),
    ):
        yield


class StrikingFaults(Faults):
    holds, strikes = HOLDS, STRIKES
    strikes_per_episode = STRIKES_PER_EPISODE

    def __init__(
        self,
        world: World,
        rng: Random,
        keys: Sequence[bytes],
        hold_rate: float,
        change_rate: float = 0.0,
    ) -> None:
        """`keys` are the targets. `hold_rate` is the share of the steps that also begin an episode."""
        super().__init__(world, rng, change_rate=change_rate)
        self._keys, self._hold_rate = keys, hold_rate
        self._episode: asyncio.Task[None] | None = None
        self._boundary = b""  # The key of this episode's last split or merge.
        self._source = 0  # The group from which the last move or leave has taken the shard.

    async def step(self) -> None:
        await super().step()
        if self.rng.random() < self._hold_rate:
            self.begin_episode()

    def begin_episode(self) -> None:
        """Begin an episode, unless one is running."""
        if not self._is_in_episode():
            self._episode = asyncio.create_task(self._run_episode())

    async def stop(self) -> None:
        if self._is_in_episode():
            await cancel_and_wait(self._episode)
        await super().stop()

    def _is_in_episode(self) -> bool:
        """Raises the error of an episode that has failed."""
        if self._episode is not None and self._episode.done():
            self._episode.result()
            self._episode = None
        return self._episode is not None

    async def _run_episode(self) -> None:
        world, rng = self.world, self.rng
        place = Place(world, rng.choice(self._keys))
        holds = [kind(place, rng) for kind in self._draw_holds()]
        self._boundary = b""
        world.note(f"held open at {place.key!r}: {[hold.name for hold in holds]}")
        world.network.hold_back = lambda message: any(hold.take(message) for hold in holds)
        try:
            await self._strike_during(holds, place)
        finally:
            world.note("the holds end")
            world.network.hold_back = None
            for hold in holds:
                hold.end()
        if rng.random() < REUNITE_RATE:
            await asyncio.wait([self._begin(self._reunite(place.key))], timeout=WAIT_SECONDS)

    def _draw_holds(self) -> list[type[Hold]]:
        kinds = self.rng.choices(list(self.holds), list(self.holds.values()), k=self.rng.choice([1, 2]))
        return list(dict.fromkeys(kinds))

    async def _reunite(self, key: bytes) -> None:
        """Merge the shards of the targets with this key's first letter, so that splits can divide them."""
        world = self.world
        related = [each for each in self._keys if each[:1] == key[:1]]
        first, last = min(related), max(related)
        with suppress(AdminRefused, BadQuery, ControllerUnavailable):
            for _ in related:
                config = await world.controller.query(None, ADMIN_SECONDS)
                left = config.lookup(first)
                if left.contains(last):
                    return
                right = config.lookup(left.end)
                if right.gid != left.gid:
                    await world.move(right.id, left.gid, ADMIN_SECONDS)
                await world.merge(left.id, ADMIN_SECONDS, force=True)

    async def _strike_during(self, holds: Sequence[Hold], place: Place) -> None:
        rng, strike = self.rng, ""
        for hold in holds:
            if hold.begins_with:
                strike = rng.choice(hold.begins_with)
                await self._strike(strike, place)
            if not await self._opens(hold) and not hold.begins_with:
                await self._strike("move", place)  # Perhaps one group has all keys of the transactions.
                await self._opens(hold)
        for _ in range(rng.randint(*self.strikes_per_episode)):
            strike = self._draw_strike(strike, place)
            open_states = [hold.name for hold in holds if hold.is_open()]
            if await self._strike(strike, place):
                self.counts.update(f"{strike} during {state}" for state in open_states)
            await asyncio.sleep(rng.choice(PAUSES_SECONDS))
            for hold in holds:
                if rng.random() < hold.step_rate:
                    hold.step()
            await asyncio.sleep(rng.choice(PAUSES_SECONDS[:2]))

    def _draw_strike(self, previous: str, place: Place) -> str:
        rng = self.rng
        if previous in OPPOSITES and rng.random() < OPPOSITE_RATE:
            return OPPOSITES[previous]
        if not self._boundary and place.prepared() and rng.random() < DIVIDE_RATE:
            return "split"
        is_frozen = any(descriptor.state is State.FROZEN for _, descriptor in place.copies())
        if is_frozen and rng.random() < STALL_RATE:
            return "long wait" if previous == "little space" else "little space"
        return rng.choices(list(self.strikes), list(self.strikes.values()))[0]

    async def _opens(self, hold: Hold) -> bool:
        """Wait for the hold's state, and return whether it exists."""
        deadline = world_time() + hold.opening_seconds
        while not hold.is_open():
            if world_time() > deadline:
                return False
            await asyncio.sleep(0.02)
        await asyncio.sleep(hold.gathering_seconds)
        return True

    async def _strike(self, strike: str, place: Place) -> bool:
        """Return whether the strike has happened. A change of the map that takes long goes on by itself."""
        self.world.note(f"strike: {strike}")
        if strike == "long wait":
            await asyncio.sleep(LONG_WAIT_SECONDS)
            return True
        if strike not in MAP_CHANGES:
            return self._strike_a_replica(strike, place)
        change = self._begin(self._change_map(strike, place))
        done, _ = await asyncio.wait([change], timeout=WAIT_SECONDS)
        return bool(done) and change.result()

    def _strike_a_replica(self, strike: str, place: Place) -> bool:
        copies = place.copies()
        if not copies:
            return False
        leader, _ = self.rng.choice(copies)
        members = self.world.of(leader.gid)
        match strike:
            case "restart":
                process = self.rng.choice(members)
                self.world.kill(process)
                self._for_a_while(0.2, partial(self.world.start_soon, process))
            case "new leader":
                return self._transfer_from(leader)
            case "little space":
                self.on_logs_lost()
                targets = [each for each, descriptor in copies if descriptor.state is State.PULLING]
                for process in self.world.of(targets[0].gid) if targets else members:
                    self.world.set_space(process, Space.LOW)
                    self._for_a_while(8.0, partial(self.world.set_space, process, Space.ENOUGH))
        return True

    async def _change_map(self, strike: str, place: Place) -> bool:
        world = self.world
        try:
            config = await world.controller.query(None, ADMIN_SECONDS)
            shard = config.lookup(place.key)
            others = sorted(config.groups.keys() - {shard.gid})
            match strike:
                case "split":
                    self._boundary = self._split_key(config, place)
                    await world.split(config.lookup(self._boundary).id, self._boundary, ADMIN_SECONDS, True)
                case "merge":
                    self._boundary = self._boundary or self.rng.choice([shard.start, shard.end])
                    await world.merge(config.lookup_below(self._boundary).id, ADMIN_SECONDS, force=True)
                case "move" if others:
                    self._source = shard.gid
                    await world.move(shard.id, self.rng.choice(others), ADMIN_SECONDS)
                case "move back" if self._source in others:
                    await world.move(shard.id, self._source, ADMIN_SECONDS)
                case "leave" if others and shard.gid:
                    self._source = shard.gid
                    self.on_logs_lost()
                    await world.leave(shard.gid, timeout=ADMIN_SECONDS, force=True)
                case "join" if self._source:
                    await world.join(self._source, timeout=ADMIN_SECONDS)
                case _:
                    return False
        except AdminRefused, BadQuery, ControllerUnavailable:
            self.counts["admin request failed"] += 1
            return False
        return True

    def _split_key(self, config: Config, place: Place) -> bytes:
        """A key that divides a prepared participant if there is one, and otherwise the workloads' keys."""
        shard = config.lookup(place.key)
        neighbours: list[tuple[bytes, bytes]] = []
        for participant in place.prepared():
            in_ranges = [key for key in self._keys if any(inside(key, *each) for each in participant.ranges)]
            neighbours += pairwise(sorted({*participant.writes, *participant.reads, *in_ranges}))
        neighbours = neighbours or list(pairwise(sorted(filter(shard.contains, self._keys))))
        separators = sorted({shortest_separator(low, high) for low, high in neighbours})
        return self.rng.choice(separators or [place.key + b"\0"])
