"""The transaction calls of `ShardClerk`: in one step, with a body, and with a body that runs again on a conflict.

A body that may run again must have no other side effects. If it raises, the clerk first checks its reads: if they
come from different moments, the clerk drops the error and runs the body again. Any other error goes to the caller.

Made from `client/transactions.py` by `tests/check/unasync.py`: edit that file.
"""

from __future__ import annotations

import threading
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from itertools import count
from math import inf
from typing import Concatenate, ParamSpec, Self, TypeVar, overload

from shardkv.client.atomic import Outcome, Steps, check_body, number_of
from shardkv.client.entries import Entry, EntryReads, to_entry
from shardkv.client.errors import (
    BadRequest,
    Claim,
    CounterOverflow,
    DeadlineExceeded,
    KeyTooLarge,
    NotANumber,
    OutcomeUnknown,
    ShardKVError,
    TransactionConflict,
    TransactionTooLarge,
    ValueTooLarge,
    claim_of,
)
from shardkv.client.operations import READ_LANE, InSeveralGroups, Question, Transact
from shardkv.client.requests import K, Key, bounds, check_key, check_keys
from shardkv.client.threads import Link, acquired
from shardkv.client.transaction_bodies import (
    RUNS,
    Moment,
    Pair,
    Turns,
    Writer,
    add_write,
    check_function,
    pause_after,
)
from shardkv.wire.entries import FOR_TRANSACTION, WireEntry
from shardkv.wire.frames import Status
from shardkv.wire.transactions import Body, fingerprint, inner, unpack_numbers

P = ParamSpec("P")
T = TypeVar("T")

REFUSED = (BadRequest, CounterOverflow, NotANumber, ValueTooLarge)  # outcomes of a transaction that did nothing
TURN_SECONDS = 1.0  # to wait for a turn


