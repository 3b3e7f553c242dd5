"""A clerk that takes encoded operations, for reads, single writes and commits."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.client._async.snapshots import AsyncSnapshot
from shardkv.client._async.transactions import OPTIMISTIC_READS as OPTIMISTIC_READS
from shardkv.client._async.transactions import AsyncTransaction
from shardkv.client.core.operations import (
    READ_TRAFFIC,
    WRITE_TRAFFIC,
    Operation,
    OperationFactory,
    TransactionOperation,
    Waiter,
)
from shardkv.client.core.requests import Request, check_key, check_value
from shardkv.client.errors import (
    BadRequest,
    DeadlineExceeded,
    InSeveralGroups,
    OutcomeUnknown,
    OutOfSpace,
    PermissionDenied,
    ShardKVError,
    TransactionTooLarge,
)
from shardkv.client.low_level.expectations import Expected
from shardkv.client.low_level.merging import Merging
from shardkv.client.low_level.reads import Budget, Read, ReadBatch
from shardkv.client.low_level.transaction import LowLevelTransaction
from shardkv.client.snapshots.calls import NO_SNAPSHOT as NO_SNAPSHOT
from shardkv.client.snapshots.handle import ranges_of_keys
from shardkv.client.txn.atomic import MAX_SIZE_IN_VALUES
from shardkv.client.txn.buffer import DEFAULT_ATTEMPTS as DEFAULT_ATTEMPTS
from shardkv.client.txn.buffer import ReadValidation
from shardkv.client.txn.read_fences import ReadSet
from shardkv.wire.kv.frames import DELETE, Status
from shardkv.wire.kv.separate_writes import ALONE
from shardkv.wire.kv.transactions import (
    COUNTED_DELETE,
    MAX_DELETES,
    MAX_PART_KEYS,
    Body,
    unpack_absent_keys,
)
from shardkv.wire.kv.versions import (
    expected_position,
)
from shardkv.wire.util.tasks import cancel

ARGUMENT_OVERHEAD_BYTES = 64  # An upper bound on the bytes that a TTL and other arguments add to a value.
WITHDRAWAL_RETRY_SECONDS = 0.02  # A commit can be withdrawn only between two attempts, so the clerk polls.
TOO_LATE = "its timeout has passed while it waited for earlier commands, or had conflicts with other writes"

Step = tuple[int, bytes, bytes, bool, object]
"""The kind, key and argument of an operation, whether it writes, and anything that the caller keeps with it."""


class KeysBlocked(DeadlineExceeded, kind="KeysBlocked"):
    """A commit was not applied, because one of its keys is unreachable, locked, or has an unfinished write."""

    def __init__(self, keys: Collection[bytes]) -> None:
        super().__init__("another transaction holds one of its keys, and may be waiting for a failed group")
        self.keys = keys  # The keys that may be the cause.


class LowLevelClerk(AsyncShardClerk):
    """A clerk that takes encoded operations. It withdraws a commit that would hold up other keys for long."""

    short_wait_share: float  # A blocked commit is withdrawn after this share of the timeout.
    max_withdrawn_keys: int  # A commit that writes more keys is never withdrawn.

    @cached_property
    def merging(self) -> Merging:
        return Merging()

    def transaction(self, *, timeout: float | None = None) -> AsyncTransaction:
        return LowLevelTransaction(self, timeout)

    def locate(self, key: bytes) -> tuple[int, int]:
        """The shard and the group of a key, according to the clerk's cached map."""
        return self._core.locate(key)

    @property
    def unreachable_groups(self) -> set[int]:
        return self._core.clocks.unreachable

    @property
    def full_groups(self) -> set[int]:
        return self._core.operation_router.full_groups

    def disown_writes(self, keys: Iterable[bytes]) -> None:
        """Keep later commands behind the unfinished writes to these keys, whose command has ended."""
        self._core.in_doubt.disown(keys)

    def keys_with_in_doubt_writes(self, keys: Collection[bytes]) -> set[bytes]:
        """The keys that have a write of unknown outcome, for which a transaction's read would wait."""
        return self._core.in_doubt.keys_with_in_doubt_writes(keys)

    def timeout_before(self, deadline: float) -> float:
        """The timeout for a round trip that must end by the deadline. Raises DeadlineExceeded after that."""
        seconds = deadline - self._loop.time()
        if seconds <= 0:
            raise DeadlineExceeded(TOO_LATE)
        return min(seconds, self.timeout)

    def check(self, step: Step) -> None:  # Hot path: runs per command.
        """Check the sizes of an operation. Raises KeyTooLarge, ValueTooLarge."""
        limits = self._limits
        if len(step[1]) > limits.key_bytes:
            check_key(step[1], limits)
        if len(step[2]) > limits.value_bytes + ARGUMENT_OVERHEAD_BYTES:
            check_value(step[2], limits)  # The server rejects a value that is only slightly too large.

    def begin(self, step: Step, waiter: Waiter, deadline: float | None = None) -> None:
        """Start one operation, whose result goes to `waiter`. Raises ShardKVError if nothing was sent."""
        # Hot path: runs per command.
        self.check(step)
        kind, key, value, is_write, _ = step
        core = self._core
        if deadline is None:
            deadline = core.loop.time() + self.timeout
        elif deadline <= core.loop.time():
            raise DeadlineExceeded(TOO_LATE)
        core.submit(Operation(kind, key, value, deadline, waiter), WRITE_TRAFFIC if is_write else READ_TRAFFIC)

    def submit(self, step: Step, timeout: float) -> asyncio.Future[tuple[int, bytes]]:
        """Start an operation that has passed `check`, and return the future of its status and value."""
        return self._submit(*step[:3], WRITE_TRAFFIC if step[3] else READ_TRAFFIC, timeout)

    # ---- Reads

    def checked_reads(self, steps: Iterable[Step]) -> list[Request]:
        """The kinds, keys and arguments of these reads. Raises KeyTooLarge."""
        return [(step[0], check_key(step[1], self._limits), step[2]) for step in steps]

    def read_jointly(
        self, requests: Iterable[Request], deadline: float, budget: Budget
    ) -> Awaitable[list[Read]]:
        """Read concurrently. Returns only the first reads if the values exceed the budget."""
        return ReadBatch(requests, deadline, budget).run(partial(self._core.submit, traffic_class=READ_TRAFFIC))

    async def read_many(
        self, requests: Iterable[Request], timeout: float | None, return_errors: bool
    ) -> list[Any]:
        """Do the reads of a call on many keys. A subclass may intercept them here."""
        return await super()._submit_many(requests, READ_TRAFFIC, timeout, return_errors)

    async def _submit_many(
        self,
        requests: Iterable[Request],
        traffic_class: int,
        timeout: float | None,
        return_errors: bool = False,
    ) -> list[Any]:
        if traffic_class == READ_TRAFFIC:
            return await self.read_many(requests, timeout, return_errors)
        return await super()._submit_many(requests, traffic_class, timeout, return_errors)

    async def read_fenced[T](
        self, keys: set[bytes], read: Callable[[], Awaitable[T]], deadline: float
    ) -> T | None:
        """Return a result of `read` that saw the keys at one instant, or None without a read fence."""
        return await self._read_fenced(ReadSet(keys), read, deadline)

    async def snapshot_of(self, keys: Sequence[bytes], timeout: float) -> AsyncSnapshot:
        """Take a snapshot of just these keys."""
        return await self._take_snapshot(ranges_of_keys(keys), timeout)

    async def holds_at_one_instant(self, expected: Expected, time_left: Callable[[], float]) -> bool:
        """Whether reads alone prove that the expectations held together. `time_left` gives each its timeout."""
        validation = ReadValidation(Body(tuple(expected)), self._limits.value_bytes)
        while (request := validation.next_request()) is not None:
            _, reply = await self._submit(*request, READ_TRAFFIC, time_left())
            validation.on_reply(reply)
        return validation.outcome is not None and validation.outcome[0] == Status.OK

    async def are_untouched(self, expected: Expected, time_left: Callable[[], float]) -> bool:
        """Whether those expectations hold that name a position, which no read of a key shows."""
        positions = tuple([each for each in expected if expected_position(each[1]) is not None])
        return not positions or (await self._transact(Body(positions), time_left()))[0] == Status.OK

    # ---- Commits

    def single_commit(self, writes: Sequence[Step], expected: Expected, are_separate: bool) -> Body:
        """The body for `ClerkInternals.transact`. Raises InSeveralGroups unless it fits into one operation.

        With `are_separate`, each write takes effect as if it were alone (`wire/kv/separate_writes.py`).
        """
        if len(writes) + len(expected) > MAX_PART_KEYS:
            raise InSeveralGroups("the writes do not fit into one operation")
        for step in writes:
            self.check(step)
        mark = ALONE if are_separate else 0
        body = Body(tuple(expected), (), tuple([(step[0] | mark, step[1], step[2]) for step in writes]))
        if body.size > self._limits.value_bytes:
            raise InSeveralGroups("the writes do not fit into one operation")
        return body

    def counted_deletes(self, keys: Collection[bytes]) -> Body:
        """The body that deletes the keys, and whose votes list the absent ones. Raises TransactionTooLarge."""
        body = Body(writes=tuple([(COUNTED_DELETE, check_key(key, self._limits), b"") for key in keys]))
        max_bytes = MAX_SIZE_IN_VALUES * self._limits.value_bytes
        if len(keys) > MAX_DELETES or body.size > max_bytes:
            raise TransactionTooLarge(
                f"the transaction deletes {len(keys)} keys with {body.size} bytes, but the limits are "
                f"{MAX_DELETES} and {max_bytes} bytes. Delete a narrower pattern, or if that need not be atomic"
            )
        return body

    async def commit_deletes(self, body: Body, timeout: float) -> set[bytes]:
        """Commit a body from `counted_deletes`, and return the keys that were absent."""
        _, votes = await self._transact(body, timeout)
        if not votes:  # Only the first reply to a prepare has them.
            raise OutcomeUnknown("the keys were deleted, but the reply that counts them was lost")
        return unpack_absent_keys(votes)

    async def commit_body(self, body: Body, timeout: float) -> bool:
        """Return whether the expectations held. Even a body without writes goes through the log."""
        status, _ = await self._send(
            partial(TransactionOperation, body, max_bytes=self._limits.value_bytes), timeout
        )
        return status == Status.OK

    async def probe_write(self, key: bytes, timeout: float) -> None:
        """Wait until the key could be written, or raise the error that a write would get.

        The expectations of this delete contradict each other, but a server first checks for space and locks.
        """
        await self._transact(_probe_of(key), timeout)

    async def _send(self, make_operation: OperationFactory, timeout: float | None) -> tuple[int, bytes]:
        """All commits pass through here.

        A group below `Feature.SEPARATE_WRITES` rejects separate writes. They then become one transaction if
        nobody can tell the difference, and otherwise this raises CannotMerge. Delete in 0.20.
        """
        body = make_operation.args[0] if isinstance(make_operation, partial) else None
        if not (isinstance(make_operation, partial) and isinstance(body, Body) and body.has_marks):
            return await self._send_or_withdraw(make_operation, timeout)
        deadline = self._deadline(timeout)
        if not self.merging.is_needed:
            try:
                return await self._send_or_withdraw(make_operation, timeout)
            except BadRequest:
                pass
            except OutOfSpace, PermissionDenied:
                if not await self._rejects_separate_writes(body, deadline):
                    raise
            await self.merging.on_rejection(self._core)
        merged = replace(body, writes=self.merging.merged(body.writes))
        make_merged = partial(make_operation.func, merged, **make_operation.keywords)
        return await self._send_or_withdraw(make_merged, self._remaining(deadline))

    async def _rejects_separate_writes(self, body: Body, deadline: float) -> bool:
        """Whether a group of the body rejects a separate delete, but not a plain one.

        A server of 0.18 cannot parse the former. So it denies that to a user with prefixes, and does not accept
        it on a nearly full disk.
        """

        async def accepts(probe: Body) -> bool:
            seconds = min(self._remaining(deadline), self.short_wait_share * self.timeout)
            with suppress(BadRequest, OutOfSpace, PermissionDenied):
                await self._send_or_withdraw(partial(TransactionOperation, probe), seconds)
                return True
            return False

        for key in {self.locate(key)[1]: key for _, key, _ in body.writes}.values():
            with suppress(ShardKVError):
                if not await accepts(_probe_of(key, ALONE)) and await accepts(_probe_of(key)):
                    return True
        return False

    async def _send_or_withdraw(
        self, make_operation: OperationFactory, timeout: float | None
    ) -> tuple[int, bytes]:
        """Raises KeysBlocked if one of several keys blocks a commit for long."""
        core, timer = self._core, None
        short_wait = self.short_wait_share * self.timeout

        def withdraw(commit: TransactionOperation) -> None:
            nonlocal timer
            timer = core.loop.call_later(WITHDRAWAL_RETRY_SECONDS, withdraw, commit)
            core.withdraw_if_blocked(commit, short_wait, lambda: KeysBlocked(set(commit.written)))

        def make_watched(deadline: float, waiter: Waiter) -> Operation:
            nonlocal timer
            operation = make_operation(deadline, waiter)
            if (
                isinstance(operation, TransactionOperation)
                and 1 < len(operation.written) <= self.max_withdrawn_keys
            ):
                is_cut_off = core.is_cut_off(operation)
                timer = core.loop.call_later(
                    WITHDRAWAL_RETRY_SECONDS if is_cut_off else short_wait, withdraw, operation
                )
            return operation

        try:
            return await super()._send(make_watched, timeout)
        finally:
            cancel(timer)


def _probe_of(key: bytes, mark: int = 0) -> Body:
    return Body(expected=((key, None), (key, b"")), writes=((DELETE | mark, key, b""),))
