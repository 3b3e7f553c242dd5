"""The faults, holds and strikes of the other soaks, and a few more that aim at callers and observers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from itertools import product
from random import Random

from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from tests.sim.faults.holds import Place
from tests.sim.faults.schedule import ADMIN_SECONDS
from tests.sim.faults.strikes import StrikingFaults
from tests.sim.shared.draws import KEYS
from tests.sim.world import World

DOWNTIME_MS = 2 * 3600 * 1000
NEW_GID = 5  # This group starts after the downtime. The faults of `schedule.py` never join it.
NARROW_BYTES_PER_SECOND = (2000, 20_000)
LAGGING_BYTES_PER_SECOND = (1500, 4000)
FIREWALL_SECONDS = 1.0
SLOW_READ_SECONDS = 0.002
MERGING_MOVE_SHARE = 0.4


class Troubles(StrikingFaults):
    def __init__(self, world: World, rng: Random) -> None:
        super().__init__(world, rng, KEYS, hold_rate=0.0)
        self._firewalled: list[tuple[str, str]] = []  # The oldest links come first.
        world.network.may_connect = lambda *link: link not in self._firewalled

    def begin_aimed_fault(self) -> None:
        kind = self.rng.choice([self._narrow_link, self._lagging_follower, self._unreleased_move])
        self.counts[kind.__name__.strip("_")] += 1
        kind()

    async def _reunite(self, key: bytes) -> None:
        """Keep the splits, because all keys have the same first letter, and would end in one shard."""

    async def _change_map(self, strike: str, place: Place) -> bool:
        """Some moves go to a neighbour's group, with a merge that takes effect when the shard arrives."""
        if strike == "move" and self.rng.random() < MERGING_MOVE_SHARE:
            with suppress(AdminRefused, BadQuery, ControllerUnavailable):
                config = await self.world.controller.query(None, ADMIN_SECONDS)
                shard = config.lookup(place.key)
                is_left = bool(shard.end) and (not shard.start or self.rng.random() < 0.5)
                neighbour = config.lookup(shard.end) if is_left else config.lookup_below(shard.start)
                await self.world.move(shard.id, neighbour.gid, ADMIN_SECONDS)
                await self.world.merge((shard if is_left else neighbour).id, ADMIN_SECONDS, force=True)
                self.counts["moves with a merge"] += 1
                return True
        return await super()._change_map(strike, place)

    def slow_down_disks(self) -> None:
        """For the whole run, the cache has room for only a few keys."""
        for process in self.world.processes.values():
            process.reads.seconds, process.reads.cache_keys = SLOW_READ_SECONDS, self.rng.choice([2, 8])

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
            shard, target = config.lookup(key), self.rng.choice(sorted(config.groups))
            if shard.gid != target:
                links = list(
                    product(*([each.address for each in world.of(gid)] for gid in (shard.gid, target)))
                )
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
