"""A linearizability checker: Lowe's just-in-time search with memoization, one key at a time.

Operations on different keys commute, so each key is checked alone (Horn & Kroening). An unanswered operation
may have taken effect at any time after its call, or never. See G. Lowe, "Testing for linearizability" (2017),
and Wing & Gong (1993).
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from math import inf

Value = bytes | None


@dataclass(frozen=True, slots=True)
class Operation:
    """One call, with its arguments, its result and its times. `returned` is inf if no reply arrived."""

    # The kinds are get, put, append, delete, cas, incr, count (an existence check) and erase (a delete without
    # a result).
    kind: str
    key: bytes
    argument: object
    result: object
    called: float
    returned: float = inf


SHOWN = 40
READS = ("get", "count")
DELETES = ("delete", "erase")
WRITES = ("put", "append", "cas")
UNSEEN = b"?;"  # This stands for every value that contains a token which no reply shows.


class NotLinearizable(AssertionError):
    """No order of a key's operations explains the replies. The error shows the history up to the first
    impossible one.
    """

    def __init__(self, key: bytes, operations: list[Operation]) -> None:
        super().__init__(key, operations)
        self.key, self.operations = key, operations

    def __str__(self) -> str:
        ordered = sorted(self.operations, key=lambda op: op.called)
        lines = [
            f"  {op.called:10.4f} – {op.returned:10.4f}  {op.kind} {op.argument!r} → {op.result!r}"
            for op in ordered[-SHOWN:]
        ]
        left_out = f"  … {len(ordered) - SHOWN} earlier ones\n" if len(ordered) > SHOWN else ""
        return f"key {self.key!r}: no order explains the last answer of\n{left_out}" + "\n".join(lines)


NO_NUMBER = "no number"  # The result of an incr on a value that is not a number.


def counter(value: Value) -> int | None:
    """The number in a value. The tests' counters have no signs."""
    if value is None:
        return 0
    return int(value) if value.isdigit() else None


def step(operation: Operation, value: Value) -> tuple[bool, Value]:
    """Return whether the reply fits the state, and the next state. An unknown reply fits every state."""
    known = operation.returned != inf
    match operation.kind:
        case "get":
            return (not known or operation.result == value), value
        case "count":
            return (not known or operation.result == (value is not None)), value
        case "erase":
            return True, None
        case "incr":
            number = counter(value)
            if number is None:
                return (not known or operation.result == NO_NUMBER), value
            after = number + operation.argument  # type: ignore[operator]
            return (not known or operation.result == after), b"%d" % after
        case "put":
            return True, operation.argument  # type: ignore[return-value]
        case "append":
            return True, (value or b"") + operation.argument  # type: ignore[operator]
        case "delete":
            return (not known or operation.result == (value is not None)), None
        case "cas":
            assert isinstance(operation.argument, tuple)
            expected, new = operation.argument
            swaps = value == expected
            return (not known or operation.result == swaps), new if swaps else value
        case kind:
            raise AssertionError(f"an operation of kind {kind}")


def check(history: Iterable[Operation]) -> int:
    """Check a whole history, and return the number of operations. Raises NotLinearizable."""
    by_key: dict[bytes, list[Operation]] = defaultdict(list)
    for operation in history:
        by_key[operation.key].append(operation)
    for key, operations in by_key.items():
        # An unanswered read carries no information.
        informative = [op for op in operations if not (op.kind in READS and op.returned == inf)]
        informative.sort(key=lambda op: op.called)
        # An unanswered write that no read observed can be assumed not to have happened. That is one of its two
        # explanations, and by far the cheaper one to search.
        seen = [op for op in informative if op.returned != inf or is_seen(op, informative)]
        if not key_is_linearizable(seen) and (
            len(seen) == len(informative) or not key_is_linearizable(informative)
        ):
            raise NotLinearizable(key, shortest_wrong_prefix(informative))
    return sum(len(operations) for operations in by_key.values())