class Transactions(Link):
    def atomic(self) -> Atomic:
        """A transaction in one step: `clerk.atomic().expect(k, old).put(k, new).put(other, x).commit()`."""
        return Atomic(self)

    def transaction(self, *, timeout: float | None = None) -> Transaction:
        """`with clerk.transaction() as tx`: reads and writes that take effect at one moment, at the end of the block.

        The end of the block raises TransactionConflict if something that was read has changed. `timeout` is for each call.
        """
        return Transaction(self, timeout)

    def transact(
        self,
        function: Callable[Concatenate[Transaction, P], T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Run `function(tx, …)` as a transaction, again after each conflict, and return its result."""
        return self.transactional()(function)(*args, **kwargs)

    def transactional(
        self, *, attempts: int = RUNS, timeout: float | None = None
    ) -> Callable[[Callable[Concatenate[Transaction, P], T]], Callable[P, T]]:
        """A decorator: each call of the function is a transaction, which runs again after each conflict.

        The function gets the transaction as its first argument. Raises TransactionConflict after `attempts` conflicts.
        """

        def decorate(
            function: Callable[Concatenate[Transaction, P], T],
        ) -> Callable[P, T]:
            check_function(function, attempts, is_async=False)

            @wraps(function)
            def run(*args: P.args, **kwargs: P.kwargs) -> T:
                return self._retry(lambda tx: function(tx, *args, **kwargs), attempts, timeout)

            return run

        return decorate

    def read_atomic(self, keys: Iterable[K], *, timeout: float | None = None) -> dict[K, bytes | None]:
        """The values of many keys at one moment. Raises TransactionConflict if they change all the time.

        `timeout` covers all attempts.
        """
        wanted, deadline = check_keys(keys), self._deadline(timeout)
        try:
            return self._retry(lambda tx: tx.get_many(wanted), RUNS, timeout, deadline)
        except OutcomeUnknown as error:  # It commits if the keys change often, but it writes nothing.
            raise DeadlineExceeded("the keys were not read at one moment before the timeout") from error

    def settle(self, unknown: Claim | OutcomeUnknown, *, timeout: float | None = None) -> bool:
        """Whether a transaction that raised OutcomeUnknown was done. If False, it never will be.

        `unknown`: the error or its `claim`, which can be pickled for another process of the same user. Raises
        OutcomeUnknown while the servers cannot be reached, SessionExpired when they have forgotten (after an hour).
        """
        try:
            status, _ = self._send(partial(Question, claim_of(unknown, self._user)), timeout)
            return status == Status.OK
        except REFUSED:
            return False

    # ---- for the transactions

    @abstractmethod
    def multi_get(self, keys: Iterable[K], *, timeout: float | None = None) -> dict[K, bytes | None]: ...

    def _retry(
        self,
        function: Callable[[Transaction], T],
        attempts: int,
        timeout: float | None,
        deadline: float = inf,
    ) -> T:
        """Run `function` as a transaction until it has no conflict. `timeout` is for each call, `deadline` for all."""
        conflict_at: bytes | None = None
        for attempt in count(1):
            tx = self.transaction(timeout=timeout)
            tx._final_deadline = deadline
            assumed = self._limits.key_bytes, self._limits.value_bytes
            try:
                with self._turn_at(conflict_at, self._left(deadline)) as tx.turn, tx:
                    return function(tx)
            except TransactionConflict as conflict:
                if attempt >= attempts:
                    raise
                conflict_at = conflict.key or None
            except (KeyTooLarge, ValueTooLarge, TransactionTooLarge):
                if attempt >= attempts or not self._allows_more(*assumed, tx._call_timeout()):
                    raise
            except ShardKVError:
                raise
            except Exception:
                if attempt >= attempts or tx.saw_one_moment():
                    raise
            time.sleep(max(0.0, min(pause_after(attempt, self._rng), self._left(deadline))))
            if self._left(deadline) <= 0:
                raise DeadlineExceeded(
                    f"the transaction was not done before the timeout: it had {attempt} conflicts with other writes"
                )
        raise AssertionError("it is counted without end")

    def _allows_more(self, key_bytes: int, value_bytes: int, timeout: float) -> bool:
        """Whether one of the servers' limits is above these. False if the servers do not reply."""
        try:
            limits = self.limits(timeout=timeout)
        except ShardKVError:
            return False
        return limits.key_bytes > key_bytes or limits.value_bytes > value_bytes

    def _read_entries(
        self, keys: list[bytes], purpose: bytes, timeout: float | None
    ) -> dict[bytes, WireEntry | None]:
        reads, deadline = EntryReads(keys, purpose), self._deadline(timeout)
        while asked := reads.ask():
            reads.take(self._together(asked, READ_LANE, self._left(deadline), may_fail=True))
        return reads.found

    def _transact(self, body: Body, timeout: float | None, wants_results: bool = False) -> Outcome:
        """Commit a transaction. If it only reads, reads alone may show that everything was true at one moment.

        `wants_results`: of the writes, as the second part of the outcome. Raises InSeveralGroups if no group has all keys.
        """
        if not body.writes:
            moment, deadline = Moment(body, self._limits.value_bytes), self._deadline(timeout)
            while (asked := moment.ask()) is not None:
                _, answer = self._submit(*asked, READ_LANE, self._left(deadline))
                moment.take(answer)
            if moment.outcome is not None:
                return moment.outcome
            timeout = self._left(deadline)
        make = partial(Transact, body, most_bytes=self._limits.value_bytes, wants_results=wants_results)
        return self._send(make, timeout)

    def _execute(self, body: Body, deadline: float) -> tuple[list[int], bytes | None]:
        """Commit a transaction over several groups by reading its keys first, because only one group returns results.

        Returns the result of each write, and the key that was not as expected, if there is one.
        """

        def execute(tx: Transaction) -> tuple[list[int], bytes | None]:
            values, numbers = tx.get_many(body.keys), list[int]()
            for key, expected in body.expected:
                value = values[key]
                if (None if value is None else fingerprint(value)) != expected:
                    return [], key
            for kind, key, argument in body.writes:
                before = tx.get(key)
                add_write(tx, kind, argument, key)
                numbers.append(number_of(inner(kind, argument)[0], before, tx.get(key)))
            return numbers, None

        return self._retry(execute, RUNS, self._left(deadline), deadline)

    @contextmanager
    def _turn_at(self, key: bytes | None, timeout: float) -> Iterator[Turn]:
        """Run the block when the caller has its turn at `key`; without a key, at once."""
        turn = Turn(self._turns)
        try:
            if key is not None:
                turn.take(key, timeout)
            yield turn
        finally:
            turn.leave()


class Atomic(Steps):
    """See `ShardClerk.atomic`."""

    def __init__(self, clerk: Transactions) -> None:
        super().__init__(clerk._limits)
        self._clerk = clerk

    def commit(self, *, timeout: float | None = None) -> bool:
        """Do all writes if all expectations hold. Returns whether they did."""
        return self._judge(self._clerk._transact(self._finish(), timeout))

    def execute(self, *, timeout: float | None = None) -> list[int] | None:
        """Like `commit`, but returns the result of each write; None if an expectation does not hold.

        The result of an `add` is the new number, and that of an `append` the new length. That of a `delete` or an `expire` is
        1 if the key existed, else 0, and that of a `put` is 0.
        """
        body, deadline = self._finish(), self._clerk._deadline(timeout)
        try:
            outcome = self._clerk._transact(body, timeout, wants_results=True)
        except InSeveralGroups:
            numbers, self.unexpected = self._clerk._execute(body, deadline)
            return numbers if self.unexpected is None else None
        return unpack_numbers(outcome[1]) if self._judge(outcome) else None


class Transaction(Writer):
    """See `ShardClerk.transaction`. `tx[key]` reads, `tx[key] = value` writes, `del tx[key]` deletes."""

    def __init__(self, clerk: Transactions, timeout: float | None) -> None:
        super().__init__(clerk._limits)
        self._clerk, self._timeout = clerk, timeout
        self.turn: Turn | None = None  # of a function that runs again on a conflict
        self._final_deadline = inf  # No call of the transaction lasts beyond this.

    def __enter__(self) -> Self:
        self._begin()
        return self

    def __exit__(self, kind: object, *rest: object) -> None:
        self._end(kind is not None)
        if kind is None:
            self._commit()

    @overload
    def get(self, key: Key, default: bytes) -> bytes: ...

    @overload
    def get(self, key: Key, default: None = ...) -> bytes | None: ...

    def get(self, key: Key, default: bytes | None = None) -> bytes | None:
        """The value of `key` as the transaction sees it, its own writes included."""
        values = self.get_many([key])
        return default if values[key] is None else values[key]

    def get_many(self, keys: Iterable[K]) -> dict[K, bytes | None]:
        """The values of many keys in one round trip."""
        self._check_open()
        given = {key: check_key(key, self._limits) for key in check_keys(keys)}
        if wanted := [key for key in dict.fromkeys(given.values()) if self._draft.needs(key)]:
            values = self._clerk.multi_get(wanted, timeout=self._wait_to_read(wanted))
            for key, value in values.items():
                self._draft.take(key, value)
        return {key: self._draft.value(data) for key, data in given.items()}

    def get_entry(self, key: Key) -> Entry | None:
        """The value and TTL of `key` as the transaction sees them, or None if the key is absent.

        The commit fails if the key's value or deadline has changed by then. Time that merely passes is no change.
        """
        (entry,) = (self.get_entries([key])).values()
        return entry

    def get_entries(self, keys: Iterable[K]) -> dict[K, Entry | None]:
        """Like `get_entry` for many keys, in one round trip."""
        self._check_open()
        given = {key: check_key(key, self._limits) for key in check_keys(keys)}
        if wanted := [key for key in dict.fromkeys(given.values()) if self._draft.needs_entry(key)]:
            found = self._clerk._read_entries(wanted, FOR_TRANSACTION, self._wait_to_read(wanted))
            for key, entry in found.items():
                self._draft.take_entry(key, entry)
        return {key: to_entry(self._draft.entry(data)) for key, data in given.items()}

    def scan(
        self,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        *,
        prefix: Key | None = None,
    ) -> list[Pair]:
        """Pairs with start <= key < end. The commit fails if the range has changed by then."""
        self._check_open()
        look = self._draft.look(*bounds(start, end, prefix), limit)
        deadline = self._call_deadline()
        while (asked := look.ask()) is not None:
            _, page = self._clerk._submit(*asked, READ_LANE, self._clerk._left(deadline))
            look.take(page)
        return look.found

    def settle(self, *, timeout: float | None = None) -> bool:
        """Whether the transaction was done. Also works after an OutcomeUnknown. See `ShardClerk.settle`."""
        if self._was_done is None:
            self._was_done = self._clerk.settle(self._known_claim(), timeout=timeout)
        return self._was_done

    def saw_one_moment(self) -> bool:
        """After the block has failed: whether everything that it read was true at one moment."""
        if self._draft.is_one_look:
            return True
        try:
            status, _ = self._clerk._transact(self._draft.reads(), self._call_timeout())
            return status == Status.OK
        except ShardKVError:
            return True  # the servers gave no answer: the block's own error tells the caller more

    def _call_deadline(self) -> float:
        """The deadline of a call that begins now."""
        return min(self._clerk._deadline(self._timeout), self._final_deadline)

    def _call_timeout(self) -> float:
        return self._clerk._left(self._call_deadline())

    def _wait_to_read(self, keys: list[bytes]) -> float:
        """Wait for a turn at these keys, if necessary. Returns the time that is left for reading them."""
        deadline = self._call_deadline()
        if self.turn is not None:
            self.turn.before_reading(keys, self._clerk._left(deadline))
        return self._clerk._left(deadline)

    def _checked_body(self) -> Body:
        """Raises TransactionTooLarge."""
        return check_body(self._limits, self._draft.body())

    def _commit(self) -> None:
        if self._draft.is_one_look and not self._draft.has_writes:
            self._was_done = True
            return
        try:
            self._judge(self._clerk._transact(self._checked_body(), self._call_timeout()))
        except OutcomeUnknown as error:
            self._claim = error.claim
            raise


class Turn:
    """A transaction's turn at one key, or at none, among the callers of its clerk whose transactions conflict there.

    After a conflict, a transaction waits for its turn at the key before it runs again. So does a transaction that is about
    to read a key where others take turns. Each transaction takes one turn at most, so there is no deadlock, and waits at
    most `TURN_SECONDS`, so a body that hangs does not block the others for long.
    """

    def __init__(self, turns: Turns[threading.Lock]) -> None:
        self._turns = turns
        self._key: bytes | None = None
        self._lock: threading.Lock | None = None  # while it is ours

    def take(self, key: bytes, timeout: float) -> None:
        """Waits for at most half of `timeout`, so that the caller can still try without a turn."""
        self._key, lock = key, self._turns.enter(key)
        if acquired(lock, max(0.0, min(TURN_SECONDS, timeout / 2))):
            self._lock = lock

    def before_reading(self, keys: Iterable[bytes], timeout: float) -> None:
        """If transactions take turns at one of these keys, wait for a turn there."""
        if self._key is None and (met := self._turns.first_met(keys)) is not None:
            self.take(met, timeout)

    def leave(self) -> None:
        if self._lock is not None:
            self._lock.release()
        if self._key is not None:
            self._turns.leave(self._key)
