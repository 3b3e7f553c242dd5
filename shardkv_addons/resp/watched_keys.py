"""WATCH as optimistic concurrency control: the keys that a client watches, and what EXEC expects of them.

A client computes its writes from what it reads after WATCH. So equal values at WATCH and at EXEC prove nothing:
the client may have read a change that was then undone (the ABA problem). EXEC therefore compares versions too.

Versions do not show every change: an absent key has none, and a new deadline leaves the version as it is. For
such keys, EXEC also expects that the group has recorded no touch since WATCH (`state/touches.py`).
"""

from shardkv.wire.kv.entries import WireEntry
from shardkv.wire.kv.transactions import fingerprint_of_entry
from shardkv.wire.kv.versions import fingerprint_of_position, fingerprint_of_version


class WatchedKeys:
    """The watched keys of one connection, from its first WATCH until EXEC or UNWATCH."""

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self.expected: list[tuple[bytes, bytes | None]] = []  # The commit must find these fingerprints.
        self.has_changed = False  # Whether EXEC is known to fail (`watch_turns.py`).

    def add(self, key: bytes, entry: WireEntry | None, position: bytes) -> None:
        """Watch a key. `position` is that of its group's touches."""
        self.keys.add(key)
        # A permanent key needs no position, because the removal of a TTL gives it a new version.
        if entry is None or entry.ttl_ms is not None:
            self.expected.append((key, fingerprint_of_position(position)))
        if entry is None:
            self.expected.append((key, None))
            return
        assert entry.stamp is not None and entry.version is not None  # A group with touches has both.
        self.expected.append((key, fingerprint_of_entry(entry.value, entry.stamp)))
        self.expected.append((key, fingerprint_of_version(entry.version)))
