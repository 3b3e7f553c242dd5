"""Keeps a clerk's later calls behind its *in-doubt writes*, which may take effect after their call has ended.

The promise is this: once a call has ended, even by an error or a cancellation, its writes never take effect
after a later write, range delete or transaction of the clerk on those keys. Plain reads never wait.

An in-doubt write stays in the `OperationTable` until the servers have reported its outcome. The chain of writes
at each key (`operations.py`) already keeps later writes to that key behind it. This module covers the
remainder:

    the in-doubt write is     the later call                           how it waits
    a page of a range delete  writes a key in that range               the write is held
    any write                 commits a transaction that has read it   the commit is held
    any write                 reads in a transaction, deletes a range  it first submits a held `Barrier`

A *held* operation is outstanding, and has its place in the chains of its keys, but is not routed. It waits only
for operations that were submitted before it, so there is no deadlock. Overlapping calls hold up nothing.

This module does no I/O.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from shardkv.client.core.operation_table import OperationTable
from shardkv.client.core.operations import Operation, TransactionOperation, Waiter, last_unfinished
from shardkv.client.core.span_index import SpanIndex
from shardkv.client.errors import Claim
from shardkv.wire.kv.frames import DELETE_RANGE, FIRST_KEY, GET, Status, pack_range
from shardkv.wire.kv.transactions import Span

HELD_REASON = "an earlier write of this clerk has to end first"


class RangeDelete(Operation):
    """One page of a range delete. It keeps its range, because an abandon request replaces its value."""

    __slots__ = ("span",)

    def __init__(self, span: Span, deadline: float, waiter: Waiter) -> None:
        start, end = self.span = span
        super().__init__(DELETE_RANGE, start, pack_range(end, 0), deadline, waiter)


class Barrier(Operation):
    """An operation that is never sent. It succeeds once its keys and ranges have no in-doubt write."""

    __slots__ = ("keys", "spans")

    def __init__(self, keys: Sequence[bytes], spans: Sequence[Span], deadline: float, waiter: Waiter) -> None:
        first_key = keys[0] if keys else spans[0][0] or FIRST_KEY
        super().__init__(GET, first_key, b"", deadline, waiter)
        self.keys, self.spans = keys, spans


class UnresolvedWrite(NamedTuple):
    """What another core needs to find out the outcome of a write, and to keep later calls behind it."""

    claim: Claim
    spans: Sequence[Span]


def _spans_of_keys(keys: Iterable[bytes]) -> list[Span]:
    return [(key, key + b"\0") for key in keys]


class InDoubtWrites:
    """Finds the in-doubt writes that an operation must wait for, and holds it until they have ended."""

    def __init__(self, operations: OperationTable) -> None:
        self._operations = operations
        # The writes that the chains of single keys do not cover, with the ranges that they may change.
        self.wide_writes: dict[Operation, Sequence[Span]] = {}
        self._wide_index = SpanIndex[Operation]()  # It has the same writes and ranges.
        self.held: dict[Operation, list[Operation]] = {}  # Each has the in-doubt writes that it waits for.
        self._disowned: set[Operation] = set()  # Their waiters still wait, but the program's calls have ended.

    def add_wide_write(self, write: Operation, spans: Sequence[Span]) -> None:
        """Record the distinct ranges that a write may change. The first `release` after its end forgets it."""
        self.wide_writes[write] = spans
        for span in spans:
            self._wide_index.add(span, write)

    def disown(self, keys: Iterable[bytes]) -> None:
        """Count the unfinished writes to these keys as in doubt, because a call no longer waits for them."""
        for key in keys:
            self._disowned.update(self._writes_to(key))

    def may_exist(self, keys: Collection[bytes], spans: Collection[Span]) -> bool:
        """Return False only if no in-doubt write touches these keys or ranges. Any thread may call this."""
        if self.wide_writes:  # Only the core's event loop may read their index.
            return True
        return not self._operations.last_writes.keys().isdisjoint(keys) or bool(self._written_keys_in(spans))

    def keys_with_in_doubt_writes(self, keys: Collection[bytes]) -> set[bytes]:
        """Return those of the keys for which a transaction's read would wait."""
        if not self.may_exist(keys, ()):
            return set()
        return {key for key in keys if self._at([key], ()) or self._wide_at([key], ())}

    def ahead_of(self, write: Operation, may_overtake: bool) -> list[Operation]:
        """Return the in-doubt writes that a new write must wait for, apart from those that its chains cover.

        `may_overtake` means that it is a commit which does not wait in its chains.
        """
        if isinstance(write, Barrier):
            return self._at(write.keys, write.spans) + self._wide_at(write.keys, write.spans)
        if not isinstance(write, TransactionOperation):
            return self._wide_at([write.key], ())
        keys = [key for key, _ in write.body.expected if key not in write.written]
        spans = [(start, end) for start, end, _ in write.body.ranges]
        found = self._at([*keys, *write.written] if may_overtake else keys, spans)
        return found + self._wide_at([*keys, *write.written], spans) if self.wide_writes else found

    def hold(self, operation: Operation, in_doubt: list[Operation]) -> None:
        """Hold an outstanding operation, which must not be routed until `release` returns it."""
        operation.reason = HELD_REASON
        self.held[operation] = in_doubt

    def release(self) -> list[Operation]:
        """Forget the finished writes, complete the barriers that may pass, and return the writes to route."""
        self._disowned = {write for write in self._disowned if write.waiter is not None}
        self._forget_finished_wide_writes()
        released: list[Operation] = []
        for operation, in_doubt in list(self.held.items()):
            while in_doubt and in_doubt[-1].waiter is None:
                in_doubt.pop()
            if in_doubt and operation.waiter is not None:
                continue
            del self.held[operation]
            operation.reason = ""
            if isinstance(operation, Barrier):
                self._operations.complete([operation], bytes([Status.OK]), [b""])
            else:
                released.append(operation)
        return released

    def unresolved(self) -> list[UnresolvedWrite]:
        """Return the writes that may still take effect if the core stops now."""
        writes: list[UnresolvedWrite] = []
        for write in filter(self._operations.is_write, self._operations.outstanding):
            claim = write.outcome_handle_if_sent()
            if claim is not None:
                keys = write.written if isinstance(write, TransactionOperation) else [write.key]
                spans = self.wide_writes.get(write) or _spans_of_keys(keys)
                writes.append(UnresolvedWrite(claim, spans))
        return writes

    def _forget_finished_wide_writes(self) -> None:
        for write in [write for write in self.wide_writes if write.waiter is None]:
            for span in self.wide_writes.pop(write):
                self._wide_index.remove(span, write)

    def _is_in_doubt(self, write: Operation) -> bool:
        return write.waiter is not None and (write.has_outlived_its_call() or write in self._disowned)

    def _writes_to(self, key: bytes) -> list[Operation]:
        writes: list[Operation] = []
        write = self._operations.last_writes.get(key)
        while write is not None:
            writes.append(write)
            write = last_unfinished(write.predecessor_at(key), key)
        return writes

    def _written_keys_in(self, spans: Collection[Span]) -> list[bytes]:
        written = list(self._operations.last_writes) if spans else []
        return [key for start, end in spans for key in written if start <= key and (not end or key < end)]

    def _at(self, keys: Iterable[bytes], spans: Collection[Span]) -> list[Operation]:
        writes = [write for key in (*keys, *self._written_keys_in(spans)) for write in self._writes_to(key)]
        return list(filter(self._is_in_doubt, writes))

    def _wide_at(self, keys: Collection[bytes], spans: Collection[Span]) -> list[Operation]:
        if not self.wide_writes:
            return []
        writes = {
            write: None for span in (*_spans_of_keys(keys), *spans) for write in self._wide_index.find(span)
        }
        return list(filter(self._is_in_doubt, writes))
