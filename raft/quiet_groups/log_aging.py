"""Keeps the cost of a slowly growing log independent of its age. This module is pure.

A log is compacted when its payload reaches a size (`compaction.py`). A quiet group takes weeks to get there,
and then has millions of tiny entries. But each entry has a cost, however small it is:

    while it is in the log      about 200 bytes of memory, and 10 µs to read it at a restart
    until the state is flushed  up to 300 µs to apply it again after a crash

So a replica also checks its log every few minutes, and bounds the two costs separately. A flush takes nothing
from followers and archivers, so it comes early. Entries are dropped much later, and only if they were already
there at the previous check. So a busy log, which is compacted between two checks, keeps its full length.
Entries that a reader still needs stay in the log, because a restart would delete them from the backlog.
"""

from dataclasses import dataclass

from shardkv.raft.protocol.log import Log, payload_bytes
from shardkv.raft.protocol.messages import Index


@dataclass(frozen=True, slots=True)
class AgingOptions:
    """The bounds of a log, apart from the entries of its last two intervals."""

    # The log is checked after a random time between half of this and all of it. More frequent flushes would
    # make the database rewrite its tables more often.
    interval_seconds: float = 600.0
    # The state is flushed if a restart would apply more than this. Each takes a fraction of a second.
    replay_entries: int = 1000
    replay_bytes: int = 4 << 20
    # This many entries stay for readers that are away, however old they are. An idle group with TTLs logs them
    # in seven hours.
    kept_entries: int = 50_000


def is_costly_to_replay(log: Log, flushed: Index, applied: Index, options: AgingOptions) -> bool:
    """Whether a restart would take long to get from the state on disk, at `flushed`, back to `applied`."""
    flushed = max(flushed, log.base_index)  # An installed snapshot is on disk too.
    if applied - flushed > options.replay_entries:
        return True
    unflushed = log.slice(flushed + 1, applied + 1, log.size_bytes) if applied > flushed else ()
    return payload_bytes(unflushed) > options.replay_bytes


def last_aged_index(log: Log, previously_last: Index, options: AgingOptions) -> Index:
    """The last entry that is old enough to be dropped. At the previous check, the log had `previously_last`."""
    return min(previously_last, log.last_index - options.kept_entries)
