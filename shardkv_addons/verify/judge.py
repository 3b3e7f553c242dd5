"""The rules by which `shardkv verify` judges replies. Pure.

A *subject* is a register, a counter or a pair of accounts. Its owner keeps two invariants:

1. Nobody else writes its keys, and the owner begins a write only when the previous one has ended.
2. After a write with an unknown outcome, the subject is read once more, and is then replaced by one with new
   keys. That write may apply at any later time, so it could explain away a real violation.

So a linearizable read has one legal result, or two while a write is pending. Every write leads to a state that
the subject has never had, which identifies the write: a wrong result shows which one was lost or repeated.
"""

import re
from dataclasses import dataclass
from enum import StrEnum
from hashlib import blake2b
from random import Random
from typing import Literal, NamedTuple

State = tuple[bytes | None, ...]  # The value of each key of a subject. None means that the key is absent.

DELETE_SHARE = 0.25  # This share of the writes to an existing register deletes it.
MAX_AMOUNT = 100  # The largest amount of a transfer.
RECENT_CALLS = 3  # A violation quotes the last acknowledged write, and this many of the calls after it.
REMEMBERED_SUBJECTS = 32  # An owner remembers the deletes of this many keys, and this many excused subjects.


class Kind(StrEnum):
    LOST_WRITE = "lost write"
    DUPLICATE_WRITE = "write applied twice"
    REJECTED_WRITE = "rejected write applied"
    STALE_READ = "stale read"
    CORRUPT_READ = "corrupt read"
    WRONG_REPLY = "wrong reply"
    DELETED_KEY = "deleted key returned"
    HALF_TRANSACTION = "half of a transaction"
    LOST_TRANSACTION = "lost transaction"
    DUPLICATE_TRANSACTION = "transaction applied twice"


class Call(NamedTuple):
    """A call that has ended, as evidence."""

    time: float  # The Unix time of its end.
    clerk: int
    request: str
    result: State | str  # What a read has returned, or how a write has ended.


@dataclass(frozen=True, slots=True)
class Write:
    operation: Literal["put", "delete", "incr", "transfer"]
    after: State  # The subject's state once the write has applied.
    amount: int = 0  # What an increment adds, or a transfer moves.
    reply: int | None = None  # What the clerk must return for it.


@dataclass(frozen=True, slots=True)
class Violation:
    kind: Kind
    keys: tuple[bytes, ...]
    expected: State
    calls: tuple[Call, ...]


class Subject:
    """The keys that are written and judged together, with all that is known about them."""

    def __init__(self, keys: tuple[bytes, ...], generation: int) -> None:
        self.keys = keys
        self.generation = generation  # Its number among the subjects of its owner.
        self.expected: State = (None,) * len(keys)  # The state after the last acknowledged write.
        self.writes = 0  # The number of acknowledged writes.
        self.pending: Write | None = None  # A write that is in flight, or whose outcome is unknown.
        self.is_violated = False  # Its state is then unknown, so it is judged no further.
        self._rejected: State | None = None  # The state to which the last rejected write would have led.
        self._calls: list[Call] = []

    @property
    def is_deleted(self) -> bool:
        return self.writes > 0 and not any(self.expected)

    @property
    def is_certain(self) -> bool:
        """Whether the keys have the expected state, and will keep it until the owner's next write."""
        return self.pending is None and not self.is_violated

    def begin_write(self, rng: Random) -> Write:
        """Choose the next write. If neither `acknowledge` nor `reject` follows, its outcome is unknown."""
        assert self.is_certain and not self.is_deleted
        self.pending = self._next_write(rng)
        return self.pending

    def acknowledge(self, call: Call) -> None:
        assert self.pending is not None
        self.expected, self.pending = self.pending.after, None
        self.writes += 1
        self._rejected, self._calls = None, [call]

    def reject(self, call: Call) -> None:
        """End the pending write with an error that promises that it never applies."""
        assert self.pending is not None
        self._rejected, self.pending = self.pending.after, None
        self.record(call)

    def record(self, call: Call) -> None:
        self._calls.append(call)
        del self._calls[1:-RECENT_CALLS]

    def allows(self, found: State) -> bool:
        """Whether a linearizable read may return this. While a write is pending, the read must be atomic."""
        return found == self.expected or (self.pending is not None and found == self.pending.after)

    def is_old(self, found: State) -> bool:
        """Whether each key may have had its value at some time, so that a stale read may return it."""
        raise NotImplementedError

    def diagnose(self, found: State, found_again: State | None) -> Kind:
        """Name the violation that a forbidden result shows. `found_again` is from a second read, if any.

        If the second read is right, the data is intact, and only the first read was wrong.
        """
        if found_again is not None and self.allows(found_again):
            return Kind.STALE_READ if self.is_old(found) else Kind.CORRUPT_READ
        return Kind.REJECTED_WRITE if found == self._rejected else self._diagnose_state(found)

    def violate(self, kind: Kind) -> Violation:
        self.is_violated = True
        return Violation(kind, self.keys, self.expected, tuple(self._calls))

    def _next_write(self, rng: Random) -> Write:
        raise NotImplementedError

    def _diagnose_state(self, found: State) -> Kind:
        raise NotImplementedError


