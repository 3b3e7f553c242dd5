"""Removes the shard boundaries that automatic balancing created for the keys of a benchmark.

The balancer cannot tell a benchmark from real load, and splits shards for it. Once the keys are deleted, such a
boundary divides nothing. A boundary stays if an operator created it, if a shard next to it is pinned, or if
removing it would migrate more than a few keys of other users or leave a group without a shard.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from shardkv.cli.map_changes import changes_between
from shardkv.cli.session import Session
from shardkv.client import AsyncShardClerk
from shardkv.observe.overview import controllers_say
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance_memory import ON
from shardkv.shardctrler.shard_map import Config, Shard

MAX_MIGRATED_KEYS = 1000
# The balancer decides when a load report arrives, so it can still split for the last second of the load.
LAST_REPORT_SECONDS = 2.0


async def remove_boundaries(
    session: Session, since: int, timeout: float, show: Callable[[str], None]
) -> list[bytes]:
    """Undo the automatic splits after configuration `since`, newest first. Returns the boundaries that stay.

    Raises AccessDenied, AdminRefused, ControllerUnavailable, ShardKVError.
    """
    controller = session.controller
    if (await _balancer_status(session)).get("mode") == ON:
        await asyncio.sleep(LAST_REPORT_SECONDS)
    config = await controller.query(None, timeout)
    changes = await changes_between(controller, since, config.num, timeout)
    boundaries = [change.split.key for change in changes if change.split is not None and change.reason]
    if not boundaries:
        return []
    pinned = set((await _balancer_status(session)).get("pinned", ()))
    remaining = []
    async with AsyncShardClerk(session.addresses, timeout, dialer=session.dialer) as clerk:
        for key in reversed(boundaries):
            show("merging the shards that were split for the benchmark")
            config = await controller.query(None, timeout)
            lower, upper = config.lookup_below(key), config.lookup(key)
            if upper.start != key:
                continue
            plan = await _plan_merge(clerk, config, lower, upper)
            if plan is None or pinned & {lower.id, upper.id}:
                remaining.append(key)
            else:
                await _merge(session, lower, *plan, timeout)
    return remaining


async def _balancer_status(session: Session) -> dict[str, Any]:
    statuses = (await controllers_say(session.dialer, session.addresses)).values()
    return next((status.get("auto", {}) for status in statuses if status and status["role"] == "leader"), {})


async def _plan_merge(
    clerk: AsyncShardClerk, config: Config, lower: Shard, upper: Shard
) -> tuple[Shard, int] | None:
    """The shard that joins its neighbour, and the neighbour's group. None if the boundary should stay."""
    for shard, gid in ((upper, lower.gid), (lower, upper.gid)):
        keys = [key async for key in clerk.scan(shard.start, shard.end, MAX_MIGRATED_KEYS + 1, keys_only=True)]
        if len(keys) <= MAX_MIGRATED_KEYS and config.counts().get(shard.gid, 0) > 1:
            return shard, gid
    return None


async def _merge(session: Session, lower: Shard, moved: Shard, gid: int, timeout: float) -> None:
    """A move and a merge both pin their shard, so the pins are removed even if a step fails."""
    controller, pinned = session.controller, moved.id
    try:
        if moved.gid != gid:
            await controller.change(pb.AdminRequest(move=pb.MoveShard(shard=moved.id, gid=gid)), timeout)
        await controller.change(pb.AdminRequest(merge=pb.MergeShard(shard=lower.id)), timeout)
        pinned = lower.id
    finally:
        await controller.admin(pb.AdminRequest(pin=pb.Pin(shard=pinned, pinned=False)), timeout)
