"""Drives one clerk with many callers, in a closed loop or in an open loop at a fixed rate.

In a closed loop, each caller begins its next operation when the previous one has ended. In an open loop,
operations are due at fixed times, however late others are. Latency is measured from the time when an operation
was *due*. So a stall counts for every operation that had to wait, which avoids coordinated omission (Tene).
An open loop adds callers when it needs them, because starting thousands at once would delay its operations.

The callers of a blocking clerk are threads, and are measured the same way. They share the interpreter's time
with the clerk's event loop, so an open loop exceeds their number only during a stall (`threads.py`).
"""

import asyncio
import sys
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import count, islice
from operator import length_hint
from random import Random
from typing import Any

from shardkv import (
    AsyncAtomic,
    AsyncShardClerk,
    AsyncTransaction,
    Atomic,
    ShardClerk,
    ShardKVError,
    Transaction,
)
from shardkv.client.core.operations import Consistency
from shardkv.client.errors import reason_of
from shardkv_addons.benchmark.results import INTERVAL_SECONDS, Histogram, Interval
from shardkv_addons.benchmark.threads import CallerThreads
from shardkv_addons.benchmark.work import Work, total_work, work_functions
from shardkv_addons.benchmark.workload import (
    COUNT,
    DELETE_RANGE,
    INCR,
    INSERT,
    KINDS,
    MODIFY,
    PUT_IF_ABSENT,
    READ,
    REVERSE_SCAN,
    SCAN,
    SPREAD,
    TRANSACT,
    TRANSACT_ACROSS,
    TRANSFER,
    UPDATE,
    OperationGenerator,
    Workload,
    compared_keys,
    counter_of,
    is_lookalike,
    written_keys,
)

Emit = Callable[[int, Interval], None]
Locate = Callable[[bytes], tuple[int, int] | None]  # A key's shard and group, as from `Router.peek`.

UNKNOWN_GROUP = 0  # An operation counts for this group if the clerk is just changing its map.
FIRST_CALLERS = 64  # An open loop begins with this many callers.
ADDED_CALLERS = 2  # Each caller that finds no other one free adds this many, so their number can double.
LATE_SECONDS = 0.02  # A report that is later than this leaves a part of the operations to the next interval.


@dataclass(frozen=True)
class LoadPlan:
    """How much load one worker generates. Either `operations` or `seconds` limits it."""

    callers: int  # In an open loop, this is the limit.
    operations: int | None
    seconds: float | None
    rate: float | None  # Operations per second, due at even intervals. None means a closed loop.
    warm_up_seconds: float
    consistency: Consistency
    offset_seconds: float = 0.0  # When the first operation of an open loop is due.
    extra_threads: int = 0  # How many threads an open loop may have beyond `callers`, while some are stalled.


