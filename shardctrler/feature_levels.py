"""Upgrades the feature level of a replicated state once every replica supports it, like etcd's cluster version.

A feature level adds something to the state. A release that does not support the level would derive a different
state from the same log, and during a rolling upgrade old and new releases apply the same log. So a level begins
with a log entry, and the leader proposes that entry only after every member has reported in its status that it
supports the level.

`machine.py` lists the controllers' levels, and `wire/kv/features.py` lists those of a group. A new group begins
with the newest. An older one rises only when a new feature is first used or an operator requests it, so that it
can be rolled back to an older release until then.

A level never falls. A replica that meets a level above its own stops with an error. Releases from before level
1 do not stop, and their state diverges from then on. All controllers of a new cluster must support its first
level, because that one is set without a poll.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from shardkv.raft.errors import RaftError
from shardkv.raft.replica import Replica, all_addresses
from shardkv.wire.calls import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.upgrades import UPGRADE_FIRST
from shardkv.wire.util.backoff import next_delay
from shardkv.wire.util.loggers import logger_with_aliases
from shardkv.wire.util.tasks import cancel_and_wait

log = logger_with_aliases(__name__, "shardkv.shardctrler.levels")

STATUS_TIMEOUT_SECONDS = 2.0  # The timeout of a status call to a replica.
MAX_BACKOFF_SECONDS = 5.0  # The maximum backoff between two polls of the replicas.
MIN_BACKOFF_SECONDS = 0.3  # The initial backoff.


class LevelUpgrader:
    """Polls the replicas and proposes an upgrade, while this replica leads and the level is below its goal."""

    def __init__(
        self,
        replica: Replica,
        dialer: Dialer,
        call: tuple[str, bytes],
        level: Callable[[], int],
        newest: int,
        entry: bytes,
        earlier: Mapping[int, bytes] | None = None,
    ) -> None:
        """`call` is the method and payload of a replica's status call. `level` returns the current level.

        `entry` is the log entry that begins the `newest` level. `earlier` has the entries that begin lower
        levels, which are used while a replica runs an earlier release, or while `goal` is lower.
        """
        self._replica, self._dialer, self._call = replica, dialer, call
        self._level, self._entries = level, {**(earlier or {}), newest: entry}
        self.goal = newest  # No upgrade goes beyond this level.
        self.is_needed = True
        self._is_blocked = False  # The last poll found a replica that is old or unreachable.
        self._task: asyncio.Task[None] | None = None

    @property
    def is_due(self) -> bool:
        return self.is_needed and self._replica.is_leader and self._level() < self.goal

    def start_if_due(self) -> None:
        """Start the upgrade if it is due. Call this whenever the replica's state may have changed."""
        if self.is_due and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._upgrade())

    def request(self) -> None:
        """Request an upgrade, because one of the goal's features is about to be used."""
        self.is_needed = True
        self.start_if_due()

    def will_upgrade_soon(self) -> bool:
        """Request an upgrade, and return whether to wait for it: no poll has ruled it out yet."""
        self.request()
        return self.is_due and not self._is_blocked

    async def find_obstacles(self, level: int) -> list[str]:
        """Poll the members once, and describe what rules out this level.

        If nothing does, propose the level's entry before the next `await`.
        """
        polled = all_addresses(self._replica)
        levels = await asyncio.gather(*map(self._supported_level, polled))
        if polled != all_addresses(self._replica):
            return ["the members are changing: try again"]
        return [
            f"the replica at {address} does not reply: start or replace it"
            if supported is None
            else f"the replica at {address} runs an older version: {UPGRADE_FIRST}"
            for address, supported in zip(polled, levels, strict=True)
            if (supported or 0) < level
        ]

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    async def _upgrade(self) -> None:
        backoff = MIN_BACKOFF_SECONDS
        while self.is_due:
            polled = all_addresses(self._replica)
            levels = [level or 0 for level in await asyncio.gather(*map(self._supported_level, polled))]
            supported = max((level for level in self._entries if level <= min(*levels, self.goal)), default=0)
            if self.is_due and supported > self._level() and polled == all_addresses(self._replica):
                try:
                    await self._replica.propose(self._entries[supported])
                    log.info("all replicas know level %d of their state, and use it from now on", supported)
                except RaftError as error:
                    log.info("left level %d to the next leader: %s", supported, error)
            # This comes after the proposal, so that callers also wait for a level below the goal.
            self._is_blocked = min(levels) < self.goal
            if self.is_due:
                await asyncio.sleep(backoff)
                backoff = next_delay(backoff, (MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS))

    async def _supported_level(self, address: str) -> int | None:
        """A replica's newest level: 0 if its release has no levels, and None if it does not reply."""
        method, payload = self._call
        status = await fetch_status(self._dialer, address, method, STATUS_TIMEOUT_SECONDS, payload)
        return status.knows_level if status else None
