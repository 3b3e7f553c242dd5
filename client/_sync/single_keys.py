"""The clerk's calls that read or write one key with one operation, for blocking programs.

They use no feature, so this part is a working clerk by itself. Commands such as `shardkv get` create only this
part, because importing the others would take most of their time. Keep its imports few.

GENERATED from `client/_async/single_keys.py` by `scripts/unasync.py`: edit that file, not this one.
"""

from collections.abc import Iterable
from functools import partial
from typing import overload

from shardkv.client._sync.driver import Driver
from shardkv.client.core.operations import (
    READ_TRAFFIC,
    WRITE_TRAFFIC,
    Consistency,
    TransactionOperation,
    read_traffic,
)
from shardkv.client.core.requests import (
    K,
    Key,
    Ttl,
    check_key,
    check_keys,
    check_ttl,
    check_value,
    check_version,
    decode_ttl,
    in_windows,
    pack_increment,
    put_with_ttl,
    to_bytes,
    value_to_bytes,
    with_ttl,
)
from shardkv.client.entries import Entry, entries_by_key, to_entry
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import FOR_READ, WireEntry
from shardkv.wire.kv.frames import (
    APPEND,
    CAS_OP,
    DELETE,
    EXPIRE,
    GET,
    IF_VERSION,
    INCR,
    PUT,
    TTL,
    Status,
)
from shardkv.wire.kv.transactions import PUT_KEEP_TTL, Body
from shardkv.wire.kv.ttl import pack_ttl
from shardkv.wire.kv.versions import pack_if_version