def shortest_wrong_prefix(operations: list[Operation]) -> list[Operation]:
    """Return the history up to the first reply that no order explains."""

    def known_at(now: float) -> list[Operation]:
        return [
            op if op.returned <= now else replace(op, result=None, returned=inf)
            for op in operations
            if op.called <= now and not (op.kind in READS and op.returned > now)
        ]

    answers = sorted(op.returned for op in operations if op.returned != inf)
    low, high = 0, len(answers) - 1
    while low < high:
        middle = (low + high) // 2
        if key_is_linearizable(known_at(answers[middle])):
            low = middle + 1
        else:
            high = middle
    return known_at(answers[low])


def is_seen(write: Operation, operations: list[Operation]) -> bool:
    """Return whether an unanswered write's value appears in any reply. Written values are unique, and end in
    ";".
    """
    if write.kind in DELETES or write.kind == "incr":
        return True  # Their effect does not identify the operation that caused it.
    token = write.argument[1] if isinstance(write.argument, tuple) else write.argument
    assert isinstance(token, bytes)
    return any(isinstance(op.result, bytes) and b";" + token in b";" + op.result for op in operations)


class Deductions:
    """Prunes the search, by deducing a key's intermediate values from the replies.

    Every written token is unique and ends with ";", so:

    - All values with a token that no reply shows are equivalent.
    - If a reply shows an append's token, the value before the append is the text before the token.
    - A value with a token never comes back after a change, so all operations that saw it come before the
      change.

    An unanswered incr matters only to the next operation that sees a number at least as large.
    """

    def __init__(self, known: Sequence[Operation], unanswered: Sequence[Operation]) -> None:
        kinds = {op.kind for op in (*known, *unanswered)}
        assert "incr" not in kinds or not kinds & {"append", "cas"}, (
            "a counter's history must have no appends or swaps"
        )
        seen = {op.result for op in known if isinstance(op.result, bytes)}
        seen |= {op.argument[0] for op in (*known, *unanswered) if isinstance(op.argument, tuple)}
        self._before: dict[bytes, bytes] = {}  # This maps each observed token to the text before it.
        for value in seen - {None}:
            end = 0
            for token in value.split(b";")[:-1]:
                self._before[token + b";"] = value[:end]
                end += len(token) + 1
        # This maps each value to the answered operations that observed it.
        self.needs: dict[Value, list[int]] = defaultdict(list)
        # The number that each answered operation observed, or -1 if there is none or it is unknown.
        self.numbers: list[int] = []
        for number, op in enumerate(known):
            met = self._observed(op)
            self.numbers.append(_number(met))
            if met is not None and b";" in met:
                self.needs[met].append(number)

    def _observed(self, op: Operation) -> Value:
        """Return the value that an answered operation must have observed, if its reply reveals that."""
        match op.kind:
            case "get":
                return op.result  # type: ignore[return-value]
            case "cas" if op.result:
                return op.argument[0]  # type: ignore[index]
            case "append":
                return self._before.get(op.argument)  # type: ignore[call-overload]
            case "incr" if isinstance(op.result, int):
                return b"%d" % (op.result - op.argument)  # type: ignore[operator]
        return None

    def equivalence_class(self, op: Operation) -> str:
        """Return the operation's equivalence class, or "" if it has none.

        Among answered operations of one class, the one that returned first may be ordered first.
        """
        if op.kind in ("put", "append"):
            assert isinstance(op.argument, bytes)
            return "unseen" if op.argument.endswith(b";") and op.argument not in self._before else ""
        return op.kind if op.kind in DELETES and op.result is not False else ""

    def take(self, op: Operation, value: Value) -> tuple[bool, Value]:
        """Like `step`, but treat all values that no reply shows as equal."""
        fits, after = step(op, value)
        if fits and after != value and op.kind in WRITES:
            token = op.argument[1] if isinstance(op.argument, tuple) else op.argument
            assert isinstance(token, bytes)
            if token not in self._before:
                return True, UNSEEN if token.endswith(b";") else after
            if op.kind == "append" and self._before[token] != (value or b""):
                return False, value
        return fits, after


