"""Removes the shard boundaries that automatic balancing created for a temporary load, such as a benchmark.

The balancer cannot tell such a load from a real one, and splits shards for it. Once the keys are deleted, such
a boundary divides nothing. A boundary stays if an operator created it, if it divides a shard that the load did
not use, if a shard next to it is pinned, or if removing it would migrate more than a few keys of other users or
leave a group without a shard.

Each merge is requested as an automatic change (`pb.Act`). So it is atomic, it leaves the operators' pins and
boundaries alone, and it is rejected if someone else has changed the map meanwhile.
"""

import asyncio
from collections.abc import Callable

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shard_map import Config, Gid, Shard
from shardkv.wire.util.polling import Polls
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.overview import POLL_INTERVAL_SECONDS

# A boundary stays if removing it would migrate more keys than this.
MAX_MIGRATED_KEYS = 1000
# The balancer decides when a load report arrives, so it can still split for the last second of the load.
LAST_REPORT_SECONDS = 2.0


async def remove_boundaries(
    session: Session,
    since: int,
    is_affected: Callable[[bytes], bool],
    timeout: float,
    show: Callable[[str], None],
) -> list[bytes]:
    """Undo the automatic splits after configuration `since`, newest first. Returns the boundaries that stay.

    `is_affected` says whether a boundary lies in a shard that the load has used.
    Raises AccessDenied, AdminRefused, ControllerUnavailable, ShardKVError.
    """
    controller = session.controller
    statuses = (await session.controller_statuses(timeout)).values()
    if any(status and status.auto.mode == ON for status in statuses):
        await asyncio.sleep(LAST_REPORT_SECONDS)
    config = await controller.query(None, timeout)
    boundaries = await _automatic_boundaries(session, since, config, timeout)
    remaining = []
    for key in filter(is_affected, reversed(boundaries)):
        show("merging the shards that were split for the benchmark")
        if not await _remove(session, key, since, timeout):
            remaining.append(key)
    return remaining


async def _automatic_boundaries(session: Session, since: int, config: Config, timeout: float) -> list[bytes]:
    """Return the boundaries of `config` that the balancer created after configuration `since`, oldest first."""
    changes = await session.changes_between(since, config.num, timeout)
    splits = [change.split for change in changes if change.split is not None and change.reason]
    # Shard ids are never reused, so this excludes a boundary that an operator has recreated at that key.
    return [split.key for split in splits if split.new_shard in config.by_id]


async def _remove(session: Session, key: bytes, since: int, timeout: float) -> bool:
    """Merge the two shards at `key` once both are served. Returns False if the automatic boundary stays."""
    async for _ in Polls(timeout, POLL_INTERVAL_SECONDS[0]):
        overview = await session.overview(timeout, with_sizes=False)
        config = overview.config
        if key not in await _automatic_boundaries(session, since, config, timeout):
            return True
        lower = config.lookup_below(key)
        upper = config.lookup(key)
        if {lower.id, upper.id} & {shard.id for shard in overview.unserved()}:
            continue
        async with AsyncShardClerk(session.addresses, timeout, dialer=session.dialer) as clerk:
            gid = await _merged_owner(clerk, config, lower, upper)
        if gid is None:
            return False
        act = pb.Act(num=config.num, merge=pb.MergeShard(shard=lower.id), to=gid)
        try:
            await session.controller.change(pb.AdminRequest(act=act), timeout)
            return True
        except AdminRefused as error:
            if error.kind != RejectionCode.OUTDATED:
                return False
    return False


async def _merged_owner(clerk: AsyncShardClerk, config: Config, lower: Shard, upper: Shard) -> Gid | None:
    """Return the group that gets the merged shard, or None if the boundary should stay."""
    for shard, gid in ((upper, lower.gid), (lower, upper.gid)):
        keys = [key async for key in clerk.scan(shard.start, shard.end, MAX_MIGRATED_KEYS + 1, keys_only=True)]
        is_small = len(keys) <= MAX_MIGRATED_KEYS
        is_last_of_group = config.counts().get(shard.gid, 0) <= 1
        if is_small and not is_last_of_group:
            return gid
    return None
