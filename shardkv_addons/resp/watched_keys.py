"""WATCH as optimistic concurrency control: the keys that a client watches, and what EXEC expects of them.

A client computes its writes from what it reads after WATCH. So equal values at WATCH and at EXEC prove nothing:
the client may have read a change that was then undone (the ABA problem). EXEC therefore compares versions too.

Versions do not show every change: an absent key has none, and a new deadline leaves the version as it is. For
such keys, EXEC also expects that the group has recorded no touch since WATCH (`state/touches.py`).
"""

from shardkv.client.low_level.expectations import KeyState


class WatchedKeys:
    """The watched keys of one connection, from its first WATCH until EXEC or UNWATCH."""

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self.expected: list[tuple[bytes, bytes | None]] = []  # The commit must find these fingerprints.
        self.has_changed = False  # Whether EXEC is known to fail (`watch_queues.py`).

    def add(self, key: bytes, state: KeyState) -> None:
        self.keys.add(key)
        self.expected += [(key, fingerprint) for fingerprint in state.fingerprints]