class Register(Subject):
    """A key whose values have a sequence number and a checksum. Once it is deleted, it is never written again.

    So a deleted key that returns stays visible for the rest of the run (see `RetiredSubjects`).
    """

    def is_old(self, found: State) -> bool:
        (value,) = found
        if value is None:
            return True
        number = _parse_number(value.partition(b":")[0])
        return number is not None and number <= self.writes and value == self._value(number)

    def _value(self, number: int) -> bytes:
        """The checksum covers the key, so the value of another key or run is never taken for an old one."""
        checksum = blake2b(b"%d:%s" % (number, self.keys[0]), digest_size=8).hexdigest()
        return f"{number}:{checksum}".encode()

    def _next_write(self, rng: Random) -> Write:
        if self.writes and rng.random() < DELETE_SHARE:
            return Write("delete", (None,), reply=True)
        return Write("put", (self._value(self.writes + 1),))

    def _diagnose_state(self, found: State) -> Kind:
        if not self.is_old(found):
            return Kind.CORRUPT_READ
        # An old put that applies again undoes the newer one, so it shows as a lost write too.
        return Kind.DELETED_KEY if self.is_deleted else Kind.LOST_WRITE


class Counter(Subject):
    """A key that is incremented by one, so that its value is the number of increments that have applied."""

    def is_old(self, found: State) -> bool:
        number = _parse_number(found[0])
        return number is not None and 0 <= number <= self.writes

    def _next_write(self, rng: Random) -> Write:
        return Write("incr", (b"%d" % (self.writes + 1),), amount=1, reply=self.writes + 1)

    def _diagnose_state(self, found: State) -> Kind:
        number = _parse_number(found[0])
        if number is None or number < 0:
            return Kind.CORRUPT_READ
        return Kind.DUPLICATE_WRITE if number > self.writes else Kind.LOST_WRITE


class Accounts(Subject):
    """Two balances that begin at 0. Each transaction moves a positive amount from the first to the second.

    Unlike in Jepsen's bank, the check is not only that the sum stays 0, which also holds if a whole transfer is
    lost or repeated. A transfer adds to the balances instead of setting them, so that a repetition shows.
    """

    @property
    def _total(self) -> int:
        """The sum of the acknowledged transfers."""
        return int(self.expected[1] or 0)

    def is_old(self, found: State) -> bool:
        payer, payee = map(_parse_number, found)
        return payer is not None and payee is not None and -self._total <= payer <= 0 <= payee <= self._total

    def _next_write(self, rng: Random) -> Write:
        amount = rng.randint(1, MAX_AMOUNT)
        total = self._total + amount
        return Write("transfer", (b"%d" % -total, b"%d" % total), amount=amount, reply=True)

    def _diagnose_state(self, found: State) -> Kind:
        payer, payee = map(_parse_number, found)
        if payer is None or payee is None:
            return Kind.CORRUPT_READ
        if payer + payee != 0:
            return Kind.HALF_TRANSACTION
        return Kind.DUPLICATE_TRANSACTION if payee > self._total else Kind.LOST_TRANSACTION


def _parse_number(value: bytes | None) -> int | None:
    """The integer in a value as `incr` writes it, 0 for an absent key, and None for anything else."""
    if value is None:
        return 0
    return int(value) if re.fullmatch(rb"-?[1-9]\d{0,18}", value) else None


class RetiredSubjects:
    """Judges the keys of an owner's former subjects, in bounded memory.

    They were all deleted, so finding one is a violation. Only a subject that was not certain when it was
    retired is *excused*, because a pending write may create its keys again.
    """

    def __init__(self) -> None:
        self._deletes: dict[bytes, Call] = {}
        self._excused: list[int] = []  # The generations of the last excused subjects.
        self._excused_up_to = -1  # Older excuses are forgotten, so all generations up to this one are excused.

    def record_delete(self, key: bytes, call: Call) -> None:
        self._deletes[key] = call
        if len(self._deletes) > REMEMBERED_SUBJECTS:
            del self._deletes[next(iter(self._deletes))]

    def excuse(self, generation: int) -> None:
        self._excused.append(generation)
        if len(self._excused) > REMEMBERED_SUBJECTS:
            self._excused_up_to = max(self._excused_up_to, self._excused.pop(0))

    def judge(self, key: bytes, generation: int, scan: Call) -> Violation | None:
        """Judge a key that a scan has found, although no current subject has it. Each is reported once."""
        if generation <= self._excused_up_to or generation in self._excused:
            return None
        self.excuse(generation)
        calls = (self._deletes[key], scan) if key in self._deletes else (scan,)
        return Violation(Kind.DELETED_KEY, (key,), (None,), calls)
