"""Finds where an operation goes: the group that serves its key, and the replica of that group that gets the next frame.

The shard map is only a hint: a group decides whether it serves a shard when it applies an operation. If it does not, it
names the group that may. That hint overrides the map until the map changes, or until that group does not answer.

If all replicas of a group are silent, the group gives no hint. Perhaps the shard has not arrived there yet, and its
previous owner still serves it. So the clerk looks up that owner in the configuration that moved the shard.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from math import inf
from random import Random

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import NO_GROUP, Change, Config, Gid, Group, Shard, ShardId
from shardkv.wire.address import Leader
from shardkv.wire.dialer import Way

REFRESH_SECONDS = 0.02  # between two questions about changes, at least
NEWS_SECONDS = 1.0  # the controllers wait this long for a change before they answer that there is none
MAX_REJECTIONS = 3  # After this many rejections without a hint, the client tries the previous owner.
LOOK_BACK_SECONDS = 0.5  # between two searches for previous owners, at least
MAX_EPOCHS = 64  # looked up in one such search, and remembered
STALE_SECONDS = 30.0  # Even an idle clerk refreshes this often, because replicas and controllers may move.


class Router:
    """The clerk's copy of the map, and the hints that override it."""

    def __init__(self, controller: ControllerClient) -> None:
        self._controller = controller
        self.config: Config | None = None
        self._addresses: dict[Gid, tuple[str, ...]] = {}  # including groups that have left
        self._overrides: dict[ShardId, Gid] = {}
        self._refreshing: asyncio.Task[None] | None = None
        self._rejections: dict[ShardId, int] = {}
        self._looking_back: asyncio.Task[None] | None = None
        self._moved_by: dict[int, Change] = {}  # configurations that moved shards to silent groups, by number
        self._timer: asyncio.TimerHandle | None = None
        self.error: Exception | None = None  # why the last refresh failed

    async def load(self, timeout: float) -> None:
        """Load the first map. Raises ControllerUnavailable."""
        await self._controller.changes(0, 0.0, timeout, limit=1)  # for the cluster's id and clock
        config = await self._controller.query(None, timeout)
        self._remember_addresses(config)
        self.config = config
        self._timer = asyncio.get_running_loop().call_later(STALE_SECONDS, self._refresh_periodically)

    def _refresh_periodically(self) -> None:
        """Request the changes of the map. The reply also has the controllers' current addresses."""
        self._timer = asyncio.get_running_loop().call_later(STALE_SECONDS, self._refresh_periodically)
        self.refresh()

    def lookup(self, key: bytes) -> tuple[Shard, Gid]:  # hot: runs per operation
        """The shard that holds `key`, and the group to ask (0: no group serves it now)."""
        assert self.config is not None
        shard = self.config.lookup(key)
        if self._overrides:
            return shard, self._overrides.get(shard.id, shard.gid)
        return shard, shard.gid

    def have_one_group(self, keys: Iterable[bytes], ranges: Iterable[tuple[bytes, bytes]]) -> bool:
        """Whether one group has these keys and ranges by the map. Shards without a group do not count."""
        assert self.config is not None
        lookup, gid = self.config.lookup, NO_GROUP
        for key in keys:  # hot: runs per transaction
            other = lookup(key).gid
            if other != gid:
                if gid != NO_GROUP and other != NO_GROUP:
                    return False
                gid = other or gid
        for start, end in ranges:
            for shard in self.config.shards(start):
                if end and end <= shard.start:
                    break
                if shard.gid != NO_GROUP and gid not in (NO_GROUP, shard.gid):
                    return False
                gid = shard.gid or gid
        return True

    def lookup_below(self, end: bytes) -> tuple[Shard, Gid]:
        """The shard of the keys right below `end`, and the group to ask. An empty `end` is open."""
        assert self.config is not None
        shard = self.config.lookup_below(end)
        return shard, self._overrides.get(shard.id, shard.gid)

    def addresses(self, gid: Gid) -> tuple[str, ...]:
        return self._addresses.get(gid, ())

    def hear_of(self, gid: Gid, addresses: tuple[str, ...]) -> None:
        """Another group names the replicas of this one. The map knows better."""
        self._addresses.setdefault(gid, addresses)

    def refused(self, shard: ShardId, gid: Gid, hint: Gid, addresses: tuple[str, ...]) -> None:
        """Note that group `gid` does not serve `shard`, and names group `hint` (0: none) instead."""
        if hint and addresses:
            self._addresses.setdefault(hint, addresses)
            self._overrides[shard] = hint
        else:
            self._overrides.pop(shard, None)
            self._count_rejection(shard)
        self.refresh()

    def _count_rejection(self, shard: ShardId) -> None:
        """The owner may never learn of its shard, if it follows another map. Then the previous owner still serves it."""
        self._rejections[shard] = self._rejections.get(shard, 0) + 1
        if self._rejections[shard] >= MAX_REJECTIONS and self.config is not None and shard in self.config.by_id:
            self.look_back(self.config.by_id[shard].gid, {*self._rejections})
            self._rejections.clear()

    def forget(self, gid: Gid) -> None:
        """Drop all hints that point to this group: the group that gave a hint may serve the shard by now.

        If it does not, it gives the hint again. The addresses in a hint may be out of date for good,
        because the map does not follow the replicas of a group that has left.
        """
        self._overrides = {shard: hint for shard, hint in self._overrides.items() if hint != gid}

    def look_back(self, gid: Gid, shards: set[ShardId]) -> None:
        """Find the previous owners of these shards, because no replica of `gid` answers. Does nothing while a search runs.

        An owner that has left the map is not found if all of its members were replaced since.
        """
        if self._looking_back is None or self._looking_back.done():
            self._looking_back = asyncio.get_running_loop().create_task(self._look_back(gid, shards))

    async def _look_back(self, gid: Gid, shards: set[ShardId]) -> None:
        assert self.config is not None
        config = self.config
        moved = [config.by_id[shard] for shard in sorted(shards) if shard in config.by_id]
        moved = [shard for shard in moved if shard.gid == gid and shard.epoch]
        try:
            for epoch in sorted({shard.epoch for shard in moved} - self._moved_by.keys())[:MAX_EPOCHS]:
                for change in await self._controller.changes(epoch - 1, 0.0, 2.0, limit=1):
                    if len(self._moved_by) >= MAX_EPOCHS:
                        self._moved_by.clear()
                    self._moved_by[change.num] = change
        except Exception as error:  # as in `_refresh`: operations that time out report it
            self.error = error
        for shard in moved:
            source = _source(self._moved_by.get(shard.epoch), shard)
            if source is not None and source.gid != gid and config.by_id.get(shard.id) == shard:
                addresses = self._addresses.get(source.gid, source.addresses)
                if addresses and shard.id not in self._overrides:
                    self._addresses.setdefault(source.gid, addresses)
                    self._overrides[shard.id] = source.gid
        await asyncio.sleep(LOOK_BACK_SECONDS)

    def refresh(self) -> None:
        """Ask for changes of the map, unless a question is already out."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.get_running_loop().create_task(self._refresh())

    async def _refresh(self) -> None:
        assert self.config is not None
        try:
            while changes := await self._controller.changes(self.config.num, NEWS_SECONDS, 2.0):
                for change in changes:
                    if change.num == self.config.num + 1:
                        self.config.apply(change)
                self._remember_addresses(self.config)
                self._overrides.clear()
            self.error = None
        except Exception as error:  # operations go on waiting, and report it if they time out
            self.error = error
            if isinstance(error, ControllerUnavailable):
                await self._controller.discover([at for group in self._addresses.values() for at in group])
        await asyncio.sleep(REFRESH_SECONDS)

    def _remember_addresses(self, config: Config) -> None:
        for group in config.groups.values():
            self._addresses[group.gid] = group.addresses

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in (self._refreshing, self._looking_back):
            if task is not None:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)


def _source(change: Change | None, shard: Shard) -> Group | None:
    """The group that had the shard before that configuration moved it. The shard may have been split since."""
    for move in change.moves if change is not None else ():
        if move.contains(shard.start):
            return move.source
    return None


# ---- which replica
#
# Chooses the replica that gets a lane's next frame.
#
# Writes and most reads go to the leader. A lane begins with any replica, and learns from refusals which one leads.
#
# Reads that every replica may answer go to all replicas in turn, unless the leader alone answers more. It does where replicas
# share their cores, because the others have to ask it for an index and frames are less full. A clerk cannot know in advance
# which is true, so it tries both ways for a moment, again and again.
#
# If the client cannot reach the leader but another replica can, that replica answers the reads: it asks the leader for an index.
#
# If the replicas are far apart, the near ones answer what any replica may answer. They answer in place of a distant leader, too:
# their question to the leader takes one way there and back, where a leader that is asked directly must first ask the others.


SETTLE_SECONDS = 0.05  # after a change of the way, until the rate counts
MEASURE_SECONDS = 0.15
WINDOWS = 4  # of a trial: all replicas, the leader, all, the leader
KEEP_SECONDS = 20.0  # between two trials
# The leader must answer so many times as much. If both ways give the same, all replicas share the load.
WORTH = 1.1

LOST_SECONDS = 10.0  # between two frames to a leader that does not answer
DETOUR_SECONDS = 1.0  # between two questions to the other replica whether that one still leads


FAR_SECONDS = 0.002  # a shorter way there and back is no reason to choose another replica
ABOUT = 1.5  # replicas are near if their way is at most so many times the shortest
LOOK_SECONDS = 1.0  # between two looks at the ways
PROBE_SECONDS = 1.0  # The interval between two probes of an excluded replica.


class Near:
    """Which replicas are near, if the others are far. Pure."""

    def __init__(self, way: Way) -> None:
        self._way = way
        self._found: tuple[str, ...] = ()
        self._asked: Sequence[str] = ()  # the group's replicas at the last look
        self._until = 0.0
        # Replicas that did not answer, and until when others take their place.
        self._avoided: dict[str, float] = {}

    def among(self, addresses: Sequence[str], now: float, leader: str = "") -> tuple[str, ...]:
        """The near ones of these replicas, or none if that makes no difference.

        `leader`: if it is near, it answers all, and the ways to the others do not matter.
        """
        if now >= self._until or addresses != self._asked:
            self._until, self._asked = now + LOOK_SECONDS, addresses
            self._found = self._look(addresses, now, leader)
        return self._found

    def _look(self, addresses: Sequence[str], now: float, leader: str) -> tuple[str, ...]:
        if leader and self._way(leader) < FAR_SECONDS:
            return ()
        ways = {address: self._way(address) or inf for address in addresses}
        usable = {address: way for address, way in ways.items() if now >= self._avoided.get(address, 0.0)}
        most = max(ABOUT * min(usable.values(), default=inf), FAR_SECONDS)
        near = tuple(address for address, way in usable.items() if way <= most < inf)
        return near if len(near) < len(addresses) else ()

    def avoid(self, address: str, until: float) -> None:
        if address in self._found:
            self._avoided[address], self._until = until, 0.0

    def __contains__(self, address: str) -> bool:
        return address in self._found


class Excluded:
    """The replicas that get no reads for now, because they were unreachable or rejected a read. Pure.

    A replica returns when it has served a probe, which is a copy of a frame. So no caller waits for it.
    """

    def __init__(self) -> None:
        self._is_unreachable: dict[str, bool] = {}
        self._probe_at = 0.0

    def add(self, address: str, is_unreachable: bool, now: float) -> None:
        if not self._is_unreachable:
            self._probe_at = now + PROBE_SECONDS
        self._is_unreachable[address] = is_unreachable

    def discard(self, address: str) -> None:
        self._is_unreachable.pop(address, None)

    def best(self, preferred: Sequence[str], addresses: Sequence[str]) -> Sequence[str]:
        """The replicas to read from. If all are excluded, those that at least reply."""
        excluded = self._is_unreachable
        if not excluded:
            return preferred
        return (
            [address for address in preferred if address not in excluded]
            or [address for address in addresses if address not in excluded]
            or [address for address in addresses if not excluded[address]]
            or addresses
        )

    def due_probes(self, addresses: Sequence[str], now: float) -> Sequence[str]:
        if not self._is_unreachable or now < self._probe_at:
            return ()
        self._probe_at = now + PROBE_SECONDS
        self._is_unreachable = {at: state for at, state in self._is_unreachable.items() if at in addresses}
        return tuple(self._is_unreachable)


class Trial:
    """Finds out whether all replicas together answer as much as the leader alone. Pure."""

    def __init__(self) -> None:
        self._to_all = True
        self._is_lost = False  # the leader, since the last frame
        self._until = 0.0  # the next step
        self._window = WINDOWS
        self._began: tuple[float, int] | None = None  # the time and the answers when the rate began to count
        # The best rate of each way, in operations per second. So a pause of the callers spoils one window only.
        self._best = {True: 0.0, False: 0.0}

    def to_all(self, now: float, answered: int) -> bool:
        """Whether the next frames go to all replicas. `answered`: the lane's answers so far."""
        if self._is_lost:
            self._is_lost = False
            self._decide(now, True)
        elif now >= self._until:
            self._step(now, answered)
        return self._to_all

    def lose_leader(self) -> None:
        """The leader does not answer this clerk. Other replicas may, so ask them all until the next trial."""
        self._is_lost = True

    def _step(self, now: float, answered: int) -> None:
        if self._window == WINDOWS:  # the time of the last decision is over: a new trial
            self._window, self._best = 0, {True: 0.0, False: 0.0}
            self._settle(now, True)
        elif self._began is None:
            self._began, self._until = (now, answered), now + MEASURE_SECONDS
        else:
            rate = (answered - self._began[1]) / (now - self._began[0])
            self._best[self._to_all] = max(self._best[self._to_all], rate)
            self._window += 1
            if self._window < WINDOWS:
                self._settle(now, not self._to_all)
            else:
                self._decide(now, self._best[False] <= WORTH * self._best[True])

    def _decide(self, now: float, to_all: bool) -> None:
        self._to_all, self._window, self._until = to_all, WINDOWS, now + KEEP_SECONDS

    def _settle(self, now: float, to_all: bool) -> None:
        self._to_all, self._began, self._until = to_all, None, now + SETTLE_SECONDS