class Recorder:
    """Collects the measurements of one worker, and reports them interval by interval."""

    def __init__(
        self, replies_by_group: Callable[[], dict[int, int]], emit: Emit, locate: Locate = lambda key: None
    ) -> None:
        self._replies_by_group, self._emit = replies_by_group, emit
        self.locate = locate  # Right after an operation, the clerk routes its key to the group that served it.
        self._replies_before: Counter[int] = Counter()
        self._current = Interval()
        # Callers append each latency to the list for its kind of operation and its group.
        self.latencies = [defaultdict[int, list[float]](list) for _ in KINDS]
        self.work: list[Work] = []  # Callers append the work of each operation.
        self.measured_from = 0.0
        self._index = 0  # That of the current interval.
        self.backlog: Callable[[], int] = lambda: 0  # See `Schedule.backlog`.
        self._backlog_before, self._cpu_before = 0, time.process_time()

    def record_error(self, error: ShardKVError) -> None:
        interval = self._current  # Another thread may begin the next interval meanwhile.
        interval.errors += 1
        if not interval.first_error:
            interval.first_error_reason = reason_of(error)
            interval.first_error = f"{type(error).__name__}: {error}"

    def end_warm_up(self) -> None:
        """End the warm-up, and exclude the replies so far from the counts."""
        self._replies_before = Counter(self._replies_by_group())
        self._cpu_before = time.process_time()

    @property
    def interval_ends_at(self) -> float:
        return self.measured_from + (self._index + 1) * INTERVAL_SECONDS

    def flush_ended(self, now: float) -> None:
        """Report each interval that has ended. An overloaded worker is late, even by several intervals."""
        while (late_seconds := now - self.interval_ends_at) >= 0:
            self._flush((self._index + 1) * INTERVAL_SECONDS, late_seconds)

    def finish(self, now: float) -> float:
        """Report all that remains, and return the length of the measurement in seconds."""
        self.flush_ended(now)
        seconds = max(now - self.measured_from, 1e-9)
        self._flush(seconds, 0.0)
        return seconds

    def _flush(self, end_seconds: float, late_seconds: float) -> None:
        """Report the current interval, and begin a new one.

        If this is late, the recorded operations cover more time than the interval. It then gets only its share
        of them, so that its rate is their number divided by the time that they really cover.
        """
        share = INTERVAL_SECONDS / (INTERVAL_SECONDS + late_seconds) if late_seconds > LATE_SECONDS else 1.0
        interval, self._current = self._current, Interval()
        interval.end_seconds, interval.ended_at = end_seconds, time.time() - late_seconds
        backlog, cpu = self.backlog(), time.process_time()
        interval.backlog_growth, self._backlog_before = backlog - self._backlog_before, backlog
        interval.cpu_seconds, self._cpu_before = cpu - self._cpu_before, cpu
        replies = Counter(self._replies_by_group()) - self._replies_before
        interval.by_group = Counter({gid: round(number * share) for gid, number in replies.items()})
        self._replies_before += interval.by_group
        for of_kind, by_group in zip(interval.by_kind, self.latencies, strict=True):
            for gid, values in by_group.copy().items():  # Another thread may add a group meanwhile.
                histogram = Histogram()
                histogram.add_all(_take(values, share))
                of_kind.merge(histogram)
                interval.group_latencies[gid].merge(histogram)
        interval.work = total_work(_take(self.work, share))
        self._emit(self._index, interval)
        self._index += 1


def _take[T](values: list[T], share: float) -> list[T]:
    """Take the oldest values. The rest, and those that other threads append meanwhile, stay in the list."""
    taken = values[: round(len(values) * share)]
    del values[: len(taken)]
    return taken


class Schedule:
    """Decides when the next operation begins, until the plan ends."""

    def __init__(self, plan: LoadPlan, began: float, clock: Callable[[], float]) -> None:
        self._rate, self._clock = plan.rate, clock
        self.measured_from = began + plan.warm_up_seconds
        self._until = self.measured_from + plan.seconds if plan.seconds is not None else float("inf")
        self._operations = plan.operations if plan.operations is not None else sys.maxsize
        self._remaining = iter(range(self._operations))
        self._began, self._sequence = began + plan.offset_seconds, count()
        self.first_callers = plan.callers if plan.rate is None else min(plan.callers, FIRST_CALLERS)
        self._spare_callers = iter(range(self.first_callers, plan.callers))
        self.last_due = began  # The latest result of `next`. If its caller is not waiting, no caller is.

    def next(self) -> float | None:  # Hot path: runs per operation.
        """Return when the next operation is due: now, or according to the rate. Returns None at the end.

        Threads may share this object, because advancing each counter is a single C call.
        """
        now = self._clock()
        due = now if self._rate is None else self._began + next(self._sequence) / self._rate
        if now >= self._until or due >= self._until:
            return None
        if due >= self.measured_from and next(self._remaining, None) is None:
            return None
        self.last_due = due
        return due

    def more_callers(self) -> Iterator[int]:
        """Yield once for each caller to add now, which is never once the plan's limit is reached."""
        return islice(self._spare_callers, ADDED_CALLERS)

    def backlog(self) -> int:
        """The number of measured operations that have been due so far, but that no caller has begun."""
        rate = self._rate
        if rate is None:
            return 0

        def due_before(moment: float) -> int:
            """A search rounds exactly as `next` does, which a multiplication would not."""
            return bisect_left(range(sys.maxsize), moment, key=lambda number: self._began + number / rate)

        due = due_before(min(self._clock(), self._until)) - due_before(self.measured_from)
        not_yet_due = max(0, self._operations - due)
        return max(0, length_hint(self._remaining) - not_yet_due)


