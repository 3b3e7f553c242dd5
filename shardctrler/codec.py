"""Converts the shard map to protobuf and back."""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import chain

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.shard_map import (
    Change,
    Config,
    Gid,
    Group,
    Merge,
    Move,
    Retention,
    Shard,
    ShardId,
    Split,
    VoidedChain,
)
from shardkv.wire.util.proto_fields import pack_field
from shardkv.wire.util.steps import ITEMS_PER_STEP, Steps, map_batches, run_at_once

MOVES_PER_STEP = 200  # Converting this many moves takes one or two milliseconds.


def group_to_pb(group: Group) -> pb.Group:
    return pb.Group(gid=group.gid, addresses=group.addresses, joined=group.joined)


def group_from_pb(group: pb.Group) -> Group:
    # A slice of a repeated field is much faster than an iteration, which ends with an IndexError.
    return Group(group.gid, tuple(group.addresses[:]), group.joined)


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


class ShardEncoder:
    """Encodes the shards of successive versions of a map. Only those that have changed are encoded again."""

    def __init__(self) -> None:
        # A dictionary of pairs would double the objects that the garbage collector must visit.
        self._shards: dict[ShardId, Shard] = {}
        self._fields: dict[ShardId, bytes] = {}

    def encode(self, shards: Sequence[Shard]) -> Steps[list[bytes]]:
        """The field `shards` of a `pb.Config`, in parts. Several encodings may be in progress at once."""
        if len(self._shards) > 2 * len(shards):  # Most entries belong to shards that were merged away.
            self._shards.clear()
            self._fields.clear()
        return map_batches(self._encode_batch, shards)

    def _encode_batch(self, shards: Sequence[Shard]) -> bytes:
        for shard in shards:
            if self._shards.get(shard.id) is not shard:
                encoded = shard_to_pb(shard).SerializeToString()
                self._shards[shard.id] = shard
                self._fields[shard.id] = pack_field(pb.Config.SHARDS_FIELD_NUMBER, encoded)
        return b"".join([self._fields[shard.id] for shard in shards])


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
        group.incarnation = config.incarnations.get(gid, 0)
        message.groups.append(group)
    return message


def decode_config(message: pb.Config) -> Steps[Config]:
    shards: list[Shard] = []
    yield from map_batches(lambda batch: shards.extend(map(shard_from_pb, batch)), message.shards)
    config = Config(message.num, {group.gid: group_from_pb(group) for group in message.groups})
    config.replace_shards(shards)
    if len(shards) > ITEMS_PER_STEP:
        yield  # Indexing the shards and checking them are the two longest steps.
    config.check()
    config.incarnations = _incarnations_in(message)
    config.retention = retention_in(message)
    return config


def groups_from_pb(message: pb.Config) -> Config:
    """Like `decode_config`, but at once, and without the shards."""
    groups = {group.gid: group_from_pb(group) for group in message.groups}
    return Config(message.num, groups, incarnations=_incarnations_in(message), retention=retention_in(message))


def _incarnations_in(message: pb.Config) -> dict[int, int]:
    return {group.gid: group.incarnation for group in message.groups if group.incarnation}


def change_to_pb(change: Change) -> pb.Change:
    return run_at_once(encode_change(change))


def encode_change(change: Change) -> Steps[pb.Change]:
    """Like `change_to_pb`, but in steps."""
    message = pb.Change(
        num=change.num,
        joined=[group_to_pb(group) for group in change.joined],
        left=change.left,
        initial=[shard_to_pb(shard) for shard in change.initial],
        readdressed=[group_to_pb(group) for group in change.readdressed],
        reason=change.reason,
        retention=retention_to_pb(change.retention),
        voided=[pb.VoidedChain(shard=each.shard, epoch=each.epoch) for each in change.voided],
        reassigned=change.reassigned,
    )
    yield from map_batches(partial(_add_moves, message), change.moves, MOVES_PER_STEP)
    if change.split is not None:
        split = change.split
        message.split.CopyFrom(
            pb.Split(shard=split.shard, key=split.key, new_shard=split.new_shard, holder=split.holder)
        )
    if change.merge is not None:
        merge = change.merge
        message.merge.CopyFrom(pb.Merge(shard=merge.shard, right=merge.right, holder=merge.holder))
    return message