class Detour:
    """The way around a leader that does not answer this client: a replica that can reach it answers reads in its place. Pure."""

    def __init__(self, method: str) -> None:
        """`method`: the call that any replica answers."""
        self.method = method
        # Replicas that did not answer, and when to try each again if it leads:
        self._lost: dict[str, float] = {}
        self._leader = ""
        self._until = 0.0

    def lose(self, address: str, now: float) -> None:
        self._lost[address] = now + LOST_SECONDS

    def begins(self, leader: str, now: float) -> bool:
        """Another replica says who leads. Returns whether that replica has to answer, because the leader is lost."""
        if leader in self._lost:
            self._leader, self._until = leader, now + DETOUR_SECONDS
        return leader in self._lost

    def is_on(self, now: float) -> bool:
        return now < self._until

    def retry(self, now: float) -> str:
        """The lost leader, if one frame should go there now: the others need not wait for its answer."""
        if now < self._lost.get(self._leader, now):
            return ""
        self._lost[self._leader] = now + LOST_SECONDS
        return self._leader

    def find(self, address: str) -> None:
        """The replica at `address` has answered."""
        if self._lost and self._lost.pop(address, None) is not None and address == self._leader:
            self._until = 0.0


class ReplicaChoice:
    def __init__(
        self,
        rng: Random,
        method: str,
        is_spread: bool = False,
        alone: str = "",
        detour: str = "",
        way: Way = lambda address: 0.0,
    ) -> None:
        """`is_spread`: every replica answers `method`. `alone`: the call for the same from the leader alone, if a trial may prefer it.

        `detour`: if only the leader answers `method`, the call for the same from any replica.
        """
        self._method, self._is_spread, self._alone = method, is_spread, alone
        self._near, self._excluded = Near(way), Excluded()
        self._from_any = detour or (method if alone else "")  # the call that any replica answers linearizably
        self._detour = Detour(detour) if detour else None
        self._can_spread = is_spread
        self.is_fixed = not is_spread and not detour  # to the leader: there is nothing to plan
        self._trial = Trial() if alone else None
        self._turn = rng.randrange(1 << 16)
        self._leader = Leader("", rng)
        self._now = 0.0  # when the last frames were planned

    def plan(self, replicas: int, now: float, answered: int) -> int:
        """Decide where the next frames go. Returns the number of replicas that get them."""
        self._now = now
        if self._trial is not None:
            self._is_spread = self._trial.to_all(now, answered)
        return max(1, replicas) if self._is_spread else 1

    def next(self, addresses: Sequence[str]) -> tuple[str, str]:
        """The address for the next frame, and the method to call there."""
        if self._is_spread:
            near = self._excluded.best(self._near.among(addresses, self._now) or addresses, addresses)
            self._turn += 1
            return near[self._turn % len(near)], self._method
        leader = self._leader.address
        if leader not in addresses:
            leader = self._leader.among(addresses)
        if self._detour is not None and self._detour.is_on(self._now):
            lost = self._detour.retry(self._now)
            return (lost, self._method) if lost in addresses else (leader, self._detour.method)
        if self._from_any:
            near = self._near.among(addresses, self._now, leader)
            if near and leader not in near:
                self._turn += 1
                return near[self._turn % len(near)], self._from_any
        return leader, self._alone or self._method

    def due_probes(self, addresses: Sequence[str]) -> Sequence[str]:
        """The excluded replicas that should get a copy of this frame. Call `readmit` for each that serves it."""
        return self._excluded.due_probes(addresses, self._now) if self._is_spread else ()

    def readmit(self, address: str) -> None:
        self._excluded.discard(address)

    def leads(self, address: str, by: str) -> None:
        """The replica at `by` says that the one at `address` leads."""
        if self._is_spread:
            self._excluded.add(by, False, self._now)
        if by != self._leader.address:  # it was to answer in the leader's place, but is behind
            self._near.avoid(by, self._now + LOST_SECONDS)
        if self._detour is not None and self._detour.begins(address, self._now):
            self._leader.answered(by)
        else:
            self._leader.named(address, by)

    def answered(self, address: str) -> None:
        if self._can_spread:
            self._excluded.discard(address)
        # If the way changes, a follower may have answered, to a frame from before the last change.
        if address != self._leader.address and not self._can_spread and address not in self._near:
            self._leader.answered(address)
        if self._detour is not None:
            self._detour.find(address)

    def pass_over(self, addresses: Sequence[str], address: str, is_silent: bool) -> None:
        """The replica at `address` does not answer (`is_silent`), or knows no leader: the next one may."""
        if self._can_spread:
            self._excluded.add(address, is_silent, self._now)
        self._near.avoid(address, self._now + (LOST_SECONDS if is_silent else DETOUR_SECONDS))
        if address != self._leader.address:
            return  # a late answer: newer frames already go elsewhere
        if is_silent and self._detour is not None:
            self._detour.lose(address, self._now)
        if self._leader.is_named and self._trial is not None:
            self._trial.lose_leader()
        self._leader.failed(address, addresses)
