"""Converts the shard map to protobuf and back."""

from __future__ import annotations

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.shard_map import Change, Config, Group, Merge, Move, Retention, Shard, Split


def group_to_pb(group: Group) -> pb.Group:
    return pb.Group(gid=group.gid, addresses=group.addresses, joined=group.joined)


def group_from_pb(group: pb.Group) -> Group:
    return Group(group.gid, tuple(group.addresses), group.joined)


def shard_to_pb(shard: Shard) -> pb.Shard:
    return pb.Shard(
        id=shard.id,
        start=shard.start,
        end=shard.end,
        gid=shard.gid,
        epoch=shard.epoch,
        holder=shard.holder,
    )


def shard_from_pb(shard: pb.Shard) -> Shard:
    return Shard(shard.id, shard.start, shard.end, shard.gid, shard.epoch, shard.holder)


def retention_to_pb(rule: Retention | None) -> pb.Retention | None:
    if rule is None:
        return None
    return pb.Retention(prefixes=rule.prefixes, minutes=rule.minutes, max_bytes=rule.max_bytes)


def retention_in(message: pb.Config | pb.Change | pb.Holdings) -> Retention | None:
    rule = message.retention
    return (
        Retention(tuple(rule.prefixes), rule.minutes, rule.max_bytes) if message.HasField("retention") else None
    )


def config_to_pb(config: Config, without_shards: bool = False) -> pb.Config:
    message = pb.Config(
        num=config.num,
        shards=[] if without_shards else [shard_to_pb(shard) for shard in config.shards()],
        retention=retention_to_pb(config.retention),
    )
    for gid in sorted(config.groups):
        group = group_to_pb(config.groups[gid])
        group.incarnation = config.claims.get(gid, 0)
        message.groups.append(group)
    return message


def config_from_pb(message: pb.Config) -> Config:
    config = Config.of(
        message.num,
        [shard_from_pb(shard) for shard in message.shards],
        [group_from_pb(group) for group in message.groups],
    )
    config.claims = _claims_in(message)
    config.retention = retention_in(message)
    return config


def groups_from_pb(message: pb.Config) -> Config:
    """Like `config_from_pb`, but with only the number, the groups and their claims."""
    groups = {group.gid: group_from_pb(group) for group in message.groups}
    return Config(message.num, groups, claims=_claims_in(message))


def _claims_in(message: pb.Config) -> dict[int, int]:
    return {group.gid: group.incarnation for group in message.groups if group.incarnation}


def change_to_pb(change: Change) -> pb.Change:
    message = pb.Change(
        num=change.num,
        joined=[group_to_pb(group) for group in change.joined],
        left=change.left,
        initial=[shard_to_pb(shard) for shard in change.initial],
        readdressed=[group_to_pb(group) for group in change.readdressed],
        reason=change.reason,
        retention=retention_to_pb(change.retention),
    )
    for move in change.moves:
        message.moves.add(
            shard=move.shard,
            to=move.target.gid if move.target else 0,
            start=move.start,
            end=move.end,
            source=group_to_pb(move.source) if move.source else None,
            target=group_to_pb(move.target) if move.target else None,
        )
    if change.split is not None:
        split = change.split
        message.split.CopyFrom(
            pb.Split(shard=split.shard, key=split.key, new_shard=split.new_shard, holder=split.holder)
        )
    if change.merge is not None:
        merge = change.merge
        message.merge.CopyFrom(pb.Merge(shard=merge.shard, right=merge.right, holder=merge.holder))
    return message


def change_from_pb(message: pb.Change) -> Change:
    split = message.split
    merge = message.merge
    # Groups are interned, because a change may move thousands of shards between a few of them.
    groups: dict[tuple[int, int], Group] = {}

    def group(of: pb.Group) -> Group:
        key = of.gid, of.joined
        return groups.get(key) or groups.setdefault(key, group_from_pb(of))

    return Change(
        num=message.num,
        joined=tuple(group_from_pb(group) for group in message.joined),
        left=tuple(message.left),
        moves=tuple(
            Move(
                move.shard,
                move.start,
                move.end,
                group(move.source) if move.HasField("source") else None,
                group(move.target) if move.HasField("target") else None,
            )
            for move in message.moves
        ),
        split=Split(split.shard, split.key, split.new_shard, split.holder)
        if message.HasField("split")
        else None,
        merge=Merge(merge.shard, merge.right, merge.holder) if message.HasField("merge") else None,
        initial=tuple(shard_from_pb(shard) for shard in message.initial),
        readdressed=tuple(group_from_pb(group) for group in message.readdressed),
        reason=message.reason,
        retention=retention_in(message),
    )
