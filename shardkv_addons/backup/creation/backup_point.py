"""Chooses a backup's *cut*, which is its time and the last entry of each group's log, and proves it complete.

1. Everything that is committed when the choice begins belongs to the cut. So whatever a view or an earlier part
   of a log depends on in another group is included, whatever the clocks show.
2. The time comes from the majority of the groups' wall clocks, and each log is cut off at that time. A clock
   that is wrong by more than `TOLERANCE_MS` influences neither the time nor which entries belong to it.
3. The cutoffs are extended until they divide no transaction and no migration (`history/consistent_cut.py`).
4. The groups' shards at the cutoffs must give every key a last holder, by the rule of a restore
   (`history/last_holders.py`). And no shard may have passed to or from a group outside the backup meanwhile,
   because step 3 has not seen the transactions in that group's log.

Migrations may fill a log faster than the backup can store it. So the ends of the logs are noted first, with one
request each, and only then are the logs read up to them. Otherwise each step would take longer than the last.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from shardkv.raft import Index
from shardkv.shardctrler.shard_map import NO_GROUP, Gid
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.creation.log_tail import LogTail, TailBroken, Window
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.history.consistent_cut import consistent_cut
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.history.last_holders import GroupShards, unproven_range
from shardkv_addons.backup.manifest import BackupError, first_error
from shardkv_addons.backup.source import SourceLost, wall_clocks


class NoCut(BackupError, kind="NoCut"):
    """No complete cut can be chosen now, but a later attempt may succeed. `gid` is the cause, if a group is."""

    def __init__(self, reason: str, gid: Gid = NO_GROUP) -> None:
        super().__init__(f"group {gid}: {reason}" if gid else reason)
        self.gid = gid


@dataclass(frozen=True, slots=True)
class Cut:
    time_ms: int
    last: dict[ArchivedGroup, Index]  # The last entry of each group.
    clock_ms: dict[ArchivedGroup, int]  # The replicated time of each group at `time_ms`.
    level: int  # The highest feature level of any group.


async def choose_cut(dialer: Dialer, tails: Mapping[ArchivedGroup, LogTail]) -> Cut:
    """Choose a cut of these groups at about the present time. Raises NoCut, BackupError, AccessDenied."""
    windows = {name: tail.open_window() for name, tail in tails.items()}
    try:
        return await _Cutter(dialer, tails, windows).choose()
    finally:
        for tail in tails.values():
            tail.close_window()


class _ClusterClock:
    """The median wall clock of the groups, extrapolated with this process's monotonic clock."""

    def __init__(self) -> None:
        self._started_at = asyncio.get_running_loop().time()
        # The groups' clocks showed `_read_ms` when the event loop's clock showed `_read_at`.
        self._read_at = self._started_at
        self._read_ms = 0

    def set(self, wall_ms: int) -> None:
        self._read_at = asyncio.get_running_loop().time()
        self._read_ms = wall_ms

    def now_ms(self) -> int:
        elapsed_seconds = asyncio.get_running_loop().time() - self._read_at
        return self._read_ms + int(elapsed_seconds * 1000)

    def is_plausible(self, wall_ms: int) -> bool:
        """Whether a correct clock may have shown this time since this object was created."""
        first_ms = self._read_ms - int((self._read_at - self._started_at) * 1000)
        return first_ms - TOLERANCE_MS <= wall_ms <= self.now_ms() + TOLERANCE_MS


