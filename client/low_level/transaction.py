"""A transaction whose caller buffers the writes, and controls the deadlines and the commit."""

from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from shardkv.client._async.transactions import AsyncTransaction
from shardkv.client.core.commit.gates import GATE_SUFFIX, GatedBody
from shardkv.client.core.requests import Write, check_key
from shardkv.client.errors import (
    TransactionTooLarge,
)
from shardkv.client.low_level.expectations import Expected
from shardkv.client.txn.atomic import MAX_SIZE_IN_VALUES
from shardkv.client.txn.buffer import add_write
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.separate_writes import mark_members
from shardkv.wire.kv.transactions import (
    MAX_PART_KEYS,
    MAX_PARTS,
    Body,
)
from shardkv.wire.kv.versions import (
    conditions_of,
    expected_position,
    fingerprint_of_version,
)

MAX_OPERATIONS = MAX_PARTS * MAX_PART_KEYS  # The reads and writes that the servers accept in one transaction.


class _Gate(NamedTuple):
    key: bytes
    unchecked_keys: Collection[bytes]
    while_locked: Callable[[], Awaitable[bool]]


class LowLevelTransaction(AsyncTransaction):
    """A transaction whose caller buffers the writes, and controls the deadlines and the commit."""

    commit_deadline: float | None = None
    """If set, it replaces the deadline of `end_by` for a commit that writes, once that has had its grant."""
    check_commit: Callable[[], None] | None = None
    """It runs after a wait for a grant to commit, and may raise an error instead."""
    _gate: _Gate | None = None
    _writes: Sequence[Write] = ()

    def set_writes(self, members: Sequence[Sequence[Write]]) -> None:
        """Commit exactly these writes. Several members are separate writes (`wire/kv/separate_writes.py`)."""
        self._writes = members[0] if len(members) == 1 else mark_members(members)
        # The buffer would reorder and merge the writes, so it learns only their keys.
        for key in dict.fromkeys([key for _, key, _ in self._writes]):
            add_write(self, PUT, b"", key)

    def set_gate(
        self,
        written: Iterable[bytes],
        groups: Container[int],
        unchecked_keys: Collection[bytes],
        while_locked: Callable[[], Awaitable[bool]],
    ) -> None:
        """Let the commit depend on `while_locked` instead of validating the reads of `unchecked_keys`.

        The gate (`core/commit/gates.py`) lies beside a written key, and if possible in one of the `groups`.
        """
        keys = [key + GATE_SUFFIX for key in written]
        key = next((key for key in keys if self._clerk._core.locate(key)[1] in groups), keys[0])
        self._gate = _Gate(key, unchecked_keys, while_locked)

    def check_key(self, key: bytes) -> None:
        """Raise KeyTooLarge unless the cluster can store this key."""
        check_key(key, self._clerk._limits)

    def never_queue(self) -> None:
        """Do not queue at contended keys, nor make other transactions queue there."""
        self._may_queue = False

    def end_by(self, deadline: float) -> None:
        """Limit its reads, its commit, and the wait for the next attempt's grant."""
        self._final_deadline = deadline

    @property
    def may_commit(self) -> bool:
        """Whether the commit was passed to the clerk, and may have been applied or still may be."""
        return self._may_have_committed and self._committed is not False

    async def _commit(self) -> None:
        deadline = self._grant_deadline = self._final_deadline
        if self.commit_deadline is not None and self._buffer.has_writes:
            self._final_deadline = self.commit_deadline
        try:
            await super()._commit()
        finally:
            self._final_deadline = deadline

    async def _wait_to_commit(self, body: Body, deadline: float) -> None:
        await super()._wait_to_commit(body, min(deadline, self._grant_deadline))
        if self.check_commit is not None:
            self.check_commit()

    def _checked_body(self) -> Body:
        """Allow twice the native number of operations, because each write may also have to read its key."""
        body = replace(self._buffer.body(), writes=tuple(self._writes))
        max_bytes = MAX_SIZE_IN_VALUES * self._clerk._limits.value_bytes
        if body.count > MAX_OPERATIONS or body.size > max_bytes:
            raise TransactionTooLarge(
                f"the transaction has {body.count} reads and writes of keys with {body.size} bytes, "
                f"but the limits are {MAX_OPERATIONS} and {max_bytes} bytes"
            )
        if (gate := self._gate) is None:
            return body
        expected = tuple([each for each in body.expected if each[0] not in gate.unchecked_keys])
        return GatedBody(expected, (), body.writes, gate_key=gate.key, while_locked=gate.while_locked)

    def has_read(self, expected: Expected) -> bool:
        """Whether the transaction has read these keys, and found what is expected. This ignores touches."""
        found = set(self._buffer.read_set().expected)
        for key, _ in expected:
            entry = self._buffer.entry(key)
            if entry is not None and entry.version is not None:
                found.add((key, fingerprint_of_version(entry.version)))
        return found.issuperset(each for each in expected if expected_position(each[1]) is None)

    def require_versions(self, expected: Expected) -> None:
        """Let the commit validate the versions and touches among these, besides values and deadlines."""
        self._buffer.conditions = conditions_of(Body(tuple(expected)))