async def drive(
    clerk: AsyncShardClerk, source: OperationGenerator, plan: LoadPlan, recorder: Recorder
) -> float:
    """Run the plan with tasks. Returns the length of the measured part in seconds."""
    clock = time.perf_counter
    schedule = Schedule(plan, clock(), clock)
    recorder.measured_from, recorder.backlog = schedule.measured_from, schedule.backlog
    operations = _async_operations(clerk, source, plan.consistency)
    locate, work, work_of = recorder.locate, recorder.work, work_functions(source.value_bytes)

    async def call() -> None:  # Hot path: runs per operation.
        latencies, draw_key, draw_kind = recorder.latencies, source.draw_key, source.draw_kind
        measured_from, open_loop, next_due = schedule.measured_from, plan.rate is not None, schedule.next
        while (due := next_due()) is not None:
            if open_loop:
                # Sleep repeatedly, because a busy event loop ends a sleep some milliseconds early.
                while (early := due - clock()) > 0:
                    await asyncio.sleep(early)
                if due == schedule.last_due:
                    for _ in schedule.more_callers():
                        group.create_task(call())
            kind = draw_kind()
            key = source.new_key() if kind == INSERT else draw_key()
            try:
                result = await operations[kind](key)
            except ShardKVError as error:
                recorder.record_error(error)
                continue
            if due >= measured_from:
                place = locate(key)
                latencies[kind][place[1] if place else UNKNOWN_GROUP].append(clock() - due)
                work.append(work_of[kind](key, result))
            if kind == INSERT:
                source.record_insert(key)

    flushing = asyncio.create_task(_flush_forever(recorder))
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(schedule.first_callers):
                group.create_task(call())
    finally:
        flushing.cancel()
    return recorder.finish(clock())


async def _flush_forever(recorder: Recorder) -> None:
    await asyncio.sleep(recorder.measured_from - time.perf_counter())
    recorder.end_warm_up()
    while True:
        await asyncio.sleep(recorder.interval_ends_at - time.perf_counter())
        recorder.flush_ended(time.perf_counter())


def _async_operations(
    clerk: AsyncShardClerk, source: OperationGenerator, consistency: Consistency
) -> list[Callable[[bytes], Awaitable[object]]]:
    """Return one function for each kind of operation, in the order of `KINDS`. `work.py` reads the results."""

    async def scan(key: bytes) -> object:
        pairs = clerk.scan(key, source.scan_end, source.scan_length(), consistency=consistency)
        return [(found, len(value)) async for found, value in pairs]

    async def modify(key: bytes) -> object:
        value = await clerk.get(key)
        await clerk.put(key, source.value(), ttl=source.ttl)
        return value

    async def back(key: bytes) -> object:
        limit = source.scan_length()
        pairs = clerk.scan(source.scan_start, key + b"\0", limit, reverse=True, consistency=consistency)
        return [(found, len(value)) async for found, value in pairs]

    async def transfer(tx: AsyncTransaction, payer: bytes, payee: bytes) -> object:
        old = await tx.get_many([payer, payee])
        new = balances_after_transfer(old, payer, payee)
        for key, amount in new.items():
            tx[key] = amount
        return old, new

    return _operations(clerk, source, consistency, {SCAN: scan, MODIFY: modify, REVERSE_SCAN: back}, transfer)


def _operations(
    clerk: AsyncShardClerk | ShardClerk,
    source: OperationGenerator,
    consistency: Consistency,
    with_several_calls: dict[int, Callable[[bytes], Any]],
    transfer: Callable[..., Any],
) -> list[Callable[[bytes], Any]]:
    """The function of each kind of operation. Those that make one call are the same for both clerks."""

    def put(key: bytes) -> object:
        return clerk.put(key, source.value(), ttl=source.ttl)

    by_kind: dict[int, Callable[[bytes], Any]] = {
        READ: lambda key: clerk.get(key, consistency=consistency),
        UPDATE: put,
        INSERT: put,
        INCR: lambda key: clerk.incr(counter_of(key), ttl=source.ttl),
        PUT_IF_ABSENT: lambda key: clerk.put_if_absent(key, source.value(), ttl=source.ttl),
        COUNT: lambda key: clerk.count(*source.small_range_around(key), consistency=consistency),
        DELETE_RANGE: lambda key: clerk.delete_range(*source.range_to_delete(key)),
        TRANSACT: lambda key: build_transaction(clerk.atomic(), source, key, key).commit(),
        TRANSACT_ACROSS: lambda key: build_transaction(
            clerk.atomic(), source, key, source.far_from(key)
        ).commit(),
        TRANSFER: lambda key: clerk.transact(transfer, counter_of(key), counter_of(source.draw_key())),
        **with_several_calls,
    }
    return [by_kind[kind] for kind in range(len(KINDS))]