class SingleKeys(Driver):
    """The methods of `ShardClerk` that need only one operation for each key."""

    # ---- Writes

    def put(
        self,
        key: Key,
        value: Key,
        *,
        ttl: Ttl | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Set `key` to `value`. The key expires after `ttl` seconds, or never if `ttl` is None.

        With `keep_ttl`, the key expires when it would have without this call. A key that is absent, or has just
        expired, is then created without a TTL. To write only if it still exists, use a transaction. Passing
        `ttl` as well raises ValueError.

        `timeout` only limits how long the call may take. Unlike in Django's cache, it never expires the key.
        """
        data, timeout = self._checked_value(value, timeout)
        kind = PUT
        if ttl is not None or keep_ttl:  # Hot path: a plain put saves two calls.
            kind, data = put_with_ttl(data, ttl, keep_ttl)
        name, timeout = self._checked_key(key, timeout)
        if keep_ttl:
            self._put_keeping_ttl(name, data, timeout)
        else:
            self._submit(kind, name, data, WRITE_TRAFFIC, timeout)

    def _put_keeping_ttl(self, key: bytes, value: bytes, timeout: float | None) -> None:
        """Only a transaction can carry this kind of write. It reads nothing, so it has no conflicts."""
        body = Body(writes=((PUT_KEEP_TTL, key, value),))
        self._send(partial(TransactionOperation, body, max_bytes=self._limits.value_bytes), timeout)

    def append(self, key: Key, value: Key, *, timeout: float | None = None) -> None:
        """Append `value` to the value of `key`. An absent key counts as empty."""
        data, timeout = self._checked_value(value, timeout)
        self._write(APPEND, key, data, timeout)

    def delete(self, key: Key, *, timeout: float | None = None) -> bool:
        """Delete `key`, and return whether it existed."""
        status, _ = self._write(DELETE, key, b"", timeout)
        return status == Status.OK

    def cas(
        self,
        key: Key,
        expected: Key | None,
        new: Key,
        *,
        ttl: Ttl | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Compare and swap: set `key` to `new` if its value is `expected`, and return whether it was set.

        If `expected` is None, the key must be absent. `ttl` works as in `put`.
        """
        before, timeout = (None, timeout) if expected is None else self._checked_value(expected, timeout)
        after, timeout = self._checked_value(new, timeout)
        packed = frames.pack_cas(before, after)
        kind, data = with_ttl(CAS_OP, packed, ttl)
        status, _ = self._write(kind, key, data, timeout)
        return status == Status.OK

    def put_if_absent(
        self, key: Key, value: Key, *, ttl: Ttl | None = None, timeout: float | None = None
    ) -> bool:
        """Set `key` to `value` if the key is absent, and return whether it was set. `ttl` works as in `put`."""
        return self.cas(key, None, value, ttl=ttl, timeout=timeout)

    def put_if(
        self, key: Key, value: Key, version: int | None, *, ttl: Ttl | None = None, timeout: float | None = None
    ) -> int | None:
        """Set `key` to `value` if the key has `version`. Return the new version, or None if it has another.

        `version` comes from an `Entry`, a `Change` or an earlier `put_if`. With 0, the key must be absent.
        `ANY_VERSION` always matches. `ttl` works as in `put`. Raises TypeError if `version` is None, which
        means unknown.
        """
        return self._write_if(key, value_to_bytes(value), version, ttl, timeout)

    def delete_if(self, key: Key, version: int | None, *, timeout: float | None = None) -> bool:
        """Delete `key` if it exists and has `version`, and return whether it was deleted. See `put_if`."""
        return self._write_if(key, None, version, None, timeout) is not None

    def _write_if(
        self, key: Key, value: bytes | None, version: int | None, ttl: Ttl | None, timeout: float | None
    ) -> int | None:
        """Put `value`, or delete the key if that is None. Return the version of the write, also of a delete."""
        expected = check_version(version)
        if value is None:
            argument = pack_if_version(expected, DELETE)
        else:
            data, timeout = self._checked_value(value, timeout)
            argument = pack_if_version(expected, *with_ttl(PUT, data, ttl))
        status, new = self._write(IF_VERSION, key, argument, timeout)
        return int(new) if status == Status.OK else None

    def incr(self, key: Key, by: int = 1, *, ttl: Ttl | None = None, timeout: float | None = None) -> int:
        """Add `by` to the decimal integer at `key`, and return the new number. An absent key counts as 0.

        `ttl` applies only if this call creates the key. Raises NotANumber if the value is not an integer, and
        CounterOverflow if the result does not fit into 64 bits.
        """
        kind, data = with_ttl(INCR, pack_increment(by), ttl)
        _, value = self._write(kind, key, data, timeout)
        return int(value)

    def expire(self, key: Key, ttl: Ttl | None, *, timeout: float | None = None) -> bool:
        """Make `key` expire in `ttl` seconds, or never if `ttl` is None. Return whether the key exists."""
        status, _ = self._write(EXPIRE, key, pack_ttl(check_ttl(ttl)), timeout)
        return status == Status.OK

    def _write(self, kind: int, key: Key, value: bytes, timeout: float | None) -> tuple[int, bytes]:
        name, timeout = self._checked_key(key, timeout)
        return self._submit(kind, name, value, WRITE_TRAFFIC, timeout)

    # ---- Reads

    @overload
    def get(
        self, key: Key, default: bytes, *, timeout: float | None = ..., consistency: Consistency = ...
    ) -> bytes: ...

    @overload
    def get(
        self, key: Key, default: None = ..., *, timeout: float | None = ..., consistency: Consistency = ...
    ) -> bytes | None: ...

    def get(
        self,
        key: Key,
        default: bytes | None = None,
        *,
        timeout: float | None = None,
        consistency: Consistency = "leader",
    ) -> bytes | None:
        """Return the value of `key`, or `default` if the key is absent.

        `consistency` selects the replica that serves the read:

        - "leader": the group's leader. The read is linearizable.
        - "any": any replica, once it has caught up with the leader. The read is linearizable too.
        - "stale": any replica, from its current state. The value may be out of date.
        """
        data = check_key(key, self._limits, timeout)
        status, value = self._submit(GET, data, b"", read_traffic(consistency), timeout)
        return default if status == Status.NOT_FOUND else value

    def exists(self, key: Key, *, timeout: float | None = None) -> bool:
        """Return whether `key` exists, without transferring its value. The read is linearizable."""
        return self.ttl(key, timeout=timeout) is not None

    def ttl(self, key: Key, *, timeout: float | None = None) -> float | None:
        """Return the remaining TTL of `key` in seconds (a lower bound).

        The result is `math.inf` if the key does not expire, and None if the key is absent.
        """
        found = self._submit(TTL, check_key(key, self._limits, timeout), b"", READ_TRAFFIC, timeout)
        return decode_ttl(*found)

    def get_entry(self, key: Key, *, timeout: float | None = None) -> Entry | None:
        """Atomically read the value, version and TTL of `key`, and whether it is a lock, or return None."""
        (entry,) = (self.get_entries([key], timeout=timeout)).values()
        return entry

    def get_entries(self, keys: Iterable[K], *, timeout: float | None = None) -> dict[K, Entry | None]:
        """Like `get_entry` for several keys, as a dict by key. Each read is linearizable on its own."""
        given_keys = {key: check_key(key, self._limits, timeout) for key in check_keys(keys)}
        found = self._read_entries(list(given_keys.values()), FOR_READ, timeout)
        return {key: to_entry(found[data]) for key, data in given_keys.items()}

    def _read_entries(
        self, keys: list[bytes], purpose: bytes, timeout: float | None
    ) -> dict[bytes, WireEntry | None]:
        deadline = self._deadline(timeout)
        found: dict[bytes, WireEntry | None] = {}
        for window in in_windows(list(dict.fromkeys(keys))):
            requests = [(TTL, key, purpose) for key in window]
            replies = self._submit_many(requests, READ_TRAFFIC, self._remaining(deadline))
            found |= entries_by_key(window, replies)
        return found

    # ---- Checking the arguments

    def _checked_key(self, key: Key, timeout: float | None) -> tuple[bytes, float | None]:
        """Return the key as bytes, and the time that remains: the check may fetch the servers' limits."""
        # Hot path: runs per operation.
        data = key if type(key) is bytes else to_bytes(key)
        if 0 < len(data) <= self._limits.key_bytes:
            return data, timeout
        deadline = self._deadline(timeout)
        return check_key(data, self._limits, timeout), self._remaining(deadline)

    def _checked_value(self, value: Key, timeout: float | None) -> tuple[bytes, float | None]:
        """Like `_checked_key`, for a value."""
        # Hot path: runs per operation.
        data = value if type(value) is bytes else value_to_bytes(value)
        if len(data) <= self._limits.value_bytes:
            return data, timeout
        deadline = self._deadline(timeout)
        return check_value(data, self._limits, timeout), self._remaining(deadline)


def read_entries(
    clerk: SingleKeys, keys: list[bytes], purpose: bytes, timeout: float | None
) -> dict[bytes, WireEntry | None]:
    """Read the entries of checked keys for a transaction."""
    return clerk._read_entries(keys, purpose, timeout)
