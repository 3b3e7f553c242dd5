"""Reads and validations under read fences (`client/txn/read_fences.py`), for the calls of `transactions.py`.
GENERATED from `client/_async/fenced_reads.py` by `scripts/unasync.py`: edit that file, not this one.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from shardkv.client._sync.driver import Driver
from shardkv.client.core.commit.tickets import call_on_loop
from shardkv.client.core.operations import READ_TRAFFIC
from shardkv.client.errors import ShardKVError
from shardkv.client.extended_core import ExtendedCore
from shardkv.client.txn.atomic import Outcome
from shardkv.client.txn.buffer import ReadValidation
from shardkv.client.txn.read_fences import PRIORITIES, ReadFence, ReadSet, Values
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.read_fences import Priority
from shardkv.wire.kv.transactions import Body, fingerprint

T = TypeVar("T")


class FencedReads(Driver):
    """The internal methods of `ShardClerk` that make reads in several groups see one instant."""

    _core: ExtendedCore

    def _read_shared(
        self, keys: set[bytes], deadline: float, priorities: Sequence[Priority] = PRIORITIES
    ) -> Values | None:
        """Read a few small values at one instant, in two round trips. None if that was not possible."""
        return self._on_loop(partial(self._core.shared_reads.read, keys, deadline, priorities))

    def _read_fenced(self, read_set: ReadSet, read: Callable[[], T], deadline: float) -> T | None:
        """Return a result of `read` whose reads of `read_set` saw one instant, or None without a read fence.

        Those reads must be linearizable.
        """
        fence = ReadFence(self._core.read_fences)
        try:
            # An interruption cancels the opening, so that no hold is left.
            while self._on_loop_or_undo(partial(fence.open, read_set, deadline), None):
                result = read()
                if self._on_loop(partial(fence.close, deadline)):
                    return result
            return None
        finally:
            self._release_fence(fence)

    def _release_fence(self, fence: ReadFence | None) -> None:
        """Only the event loop knows whether the fence is open, because an interruption may race an opening."""
        if fence is not None:
            with suppress(ShardKVError):  # The clerk is closed, and the holds end by themselves.
                self._on_loop(partial(call_on_loop, fence.release))

    def _validate_reads(self, body: Body, deadline: float) -> Outcome | None:
        """Check by reads alone that the expectations of a body held at one instant. None if inconclusive."""
        read_set = ReadSet.of(body)
        has_only_values = not (read_set.spans or read_set.with_deadlines)
        if has_only_values and len({self._core.locate(key)[1] for key in read_set.keys}) > 1:
            # A hold would come too late for keys that change often, because they have been read already.
            values = self._read_shared(set(read_set.keys), deadline, (Priority.NONE,))
            if values is not None:
                return _compare(body, values)
        outcome = self._validate(body, deadline)
        if outcome is None:  # The keys are being rewritten with the expected values.
            validate = partial(self._validate, body, deadline, is_fenced=True)
            return self._read_fenced(read_set, validate, deadline)
        return outcome

    def _validate(self, body: Body, deadline: float, is_fenced: bool = False) -> Outcome | None:
        validation = ReadValidation(body, self._limits.value_bytes, is_fenced)
        while (request := validation.next_request()) is not None:
            _, reply = self._submit(*request, READ_TRAFFIC, self._remaining(deadline))
            validation.on_reply(reply)
        return validation.outcome


def _compare(body: Body, values: Values) -> Outcome:
    for key, expected in body.expected:
        value = values[key]
        if expected != (None if value is None else fingerprint(value)):
            return Status.CAS_FAILED, key
    return Status.OK, b""