def _add_moves(message: pb.Change, moves: Sequence[Move]) -> None:
    """Thousands of moves may share a few routes, so the groups of each route are converted only once."""
    routes: dict[tuple[int, int], bytes] = {}
    for move in moves:
        source, target = move.source, move.target
        route = id(source), id(target)  # Hashing a group would hash all of its addresses.
        if route not in routes:
            routes[route] = pb.Move(
                to=target.gid if target else 0,
                source=group_to_pb(source) if source else None,
                target=group_to_pb(target) if target else None,
            ).SerializeToString()
        message.moves.add(shard=move.shard, start=move.start, end=move.end).MergeFromString(routes[route])


def placement_to_pb(placement: Mapping[ShardId, Gid]) -> pb.Placement:
    return pb.Placement(shards=placement.keys(), gids=placement.values())


def placement_in(request: pb.AdminRequest) -> dict[ShardId, Gid] | None:
    if not request.HasField("placement"):
        return None
    return dict(zip(request.placement.shards, request.placement.gids, strict=False))


def _split_from_pb(split: pb.Split) -> Split:
    return Split(split.shard, split.key, split.new_shard, split.holder)


def _merge_from_pb(merge: pb.Merge) -> Merge:
    return Merge(merge.shard, merge.right, merge.holder)


def moves_from_pb(moves: Sequence[pb.Move]) -> list[Move]:
    # Groups are interned, because a change may move thousands of shards between a few of them.
    groups: dict[tuple[int, int], Group] = {}

    def group(of: pb.Group) -> Group:
        key = of.gid, of.joined
        return groups.get(key) or groups.setdefault(key, group_from_pb(of))

    return [
        Move(
            move.shard,
            move.start,
            move.end,
            group(move.source) if move.HasField("source") else None,
            group(move.target) if move.HasField("target") else None,
        )
        for move in moves
    ]


def change_from_pb(message: pb.Change) -> Change:
    return _change_with(moves_from_pb(message.moves[:]), message)


def decode_change(message: pb.Change) -> Steps[Change]:
    """Like `change_from_pb`, but in steps."""
    batches = yield from map_batches(moves_from_pb, message.moves, MOVES_PER_STEP)
    return _change_with(chain.from_iterable(batches), message)


def change_for_group(message: pb.Change, gid: Gid, known_shards: Iterable[ShardId]) -> Change:
    """Like `change_from_pb`, but it may omit the moves of shards that do not concern the group."""
    is_redistribution = not (message.initial or message.HasField("split") or message.HasField("merge"))
    if not is_redistribution or len(message.moves) <= MOVES_PER_STEP:
        return change_from_pb(message)
    moves = message.moves
    shards = {move.shard for move in moves if gid in (move.source.gid, move.target.gid)}
    shards.update(known_shards)
    return _change_with(moves_from_pb([move for move in moves if move.shard in shards]), message)


def _change_with(moves: Iterable[Move], message: pb.Change) -> Change:
    return Change(
        num=message.num,
        joined=tuple(map(group_from_pb, message.joined[:])),
        left=tuple(message.left[:]),
        moves=tuple(moves),
        split=_split_from_pb(message.split) if message.HasField("split") else None,
        merge=_merge_from_pb(message.merge) if message.HasField("merge") else None,
        initial=tuple(map(shard_from_pb, message.initial[:])),
        readdressed=tuple(map(group_from_pb, message.readdressed[:])),
        reason=message.reason,
        retention=retention_in(message),
        voided=tuple(VoidedChain(each.shard, each.epoch) for each in message.voided[:]),
        reassigned=tuple(message.reassigned[:]),
    )
