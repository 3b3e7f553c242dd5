"""Describes each change of the shard map as it happens, and the end of each move."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerUnavailable
from shardkv.shardctrler.shard_map import MAX_LISTED, Shard, ShardId, describe_change
from shardkv.wire.util.text import plural
from shardkv_ops.admin.session import Session

POLL_SECONDS = 1.0  # Each poll waits this long for a change, so a silent controller is soon replaced.
RETRY_SECONDS = 0.5  # The delay after a poll that has failed.
MOVE_POLL_SECONDS = 0.25  # The replicas are polled at this interval, but only while a shard moves.


class MapFollower:
    """Follows the changes and their moves in separate tasks, so that a silent replica delays no change."""

    def __init__(
        self,
        session: Session,
        since: int,
        on_change: Callable[[int, str], None],
        on_moves_ended: Callable[[float, str], None],
    ) -> None:
        """`Administration.follow` explains the arguments."""
        self._session, self._num = session, since
        self._on_change, self._on_moves_ended = on_change, on_moves_ended
        self._moving: dict[ShardId, int] = {}  # For each moving shard, the configuration that has moved it.

    async def run(self) -> None:
        await asyncio.gather(self._follow_changes(), self._follow_moves())

    async def _follow_changes(self) -> None:
        while True:
            try:
                changes = await self._session.controller.changes(self._num, POLL_SECONDS, POLL_SECONDS)
            except AccessDenied, BadQuery, ControllerUnavailable:
                await asyncio.sleep(RETRY_SECONDS)
                continue
            for change in changes:
                self._num = change.num
                self._on_change(change.num, describe_change(change))
                self._moving |= {move.shard: change.num for move in change.moves if move.starts_migration}

    async def _follow_moves(self) -> None:
        with suppress(AccessDenied, BadQuery, ControllerUnavailable):
            overview = await self._session.overview(with_sizes=False, may_be_brief=True)
            # These moves were under way already. A shard is also unserved while its group has no leader.
            earlier = [shard.id for shard in overview.unserved() if overview.leader(shard.gid) is not None]
            self._moving = dict.fromkeys(earlier, overview.config.num) | self._moving
        while True:
            await asyncio.sleep(MOVE_POLL_SECONDS)
            if self._moving:
                with suppress(AccessDenied, BadQuery, ControllerUnavailable):
                    await self._record_ended_moves()

    async def _record_ended_moves(self) -> None:
        polled_at = time.time()  # Most replicas reply at once, even if the overview waits for a silent one.
        overview = await self._session.overview(with_sizes=False, may_be_brief=True)
        config, unserved = overview.config, {shard.id for shard in overview.unserved()}
        ended = [shard for shard, num in self._moving.items() if num <= config.num and shard not in unserved]
        for shard in ended:
            del self._moving[shard]
        # A shard that is no longer in the map has been merged into another one.
        if arrived := [config.by_id[shard] for shard in ended if shard in config.by_id]:
            self._on_moves_ended(polled_at, _describe_arrivals(arrived))


def _describe_arrivals(shards: list[Shard]) -> str:
    listed = ", ".join(f"group {shard.gid} serves shard {shard.id}" for shard in shards[:MAX_LISTED])
    omitted = ", …" if len(shards) > MAX_LISTED else ""
    return f"{plural(len(shards), 'move ends', 'moves end')}: {listed}{omitted}"
