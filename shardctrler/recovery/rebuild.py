"""Disaster recovery of the shard map: rebuilds a map that the controllers have lost from the groups. Pure.

Every group stores what it owns, so nothing has to be guessed. Its *holdings* are the shards that the map gave
it, and its unfinished migrations (`shardkv/server/holdings.py`). A group that has learned more configurations
than another may report migrations that the other has yet to learn. So each unfinished migration becomes a
change with its old number, and continues where it was. Clients also use that change to find the source, which
serves the shard meanwhile.

The last of the new changes has a number that no group or client can have seen. It lists all shards, so that
clients with any older map can follow, and every group joins again in it. If the old controllers come back,
their history lacks these joins, so no group can follow it (`foreign_groups.py`).

There are two limitations. A split that no group had learned is gone, which loses no data. If a group has not
learned of a split, and another group was to get the new shard, both claim its keys. The plan is then rejected
until the first group has been started and has learned more, or is left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import change_to_pb, group_from_pb, retention_in, shard_from_pb
from shardkv.shardctrler.machine import ANY_INCARNATION
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import Change, Gid, Group, Move, Shard, ShardId, quote_key
from shardkv.wire.util.key_text import range_arguments
from shardkv.wire.util.text import plural

# The rebuilt map skips this many configuration numbers, which a client may have seen although no group has.
SKIPPED_CONFIGS = 100


@dataclass(frozen=True, slots=True)
class PendingMigration:
    """An unfinished migration, as one of its groups reports it."""

    epoch: int
    move: Move
    closed: bool = False  # The source has stopped serving, so the target may have newer data.
    foreign_change: int = 0  # See `pb.HandOver`.

    @classmethod
    def of(cls, message: pb.HandOver) -> PendingMigration:
        move = message.move
        source, target = group_from_pb(move.source), group_from_pb(move.target)
        decoded = Move(move.shard, move.start, move.end, source, target)
        return cls(message.epoch, decoded, message.closed, message.foreign_change)


def plan(found: Sequence[pb.Holdings], num: int, next_shard: int, data_is_lost: bool = False) -> pb.Rebuild:
    """Plan the changes that rebuild the map. `num` is the controllers' own configuration, which they replace.

    With `data_is_lost`, keys that no group has become empty shards. Raises AdminRejection.
    """
    groups = _by_number(found)
    if not groups:
        raise AdminRejection(
            RejectionCode.UNKNOWN_GROUP, "no group replies that has ever had a shard: start the groups first"
        )
    learned = {gid: holdings.config_num for gid, holdings in groups.items()}
    last = max(num, *learned.values()) + SKIPPED_CONFIGS
    live = {gid: Group(gid, tuple(holdings.group.addresses), last) for gid, holdings in sorted(groups.items())}
    owned = {
        (gid, shard.id): shard_from_pb(shard) for gid, holdings in groups.items() for shard in holdings.shards
    }
    later: dict[int, list[Move]] = {}
    for migration in pending_migrations(groups.values()):
        move, source, target = migration.move, migration.move.source, migration.move.target
        assert source is not None and target is not None
        for group in (source, target):
            if group.gid not in live:
                # The group does not reply. It stays in the map until it does, or is removed.
                live[group.gid] = group
        if target.gid not in groups or migration.epoch > learned[target.gid]:
            owned[target.gid, move.shard] = Shard(
                move.shard, move.start, move.end, target.gid, migration.epoch, target.gid
            )
        if source.gid not in groups or migration.epoch > learned[source.gid]:
            owned.pop((source.gid, move.shard), None)
        later.setdefault(migration.epoch, []).append(move)
    shards = sorted(owned.values(), key=lambda shard: shard.start)
    next_shard = max([next_shard, *(holdings.last_shard + 1 for holdings in found)])
    gaps = list(_gaps(shards))
    if gaps and not data_is_lost:
        ranges = "; ".join(
            f"from {quote_key(start)} to {quote_key(end) if end else 'the end'}" for start, end in gaps
        )
        raise AdminRejection(
            RejectionCode.UNKNOWN_SHARD,
            f"no group that replies has the keys {ranges}. Start the group that has them. If it lacks a "
            "majority, let the replica with the newest log continue alone (`shardkv recover`). Only if all "
            "of its disks are lost, make these keys empty with --data-is-lost, and restore them from a backup",
        )
    empty = [Shard(next_shard + n, *gap) for n, gap in enumerate(gaps)]
    initial = tuple(sorted([*shards, *empty], key=lambda shard: shard.start))
    new_owner = live[min(groups)]
    creations = tuple(Move(shard.id, shard.start, shard.end, None, new_owner) for shard in empty)
    named = tuple(live[gid] for gid in sorted(live))
    changes = [
        Change(epoch, moves=tuple(moves), initial=_with_moving_shards(initial, moves), readdressed=named)
        for epoch, moves in sorted(later.items())
    ]
    joined = tuple(group for group in named if group.gid in groups)
    absent = tuple(group for group in named if group.gid not in groups)
    rules = [retention_in(holdings) for holdings in sorted(groups.values(), key=lambda each: -each.config_num)]
    rule = next(filter(None, rules), None)
    changes.append(Change(last, joined, moves=creations, initial=initial, readdressed=absent, retention=rule))
    message = pb.Rebuild(num=num, changes=map(change_to_pb, changes), next_shard=next_shard + len(empty))
    for group in named:
        if group.gid not in groups:
            message.claims.add(gid=group.gid, joined=group.joined, incarnation=ANY_INCARNATION)
            continue
        claim = groups[group.gid].group
        for join in (claim.joined, last):
            message.claims.add(gid=claim.gid, incarnation=claim.incarnation, joined=join)
    return message


def _by_number(found: Sequence[pb.Holdings]) -> dict[Gid, pb.Holdings]:
    """The groups that have ever joined, by number. Raises AdminRejection if two have the same number, or if a
    restore is running.
    """
    groups: dict[Gid, pb.Holdings] = {}
    for holdings in found:
        if not holdings.group.joined:
            continue  # The group is new, and holds nothing.
        other = groups.setdefault(holdings.group.gid, holdings)
        if other.group.incarnation != holdings.group.incarnation:
            raise AdminRejection(
                RejectionCode.OTHER_INCARNATION,
                f"two groups have number {holdings.group.gid}: at {', '.join(other.group.addresses)} and at "
                f"{', '.join(holdings.group.addresses)}. Stop the one that has no data",
            )
        if holdings.busy:
            raise AdminRejection(
                RejectionCode.BAD_REQUEST,
                f"a restore is writing to group {holdings.group.gid}: let it end, or stop it with `shardkv "
                "admin abort-restore`",
            )
    return groups


def pending_migrations(found: Iterable[pb.Holdings]) -> list[PendingMigration]:
    """All unfinished migrations in epoch order. Each appears once, although both groups may report it."""
    reported = {
        (migration.epoch, migration.move.shard): PendingMigration.of(migration)
        for holdings in found
        for migration in holdings.hand_overs
    }
    return [reported[key] for key in sorted(reported)]


def _gaps(shards: Sequence[Shard]) -> Iterable[tuple[bytes, bytes]]:
    """The ranges that no shard has. Raises AdminRejection if two shards have the same keys."""
    if not shards:
        yield b"", b""
        return
    if shards[0].start:
        yield b"", shards[0].start
    for left, right in pairwise(shards):
        if not left.end or left.end > right.start:
            end = min(filter(None, (left.end, right.end)), default=b"")
            raise AdminRejection(
                RejectionCode.DUPLICATE_GROUP,
                f"groups {left.gid} and {right.gid} both claim the keys from {quote_key(right.start)} to "
                f"{quote_key(end) if end else 'the end'} (shards {left.id} and {right.id}): only one of them "
                "can be right. If one of these groups has old data or does not belong to this cluster, stop "
                "it and repeat the command",
            )
        if left.end < right.start:
            yield left.end, right.start
    if shards[-1].end:
        yield shards[-1].end, b""


def _with_moving_shards(shards: tuple[Shard, ...], moves: Sequence[Move]) -> tuple[Shard, ...]:
    """Add the moving shards that are merged away later, because a change can move only shards in its map."""
    present: set[ShardId] = {shard.id for shard in shards}
    return (*(Shard(move.shard, move.start, move.end) for move in moves if move.shard not in present), *shards)


def describe_rebuild(
    message: pb.Rebuild, found: Sequence[pb.Holdings], missing: Mapping[str, str]
) -> list[str]:
    """Lines for the operator that describe the new map, group by group."""
    last = message.changes[-1]
    lines = []
    reported = {holdings.group.gid: holdings for holdings in found}
    for group in (*last.joined, *last.readdressed):
        owned = [shard for shard in last.initial if shard.gid == group.gid]
        ranges = [
            f"{quote_key(shard.start)} to {quote_key(shard.end) if shard.end else 'the end'}"
            for shard in owned[:3]
        ]
        more = f" and {len(owned) - 3} more" if len(owned) > 3 else ""
        what = f"{plural(len(owned), 'shard')}: {', '.join(ranges)}{more}" if owned else "no shards"
        state = (
            f"knows configuration {reported[group.gid].config_num}"
            if group.gid in reported
            else "DOES NOT ANSWER"
        )
        lines.append(f"group {group.gid} at {', '.join(group.addresses)} ({state}) has {what}")
    lines += [f"{address} {reason}" for address, reason in sorted(missing.items())]
    for move in last.moves:
        lines.append(
            f"the keys from {range_arguments(move.start, move.end, ' to ')} are LOST, and become an empty shard"
        )
    return lines
