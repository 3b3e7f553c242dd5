"""The faults, holds and strikes of the other soaks, and a few more that aim at callers and observers."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import product
from random import Random

from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.shard_map import Config, Shard
from tests.sim.faults.holds import HOLDS, Hold, OwnCommit, Place
from tests.sim.faults.schedule import ADMIN_SECONDS
from tests.sim.faults.strikes import DIVIDE_RATE, StrikingFaults
from tests.sim.loop import Host, world_time
from tests.sim.shared.draws import KEYS
from tests.sim.world import World

DOWNTIME_MS = 2 * 3600 * 1000
NEW_GID = 5  # This group starts after the downtime. The faults of `schedule.py` never join it.
NARROW_BYTES_PER_SECOND = (2000, 20_000)
LAGGING_BYTES_PER_SECOND = (1500, 4000)
FIREWALL_SECONDS = 1.0
RESTART_SECONDS = 0.2
# A slow disk has one of these times for a read, cache sizes, and longest delays of a prefetch. A slice ends
# early only if the cache drops prefetched keys, and meets a write only if the pause after it is long.
SLOW_READ_SECONDS = (0.002, 0.005)
CACHE_KEYS = (1, 2, 2, 8)
PREFETCH_DELAY_SECONDS = (0.005, 0.03, 0.03)
MAX_GROUP_SHARE = 0.8  # With more of the keys in one group, few calls span groups.
MERGING_MOVE_SHARE = 0.3
ARRIVAL_SECONDS = 0.5  # An undisturbed move ends within this time.
PULL_DELAY_SECONDS = 0.03
PARTING_RATE = 0.7  # After this share of the splits, one half moves away.
RETURN_RATE = 0.8  # This share of those halves returns next, and merges with the other half on arrival.


class Troubles(StrikingFaults):
    holds = HOLDS | {OwnCommit: 9.0}
    strikes_per_episode = (3, 5)  # A split, a move and the return take three.

    def __init__(self, world: World, rng: Random) -> None:
        super().__init__(world, rng, KEYS, hold_rate=0.0)
        self.is_stopped = False
        self._firewalled: list[tuple[str, str]] = []  # The oldest links come first.
        world.network.may_connect = lambda *link: link not in self._firewalled

    def begin_aimed_fault(self) -> None:
        settings, kinds = self.world.settings, [self._narrow_link, self._unreleased_move]
        if settings.replicas > 1:
            kinds.append(self._lagging_follower)
        if settings.corruption:
            kinds += self._damage_state, self._damage_log, self._lose_end_of_log
        kind = self.rng.choice(kinds)
        self.counts[kind.__name__.strip("_")] += 1
        kind()

    async def stop(self) -> None:
        self.is_stopped = True
        await super().stop()

    def leadership_at(self, address: str) -> tuple[Host, int] | None:
        """The run of the process at this address and its term, if it leads."""
        leaders = [each for each in self._leaders() if each.address == address]
        return (leaders[0].host, leaders[0].raft.core.term) if leaders else None

    def depose(self, address: str) -> None:
        """The leader at this address restarts, or hands over to another replica."""
        if self.is_stopped or self.leadership_at(address) is None:
            return
        leader = self.world.processes[address]
        if self.rng.random() < 0.4 or not self._transfer_from(leader):
            self.world.kill(leader)
            self._for_a_while(RESTART_SECONDS, partial(self.world.start_soon, leader))

    async def _reunite(self, key: bytes) -> None:
        """After an episode, do the opposite of merging, which would put all keys into one shard."""
        await self.spread_keys()

    async def spread_keys(self) -> None:
        """If one group has nearly all keys, give half of them away, so that transactions span groups."""
        world = self.world
        with suppress(AdminRefused, BadQuery, ControllerUnavailable):
            config = await world.controller.query(None, ADMIN_SECONDS)
            ((gid, key_count),) = Counter(config.lookup(key).gid for key in KEYS).most_common(1)
            if key_count <= MAX_GROUP_SHARE * len(KEYS):
                return
            if not (others := sorted(config.groups.keys() - {gid})):
                others = [self.rng.choice([each for each in (1, 2, 3) if each != gid])]
                await world.join(*others, timeout=ADMIN_SECONDS)
            middle = KEYS[len(KEYS) // 2]
            if config.lookup(middle).start != middle:
                await world.split(config.lookup(middle).id, middle, ADMIN_SECONDS, force=True)
            config, target = await world.controller.query(None, ADMIN_SECONDS), self.rng.choice(others)
            for shard in dict.fromkeys(config.lookup(key).id for key in KEYS if key >= middle):
                await world.move(shard, target, ADMIN_SECONDS)

    def _draw_holds(self) -> list[type[Hold]]:
        """`OwnCommit` runs alone, because it moves the place, and other holds would prevent the commit."""
        kinds = super()._draw_holds()
        return [OwnCommit] if OwnCommit in kinds else kinds

    def _draw_strike(self, previous: str, place: Place) -> str:
        """The halves of a split often part, so that they have different pasts when they merge again."""
        if not self._boundary and place.prepared() and self.rng.random() < DIVIDE_RATE:
            return "split"  # Here, this comes before the opposite of an earlier strike.
        if previous == "split" and self.rng.random() < PARTING_RATE:
            return "move"
        if previous == "move" and self._boundary and self.rng.random() < RETURN_RATE:
            return "move back"
        return super()._draw_strike(previous, place)

    async def _change_map(self, strike: str, place: Place) -> bool:
        """Some moves go to a neighbour's group, with a merge that takes effect when the shard arrives."""
        is_return = strike == "move back" and bool(self._boundary)
        if is_return or (strike == "move" and not self._boundary and self.rng.random() < MERGING_MOVE_SHARE):
            with suppress(AdminRefused, BadQuery, ControllerUnavailable):
                if await self._move_and_merge(place):
                    return True
        return await super()._change_map(strike, place)

    async def _move_and_merge(self, place: Place) -> bool:
        """Return whether the shard has a neighbour in another group."""
        world = self.world
        config = await world.controller.query(None, ADMIN_SECONDS)
        shard = config.lookup(place.key)
        if (neighbour := self._neighbour_elsewhere(config, shard)) is None:
            return False
        # Without this wait, the move would often only cancel the previous one.
        deadline = world_time() + ARRIVAL_SECONDS
        while world_time() < deadline and not any(place.is_served_at(at) for at in self._addresses(shard.gid)):
            await asyncio.sleep(0.01)
        # Without this delay, so small a shard would often arrive before its target learns of the merge.
        for link in product(self._addresses(neighbour.gid), self._addresses(shard.gid)):
            world.network.slow[link] = PULL_DELAY_SECONDS
            self._for_a_while(ARRIVAL_SECONDS, partial(world.network.slow.pop, link, None))
        await world.move(shard.id, neighbour.gid, ADMIN_SECONDS)
        await world.merge((shard if shard.start < neighbour.start else neighbour).id, ADMIN_SECONDS, force=True)
        self.counts["moves with a merge"] += 1
        return True

    def _addresses(self, gid: int) -> list[str]:
        return [process.address for process in self.world.of(gid)]

    def _neighbour_elsewhere(self, config: Config, shard: Shard) -> Shard | None:
        """A neighbour in another group. The other half of the episode's split is preferred."""
        by_boundary = {shard.start: config.lookup_below(shard.start), shard.end: config.lookup(shard.end)}
        elsewhere = {key: each for key, each in by_boundary.items() if key and each.gid != shard.gid}
        if self._boundary in elsewhere:
            return elsewhere[self._boundary]
        return self.rng.choice(list(elsewhere.values())) if elsewhere else None

    def slow_down_disks(self) -> None:
        """For the whole run, the cache has room for only a few keys."""
        rng = self.rng
        for process in self.world.processes.values():
            process.reads.seconds = rng.choice(SLOW_READ_SECONDS)
            process.reads.cache_keys = rng.choice(CACHE_KEYS)
            process.reads.lateness = partial(rng.uniform, 0, rng.choice(PREFETCH_DELAY_SECONDS))

    def _narrow_link(self) -> None:
        """Narrow the links between one replica and a few clients or other replicas."""
        network, address = self.world.network, self._leader_or_any().address
        for other in self.rng.sample([name for name in self._names() if name != address], 3):
            for link in network.narrow([address, other], self.rng.choice(NARROW_BYTES_PER_SECOND)):
                self._for_a_while(4.0, partial(network.bytes_per_second.pop, link, None))

    def _lagging_follower(self) -> None:
        """Each group's follower with the most watchers makes progress, but falls ever further behind."""
        speeds, speed = self.world.network.bytes_per_second, self.rng.choice(LAGGING_BYTES_PER_SECOND)
        for leader in [each for each in self._leaders() if each.gid]:
            followers = [each for each in self.world.of(leader.gid) if each.server and each is not leader]
            if followers:
                link = leader.address, max(followers, key=lambda each: each.group.watches.waiting).address
                speeds[link] = speed
                self._for_a_while(6.0, partial(speeds.pop, link, None))

    def _unreleased_move(self) -> None:
        """A shard moves, but its source cannot connect to the target, and stays frozen after the takeover."""
        self._begin(self._move_behind_firewall(self.rng.choice(KEYS)))

    async def _move_behind_firewall(self, key: bytes) -> None:
        world = self.world
        with suppress(AdminRefused, BadQuery, ControllerUnavailable):
            config = await world.controller.query(None, ADMIN_SECONDS)
            shard = config.lookup(key)
            if others := sorted(config.groups.keys() - {shard.gid}):
                target = self.rng.choice(others)
                links = list(product(self._addresses(shard.gid), self._addresses(target)))
                self._firewalled += links
                asyncio.get_running_loop().call_later(FIREWALL_SECONDS, self._open_firewall, len(links))
                await world.move(shard.id, target, ADMIN_SECONDS)

    def _open_firewall(self, link_count: int) -> None:
        del self._firewalled[:link_count]

    def begin_downtime(self) -> None:
        """All replicas stop, and find their clocks hours later when they return. Then a new group joins.

        Only the time of day passes, because hours of the callers' retries would cost minutes of CPU.
        """
        self.world.note("hours of downtime")
        self.counts["downtimes"] += 1
        self._crash_everything()
        self.world.start_ms += DOWNTIME_MS
        self._begin(self._join_new_group())

    async def _join_new_group(self) -> None:
        await asyncio.sleep(self.rng.uniform(0, 1.0))
        with suppress(AdminRefused, BadQuery, ControllerUnavailable):
            await self.world.join(NEW_GID, timeout=ADMIN_SECONDS)
            config = await self.world.controller.query(None, ADMIN_SECONDS)
            for key in self.rng.sample(KEYS, 3):
                await self.world.move(config.lookup(key).id, NEW_GID, ADMIN_SECONDS)
