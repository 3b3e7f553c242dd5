"""The in-memory Raft log, which also tracks how much of it is durable.

    snapshot | base+1 … applied … commit … durable … issued … last
             ^ compacted below

Entries at or below `base_index` exist only in the state machine. `durable_index` is the last entry known to be
on this replica's disk. Writes complete in the order in which they were issued, so `on_write_durable` pops the
oldest one.

An index can be written twice, if it is truncated while its first write is in flight (an ABA problem). The only
defence is that truncation lowers the end index of every write in flight, so that a truncated entry never counts
as durable.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from operator import attrgetter

from shardkv.raft.protocol.messages import Entry, Index, Term

_term = attrgetter("term")  # Terms never decrease along the log, so a term can be found by binary search.


def payload_bytes(entries: Iterable[Entry]) -> int:  # Hot path: runs several times per entry.
    """The total size of the entries' data."""
    size = 0
    for entry in entries:
        size += len(entry.data)
    return size


class Log:
    """The contiguous entries from `base_index + 1` to `last_index`."""

    def __init__(self, base_index: Index = 0, base_term: Term = 0, entries: Sequence[Entry] = ()) -> None:
        self.base_index = base_index
        self.base_term = base_term
        # The driver sets this while it has the entries from `retained_index + 1` to the base on disk.
        self.retained_index: Index | None = None
        self._entries: list[Entry] = list(entries)
        self.size_bytes = payload_bytes(entries)  # The payload bytes that are held in memory.
        self.last_index: Index = base_index + len(entries)
        self.last_term = entries[-1].term if entries else base_term
        self.durable_index = self.last_index
        self.issued_index = self.last_index  # The last entry that has been issued to the disk.
        # This holds the last index of each write in flight, oldest first.
        self._in_flight: deque[Index] = deque()
        self.check()

    @property
    def has_write_in_flight(self) -> bool:
        """Whether a write has been issued to the disk, and is not durable yet."""
        return bool(self._in_flight)

    @property
    def oldest_index(self) -> Index:
        """A follower that has the log up to here needs no snapshot (`raft/catch_up/backlog.py`)."""
        return self.base_index if self.retained_index is None else self.retained_index

    def term_at(self, index: Index) -> Term | None:
        """The term of the entry at `index`, or None if that is compacted or beyond the end."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self._entries[index - self.base_index - 1].term
        return None

    def slice(self, start: Index, stop: Index, max_bytes: int) -> tuple[Entry, ...]:
        """Entries in [start, stop), up to `max_bytes` of them, but at least one."""
        assert start > self.base_index, f"entry {start} is compacted (base {self.base_index})"
        offset = start - self.base_index - 1
        end = min(stop, self.last_index + 1) - self.base_index - 1
        # The sizes need no adding up if there is only one entry, or if the whole log is within the limit.
        if end > offset + 1 and self.size_bytes > max_bytes:
            size = 0
            for position in range(offset, end):
                size += len(self._entries[position].data)
                if size > max_bytes and position > offset:
                    end = position
                    break
        return tuple(self._entries[offset:end])

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries at the end. The first must have the next index."""
        if entries:
            assert entries[0].index == self.last_index + 1, "the log must have no gap"
            assert entries[0].term >= self.last_term, "terms must not decrease along the log"
            self._entries.extend(entries)
            self.last_index += len(entries)
            self.last_term = entries[-1].term
            self.size_bytes += payload_bytes(entries)

    def truncate(self, index: Index) -> None:
        """Drop the entries from `index` on, because they conflict with the leader's (§5.3)."""
        assert index > self.base_index, "committed entries are never truncated"
        offset = index - self.base_index - 1
        self.size_bytes -= payload_bytes(self._entries[offset:])
        del self._entries[offset:]
        self.last_index = min(self.last_index, index - 1)
        self.last_term = self._entries[-1].term if self._entries else self.base_term
        self.durable_index = min(self.durable_index, index - 1)
        self.issued_index = min(self.issued_index, index - 1)
        self._in_flight = deque(min(last, index - 1) for last in self._in_flight)

    def take_unwritten(self) -> tuple[Entry, ...]:
        """Return the entries for the next write, and record that write as in flight."""
        entries = tuple(self._entries[self.issued_index - self.base_index :])
        self.issued_index = self.last_index
        self._in_flight.append(self.last_index)
        return entries

    def on_write_durable(self) -> None:
        """Record that the oldest write in flight is durable."""
        self.durable_index = max(self.durable_index, self._in_flight.popleft())

    def compact(self, index: Index) -> None:
        """Drop the entries up to `index`, because the state machine has them durably."""
        if index <= self.base_index:
            return
        term = self.term_at(index)
        assert term is not None, "cannot compact beyond the log"
        assert index <= self.durable_index, "cannot compact what is not yet on disk"
        offset = index - self.base_index
        self.size_bytes -= payload_bytes(self._entries[:offset])
        del self._entries[:offset]
        self.base_index, self.base_term = index, term

    def reset(self, index: Index, term: Term) -> None:
        """Begin a new log after a snapshot that ends beyond the old one (§7)."""
        self._entries.clear()
        self.retained_index = None
        self.last_index, self.last_term = index, term
        self.size_bytes = 0
        self.base_index, self.base_term = index, term
        self.durable_index = index
        self.issued_index = index
        self._in_flight = deque(index for _ in self._in_flight)

    def conflict_hint(self, index: Index) -> tuple[Term, Index]:
        """Return the conflict hint for a mismatch at `index`, with which the leader skips a whole term (§5.3).

        The hint is our term at `index` and the first index of that term, or (0, our first missing index).
        """
        term = self.term_at(index)
        if term is None:
            return 0, self.last_index + 1
        if index == self.base_index:
            return term, index
        return term, self.base_index + 1 + bisect_left(self._entries, term, key=_term)

    def last_index_of_term(self, term: Term, below: Index) -> Index | None:
        """The last entry of `term` at or below `below`, or None if there is none."""
        end = max(0, min(below, self.last_index) - self.base_index)
        position = bisect_right(self._entries, term, hi=end, key=_term)
        if position == 0 or self._entries[position - 1].term != term:
            return None
        return self.base_index + position

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Whether a candidate's log is at least as up to date as ours (§5.4.1): compare terms first."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def check(self) -> None:
        """Assert all invariants, for tests and simulation. Takes time linear in the log's length."""
        assert self.last_index == self.base_index + len(self._entries)
        term = self.base_term
        for offset, entry in enumerate(self._entries):
            assert entry.index == self.base_index + 1 + offset, "the log must have no gap"
            assert entry.term >= term, "terms must not decrease along the log"
            term = entry.term
        assert self.last_term == term
        assert self.base_index <= self.durable_index <= self.last_index
        assert self.issued_index <= self.last_index
        assert self.size_bytes == payload_bytes(self._entries)
        assert all(index <= self.last_index for index in self._in_flight)
