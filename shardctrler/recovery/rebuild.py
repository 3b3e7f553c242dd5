"""Disaster recovery of the shard map: rebuilds a map that the controllers have lost from the groups. Pure.

Every group stores what it owns, so nothing has to be guessed. Its *holdings* are the shards that the map gave
it, and its unfinished migrations (`shardkv/server/holdings.py`). A group that has learned more configurations
than another may report migrations that the other has yet to learn. So each unfinished migration becomes a
change with its old number, and continues where it was. Clients also use that change to find the source, which
serves the shard meanwhile.

The last of the new changes has a number that no group or client can have seen. It lists all shards, so that
clients with any older map can follow, and every group joins again in it. If the old controllers come back,
their history lacks these joins, so no group can follow it (`foreign_groups.py`).

A split that no group had learned is gone, which loses no data. A group that lags, or was recovered, may also
lack changes that others have completed. Their holdings then contradict each other, and the last change
reassigns those keys (`reassignment.py`).
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import change_to_pb, group_from_pb, retention_in, shard_from_pb
from shardkv.shardctrler.machine import ANY_INCARNATION
from shardkv.shardctrler.recovery.reassignment import Reassignment, overlapping
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import Change, Gid, Group, Move, Shard, ShardId, quote_key
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.status import Span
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

    @property
    def id(self) -> tuple[ShardId, int]:
        return self.move.shard, self.epoch

    @property
    def source(self) -> Group:
        assert self.move.source is not None
        return self.move.source

    @property
    def target(self) -> Group:
        assert self.move.target is not None
        return self.move.target

    @property
    def shape(self) -> tuple[ShardId, bytes, bytes]:
        return self.move.shard, self.move.start, self.move.end

    def returns(self, earlier: PendingMigration) -> bool:
        """Whether this migration cancels `earlier` at its source, as in `ShardDescriptor.is_returning`."""
        return (
            (self.source.gid, self.source.joined) == (earlier.target.gid, earlier.target.joined)
            and self.target.gid == earlier.source.gid
            and self.shape == earlier.shape
            and self.foreign_change <= earlier.epoch < self.epoch
        )


def plan_with_reassignment(
    found: Sequence[pb.Holdings], num: int, next_shard: int, data_is_lost: bool, known: Iterable[Group] = ()
) -> tuple[pb.Rebuild, Reassignment]:
    """Plan the changes that rebuild the map. `num` is the controllers' own configuration, which they replace.

    With `data_is_lost`, keys that no group has become empty shards. Otherwise the `known` groups of that
    configuration stay in the map, even if they are silent. Raises AdminRejection.
    """
    groups = _by_number(found)
    if not groups:
        raise AdminRejection(
            RejectionCode.UNKNOWN_GROUP, "no group replies that has ever had a shard: start the groups first"
        )
    learned = {gid: holdings.config_num for gid, holdings in groups.items()}
    last = max(num, *learned.values()) + SKIPPED_CONFIGS
    live = {gid: Group(gid, tuple(holdings.group.addresses), last) for gid, holdings in sorted(groups.items())}
    pending = pending_migrations(groups.values())
    reported, disputed = _reported_shards(groups, pending)
    reports, unreported = list(groups.values()), _unreported(reported)
    extents = KeyRanges.of((each.start, each.extent_end) for holdings in reports for each in holdings.held)
    disputed += [span for span in unreported if extents.overlaps(*span)]
    reassignment = Reassignment(
        reports,
        disputed,
        [*reported, *(Shard(0, start, end) for start, end in unreported)],
        num=last,
        next_shard=max([next_shard, *(holdings.last_shard + 1 for holdings in found)]),
        default_owner=min(groups),
    )
    later: dict[int, list[Move]] = {}
    for migration in pending:
        if not reassignment.includes(migration.move):
            later.setdefault(migration.epoch, []).append(migration.move)
    mentioned = [group for migration in pending for group in (migration.source, migration.target)]
    mentioned += () if data_is_lost else known
    for group in sorted(mentioned, key=lambda group: -group.joined):
        # A group that does not reply stays in the map until it does, or is removed.
        live.setdefault(group.gid, group)
    _check_not_replaced(groups, mentioned)
    joins = _joins_by_number(groups, mentioned)
    rejoined = _unregistered_joins(groups, joins)
    shards, next_shard = reassignment.applied_to(reported), reassignment.next_shard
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
    reassignment.check_consent(data_is_lost)
    empty = [Shard(next_shard + n, *gap) for n, gap in enumerate(gaps)]
    initial = tuple(sorted([*shards, *empty], key=lambda shard: shard.start))
    new_owner = live[min(groups)]
    creations = tuple(Move(shard.id, shard.start, shard.end, None, new_owner) for shard in empty)
    named = tuple(live[gid] for gid in sorted(live))
    changes = [
        Change(
            epoch,
            joined=tuple(replace(live[gid], joined=epoch) for gid in rejoined.get(epoch, ())),
            moves=tuple(later.get(epoch, ())),
            initial=_with_moving_shards(initial, later.get(epoch, ())),
            readdressed=named,
        )
        for epoch in sorted(later.keys() | rejoined.keys())
    ]
    joined = tuple(group for group in named if group.gid in groups)
    absent = tuple(group for group in named if group.gid not in groups)
    rules = [retention_in(holdings) for holdings in sorted(groups.values(), key=lambda each: -each.config_num)]
    rule = next(filter(None, rules), None)
    reassigned = tuple(shard.id for shard in reassignment.shards)
    changes.append(
        Change(
            last,
            joined,
            moves=creations,
            initial=initial,
            readdressed=absent,
            retention=rule,
            reassigned=reassigned,
        )
    )
    message = pb.Rebuild(num=num, changes=map(change_to_pb, changes), next_shard=next_shard + len(empty))
    for group in named:
        for join in sorted({*joins[group.gid], group.joined}):
            message.claims.add(
                gid=group.gid, incarnation=_incarnation_of(groups.get(group.gid), join), joined=join
            )
    return message, reassignment


def _check_not_replaced(groups: Mapping[Gid, pb.Holdings], mentioned: Iterable[Group]) -> None:
    """Raises AdminRejection if a group has replied whose number a silent group has taken since.

    The first group would get the join of the second one, and then copy shards that the second may serve.
    """
    for later in mentioned:
        if later.gid not in groups:
            continue
        replied = groups[later.gid].group
        if later.joined > replied.joined and set(later.addresses).isdisjoint(replied.addresses):
            raise AdminRejection(
                RejectionCode.OTHER_INCARNATION,
                f"group {later.gid} at {', '.join(replied.addresses)} has left, and a group at "
                f"{', '.join(later.addresses)} has joined with its number. Stop the first, start the second, "
                "and repeat the command",
            )


def _incarnation_of(holdings: pb.Holdings | None, join: int) -> int:
    """The incarnation that gets a join. That of an earlier group gets none, so that it can be declared lost."""
    if holdings is None:
        return ANY_INCARNATION
    return holdings.group.incarnation if join >= holdings.first_join else 0


def _joins_by_number(groups: Mapping[Gid, pb.Holdings], mentioned: Iterable[Group]) -> dict[Gid, set[int]]:
    """The joins that the rebuilt map must keep. A group that has left and joined again has several.

    A migration names its peers by their joins. Only a join that the controllers know can be registered, or be
    declared lost.
    """
    joins = {gid: {holdings.group.joined} for gid, holdings in groups.items()}
    for group in mentioned:
        joins.setdefault(group.gid, set()).add(group.joined)
    return joins


def _unregistered_joins(
    groups: Mapping[Gid, pb.Holdings], joins: Mapping[Gid, set[int]]
) -> dict[int, list[Gid]]:
    """For each configuration, the groups that have joined again in it, and may not have learned of that.

    The rebuilt history repeats these joins, so that the groups register them. Otherwise they would take the
    moves to them for those of another group with their number.
    """
    unregistered: dict[int, list[Gid]] = {}
    for gid, numbers in sorted(joins.items()):
        registered = groups[gid].group.joined if gid in groups else min(numbers)
        for number in numbers:
            if number > registered:
                unregistered.setdefault(number, []).append(gid)
    return unregistered


def _reported_shards(
    groups: Mapping[Gid, pb.Holdings], pending: Sequence[PendingMigration]
) -> tuple[list[Shard], list[Span]]:
    """The groups' shards once they have learned all pending migrations, and the keys on which they disagree."""
    owned = {gid: {shard.id: shard_from_pb(shard) for shard in each.shards} for gid, each in groups.items()}
    reported_keys = {gid: KeyRanges.of((each.start, each.end) for each in groups[gid].shards) for gid in groups}
    disputed = []
    for migration in pending:
        move, source, target = migration.move, migration.source.gid, migration.target.gid
        span = (move.start, move.end)
        if source not in groups or migration.epoch > groups[source].config_num:
            given = owned.get(source, {}).pop(move.shard, None)
            if source in groups and (given is None or (given.start, given.end) != span):
                disputed.append(span)  # The source lacks an earlier change of this shard.
        if target not in groups or migration.epoch > groups[target].config_num:
            at_target = owned.setdefault(target, {})
            may_collide = target in groups and (
                move.shard in at_target or reported_keys[target].overlaps(*span)
            )
            if may_collide and any(shard.overlaps(move) for shard in at_target.values()):
                disputed.append(span)  # The target lacks the change in which it lost these keys.
            at_target[move.shard] = Shard(move.shard, move.start, move.end, target, migration.epoch, target)
    shards = [shard for of_group in owned.values() for shard in of_group.values()]
    disputed += overlapping((shard.start, shard.end) for shard in shards)
    held = (each for holdings in groups.values() for each in holdings.held)
    disputed += [(each.start, each.extent_end) for each in held if each.is_blocked]
    return shards, [*disputed, *_contradicted(groups.values(), pending)]


def _contradicted(found: Iterable[pb.Holdings], pending: Sequence[PendingMigration]) -> Iterable[Span]:
    """The migrations that groups describe differently, since one has learned a change that was uncommitted."""
    by_id = {each.id: each for each in pending}
    for reported in (PendingMigration.of(each) for holdings in found for each in holdings.hand_overs):
        other = by_id[reported.id]
        if (reported.shape, reported.target.gid) != (other.shape, other.target.gid):
            yield from ((each.move.start, each.move.end) for each in (reported, other))


def _unreported(shards: Iterable[Shard]) -> list[Span]:
    """The ranges that no shard has. Unlike for `_gaps`, the shards may overlap."""
    reported = KeyRanges.of((shard.start, shard.end) for shard in shards)
    return list(_gaps([Shard(0, start, end) for start, end in reported]))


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
    added = [Shard(move.shard, move.start, move.end) for move in moves if move.shard not in present]
    if not added:
        return shards
    # Each shard ends at the next one, because this configuration can be queried like any other.
    by_start = {shard.start: shard for shard in (*shards, *added)}
    return tuple(replace(by_start[start], end=end) for start, end in pairwise([*sorted(by_start), b""]))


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