def balances_after_transfer(
    accounts: dict[bytes, bytes | None], payer: bytes, payee: bytes
) -> dict[bytes, bytes]:
    """The balances after one unit was transferred. New accounts begin with 0."""
    amounts = {key: int(amount or 0) for key, amount in accounts.items()}
    amounts[payer] -= 1
    amounts[payee] += 1
    return {key: b"%d" % amount for key, amount in amounts.items()}


def build_transaction(
    steps: AsyncAtomic | Atomic, source: OperationGenerator, key: bytes, other: bytes
) -> AsyncAtomic | Atomic:  # Hot path: runs per transaction.
    """Build a transaction with one comparison and one write next to each of two keys, which may be equal."""
    steps.expect(compared_keys(key)[0], source.known_value(key))
    steps.expect(compared_keys(other)[1], source.known_value(other))
    return steps.put(written_keys(key)[0], source.value()).put(written_keys(other)[1], source.value())


async def preload(
    clerk: AsyncShardClerk, source: OperationGenerator, keys: Iterator[bytes], concurrency: int
) -> None:
    """Put each of these keys once, so that reads find values."""

    async def put_some() -> None:
        for key in keys:
            await clerk.put(key, source.value(), ttl=source.ttl)
            if source.compares:
                for compared_key in compared_keys(key):
                    await clerk.put(compared_key, source.known_value(key))

    await asyncio.gather(*(put_some() for _ in range(concurrency)))


def drive_threads(clerk: ShardClerk, source: OperationGenerator, plan: LoadPlan, recorder: Recorder) -> float:
    """Like `drive`, with the blocking clerk and one thread for each caller."""
    clock = time.perf_counter
    schedule = Schedule(plan, clock(), clock)
    recorder.measured_from, recorder.backlog = schedule.measured_from, schedule.backlog
    operations = _blocking_operations(clerk, source, plan.consistency)
    locate, work, work_of = recorder.locate, recorder.work, work_functions(source.value_bytes)

    def call_once() -> bool:  # Hot path: runs per operation.
        """Run the next operation when it is due. Returns False if the plan has ended."""
        due = schedule.next()
        if due is None:
            return False
        if plan.rate is not None:
            if (early := due - clock()) > 0:
                time.sleep(early)
            if due == schedule.last_due:
                for _ in schedule.more_callers():
                    threads.add()
        kind = source.draw_kind()
        key = source.new_key() if kind == INSERT else source.draw_key()
        try:
            result = threads.run_timed(operations[kind], key)
        except ShardKVError as error:
            recorder.record_error(error)
            return True
        if due >= schedule.measured_from:
            place = locate(key)
            recorder.latencies[kind][place[1] if place else UNKNOWN_GROUP].append(clock() - due)
            work.append(work_of[kind](key, result))
        if kind == INSERT:
            source.record_insert(key)
        return True

    threads = CallerThreads(call_once, 0 if plan.rate is None else plan.extra_threads, clock)
    recorder.end_warm_up()  # Without a warm-up, the first threads get replies before the last has started.
    for _ in range(schedule.first_callers):
        threads.add()
    if plan.warm_up_seconds:
        threads.supervise(until=schedule.measured_from)
        recorder.end_warm_up()
    while threads.supervise(until=recorder.interval_ends_at):
        recorder.flush_ended(clock())
    if threads.failures:
        raise threads.failures[0]
    return recorder.finish(clock())


