"""Raises the feature level of a replicated state once its replicas support it, like etcd's cluster version.

A feature level adds something to the state. A release that does not support the level would derive a different
state from the same log, and during a rolling upgrade old and new releases apply the same log. So a level begins
with a log entry, and the leader first polls the members for the levels that they support. `machine.py` lists
the controllers' levels, and `wire/kv/features.py` lists those of a group.

The *minimum level* is the newest level of the previous release, so rising to it rules out no supported
rollback. A leader below it rises by itself, and rejects changes until then. Only the state machines still know
lower levels, because they replay old entries. The controllers decide for the whole cluster when to go higher.

A level never rises past a member that replies with a lower one. A member that does not reply may be dead, or in
the middle of a rollback. So it is skipped only for a level to which the cluster is committed anyway, and only
if a quorum replies.

A level never falls. A replica that meets a level above its own stops with an error, so skipping an older member
costs that replica until it is upgraded, but no data. Only 0.2 does not stop, and its state diverges.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from shardkv.raft import Busy, RaftError, Replica, has_quorum
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import supported_level
from shardkv.wire.upgrades import UPGRADE_FIRST
from shardkv.wire.util.backoff import next_delay
from shardkv.wire.util.tasks import cancel_and_wait

log = logging.getLogger(__name__)

BACKOFF_SECONDS = (0.1, 1.0)  # The first and the longest delay between two polls. Writes may wait for them.
RETRY_SECONDS = 0.1  # The retry-after of a call that is rejected below the minimum level.


class LevelUpgrader:
    """Raises the feature level of one Raft group, while this replica leads it."""

    def __init__(
        self,
        replica: Replica,
        dialer: Dialer,
        gid: int,
        min_level: int,
        level: Callable[[], int],
        propose: Callable[[int], Awaitable[object]],
        prepare: Callable[[int], Awaitable[list[str]]] | None = None,
    ) -> None:
        """`gid` is 0 for the controllers. `level` returns the applied level, and `propose` commits a higher.

        `prepare` runs before the poll for a rise, and describes what else rules out that level.
        """
        self._replica, self._dialer, self._gid = replica, dialer, gid
        self._level, self._propose, self._prepare = level, propose, prepare
        self.min_level = min_level
        self._goal = min_level
        self._obstacles: list[str] = []  # What has ruled out the goal in the last poll.
        self._task: asyncio.Task[None] | None = None

    def is_below_min_level(self) -> bool:
        """Whether this replica leads, and must reject changes. A follower redirects them instead."""
        return self._level() < self.min_level and self._replica.is_leader

    def min_level_obstacles(self) -> list[str]:
        """Describe the members that keep this leader below the minimum level."""
        return self._obstacles if self.is_below_min_level() else []

    def check_min_level(self) -> None:
        """Raise Busy if this replica leads below the minimum level."""
        if self.is_below_min_level():
            # After a restart, an entry that it has yet to apply may already have raised the level.
            if not self._replica.is_current_leader():
                raise Busy.after("the new leader must first commit and apply its log", RETRY_SECONDS)
            reason = f"the replicas must first rise from feature level {self._level()} to {self.min_level}"
            raise Busy.after("; ".join([reason, *self._obstacles]), RETRY_SECONDS)

    def start_if_due(self, goal: int = 0) -> None:
        """Keep polling until the level is the minimum, or a higher `goal`, for which every member must reply.

        Call this whenever the replica's state may have changed.
        """
        self._goal = max(goal, self.min_level)
        if self._is_due() and (self._task is None or self._task.done()):
            self._task = asyncio.get_running_loop().create_task(self._keep_trying())

    async def rise(self, level: int, may_skip: bool = False) -> list[str]:
        """Raise the level to at least `level`, or describe the members that rule that out. Raises RaftError.

        With `may_skip`, a minority need not reply.
        """
        await self._replica.read_barrier()  # A new leader may not have applied an earlier rise yet.
        self._replica.check_leader()
        if self._level() >= level:
            return []
        obstacles = await self._prepare(level) if self._prepare else []
        obstacles = obstacles or await self.find_obstacles(level, may_skip)
        if not obstacles and self._level() < level:
            await self._propose(level)
            log.info("the replicas use level %d of their state from now on", level)
        return obstacles

    async def on_request(self, payload: bytes) -> bytes:
        """Raise the level to the number in `payload`, unless it is that high. Reply with the former level."""
        level = int(payload)
        await self._replica.read_barrier()
        former = self._level()
        if obstacles := await self.rise(level):
            return reject(Code.BAD_REQUEST, "; ".join(obstacles))
        return ok_reply(b"%d" % former)

    async def stop(self) -> None:
        await cancel_and_wait(self._task)

    def _is_due(self) -> bool:
        return self._level() < self._goal and self._replica.is_leader

    async def _keep_trying(self) -> None:
        backoff = BACKOFF_SECONDS[0]
        while self._is_due():
            level = self.min_level if self.is_below_min_level() else self._goal
            try:
                self._obstacles = await self.rise(level, may_skip=level == self.min_level)
            except RaftError as error:
                log.debug("cannot rise to level %d now: %s", level, error)
            if self._level() < level:
                await asyncio.sleep(backoff)
                backoff = next_delay(backoff, BACKOFF_SECONDS)
        self._obstacles = []

    async def find_obstacles(self, level: int, may_skip: bool) -> list[str]:
        """Poll the members, and describe those that rule out this level."""
        poll = await self._poll()
        members = self._replica.members.everyone()
        has_replied = {int(node): poll.get(address) is not None for node, address in members}
        # A quorum keeps the group running if all others turn out to be older.
        skips_silent = may_skip and has_quorum(self._replica.membership, has_replied)
        found = []
        for address, supported in poll.items():
            if supported is None and not skips_silent:
                found.append(f"the replica at {address} does not reply: start or replace it")
            elif supported is not None and supported < level:
                found.append(f"the replica at {address} runs an older version: {UPGRADE_FIRST}")
        return found

    async def _poll(self) -> dict[str, int | None]:
        """The newest level of each member by its address, or None if it does not reply."""
        while True:
            polled = self._replica.all_addresses()
            levels = await asyncio.gather(*(supported_level(self._dialer, self._gid, at) for at in polled))
            if polled == self._replica.all_addresses():  # Otherwise the members have changed meanwhile.
                return dict(zip(polled, levels, strict=True))