class _Cutter:
    """One attempt to choose a cut."""

    def __init__(
        self, dialer: Dialer, tails: Mapping[ArchivedGroup, LogTail], windows: Mapping[ArchivedGroup, Window]
    ) -> None:
        self._dialer, self._tails, self._windows = dialer, tails, windows
        self._clock = _ClusterClock()
        self._clock_ms: dict[ArchivedGroup, int] = {}

    async def choose(self) -> Cut:
        lowest = await self._for_each_group(self._current_end)
        time_ms = await self._choose_time()
        highest = await self._for_each_group(lambda name: self._end_after(name, time_ms))
        # An extension may pass `highest` at a group whose clock is ahead, but normally stays within these ends.
        ends = await self._for_each_group(self._current_end)
        events = {name: window.events for name, window in self._windows.items()}
        while True:
            # Whatever the entries up to `ends` depend on is committed by now, so these reads find it.
            read_ends = await self._for_each_group(lambda name: self._tails[name].catch_up())
            at_time = {name: self._last_at(name, time_ms, lowest[name], highest[name]) for name in self._tails}
            cutoffs = consistent_cut(at_time, events)
            if all(cutoffs[name] <= end for name, end in ends.items()):
                break
            ends = read_ends  # The extension has reached the repetition of a step.
        for name, tail in self._tails.items():
            tail.replay_until(cutoffs[name])
        level = max(tail.replay.level for tail in self._tails.values())
        self._prove_complete()
        return Cut(time_ms, cutoffs, self._clock_ms, level)

    async def _for_each_group(
        self, work: Callable[[ArchivedGroup], Awaitable[Index]]
    ) -> dict[ArchivedGroup, Index]:
        async def run(name: ArchivedGroup) -> Index:
            try:
                return await work(name)
            except (SourceLost, TailBroken) as error:
                raise NoCut(str(error), name.gid) from None

        try:
            async with asyncio.TaskGroup() as running:
                tasks = {name: running.create_task(run(name)) for name in self._tails}
        except ExceptionGroup as failed:
            raise first_error(failed) from None
        return {name: task.result() for name, task in tasks.items()}

    async def _current_end(self, name: ArchivedGroup) -> Index:
        reply = await self._tails[name].read()
        return reply.applied_index

    async def _choose_time(self) -> int:
        """Choose the backup's time: the latest that a correct clock of the groups shows."""
        requests = [wall_clocks(self._dialer, tail.addresses) for tail in self._tails.values()]
        clocks = sorted(now_ms for of_group in await asyncio.gather(*requests) for now_ms in of_group)
        if not clocks:
            raise NoCut("no replica has replied with its time")
        median_ms = clocks[len(clocks) // 2]
        self._clock.set(median_ms)
        return max(now_ms for now_ms in clocks if now_ms <= median_ms + TOLERANCE_MS)

    async def _end_after(self, name: ArchivedGroup, time_ms: int) -> Index:
        """Wait until a group's clock has passed a time, and return the end of its log then."""
        while True:
            asked_ms = self._clock.now_ms()
            reply = await self._tails[name].read()
            now_ms = reply.now_ms if self._clock.is_plausible(reply.now_ms) else asked_ms
            if now_ms > time_ms:
                break
            await asyncio.sleep((time_ms + 1 - now_ms) / 1000)
        # The reply has the group's time at `now_ms`. Going back by the time since gives it at `time_ms`.
        self._clock_ms[name] = max(0, reply.clock_ms - (now_ms - time_ms))
        return reply.applied_index

    def _last_at(self, name: ArchivedGroup, time_ms: int, lowest: Index, highest: Index) -> Index:
        """The last entry of a group at a time, which is known to lie within these bounds."""
        last = lowest
        is_past = False
        for index, wall_ms in self._windows[name].wall_times_ms:
            if not lowest < index <= highest:
                continue
            # An entry without a timestamp, or with that of a wrong clock, is treated like the previous one.
            if self._clock.is_plausible(wall_ms):
                is_past = wall_ms > time_ms
            if not is_past:
                last = index
        return last

    def _prove_complete(self) -> None:
        """Raise NoCut unless the cut is complete. The tails must be replayed up to their cutoffs."""
        gap = unproven_range([GroupShards(name, tail.replay.ownership) for name, tail in self._tails.items()])
        # A handover after one group's cutoff matters too, because it may precede the cutoff of another.
        for name, tail in self._tails.items():
            tail.replay_until(tail.last)
            if tail.replay.has_seen_restore:
                raise NoCut("a restore is writing its shards", name.gid)
        if gap:
            raise NoCut(gap)
        ownerships = [tail.replay.ownership for tail in self._tails.values()]
        for window in self._windows.values():
            for peer in window.handover_peers:
                if not any(ownership.is_us(peer.gid, peer.joined) for ownership in ownerships):
                    raise NoCut("it has just exchanged a shard, but is not in the backup yet", peer.gid)