def _blocking_operations(
    clerk: ShardClerk, source: OperationGenerator, consistency: Consistency
) -> list[Callable[[bytes], object]]:
    """Like `_async_operations`, for the blocking clerk."""

    def scan(key: bytes) -> object:
        pairs = clerk.scan(key, source.scan_end, source.scan_length(), consistency=consistency)
        return [(found, len(value)) for found, value in pairs]

    def modify(key: bytes) -> object:
        value = clerk.get(key)
        clerk.put(key, source.value(), ttl=source.ttl)
        return value

    def back(key: bytes) -> object:
        limit = source.scan_length()
        pairs = clerk.scan(source.scan_start, key + b"\0", limit, reverse=True, consistency=consistency)
        return [(found, len(value)) for found, value in pairs]

    def transfer(tx: Transaction, payer: bytes, payee: bytes) -> object:
        old = tx.get_many([payer, payee])
        new = balances_after_transfer(old, payer, payee)
        for key, amount in new.items():
            tx[key] = amount
        return old, new

    return _operations(clerk, source, consistency, {SCAN: scan, MODIFY: modify, REVERSE_SCAN: back}, transfer)


# ---- The check before a run, and the cleanup after it
#
# A run that cleans up has a random name. Its spread keys are deleted by prefix, and keys of other shapes one by
# one. Failed inserts leave gaps, so this covers all inserts that the workers have reported. An interrupted one
# has made more, so it then continues until a thousand consecutive keys were absent.


CONCURRENCY = 200
CHECKED_KEYS = 100  # `find_lookalike` reads this many keys of each prefix, so that large series start soon too.
ABSENT_RUN_LENGTH = 1000
STRIDE = 0x9E3779B1  # A prime above any number of keys, so its multiples visit each key once.


async def find_lookalike(clerk: AsyncShardClerk, workload: Workload) -> bytes | None:
    """Return a key of an application's table that has the form of the workload's spread keys, if there is one.

    With the name "orders", one row in 9,025 of the table "eu/orders/000000000001"… is also a key of the
    workload. The other rows reveal the table, because their hashes are wrong.
    """
    prefixes = iter(workload.prefixes())

    async def check_some() -> bytes | None:
        for prefix in prefixes:
            # The character ":" follows the digits.
            async for key in clerk.scan(prefix + b"0", prefix + b":", CHECKED_KEYS, keys_only=True):
                if is_lookalike(key.removeprefix(workload.prefix), workload.name):
                    return key
        return None

    found = await asyncio.gather(*(check_some() for _ in range(CONCURRENCY)))
    return min(filter(None, found), default=None)


async def clear(clerk: AsyncShardClerk, workload: Workload, insert_spans: Mapping[int, int]) -> int:
    """Delete every key of the workload, and return their number. After a ShardKVError, some may be left.

    `insert_spans` has the `OperationGenerator.insert_span` of each run, by its `insert_offset`.
    """
    assert not workload.is_kept
    # Deletes in key order look like sequential inserts to the balancer, which would split shards for them.
    if workload.shape == SPREAD:
        prefixes = workload.prefixes()
        Random(0).shuffle(prefixes)
        return await delete_all(clerk.delete_prefix, prefixes)
    deleted = await delete_all(clerk.delete, workload.keys_of(_scattered(workload.keys)))
    for offset, span in insert_spans.items() if workload.mix[INSERT] else ():
        for first in count(workload.keys + offset, ABSENT_RUN_LENGTH):
            existed = await delete_all(clerk.delete, workload.keys_of(range(first, first + ABSENT_RUN_LENGTH)))
            if not existed and first >= workload.keys + offset + span:
                break
            deleted += existed
    return deleted


def _scattered(count: int) -> Iterator[int]:
    """The numbers below `count`, out of order."""
    return (number * STRIDE % count for number in range(count))


async def delete_all[T](delete: Callable[[T], Awaitable[int]], targets: Iterable[T]) -> int:
    """Call `delete` for each of `targets`, with bounded concurrency. Returns the sum of the results."""
    remaining, deleted = iter(targets), 0

    async def delete_some() -> None:
        nonlocal deleted
        for target in remaining:
            existed = await delete(target)
            deleted += existed  # The addition must follow the await, because other tasks update the total too.

    await asyncio.gather(*(delete_some() for _ in range(CONCURRENCY)))
    return deleted
