"""Compares a recovered group's shards with the map and with the other groups' copies. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from shardkv.server.recovery.gate import MigrationId
from shardkv.shardctrler.recovery.rebuild import PendingMigration
from shardkv.shardctrler.shard_map import Config, Gid, overlap
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.projection import Projection
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.status import ReplicaStatus, Span

# In these states of a status, a group has a complete copy, and reports its boundaries.
COMPLETE_STATES = ("SERVING", "LENDING", "RESTORING", "RECOVERING")


class _Copy(NamedTuple):
    span: Span
    # A later epoch is newer. Within an epoch, the target's copy (True) is newer than the source's.
    recency: tuple[int, bool]


class ForeignCopies:
    """The complete copies of shards that other groups have reported.

    A status may be outdated. But a group deletes a copy only once a newer one exists, so the conclusion that
    some group has newer data than ours stays true.
    """

    def __init__(self, statuses: Iterable[ReplicaStatus], config: Config) -> None:
        self._copies: list[_Copy] = []
        served = []
        for status in statuses:
            for id, row in status.shards.items():
                span, in_map = row.span, config.by_id.get(id)
                is_as_in_map = status.config_num == config.num and not row.waiting and not row.peer
                if span is None and in_map is not None and is_as_in_map:  # Older servers report no boundaries.
                    span = in_map.start, in_map.end
                if span is None or row.state not in COMPLETE_STATES:
                    continue
                self._copies.append(_Copy(span, (row.epoch, not row.peer)))
                if row.is_served and status.is_leader:
                    served.append(span)
        self._served = KeyRanges.of(served)

    def supersede(self, descriptor: ShardDescriptor) -> bool:
        """Whether all keys of a migrating shard have already reached a later owner than this group."""
        start, end = descriptor.start, descriptor.end
        own_recency = (descriptor.epoch, descriptor.state is State.PULLING)
        newer = [
            copy.span for copy in self._copies if copy.recency > own_recency and overlap(*copy.span, start, end)
        ]
        return KeyRanges.of(newer).covers(start, end)

    def compete_with(self, descriptor: ShardDescriptor) -> bool:
        """Whether another group serves keys of which this group has a complete copy."""
        return descriptor.is_complete and self._served.overlaps(descriptor.start, descriptor.end)


def differences_from_map(projection: Projection, gid: Gid, config: Config) -> list[Span]:
    """The shards that only one of the two assigns to the group. Both must be of the same configuration.

    There are none unless the map was rebuilt, and no longer has the changes that the group has lost.
    """
    own = {(id, start, end) for id, (start, end, _) in projection.assigned.items()}
    mapped = {(shard.id, shard.start, shard.end) for shard in config.in_order if shard.holder == gid}
    return [(start, end) for _, start, end in own ^ mapped]


def arrivals_before(
    projection: Projection, unconfirmed: Sequence[PendingMigration], disputed: KeyRanges
) -> Iterator[MigrationId]:
    """The incoming migrations whose keys are disputed, or leave again in an unconfirmed migration.

    Only later migrations count. So two recovered groups never wait for each other's confirmation.
    """
    for arrival in projection.incoming:
        move = arrival.move
        leaves_again = any(each.epoch > arrival.epoch and each.move.overlaps(move) for each in unconfirmed)
        if leaves_again or disputed.overlaps(move.start, move.end):
            yield move.shard, arrival.epoch
