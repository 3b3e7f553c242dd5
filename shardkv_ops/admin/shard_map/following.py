"""Records when the shard map changes during a run of `bench`, and when each move ends.

The clerks of the load learn of a change only if it concerns them, so the command has a long poll of its own. It
runs on the background event loop, where unreachable controllers delay neither the load nor its output.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from shardkv.client._sync.driver import background_loop
from shardkv.client.core.runtime.waiting import LoopCall
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerUnavailable
from shardkv.shardctrler.shard_map import MAX_LISTED, Shard, ShardId, describe_change
from shardkv.wire.util.text import plural
from shardkv_addons.benchmark.results import INTERVAL_SECONDS, MapEvent, SeenConfig
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.session import in_session

POLL_SECONDS = 1.0  # Each poll waits this long for a change, so a silent controller is soon replaced.
MOVE_POLL_SECONDS = 0.25  # The replicas are polled at this interval, but only while a shard moves.


@contextmanager
def following_map(configs: list[SeenConfig], events: list[MapEvent]) -> Iterator[None]:
    """Append each configuration after the last one of `configs`, and each event, until the block ends."""

    async def follow(session: Session) -> None:
        await MapFollower(session, configs, events).run()

    following = LoopCall(background_loop(), lambda: in_session(None, follow)).start()
    try:
        yield
    finally:
        following.cancel()


class MapFollower:
    """Follows the changes and their moves in separate tasks, so that a silent replica delays no change."""

    def __init__(self, session: Session, configs: list[SeenConfig], events: list[MapEvent]) -> None:
        self._session, self._configs, self._events = session, configs, events
        self._moving: dict[ShardId, int] = {}  # For each moving shard, the configuration that has moved it.

    async def run(self) -> None:
        await asyncio.gather(self._follow_changes(), self._follow_moves())

    async def _follow_changes(self) -> None:
        while True:
            try:
                changes = await self._session.controller.changes(
                    self._configs[-1].num, POLL_SECONDS, POLL_SECONDS
                )
            except AccessDenied, BadQuery, ControllerUnavailable:
                await asyncio.sleep(INTERVAL_SECONDS)
                continue
            for change in changes:
                self._configs.append(SeenConfig(time.time(), change.num))
                self._events.append(MapEvent(time.time(), describe_change(change)))
                self._moving |= {move.shard: change.num for move in change.moves if move.starts_migration}

    async def _follow_moves(self) -> None:
        with suppress(AccessDenied, BadQuery, ControllerUnavailable):
            overview = await self._session.overview(with_sizes=False, may_be_brief=True)
            # These moves began before the run. A shard is also unserved while its group has no leader.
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
            self._events.append(MapEvent(polled_at, _describe_arrivals(arrived), is_end_of_move=True))


def _describe_arrivals(shards: list[Shard]) -> str:
    listed = ", ".join(f"group {shard.gid} serves shard {shard.id}" for shard in shards[:MAX_LISTED])
    omitted = ", …" if len(shards) > MAX_LISTED else ""
    return f"{plural(len(shards), 'move ends', 'moves end')}: {listed}{omitted}"
