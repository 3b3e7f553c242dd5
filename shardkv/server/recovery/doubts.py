"""Compares a recovered group's shards with the map and with the other groups' copies. Pure."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from typing import NamedTuple

from shardkv.server.recovery.gate import MigrationId
from shardkv.shardctrler.locating.whereabouts import STATES_WITH_DATA
from shardkv.shardctrler.recovery.rebuild import PendingMigration
from shardkv.shardctrler.shard_map import Config, Gid, ShardId
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.projection import Projection
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.status import ReplicaStatus, ShardStatus, Span


class _Copy(NamedTuple):
    span: Span
    # A later epoch is newer. Within an epoch, the target's copy (True) is newer than the source's.
    recency: tuple[int, bool]
    is_served: bool


def _is_as_in_map(row: ShardStatus, status: ReplicaStatus, config: Config) -> bool:
    """Whether the replica has learned the whole map, and that leaves nothing to do for this shard."""
    return status.config_num == config.num and not row.waiting and not row.peer


def without_changing_shards(status: ReplicaStatus, config: Config) -> ReplicaStatus:
    """The status with only those shards that the group still has, however far the replica lags behind.

    `config` must be from after the recovery. Only a later change of the map can take these shards away.
    """
    rows = {id: row for id, row in status.shards.items() if _is_as_in_map(row, status, config)}
    return status | ReplicaStatus(shards=rows)


def without_doomed_copies(
    statuses: Iterable[ReplicaStatus], arrivals: Sequence[PendingMigration]
) -> list[ReplicaStatus]:
    """Omit the copies that are frozen for a third group, if their keys return to the recovered group later.

    Such a copy is deleted once its target reports that it has served the keys. But that target may have passed
    them on to the recovered group before the recovery, and no newer copy is then left.
    """
    frozen_for_us = {arrival.id for arrival in arrivals}

    @cache  # Thousands of migrations may share an epoch.
    def returning_after(epoch: int) -> tuple[set[ShardId], KeyRanges]:
        moves = [arrival.move for arrival in arrivals if arrival.epoch > epoch]
        return {move.shard for move in moves}, KeyRanges.of((move.start, move.end) for move in moves)

    def is_doomed(id: ShardId, row: ShardStatus) -> bool:
        if row.state != State.FROZEN.name or (id, row.epoch) in frozen_for_us:
            return False
        shards, keys = returning_after(row.epoch)
        return id in shards if row.span is None else keys.overlaps(*row.span)

    return [
        status | ReplicaStatus(shards={id: row for id, row in status.shards.items() if not is_doomed(id, row)})
        for status in statuses
    ]


def _copies_in(statuses: Iterable[ReplicaStatus], config: Config) -> Iterator[_Copy]:
    for status in statuses:
        for id, row in status.shards.items():
            span, in_map = row.span, config.by_id.get(id)
            is_as_in_map = _is_as_in_map(row, status, config)
            if span is None and in_map is not None and is_as_in_map:  # A status may omit the boundaries.
                span = in_map.start, in_map.end
            if span is not None and row.state in STATES_WITH_DATA and not row.has_skipped_keys:
                yield _Copy(span, (row.epoch, not row.peer), row.is_served)


class ForeignCopies:
    """The complete copies of shards that other groups have reported.

    Each of them must have existed after the recovery. A group deletes a copy only once a newer one exists, so
    the conclusion that some group has newer data than ours then stays true. An earlier copy proves nothing,
    because it may have migrated to this group, and been lost with the end of its log.
    """

    def __init__(
        self, statuses: Collection[ReplicaStatus], leaders: Iterable[ReplicaStatus], config: Config
    ) -> None:
        """`statuses` show only such copies. `leaders` show what the groups serve, and may be older."""
        # A copy from a change after `config` must wait for the next round. The group would skip its own
        # migration and serve an empty shard, because it has not learned that the keys leave again.
        reliable = _copies_in((each for each in statuses if not each.may_be_outdated), config)
        self._copies = [copy for copy in reliable if copy.recency <= (config.num, True)]
        self.spans = [copy.span for copy in _copies_in(statuses, config)]
        rows = (item for status in statuses for item in status.shards.items())
        # A server with very long keys reports only the ids of its migrating shards.
        self.unbounded = {id for id, row in rows if row.state in STATES_WITH_DATA and row.span is None}
        self._served = KeyRanges.of(copy.span for copy in _copies_in(leaders, config) if copy.is_served)
        self._newer_than: dict[tuple[int, bool], KeyRanges] = {}  # Thousands of migrations may share an epoch.

    def supersede(self, descriptor: ShardDescriptor) -> bool:
        """Whether all keys of a migrating shard have already reached a later owner than this group."""
        recency = (descriptor.epoch, descriptor.state is State.PULLING)
        if recency not in self._newer_than:
            self._newer_than[recency] = KeyRanges.of(
                copy.span for copy in self._copies if copy.recency > recency
            )
        return self._newer_than[recency].covers(descriptor.start, descriptor.end)

    def compete_with(self, descriptor: ShardDescriptor) -> bool:
        """Whether another group serves keys of which this group has a complete copy."""
        return descriptor.is_complete and self._served.overlaps(descriptor.start, descriptor.end)


def differences_from_map(projection: Projection, gid: Gid, config: Config) -> list[Span]:
    """The shards that the group will never have as the map says. Both must be of the same configuration.

    There are none unless the map was rebuilt, and no longer has the changes that the group has lost.
    """
    own = {(id, start, end) for id, (start, end, _) in projection.assigned.items()}
    mapped = {(shard.id, shard.start, shard.end) for shard in config.in_order if shard.holder == gid}
    stuck = [projection.extents[id] for id in projection.stuck if id in projection.extents]
    stuck += [(shard.start, shard.end) for shard in config.in_order if shard.id in projection.stuck]
    return [(start, end) for _, start, end in own ^ mapped] + stuck


def arrivals_before(
    projection: Projection, unconfirmed: Sequence[PendingMigration], disputed: KeyRanges
) -> Iterator[MigrationId]:
    """The incoming migrations whose keys are disputed, or leave again in an unconfirmed migration.

    Only later migrations count. So two recovered groups never wait for each other's confirmation.
    """
    doubted_after = {}
    for epoch in {arrival.epoch for arrival in projection.incoming}:
        leaving = [(each.move.start, each.move.end) for each in unconfirmed if each.epoch > epoch]
        doubted_after[epoch] = KeyRanges.of([*disputed, *leaving])
    for arrival in projection.incoming:
        if doubted_after[arrival.epoch].overlaps(arrival.move.start, arrival.move.end):
            yield arrival.id
