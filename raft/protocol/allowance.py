"""The entries that a follower stores although its disk is FULL (`space.py`), so that a new leader can read.

A new leader serves no read until it has committed its first entry (§8). If FULL followers dropped that entry,
any election would end the reads of a group whose majority is FULL. The log has no gaps, so such a follower also
needs all earlier entries that it lacks, whether they are committed or not. It therefore stores entries while
all of these conditions hold:

1. The entry is the leader's first, or precedes it. No write that the leader accepts gets through.
2. The leader is not known to have committed its first entry. A follower that is not needed keeps its space.
3. All that the follower has stored since its disk became FULL is within a limit. An entry without data does not
   count, because it takes about as much space as a vote, which a FULL replica writes too.

None of this affects Raft's safety. Any prefix of an append's entries is an append that the leader could have
sent itself, and the core acknowledges only what it has been given and has made durable. A wrong decision here
can cost only disk space or availability.
"""

from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.messages import AppendEntries, Entry, Index, Term

# The limit is the free space divided by this. Applying the entries needs space too, and so do the other
# replicas on the disk.
FREE_SPACE_DIVISOR = 4
# The limit is at least this. The WAL preallocates as much for a vote, so the space may be there already.
MIN_ALLOWANCE_BYTES = 1 << 20


class FullDiskAllowance:
    """Chooses the entries to store during one period in which the disk is FULL."""

    def __init__(self) -> None:
        self.free_bytes = 0  # The driver keeps this up to date.
        self._stored_bytes = 0
        self._term: Term = 0  # The term of the last append.
        self._first_commit: Index = 0  # The commit index in the first append of that term.
        self._has_leader_committed = False  # The leader of that term is known to have committed an entry.

    def admit(self, term: Term, append: AppendEntries, log: Log) -> tuple[Entry, ...]:
        """Return the prefix of the entries to pass to the core. Call this for heartbeats too."""
        self._observe_commit(term, append.leader_commit)
        if self._has_leader_committed or not _continues(log, append):
            return ()
        limit_bytes = max(MIN_ALLOWANCE_BYTES, self.free_bytes // FREE_SPACE_DIVISOR)
        admitted = []
        previous_term = append.prev_log_term
        for entry in append.entries:
            if previous_term == term:
                break  # This entry follows the leader's first.
            size = 0 if _contains(log, entry) else len(entry.data)
            if size and self._stored_bytes + size > limit_bytes:
                break
            self._stored_bytes += size
            admitted.append(entry)
            previous_term = entry.term
        return tuple(admitted)

    def _observe_commit(self, term: Term, leader_commit: Index) -> None:
        """A leader's commit index changes only when it commits an entry of its own term (§5.4.2)."""
        if term != self._term:
            self._term = term
            self._first_commit = leader_commit
            self._has_leader_committed = False
        elif leader_commit != self._first_commit:
            self._has_leader_committed = True


def _continues(log: Log, append: AppendEntries) -> bool:
    """Whether the core will accept the append. The entries of a rejected one must not count as stored."""
    is_compacted = append.prev_log_index < log.base_index
    return is_compacted or log.term_at(append.prev_log_index) == append.prev_log_term


def _contains(log: Log, entry: Entry) -> bool:
    """Whether the entry is stored already, as after a retransmission."""
    return entry.index <= log.base_index or log.term_at(entry.index) == entry.term
