"""Admission control by free disk space: decides what a group still accepts as its disks fill up.

    ENOUGH   The replica works normally.
    LOW      Less than the reserve is free. The replica reports this, and avoids leading (`fitness.py`).
             Without a quorum that has ENOUGH, the leader rejects writes that grow the state (`OutOfSpace`).
    FULL     Less than a quarter of the reserve is free. The replica drops the leader's entries, except for
             those without which a new leader could serve no reads (`allowance.py`). Its timers write
             nothing, and as the leader it rejects any entry that its disk has no room for.

The reserve leaves enough space for elections, membership changes, shard migrations and deletes. If another
program suddenly fills the disk, an append may still fail, which stops the replica like any failed append.
`raft/monitoring/disk_monitor.py` measures the free space.
"""

from collections.abc import Iterable
from dataclasses import replace
from enum import IntEnum
from typing import TYPE_CHECKING

from shardkv.raft.protocol.allowance import FullDiskAllowance
from shardkv.raft.protocol.membership import has_quorum
from shardkv.raft.protocol.messages import AppendEntries, Envelope, InstallSnapshot
from shardkv.raft.protocol.state import Leader, RaftState

if TYPE_CHECKING:
    from shardkv.raft.protocol.core import Raft


FULL_RESERVE_DIVISOR = 4  # A disk is FULL when less than the reserve divided by this is free.
# A FULL replica leaves this much space, for the WAL's preallocation and for the votes of later elections.
MIN_FREE_BYTES = 4 << 20
# This limits the log of a replica whose state machine is lost, since it cannot compact (`integrity/repair.py`).
MAX_LOST_LOG_BYTES = 256 << 20


class Space(IntEnum):
    """The level of free space on a replica's disk."""

    ENOUGH = 0
    LOW = 1
    FULL = 2


def classify_space(free_bytes: int, reserve_bytes: int, previous: Space) -> Space:
    """Classify the free space, with hysteresis: LOW and FULL end only 10% above their thresholds."""

    def is_below(threshold: int, was_below: bool) -> bool:
        margin = threshold // 10 if was_below else 0
        return free_bytes < threshold + margin

    if is_below(reserve_bytes // FULL_RESERVE_DIVISOR, was_below=previous is Space.FULL):
        return Space.FULL
    if is_below(reserve_bytes, was_below=previous is not Space.ENOUGH):
        return Space.LOW
    return Space.ENOUGH


def spare_bytes(free_bytes: int, reserve_bytes: int) -> int:
    """Return the free space above the reserve, or 0 if a replica on this disk may still count as LOW.

    The planner learns only this figure. Without the hysteresis, it would take a read-only group for healthy.
    """
    may_be_low = classify_space(free_bytes, reserve_bytes, previous=Space.LOW) is not Space.ENOUGH
    return 0 if may_be_low else free_bytes - reserve_bytes


def quorum_has_space(core: RaftState) -> bool:
    """Return whether a quorum has enough disk space, according to the followers' last reports."""
    has_space = {core.id: not core.health.low_on_space}
    if isinstance(core.role, Leader):
        has_space |= {node: not peer.health.low_on_space for node, peer in core.role.progress.items()}
    return has_quorum(core.membership, has_space)


def filter_by_space(
    envelopes: Iterable[Envelope], core: Raft, space: Space, allowance: FullDiskAllowance | None = None
) -> Iterable[Envelope]:
    """Return the messages that the replica has space for, which normally is all of them.

    Entries are dropped if the disk is FULL, or if too many in memory wait to be applied. With a FULL disk,
    snapshots are dropped too. To the leader this looks like message loss, so it sends them again. A FULL disk
    still takes the entries that `allowance` admits. Those depend on the log, so pass each message to the core
    before you take the next.
    """
    if _is_log_full(core):
        return _without_payload(envelopes, keep_snapshots=space is not Space.FULL)
    if space is not Space.FULL:
        return envelopes
    if allowance is None:
        return _without_payload(envelopes, keep_snapshots=False)
    return _within_allowance(envelopes, core, allowance)


def _is_log_full(core: Raft) -> bool:
    """Return whether a follower must apply entries, or install a snapshot, before it takes more of them."""
    log = core.log
    if core.state_lost:
        return log.size_bytes > MAX_LOST_LOG_BYTES
    # A leader sends its backlog faster than a follower applies it. The entries' mean size is exact enough.
    unapplied = core.commit_index - core.delivered_index
    if unapplied <= 0:
        return False
    entry_count = log.last_index - log.base_index
    # This is `unapplied * mean size > max_unapplied_bytes`, with both sides multiplied by the count.
    return unapplied * log.size_bytes > core.options.max_unapplied_bytes * entry_count


def _without_payload(envelopes: Iterable[Envelope], keep_snapshots: bool) -> Iterable[Envelope]:
    """Strip the entries from appends, and drop snapshot chunks unless `keep_snapshots` is set."""
    for envelope in envelopes:
        match envelope.message:
            case AppendEntries(entries=entries) as append if entries:
                yield replace(envelope, message=replace(append, entries=()))
            case InstallSnapshot() if not keep_snapshots:
                pass
            case _:
                yield envelope


def _within_allowance(
    envelopes: Iterable[Envelope], core: Raft, allowance: FullDiskAllowance
) -> Iterable[Envelope]:
    """Shorten appends to the entries that a FULL disk still takes, and drop snapshot chunks."""
    for envelope in envelopes:
        match envelope.message:
            case AppendEntries() as append if envelope.term >= core.term:
                entries = allowance.admit(envelope.term, append, core.log)
                yield replace(envelope, message=replace(append, entries=entries))
            case InstallSnapshot():
                pass
            case _:
                yield envelope  # The core stores nothing of an append of an older term.
