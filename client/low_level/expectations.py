"""What a commit expects of keys that were read before its transaction began."""

from collections.abc import Sequence
from typing import NamedTuple

from shardkv.client.errors import (
    BadRequest,
)
from shardkv.wire.kv.entries import split_position, unpack_entry
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.transactions import (
    Body,
    fingerprint_of_entry,
)
from shardkv.wire.kv.versions import (
    conditions_of,
    fingerprint_of_position,
    fingerprint_of_version,
)
from shardkv.wire.upgrades import NOT_YET_REASON

Expected = Sequence[tuple[bytes, bytes | None]]
"""Keys with the fingerprints that they must have. None means that the key must be absent."""


def has_conditions(expected: Expected) -> bool:
    """Whether any expectation names a version or a position, which no comparison of values covers."""
    return bool(conditions_of(Body(tuple(expected))).expected)


class KeyState(NamedTuple):
    """A key as a read with `FOR_WATCH` has found it."""

    version: int | None  # It is None if the key is absent.
    fingerprints: list[bytes | None]  # A commit that expects all of these fails after any change of the key.

    @classmethod
    def decode(cls, status: int, reply: bytes) -> KeyState:
        """Raises BadRequest if the group records no touches, because a commit could then miss a change."""
        position, packed = split_position(reply)
        if position is None:
            raise BadRequest(NOT_YET_REASON)
        if status != Status.OK:
            return cls(None, [fingerprint_of_position(position), None])
        entry = unpack_entry(packed)
        assert entry.stamp is not None and entry.version is not None  # A group with touches has both.
        # A permanent key needs no position, because the removal of a TTL gives it a new version.
        touches = [] if entry.ttl_ms is None else [fingerprint_of_position(position)]
        content = fingerprint_of_entry(entry.value, entry.stamp)
        return cls(entry.version, [*touches, content, fingerprint_of_version(entry.version)])