def _number(value: Value) -> int:
    return int(value) if value is not None and value.isdigit() else -1


def key_is_linearizable(operations: list[Operation]) -> bool:
    """Depth-first search over (operations that took effect, state). States that were seen before are not
    searched again.

    `operations` are in the order of their calls. The set of operations that took effect has a short form, so
    that long histories stay cheap: all answered operations before number `first`, a bit for each later one, and
    a separate set of the unanswered ones.
    """
    known = [op for op in operations if op.returned != inf]
    open_ended = [op for op in operations if op.returned == inf]
    clues = Deductions(known, open_ended)
    # This memoizes the states that failed or are being tried, as (first, later, value) -> sets of unanswered
    # operations.
    seen: dict[tuple[int, int, Value], list[int]] = defaultdict(list)
    stack: list[tuple[int, int, int, Value]] = []

    def consider(first: int, later: int, unanswered: int, value: Value) -> None:
        """Try a state, unless it was tried with a subset of these unanswered operations, which can always come
        later or never.
        """
        tried = seen[first, later, value]
        if not any(used & unanswered == used for used in tried):
            tried.append(unanswered)
            stack.append((first, later, unanswered, value))

    consider(0, 0, 0, None)
    while stack:
        first, later, unanswered, value = stack.pop()
        if first == len(known):
            return True
        # The next operation must have been called before the earliest pending reply arrived.
        horizon, candidates = inf, []
        for i in range(first, len(known)):
            if known[i].called > horizon:
                break
            if not later >> (i - first) & 1:
                candidates.append(i)
                horizon = min(horizon, known[i].returned)
        candidates = [i for i in candidates if known[i].called <= horizon]
        no_op = next((i for i in candidates if changes_nothing(known[i]) and step(known[i], value)[0]), None)
        if no_op is not None:  # This operation can safely come now, whatever follows.
            consider(*_with(first, later, no_op), unanswered, value)
            continue
        waits = [i for i in clues.needs.get(value, ()) if i >= first and not later >> (i - first) & 1]
        if len(waits) > 1:
            continue  # All of them would have to come next.
        # The last state pushed is tried first. What returned first most likely came first, and what never
        # returned most likely never happened.
        deleted = bool(waits)
        largest = max((clues.numbers[i] for i in candidates), default=-1)
        for i, operation in enumerate(open_ended if not waits else ()):
            if operation.called > horizon:
                break
            if unanswered >> i & 1 or (operation.kind in DELETES and deleted):
                # All unanswered operations that could delete here are equivalent, so the oldest will do.
                continue
            deleted = deleted or operation.kind in DELETES
            fits, after = clues.take(operation, value)
            is_unseen = operation.kind == "incr" and value is not None and _number(after) > largest
            if fits and after != value and not is_unseen:
                consider(first, later, unanswered | 1 << i, after)
        by_return = sorted(candidates, key=lambda i: -known[i].returned)
        firsts = {clues.equivalence_class(known[i]): i for i in by_return}
        for i in by_return:
            like = clues.equivalence_class(known[i])
            if like and firsts[like] != i:
                continue
            fits, after = clues.take(known[i], value)
            if fits and (after == value or not waits or waits == [i]):
                consider(*_with(first, later, i), unanswered, after)
    return False


def changes_nothing(operation: Operation) -> bool:
    """Return whether the reply shows that the operation changed nothing, whenever it took effect."""
    return operation.kind in READS or operation.result is False or operation.result == NO_NUMBER


def _with(first: int, later: int, i: int) -> tuple[int, int]:
    """The same set of operations that took effect, with number `i` added."""
    later |= 1 << (i - first)
    while later & 1:
        later, first = later >> 1, first + 1
    return first, later
