"""Finds out what `admin join`, `leave` or `rebalance` would do, without changing anything.

The controllers plan the request itself (`shardctrler/_draft.py`). If a group would get no shard, the splits
are then chosen as by the real command (`spread.py`), on a copy of the map.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field

from shardkv.admin.errors import Failed
from shardkv.admin.session import Session
from shardkv.admin.spread import Show, SplitCandidate, split_largest
from shardkv.observe.collecting.overview import POLL_INTERVAL_SECONDS
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, BadQuery
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.shard_map import Change, Config, Shard, ShardId


@dataclass(frozen=True)
class Size:
    """The size of some keys and their values. If it `is_partial`, only a lower bound is known."""

    bytes: int = 0
    keys: int = 0
    is_partial: bool = False

    @staticmethod
    def total(sizes: Iterable[Size]) -> Size:
        parts = list(sizes)
        is_partial = any(part.is_partial for part in parts)
        return Size(sum(part.bytes for part in parts), sum(part.keys for part in parts), is_partial)

    def halves(self) -> tuple[Size, Size]:
        """The sizes below and above the median key, if all keys are equally large."""
        lower_keys = self.keys // 2
        lower_bytes = self.bytes * lower_keys // max(self.keys, 1)
        lower = Size(lower_bytes, lower_keys, self.is_partial)
        return lower, Size(self.bytes - lower_bytes, self.keys - lower_keys, self.is_partial)


@dataclass
class Preview:
    """The changes that a command would make. Call `plan_request`, and then `complete`."""

    session: Session
    changes: list[Change] = field(default_factory=list)
    # The map and the sizes of its shards, before and after the changes.
    before: Config = field(default_factory=Config)
    after: Config = field(default_factory=Config)
    sizes_before: dict[ShardId, Size] = field(default_factory=dict)
    sizes_after: dict[ShardId, Size] = field(default_factory=dict)
    # The size of each move, by configuration and shard. A later split changes the size of that shard.
    move_sizes: dict[tuple[int, ShardId], Size] = field(default_factory=dict)
    _plan: pb.PreviewReply | None = None

    async def plan_request(self, request: pb.AdminRequest, timeout: float) -> tuple[int, str]:
        """Take the place of `ControllerClient.change`, with the same result and errors."""
        try:
            self._plan = plan = await self.session.controller.preview(request, timeout)
        except BadQuery as error:
            raise Failed(
                f"--dry-run needs controllers of version 0.17 or later, and nothing was changed ({error})"
            ) from None
        if plan.reply.refusal:
            raise AdminRefused(plan.reply.refusal, plan.reply.message, plan.reply.num)
        return plan.reply.num, plan.reply.message

    async def complete(self, may_split: bool, timeout: float, show: Show) -> None:
        """Measure the shards, and add the splits and moves that give every group a shard if `may_split`."""
        plan = self._plan or await self._plan_nothing(timeout)
        self.before = await self.session.controller.query(plan.base_num, timeout)
        self.sizes_before = await _measure(self.session, self.before, timeout, show)
        self.after, self.sizes_after = self.before.copy(), self.sizes_before.copy()
        for change in plan.changes:
            self._apply(change_from_pb(change))
        if may_split and len(self.after.by_id) < len(self.after.groups):
            await self._spread(plan.next_shard, timeout, show)

    async def _plan_nothing(self, timeout: float) -> pb.PreviewReply:
        """The plan of a command whose change the map has already. It may still have shards to split."""
        await self.plan_request(pb.AdminRequest(rebalance=pb.Rebalance()), timeout)
        assert self._plan is not None
        return pb.PreviewReply(base_num=self._plan.base_num, next_shard=self._plan.next_shard)

    def _apply(self, change: Change) -> None:
        self.after.apply(change)
        self.changes.append(change)
        if split := change.split:
            lower, upper = self.sizes_after[split.shard].halves()
            self.sizes_after |= {split.shard: lower, split.new_shard: upper}
        self.move_sizes |= {(change.num, move.shard): self.sizes_after[move.shard] for move in change.moves}

    async def _spread(self, next_shard: ShardId, timeout: float, show: Show) -> None:
        async def split(shard: Shard, key: bytes) -> Config:
            split_count = len(self.after.by_id) - len(self.before.by_id)
            self._apply(planner.split(self.after, shard.id, key, next_shard + split_count))
            return self.after

        sizes = self.sizes_after
        candidates = [
            SplitCandidate(each, sizes[each.id].bytes, sizes[each.id].keys) for each in self.after.shards()
        ]
        has_groups = bool(self.before.groups)
        await split_largest(self.session, self.after, candidates, split, timeout, show, can_read=has_groups)
        self._apply(planner.rebalance(self.after))


async def _measure(session: Session, config: Config, timeout: float, show: Show) -> dict[ShardId, Size]:
    """The size of each shard. The wait for the groups' measurements is limited to half of `timeout`."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout / 2
    while True:
        overview = await session.overview(timeout)
        served = {shard: status for _, shard, status in overview.all_shards() if status.is_served}
        if clock() >= deadline or not any(status.is_size_partial for status in served.values()):
            break
        show("waiting for the sizes of the shards")
        await asyncio.sleep(POLL_INTERVAL_SECONDS[0])
    sizes = {}
    for shard in config.shards():
        status = served.get(shard.id)
        if status is None or status.span not in (None, (shard.start, shard.end)):
            sizes[shard.id] = Size(is_partial=bool(shard.holder))  # Without a holder, it has never had data.
        else:
            sizes[shard.id] = Size(status.bytes, status.keys, status.is_size_partial)
    return sizes
