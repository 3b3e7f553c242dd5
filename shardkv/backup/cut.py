"""Chooses a backup's *cut*, which is its time and the last entry of each group's log, and proves it complete.

1. Everything that is committed when the choice begins belongs to the cut. So whatever a view or an earlier part
   of a log depends on in another group is included, whatever the clocks show.
2. The time comes from the majority of the groups' wall clocks, and each log is cut off at that time. A clock
   that is wrong by more than `TOLERANCE_MS` influences neither the time nor which entries belong to it.
3. The cutoffs are extended until they divide no transaction and no migration (`consistent_cut.py`).
4. The groups' shards at the cutoffs must give every key a last holder, by the rule of a restore (`holders.py`).
   And no shard may have passed to or from a group outside the backup meanwhile, because step 3 has not seen the
   transactions in that group's log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from shardkv.backup.archive import ArchivedGroup
from shardkv.backup.consistent_cut import consistent_cut
from shardkv.backup.entry_times import TOLERANCE_MS
from shardkv.backup.holders import GroupShards, unproven_range
from shardkv.backup.log_tail import LogTail, TailBroken, Window
from shardkv.backup.manifest import BackupError, first_error
from shardkv.backup.source import SourceLost, wall_clocks
from shardkv.raft.protocol.messages import Index
from shardkv.shardctrler.shard_map import NO_GROUP, Gid
from shardkv.wire.calls import Dialer


class NoCut(BackupError):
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
        self._cutoffs: dict[ArchivedGroup, Index] = {}  # These only grow.
        self._clock_ms: dict[ArchivedGroup, int] = {}

    async def choose(self) -> Cut:
        await self._catch_up()
        self._cutoffs = self._ends()
        time_ms = await self._choose_time()
        await self._for_each_group(lambda name: self._cut_off_at(name, time_ms))
        await self._extend_cutoffs()
        for name, tail in self._tails.items():
            tail.replay_until(self._cutoffs[name])
        level = max(tail.replay.level for tail in self._tails.values())
        self._prove_holders()
        self._prove_no_outside_handover()
        return Cut(time_ms, self._cutoffs, self._clock_ms, level)

    def _ends(self) -> dict[ArchivedGroup, Index]:
        return {name: tail.last for name, tail in self._tails.items()}

    async def _catch_up(self) -> None:
        await self._for_each_group(lambda name: self._tails[name].catch_up())

    async def _for_each_group(self, work: Callable[[ArchivedGroup], Awaitable[None]]) -> None:
        async def run(name: ArchivedGroup) -> None:
            try:
                await work(name)
            except (SourceLost, TailBroken) as error:
                raise NoCut(str(error), name.gid) from None

        try:
            async with asyncio.TaskGroup() as tasks:
                for name in self._tails:
                    tasks.create_task(run(name))
        except ExceptionGroup as failed:
            raise first_error(failed) from None

    async def _choose_time(self) -> int:
        """Choose the backup's time: the latest that a correct clock of the groups shows."""
        requests = [wall_clocks(self._dialer, tail.addresses) for tail in self._tails.values()]
        clocks = sorted(now_ms for of_group in await asyncio.gather(*requests) for now_ms in of_group)
        if not clocks:
            raise NoCut("no replica has replied with its time")
        median_ms = clocks[len(clocks) // 2]
        self._clock.set(median_ms)
        return max(now_ms for now_ms in clocks if now_ms <= median_ms + TOLERANCE_MS)

    async def _cut_off_at(self, name: ArchivedGroup, time_ms: int) -> None:
        """Read a group's log at least up to a time, and advance its cutoff to the last entry at that time."""
        tail, wall_times_ms, clock = self._tails[name], self._windows[name].wall_times_ms, self._clock
        seen = 0
        is_past = False
        while True:
            reply = await tail.read()
            for index, wall_ms in wall_times_ms[seen:]:
                if index <= self._cutoffs[name]:
                    continue
                # An entry without a timestamp, or with that of a wrong clock, is treated like the previous one.
                if clock.is_plausible(wall_ms):
                    is_past = wall_ms > time_ms
                if not is_past:
                    self._cutoffs[name] = index
            seen = len(wall_times_ms)
            now_ms = reply.now_ms if clock.is_plausible(reply.now_ms) else clock.now_ms()
            is_at_end = tail.last >= reply.applied_index
            if is_past or (is_at_end and now_ms > time_ms):
                break  # All further entries are later.
            if is_at_end:
                # This group's clock is behind another group's. Wait for it, unless it was just set back.
                behind_ms = min(time_ms + 1 - now_ms, TOLERANCE_MS)
                await asyncio.sleep(behind_ms / 1000)
        # The reply has the group's time at `now_ms`. Going back by the time since gives it at `time_ms`.
        self._clock_ms[name] = max(0, reply.clock_ms - (now_ms - time_ms))

    async def _extend_cutoffs(self) -> None:
        events = {name: window.events for name, window in self._windows.items()}
        while True:
            # Whatever the entries up to these ends depend on is committed by now, so the next reads find it.
            ends = self._ends()
            await self._catch_up()
            self._cutoffs = consistent_cut(self._cutoffs, events)
            if all(self._cutoffs[name] <= end for name, end in ends.items()):
                return

    def _prove_holders(self) -> None:
        for name, tail in self._tails.items():
            if tail.replay.has_seen_restore:
                raise NoCut("a restore is writing its shards", name.gid)
        groups = [GroupShards(name, tail.replay.ownership) for name, tail in self._tails.items()]
        reason = unproven_range(groups)
        if reason:
            raise NoCut(reason)

    def _prove_no_outside_handover(self) -> None:
        """Check that the backup has the other group of each handover in the windows, even after the cutoffs."""
        for tail in self._tails.values():
            tail.replay_until(tail.last)
        ownerships = [tail.replay.ownership for tail in self._tails.values()]
        for window in self._windows.values():
            for peer in window.handover_peers:
                if not any(ownership.is_us(peer.gid, peer.joined) for ownership in ownerships):
                    raise NoCut("it has just exchanged a shard, but is not in the backup yet", peer.gid)
