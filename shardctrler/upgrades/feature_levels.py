"""Upgrades the feature level of a replicated state once its replicas support it, like etcd's cluster version.

A feature level adds something to the state. A release that does not support the level would derive a different
state from the same log, and during a rolling upgrade old and new releases apply the same log. So a level begins
with a log entry, and the leader first polls the members for the levels that they support.

`machine.py` lists the controllers' levels, and `wire/kv/features.py` lists those of a group. A new group begins
with the newest. An older one rises only when a new feature is first used or an operator requests it, so that it
can be rolled back to an older release until then.

A level never rises past a member that replies with a lower one. A member that does not reply may be dead, or in
the middle of a rollback. It is skipped only if a release with that level has founded the group, no member has
ever been seen without the level (`oldest_member.py`), and a quorum replies. Until such a group has the level,
every replica keeps polling, because a rollback may also happen while it is a follower.

A level never falls. A replica that meets a level above its own stops with an error, so skipping an older member
costs that replica until it is upgraded, but no data. Releases from before level 1 do not stop, and their state
diverges from then on. All controllers of a new cluster must support the level of its first entry, because that
one is set without a poll.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from shardkv.raft.errors import RaftError
from shardkv.raft.protocol.membership import has_quorum
from shardkv.raft.replica import Replica, all_addresses
from shardkv.shardctrler.upgrades.oldest_member import OldestMember
from shardkv.wire.calls import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.upgrades import UPGRADE_FIRST
from shardkv.wire.util.backoff import next_delay
from shardkv.wire.util.tasks import cancel_and_wait

log = logging.getLogger(__name__)

STATUS_TIMEOUT_SECONDS = 2.0  # The timeout of a status call to a replica.
MAX_BACKOFF_SECONDS = 5.0  # The maximum backoff between two polls of the replicas.
MIN_BACKOFF_SECONDS = 0.3  # The initial backoff.
WATCH_SECONDS = 1.0  # The maximum backoff while watching for a rollback, so that a brief one is seen too.

# The newest level that each member supports, by its address. It is None for a member that does not reply.
Poll = Mapping[str, int | None]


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
        self.is_goal_known = True  # Until it is, a due upgrade waits.
        self.is_needed = True  # While this is false, the level does not rise until `request` is called.
        self.founder_level = 0  # The release that founded the group is known to support this level.
        # Members may still be starting for the first time, so the level does not rise past them by itself.
        self.awaits_members = False
        self.oldest_member = OldestMember(replica.directory, newest)
        # This runs before an upgrade, because a poll may reveal an older member, and so lower the goal.
        self.on_polled: Callable[[], None] = lambda: None
        self._last_poll: Poll = {}
        self._task: asyncio.Task[None] | None = None

    @property
    def is_due(self) -> bool:
        return self.is_needed and self._replica.is_leader and self._level() < self.goal

    @property
    def is_imminent(self) -> bool:
        """Whether an upgrade is due, and no poll has ruled it out yet."""
        return self.is_due and not self.last_obstacles(self.goal)

    @property
    def assumed_level(self) -> int:
        """The level that a member is assumed to support if it does not reply."""
        return min(self.founder_level, self.oldest_member.level)

    @property
    def _should_poll(self) -> bool:
        is_watching = self._level() < self.assumed_level and not self._replica.is_stopped
        return self.is_due or is_watching

    def start_if_due(self) -> None:
        """Start polling if that is due. Call this whenever the replica's state may have changed."""
        if self._should_poll and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._keep_polling())

    def request(self) -> None:
        """Request an upgrade, because one of the goal's features is about to be used."""
        self.is_needed = True
        self.start_if_due()

    def will_upgrade_soon(self) -> bool:
        """Request an upgrade, and return whether to wait for it."""
        self.request()
        return self.is_imminent

    def last_obstacles(self, level: int) -> list[str]:
        """Describe what ruled out this level in the last poll of a due upgrade."""
        return self._automatic_obstacles(self._last_poll, level)

    async def find_obstacles(self, level: int) -> list[str]:
        """Poll the members once, and describe what rules out this level.

        If nothing does, propose the level's entry before the next `await`.
        """
        poll = await self.poll()
        return self.obstacles(poll, level, may_skip=level <= self.assumed_level)

    async def poll(self) -> Poll:
        """Poll the current members. If they change meanwhile, poll the new ones."""
        while True:
            polled = all_addresses(self._replica)
            levels = await asyncio.gather(*map(self._supported_level, polled))
            if polled == all_addresses(self._replica):
                return dict(zip(polled, levels, strict=True))

    def obstacles(self, poll: Poll, level: int, may_skip: bool) -> list[str]:
        """Describe the members that rule out this level. With `may_skip`, a minority may be absent."""
        skips_absent = may_skip and self._has_quorum(poll)
        found = []
        for address, supported in poll.items():
            if supported is None and not skips_absent:
                found.append(f"the replica at {address} does not reply: start or replace it")
            elif supported is not None and supported < level:
                found.append(f"the replica at {address} runs an older version: {UPGRADE_FIRST}")
        return found

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    async def _keep_polling(self) -> None:
        backoff = MIN_BACKOFF_SECONDS
        while self._should_poll:
            poll = await self.poll()
            self.on_polled()
            if self.is_due:
                await self._upgrade(poll)
                # This comes after the proposal, so that callers also wait for a level below the goal.
                self._last_poll = poll
            if self._should_poll:
                await asyncio.sleep(backoff)
                longest = WATCH_SECONDS if self._level() < self.assumed_level else MAX_BACKOFF_SECONDS
                backoff = next_delay(backoff, (MIN_BACKOFF_SECONDS, longest))

    async def _upgrade(self, poll: Poll) -> None:
        """Propose the highest level that the poll allows, if there is one."""
        wanted = [level for level in self._entries if self._level() < level <= self.goal]
        allowed = [level for level in wanted if not self._automatic_obstacles(poll, level)]
        if not allowed or not self.is_goal_known:
            return
        try:
            await self._replica.propose(self._entries[max(allowed)])
            log.info("the replicas use level %d of their state from now on", max(allowed))
        except RaftError as error:
            log.info("left level %d to the next leader: %s", max(allowed), error)

    def _automatic_obstacles(self, poll: Poll, level: int) -> list[str]:
        return self.obstacles(poll, level, may_skip=level <= self.assumed_level and not self.awaits_members)

    def _has_quorum(self, poll: Poll) -> bool:
        """Whether a quorum has replied. It keeps the group running if all others turn out to be older."""
        members = self._replica.members.everyone()
        has_replied = {int(node): poll.get(address) is not None for node, address in members}
        return has_quorum(self._replica.membership, has_replied)

    async def _supported_level(self, address: str) -> int | None:
        """A replica's newest level: 0 if its release has no levels, and None if it does not reply."""
        method, payload = self._call
        status = await fetch_status(self._dialer, address, method, STATUS_TIMEOUT_SECONDS, payload)
        if status is None:
            return None
        await self.oldest_member.record(status.knows_level)
        if status.oldest_member_level is not None:
            await self.oldest_member.record(status.oldest_member_level)
        return status.knows_level
