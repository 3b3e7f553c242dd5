"""Read-your-writes for a mirror: which of its own writes are ahead of its watch. This module does no I/O.

A *mirror* is a local cache of a key range that a watch keeps current, and its *feed* (`feed.py`) applies
the events. A *listing* is a `Reset` event for a range, followed by all its current pairs. A watch sends one at
the start, and whenever it has lost its place in the changes.

A write's reply and its watch event race. The mirror shows whichever comes first, and never goes back to an
older version of the key. Only the versions of one key are compared. They rise through splits, moves and
elections, and a watch orders the changes of each key, so no cluster-wide revision is needed.

1. From before a write is sent, record the highest version that the mirror has seen for its key.
2. If the write succeeds with a higher version, show it. It is now *ahead* of the watch, whose older events for
   the key are ignored.
3. It stops being ahead when the watch delivers the same or a higher version.
4. A listing reports no deletions. If it lacks the key of a write that is ahead, it is either older than the
   write, or the key was deleted afterwards, and no event will ever say so. The listing then gets a deletion
   with the write's version, and is held until a probe has passed the write (`holds.py`). If the key was not
   deleted, the write's own event has replaced that deletion by then.
5. If a listing lacks the key of a write that is still under way, that write is *unlisted*, and never ahead.

A write is never ahead if it may rest on a change that the mirror does not show, because that change may be part
of a transaction. It shows when the watch delivers it, and its caller waits for that.
"""

from collections import defaultdict
from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Self

from shardkv.client.watches.manager import Change
from shardkv.shardctrler.shard_map import inside
from shardkv.wire.kv.versions import ANY_VERSION


@dataclass(slots=True, eq=False)
class OwnWrite:
    """A put or a delete through a mirror."""

    key: bytes
    value: bytes | None  # None for a delete.
    expected: int | None  # The version that the key must have.
    version: int = 0  # The version that the servers gave it, or 0 until it has succeeded.
    seen_version: int = 0  # The highest version of the key from any other source since the write began.
    is_unlisted: bool = False  # A listing that lacks the key has arrived before the reply.
    is_deferred: bool = False  # It has succeeded, but cannot be ahead.
    is_recorded: bool = False  # The mirror shows this write or a later one.
    began_at: float = 0.0  # The `boot_time` before it was sent. No later change of its key is older.


class OwnWrites:
    """The own writes of one feed. Everything but `under_way` belongs to the feed's event loop."""

    def __init__(self, previous: Self | None) -> None:
        # An ordered set, which the writers change on their own threads, each time in one atomic step. A write
        # may outlast its feed, so the feeds of one mirror share this.
        self.under_way: dict[OwnWrite, None] = {} if previous is None else previous.under_way
        self.ahead: dict[bytes, OwnWrite] = {}  # The writes that the mirror shows before its watch does.

    def on_success(self, write: OwnWrite) -> bool:
        """Record a write that has its version, and return whether it is ahead of all that the mirror shows."""
        if write not in self.under_way:
            return False  # Its caller was interrupted. Events may have passed unrecorded since then.
        if write.version <= write.seen_version:
            return False
        # The replies to concurrent writes of one key may be recorded in any order.
        for other in list(self.under_way):
            if other.key == write.key and other is not write:
                other.seen_version = max(other.seen_version, write.version)
        self.ahead[write.key] = write
        return True

    def on_events(self, events: Sequence[Change]) -> None:
        """Record the events of one reply. The mirror must ignore those whose keys are still `ahead`."""
        if not events or not (self.under_way or self.ahead):
            return
        by_key = defaultdict[bytes, set[OwnWrite]](set)
        for write in [*self.under_way.copy(), *self.ahead.values()]:
            by_key[write.key].add(write)
        for event in events:
            for write in by_key.get(event.key, ()):
                # An event without a version cannot be ordered. Ignoring it could freeze the key for good.
                write.seen_version = max(write.seen_version, event.version or ANY_VERSION)
        # This is step 3 in the module's docstring.
        self.ahead = {key: write for key, write in self.ahead.items() if write.seen_version < write.version}

    def on_listing(self, start: bytes, end: bytes, listed: Container[bytes]) -> dict[bytes, int]:
        """Record the arrival of a page, and return the versions of the writes that are ahead in its range."""
        for write in self.under_way.copy():
            if inside(write.key, start, end) and write.key not in listed:
                write.is_unlisted = True
        return {key: write.version for key, write in self.ahead.items() if inside(key, start, end)}
