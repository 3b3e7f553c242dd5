"""Commits a key's waiting commands one by one, but in two round trips, for groups of 0.18. Delete in 0.20.

There, commands that change the same key cannot share a commit (`client/low_level/merging.py`). So each command
runs speculatively on the results of those before it, and becomes a transaction of its own, which expects all
keys of the command to be as the command has found them. The transactions are sent together. Each is valid by
itself, whatever becomes of the others, and all succeed unless another client writes in between.
"""

from collections.abc import Iterable, Mapping

from shardkv import Limits
from shardkv.client.low_level.expectations import Expected
from shardkv.client.low_level.transaction import LowLevelTransaction
from shardkv.wire.kv.entries import WireEntry
from shardkv.wire.kv.separate_writes import Write
from shardkv.wire.kv.transactions import fingerprint, fingerprint_of_entry
from shardkv_addons.resp.transaction import BufferedExecutor
from shardkv_addons.resp.work import ABSENT, NO_TTL


class SpeculativeExecutor(BufferedExecutor):
    """Executes commands on entries that were read before, and tells what each command expects and writes."""

    def __init__(
        self, tx: LowLevelTransaction, limits: Limits, entries: Mapping[bytes, WireEntry | None]
    ) -> None:
        """`entries` has all keys of the commands, so `tx` reads nothing."""
        super().__init__(tx, limits)
        self._entries, self._taken_members = entries, 0
        for key, entry in entries.items():
            self._stored_values[key] = None if entry is None else entry.value
            ttl_ms = ABSENT if entry is None else entry.ttl_ms
            self._stored_left_ms[key] = NO_TTL if ttl_ms is None else ttl_ms

    def expectations(self, keys: Iterable[bytes], with_deadlines: bool) -> Expected | None:
        """The present state of these keys. None if that includes a deadline that an earlier command has set."""
        expected: list[tuple[bytes, bytes | None]] = []
        for key in sorted(keys):
            value, entry = self._earlier_values.get(key, self._stored_values[key]), self._entries[key]
            if value is None or not with_deadlines:
                expected.append((key, None if value is None else fingerprint(value)))
            elif key in self._earlier_left_ms or entry is None or entry.stamp is None:
                return None
            else:
                expected.append((key, fingerprint_of_entry(value, entry.stamp)))
        return expected

    def take_writes(self) -> list[Write]:
        """The writes since the last call."""
        members, self._taken_members = self._members[self._taken_members :], len(self._members)
        return [write for member in members for write in member]
