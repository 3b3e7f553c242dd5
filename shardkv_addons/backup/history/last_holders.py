"""Chooses the group from which each key range is restored: its *last holder*. This module does no I/O.

Around a migration, several groups may have a complete copy of a key. The copy with the highest epoch is the
newest (`state/ownership.py`). One sweep over the shards' boundaries finds it for all keys.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush

from shardkv.shardctrler.shard_map import ShardId, overlap, quote_key
from shardkv.state.ownership import Ownership, ShardDescriptor, State
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.history.consistent_cut import Handover, Phase
from shardkv_addons.backup.manifest import BackupError

# A group has the complete shard in these states. Within one epoch, the highest rank wins.
HOLDER_RANKS = {State.SERVING: 2, State.LENDING: 1, State.FROZEN: 0}
MAX_NAMED_GROUPS = 3  # An error names at most this many groups with an incomplete log.


@dataclass(frozen=True, slots=True)
class HeldRange:
    """A key range, and the group that held it at the target time."""

    start: bytes
    end: bytes
    group: ArchivedGroup
    shard: ShardId = 0  # The shard's id at its group.


@dataclass(frozen=True, slots=True)
class GroupShards:
    """The shard descriptors of one group at the target time."""

    name: ArchivedGroup
    ownership: Ownership
    failure: str = ""  # This explains why they may not be those of the target time.
    later_handovers: Collection[Handover] = ()  # The group has logged these just after that time.


# A complete copy of a shard, and the group that has it.
Copy = tuple[ShardDescriptor, GroupShards]


def held_ranges(
    groups: Sequence[GroupShards], when: str, wanted: tuple[bytes, bytes] | None = None
) -> list[HeldRange]:
    """Partition the key space, and assign each range to its last holder. Raises BackupError.

    `when` names the target time in errors. With `wanted`, the holders of other keys may be outdated, and a
    source stands in for a target that was never archived.
    """
    ranges = []
    for start, end, copy in _newest_copies(groups):
        if copy is None:
            # A source keeps its copy until the target serves the shard. So the holder's log is incomplete.
            failures = [group.failure for group in groups if group.failure]
            reason = "; ".join(failures[:MAX_NAMED_GROUPS]) or (
                "they were moving between groups, or no archiver has read their group. Choose another moment"
            )
            keys = _describe_keys(start, end)
            raise BackupError(f"{when} no group of the backup or the archive has the {keys}: {reason}")
        descriptor, group = copy
        if descriptor.restore_lock is not None:
            raise BackupError(
                f"at that moment a restore was writing shard {descriptor.shard} of group {group.name.gid}: "
                "choose a later moment, or another backup"
            )
        failure = group.failure
        if not failure and descriptor.state is State.FROZEN:
            # A source that had frozen the shard may have reopened it later. Only its own log shows that.
            failure = _target_may_have_served(descriptor, groups, needs_log=wanted is None)
        if failure and wanted is None:
            raise BackupError(failure)
        if failure and wanted is not None and overlap(start, end, *wanted):
            raise BackupError(
                f"{failure}. If no {_describe_keys(start, end)} were lost, give a range without them. "
                "Otherwise put those back last, with --at and the time that `shardkv backup list` shows"
            )
        ranges.append(HeldRange(start, end, group.name, descriptor.shard))
    return ranges


def _describe_keys(start: bytes, end: bytes) -> str:
    return f"keys from {quote_key(start)} to {quote_key(end) if end else 'the end'}"


def unproven_range(groups: Sequence[GroupShards]) -> str:
    """Describe the first range whose newest values these groups may lack. Empty if they have those of all."""
    for start, _, copy in _newest_copies(groups):
        if copy is None:
            return f"no reachable group has a complete copy of the shard that begins at {quote_key(start)}"
        descriptor, group = copy
        if descriptor.state is State.FROZEN and _target_may_have_served(descriptor, groups):
            return f"group {group.name.gid} has given shard {descriptor.shard} to a group that was not read"
    return ""


def _newest_copies(groups: Sequence[GroupShards]) -> Iterator[tuple[bytes, bytes, Copy | None]]:
    """Yield each range between two boundaries, in key order, with its newest complete copy if it has one."""
    copies = [
        (descriptor, group)
        for group in groups
        for descriptor in group.ownership.descriptors.values()
        if descriptor.state in HOLDER_RANKS
    ]
    starting_at: dict[bytes, list[int]] = {b"": []}  # For each boundary, the positions in `copies`.
    for position, (descriptor, _) in enumerate(copies):
        starting_at.setdefault(descriptor.start, []).append(position)
        starting_at.setdefault(descriptor.end, [])
    boundaries = sorted(starting_at)
    # This heap has the copies that have started, the newest first. One that has ended is removed at the top.
    started: list[tuple[int, int, int]] = []
    for start, end in zip(boundaries, [*boundaries[1:], b""], strict=True):
        for position in starting_at[start]:
            descriptor, _ = copies[position]
            heappush(started, (-descriptor.epoch, -HOLDER_RANKS[descriptor.state], position))
        newest = None
        while started and newest is None:
            _, _, position = started[0]
            descriptor, _ = copies[position]
            if descriptor.contains(start):
                newest = copies[position]
            else:
                heappop(started)
        yield start, end, newest


def _target_may_have_served(
    descriptor: ShardDescriptor, groups: Sequence[GroupShards], needs_log: bool = True
) -> str:
    """Explain why a frozen shard's migration target may already have served writes. Empty if it had not."""
    assert descriptor.peer is not None
    named = (
        f"group {descriptor.peer.gid}, which was given shard {descriptor.shard} in configuration "
        f"{descriptor.epoch}"
    )
    for group in groups:
        if group.ownership.is_us(descriptor.peer.gid, descriptor.peer.joined):
            if group.ownership.serves_epoch(descriptor.shard, descriptor.epoch):
                return f"{named}, has served it and no longer has it, and its writes are not in the archive"
            return group.failure
    # A target's clock may be ahead, or its log unreadable, so that it has not even joined at its cutoff.
    install = Handover(descriptor.shard, descriptor.epoch, Phase.INSTALL)
    for group in groups:
        if install in group.later_handovers:
            return group.failure
    for group in groups:
        if group.name.gid == descriptor.peer.gid and group.failure and not needs_log:
            return group.failure
    return f"the archive has no log of {named}" if needs_log else ""
