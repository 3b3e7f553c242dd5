"""Reassignment: gives keys on which the groups disagree to the group with their newest copy. Pure.

A shard normally follows its chain of owners, one migration after the other. After a recovery or a loss, that
chain may be broken: a group waits for a copy that no longer exists, or two groups have the same keys. A
reassignment does not mend the chain, but replaces it. It cancels all migrations, splits and merges of these
keys, and makes a shard of each part of a copy that is the newest. Keys without any copy begin empty.

Among the groups that have replied, no two serve a key afterwards, and no write is lost unless the plan says so:

- The keys are widened until no group has a shard or a queued event that lies partly among them.
- Each group *halts* those shards in its log before the change is proposed. The plan is then made again, and
  must be the same. So no migration ends between the plan and the moment at which a group learns the change.
- A copy that clients use wins over all that they do not use. So a group begins to serve only keys that no other
  group serves.

`shardkv/state/reassignment.py` has the groups' part.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count, groupby, pairwise
from typing import NamedTuple

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.shard_map import Config, Gid, KeyRange, Shard, ShardId, inside
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.status import Span
from shardkv.wire.util.key_text import range_arguments


class _Copy(NamedTuple):
    """A complete copy of a shard, and the group that has it."""

    gid: Gid
    shard: pb.HeldShard

    @property
    def recency(self) -> tuple[int, bool]:
        """A later epoch is newer. Within an epoch, the target's copy is newer than the source's."""
        return self.shard.epoch, not self.shard.is_outgoing

    @property
    def skipped_keys(self) -> KeyRanges:
        """The keys for which the copy is only a placeholder."""
        return KeyRanges.from_field(self.shard.skipped_keys)

    def rank_at(self, key: bytes) -> tuple[bool, bool, tuple[int, bool]]:
        """The copy with the highest rank keeps the key."""
        return self.shard.is_served, self.skipped_keys.span_of(key) is None, self.recency

    def has_data_in(self, start: bytes, end: bytes) -> bool:
        shared = KeyRanges.of([(start, end)]).clip(self.shard.start, self.shard.end)
        return any(not self.skipped_keys.covers(*span) for span in shared)


def _start_of(copy: _Copy) -> bytes:
    return copy.shard.start


class Reassignment:
    """The plan for the `disputed` keys. It is empty if there are none."""

    def __init__(
        self,
        found: Sequence[pb.Holdings],
        disputed: Iterable[Span],
        mapped: Sequence[Shard],
        *,
        num: int,
        next_shard: ShardId,
        default_owner: Gid,
    ) -> None:
        """`mapped` are the shards that the map would have otherwise, and `num` is the new configuration."""
        self._found, self._num, self._default_owner = found, num, default_owner
        self._mapped = {shard.start: shard for shard in mapped if shard.id}
        self._new_ids = count(next_shard)
        self.shards: list[Shard] = []
        self.lines: list[str] = []  # For the operator.
        self.lost: list[KeyRange] = []  # The ranges for which a backup may have more than the groups.
        self.discards_data = False  # Whether keys begin empty, or a copy with writes of its own is deleted.

        extents = [(each.start, each.extent_end) for holdings in found for each in holdings.held]
        components = _components([*extents, *((shard.start, shard.end) for shard in mapped)])
        disputed_keys = KeyRanges.of(disputed)
        spans = [span for span, _ in components if disputed_keys.overlaps(*span)]
        self.keys = KeyRanges.of(spans)
        copies = [
            _Copy(holdings.group.gid, each) for holdings in found for each in holdings.held if each.is_complete
        ]
        copies.sort(key=_start_of)
        for start, end in spans:
            first = bisect_left(copies, start, key=_start_of)
            after_last = bisect_left(copies, end, key=_start_of) if end else len(copies)
            self._assign((start, end), copies[first:after_last])
        self.next_shard = next(self._new_ids)

    def includes(self, keys: KeyRange) -> bool:
        return self.keys.overlaps(keys.start, keys.end)

    def applied_to(self, shards: Iterable[Shard]) -> tuple[Shard, ...]:
        """All shards of the new map, in key order."""
        kept = [shard for shard in shards if not self.includes(shard)]
        return tuple(sorted([*kept, *self.shards], key=lambda shard: shard.start))

    def check_consent(self, data_is_lost: bool) -> None:
        """Raises AdminRejection if the plan discards data, and the operator has not allowed that."""
        if self.discards_data and not data_is_lost:
            raise AdminRejection(
                RejectionCode.UNSAFE,
                "the groups disagree on some keys, and the repair would lose data. Start every group that is "
                "down. If that does not help, see what would be lost with --data-is-lost in place of --yes",
            )

    def missing_halts(self) -> list[tuple[pb.Claim, pb.Halt]]:
        """The groups that must halt shards before the change may be proposed."""
        halts = []
        for holdings in self._found:
            if shards := [each.shard for each in self._affected(holdings) if each.halted_for != self._num]:
                halts.append((holdings.group, pb.Halt(num=self._num, shards=shards)))
        return halts

    def _affected(self, holdings: pb.Holdings) -> list[pb.HeldShard]:
        return [each for each in holdings.held if self.keys.overlaps(each.start, each.extent_end)]

    def _assign(self, span: Span, copies: Sequence[_Copy]) -> None:
        """Make the new shards of a range from the copies within it. No copy crosses its ends."""

        def best_copy(key: bytes) -> _Copy | None:
            candidates = [copy for copy in copies if inside(key, copy.shard.start, copy.shard.end)]
            return max(candidates, key=lambda copy: copy.rank_at(key), default=None)

        span_start, span_end = span
        parts = [part for copy in copies for part in ((copy.shard.start, copy.shard.end), *copy.skipped_keys)]
        edges = {key for part in parts for key in part if inside(key, *span)}
        starts = [next(keys) for _, keys in groupby(sorted({span_start, *edges}), key=best_copy)]
        for start, end in pairwise([*starts, span_end]):
            best = best_copy(start)
            if best is None:
                self._add_empty_shard(start, end)
            else:
                self._add_kept_shard(start, end, best, copies)

    def _add_empty_shard(self, start: bytes, end: bytes) -> None:
        former = self._mapped.get(start)
        has_owner = former is not None and any(each.group.gid == former.gid for each in self._found)
        gid = former.gid if former is not None and has_owner else self._default_owner
        shard = self._add_shard(self._id_at(start), start, end, gid)
        self.lines.append(f"{_describe(shard)} is LOST, and begins empty at group {gid}")
        self.lost.append(shard)
        self.discards_data = True

    def _add_kept_shard(self, start: bytes, end: bytes, best: _Copy, copies: Sequence[_Copy]) -> None:
        id = best.shard.shard if start == best.shard.start else self._id_at(start)
        shard = self._add_shard(id, start, end, best.gid)
        sentences = [describe_kept(shard)]
        if best.skipped_keys.overlaps(start, end):
            sentences.append("Some or all of its keys have no copy left, and are LOST")
            self.discards_data = True
        elif not best.shard.is_served:
            sentences.append("Any later write at another group is LOST")
        discards_writes = False
        for copy in copies:
            if copy is best or not copy.has_data_in(start, end):
                continue
            if copy.shard.is_served or copy.recency > best.recency:
                sentences.append(f"Group {copy.gid} DELETES its copy, and the writes that only it has are LOST")
                discards_writes = True
            else:
                sentences.append(f"Group {copy.gid} deletes its older copy")
        self.lines.append(". ".join(dict.fromkeys(sentences)))
        self.discards_data |= discards_writes
        if discards_writes or not best.shard.is_served:
            self.lost.append(shard)

    def _id_at(self, start: bytes) -> ShardId:
        """An id for a shard with this start. The groups rely on an id never getting another start."""
        return self._mapped[start].id if start in self._mapped else next(self._new_ids)

    def _add_shard(self, id: ShardId, start: bytes, end: bytes, gid: Gid) -> Shard:
        self.shards.append(Shard(id, start, end, gid, self._num, gid))
        return self.shards[-1]


def _describe(shard: Shard) -> str:
    return f"shard {shard.id} ({range_arguments(shard.start, shard.end, ' to ')})"


def describe_kept(shard: Shard) -> str:
    return f"{_describe(shard)} stays at group {shard.gid}, which still has it"


def _components(spans: Iterable[Span]) -> list[tuple[Span, int]]:
    """Unite the ranges that overlap, but not those that only touch. Returns each union with their number."""
    found: list[tuple[Span, int]] = []
    for start, end in sorted(spans):
        if found and inside(start, *found[-1][0]):
            (first, last), number = found[-1]
            found[-1] = (first, max(last, end) if last and end else b""), number + 1
        else:
            found.append(((start, end), 1))
    return found


# ---- Finding the disputed keys


def overlapping(spans: Iterable[Span]) -> list[Span]:
    """The keys of all those ranges that overlap another one."""
    return [span for span, number in _components(spans) if number > 1]


def with_copies(spans: Iterable[Span], found: Sequence[pb.Holdings]) -> list[Span]:
    """Those of the ranges of which some group has keys in a complete copy."""
    held = (each for holdings in found for each in holdings.held)
    keys = KeyRanges.of((each.start, each.end) for each in held if each.is_complete)
    return [span for span in spans if keys.overlaps(*span)]


def disputed_keys(config: Config, found: Sequence[pb.Holdings]) -> Iterator[Span]:
    """The keys that no migration will bring to a single owner. The groups must have learned `config`."""
    held = [each for holdings in found for each in holdings.held]
    yield from overlapping((each.start, each.end) for each in held if each.is_served)
    yield from ((each.start, each.extent_end) for each in held if each.is_blocked)
    stuck = {shard for holdings in found for shard in holdings.stuck_shards}
    yield from ((each.start, each.end) for each in config.in_order if each.id in stuck)
    reported = {
        holdings.group.gid: {(each.move.shard, each.epoch) for each in holdings.hand_overs}
        for holdings in found
    }
    yield from _orphaned_pulls(held, reported)
    served = {(each.holder, each.id, each.start, each.end) for holdings in found for each in holdings.shards}
    mapped = {
        (each.holder, each.id, each.start, each.end) for each in config.in_order if each.holder in reported
    }
    yield from ((start, end) for _, _, start, end in served ^ mapped)


def _orphaned_pulls(
    held: Iterable[pb.HeldShard], reported: Mapping[Gid, set[tuple[ShardId, int]]]
) -> Iterator[Span]:
    """The shards that a target pulls from a source which no longer has that migration."""
    for each in held:
        if each.source in reported and (each.shard, each.epoch) not in reported[each.source]:
            yield each.start, each.end
