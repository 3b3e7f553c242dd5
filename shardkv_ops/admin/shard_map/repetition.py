"""Decides whether the map already has the state that a change requests, so that a command can be repeated.

The controllers reject a repeated change with the same code as a mistaken one, such as the leave of a group that
never existed. So only the map and its history tell the two apart. The shards may still be on their way.
"""

from collections.abc import Collection, Sequence

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv_ops.admin.session import Session

HISTORY_PAGE = 1000  # The search for a merge holds this many changes at a time.


async def is_repetition(
    session: Session, request: pb.AdminRequest, rejection: AdminRefused, timeout: float
) -> bool:
    """Whether the request was rejected only because its change is made. Raises ControllerUnavailable."""
    match request.WhichOneof("op"), rejection.kind:
        case "join", RejectionCode.DUPLICATE_GROUP:
            return await _have_joined(session, request.join.groups, timeout)
        case "leave", RejectionCode.UNKNOWN_GROUP:
            return await _have_left(session, request.leave.gids, timeout)
        case "move", RejectionCode.ALREADY_THERE:
            overview = await session.overview(timeout, with_sizes=False)
            return not overview.has_lost_disks(request.move.gid)
        case "split", RejectionCode.KEY_OUTSIDE_SHARD:
            return _is_split(await session.controller.query(None, timeout), request.split)
        case "merge", RejectionCode.UNKNOWN_SHARD if request.merge.right:
            return await _were_merged(session, request.merge, timeout)
    return False


async def are_declared_lost(session: Session, gids: Collection[Gid], timeout: float) -> bool:
    """Whether `leave --data-is-lost` has removed all of these groups. Raises ControllerUnavailable."""
    joins = [join for join in await session.controller.joins(timeout) if join.gid in gids]
    return {join.gid for join in joins} == set(gids) and all(join.lost for join in joins)


async def _have_joined(session: Session, groups: Sequence[pb.Group], timeout: float) -> bool:
    """A group with other addresses, or on other disks, is not the one that has joined."""
    overview = await session.overview(timeout, with_sizes=False)
    addresses = {gid: set(group.addresses) for gid, group in overview.config.groups.items()}
    return all(
        addresses.get(group.gid) == set(group.addresses) and not overview.has_lost_disks(group.gid)
        for group in groups
    )


async def _have_left(session: Session, gids: Collection[Gid], timeout: float) -> bool:
    ever_joined = {join.gid for join in await session.controller.joins(timeout)}
    config = await session.controller.query_groups(timeout)
    return set(gids) <= ever_joined - config.groups.keys()


def _is_split(config: Config, split: pb.SplitShard) -> bool:
    """Later splits may have shortened the shard, but its start never changes."""
    shard = config.by_id.get(split.shard)
    is_boundary = config.lookup(split.key).start == split.key
    return shard is not None and shard.start <= split.key and is_boundary


async def _were_merged(session: Session, merge: pb.MergeShard, timeout: float) -> bool:
    """Search the history from its end. No id is used again, so a shard is merged away only once."""
    config = await session.controller.query_groups(timeout)
    for last in range(config.num, 0, -HISTORY_PAGE):
        for change in await session.changes_between(max(0, last - HISTORY_PAGE), last, timeout):
            if change.merge is not None and change.merge.right == merge.right:
                return bool(change.merge.shard == merge.shard)
    return False
