"""Tests the linearizability checker against a brute-force checker, with linearizable and other histories.

The brute-force checker tries every order of a small history. The generated histories come from a register that
executes each operation at some point between call and reply, so they are linearizable. Changing one reply makes
most of them non-linearizable.
"""

import pickle
from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations
from math import inf
from random import Random
from time import process_time

import pytest

from tests.check.linearizability import (
    NO_NUMBER,
    READS,
    NotLinearizable,
    Operation,
    check,
    counter,
    key_is_linearizable,
    step,
)
from tests.helpers.cases import cases

KEY = b"k"


def op(kind: str, argument: object, result: object, called: float, returned: float = inf) -> Operation:
    return Operation(kind, KEY, argument, result, called, returned)


VALID = {
    "a read between": [op("put", b"1", None, 0, 1), op("get", None, b"1", 2, 3)],
    "a read beside a write may see either": [
        op("put", b"1", None, 0, 10),
        op("get", None, None, 1, 2),
        op("get", None, b"1", 3, 4),
    ],
    "an unanswered write shows late": [
        op("put", b"1", None, 0, 1),
        op("put", b"2", None, 2),
        op("get", None, b"1", 3, 4),
        op("get", None, b"2", 50, 51),
    ],
    "an unanswered write never shows": [op("put", b"1", None, 0), op("get", None, None, 5, 6)],
    "an unanswered delete": [
        op("put", b"1", None, 0, 1),
        op("delete", None, None, 2),
        op("get", None, b"1", 3, 4),
        op("get", None, None, 5, 6),
    ],
    "appends in either order": [
        op("append", b"a", None, 0, 10),
        op("append", b"b", None, 0, 10),
        op("get", None, b"ba", 11, 12),
    ],
    "a swap and one that failed": [
        op("cas", (None, b"1"), True, 0, 1),
        op("cas", (None, b"2"), False, 2, 3),
        op("delete", None, True, 4, 5),
        op("delete", None, False, 6, 7),
    ],
}
VALID |= {
    "counting": [
        op("incr", 5, 5, 0, 9),
        op("incr", 2, 7, 0, 9),
        op("get", None, b"7", 10, 11),
        op("count", None, True, 10, 11),
        op("erase", None, None, 12, 13),
        op("count", None, False, 14, 15),
        op("incr", 1, 1, 16, 17),
    ],
    "an incr without an answer": [
        op("incr", 5, None, 0),
        op("incr", 2, 2, 1, 2),
        op("get", None, b"7", 50, 51),
    ],
    "no counter": [op("put", b"x", None, 0, 1), op("incr", 1, NO_NUMBER, 2, 3), op("get", None, b"x", 4, 5)],
}
INVALID = {
    "a stale read": [
        op("put", b"1", None, 0, 1),
        op("put", b"2", None, 2, 3),
        op("get", None, b"1", 4, 5),
    ],
    "a lost write": [op("put", b"1", None, 0, 1), op("get", None, None, 2, 3)],
    "a read from the future": [op("get", None, b"1", 0, 1), op("put", b"1", None, 2, 3)],
    "an append applied twice": [op("append", b"a", None, 0, 1), op("get", None, b"aa", 2, 3)],
    "reads that go back": [
        op("put", b"1", None, 0, 100),
        op("get", None, b"1", 1, 2),
        op("get", None, None, 3, 4),
    ],
    "appends in an order that time forbids": [
        op("append", b"a", None, 0, 1),
        op("append", b"b", None, 2, 3),
        op("get", None, b"ba", 4, 5),
    ],
    "an incr done twice": [op("incr", 5, 5, 0, 1), op("get", None, b"10", 2, 3)],
    "two incrs of one number": [op("incr", 1, 1, 0, 9), op("incr", 1, 1, 0, 9)],
    "a key that outlives its range": [
        op("put", b"1", None, 0, 1),
        op("erase", None, None, 2, 3),
        op("count", None, True, 4, 5),
    ],
    "two that both swapped": [op("cas", (None, b"1"), True, 0, 9), op("cas", (None, b"2"), True, 0, 9)],
    "a delete of what was not there": [op("delete", None, True, 0, 1)],
    "a value that nobody wrote": [op("put", b"1", None, 0), op("get", None, b"2", 2, 3)],
    "an unanswered write that came and went": [
        op("put", b"1", None, 0, 1),
        op("put", b"2", None, 2),
        op("get", None, b"2", 3, 4),
        op("get", None, b"1", 5, 6),
    ],
}


@pytest.mark.parametrize("name", VALID)
def test_a_linearizable_history_passes(name: str) -> None:
    assert check(VALID[name]) == len(VALID[name])
    assert brute_force(VALID[name])


@pytest.mark.parametrize("name", INVALID)
def test_a_history_without_a_valid_order_is_rejected(name: str) -> None:
    with pytest.raises(NotLinearizable) as refused:
        check(INVALID[name])
    assert not brute_force(INVALID[name])
    # The error must survive being passed between processes.
    assert "no order explains" in str(pickle.loads(pickle.dumps(refused.value)))


def brute_force(history: list[Operation]) -> bool:
    """Try every order of every subset of the unanswered operations."""
    answered = [op for op in history if op.returned != inf]
    unanswered = [op for op in history if op.returned == inf]
    for chosen in range(1 << len(unanswered)):
        some = answered + [op for n, op in enumerate(unanswered) if chosen >> n & 1]
        if any(_explains(order) for order in permutations(some)):
            return True
    return False


def _explains(order: tuple[Operation, ...]) -> bool:
    value: bytes | None = None
    for position, operation in enumerate(order):
        if any(later.returned < operation.called for later in order[position + 1 :]):
            return False
        fits, value = step(operation, value)
        if not fits:
            return False
    return True


KINDS = ("get", "get", "put", "append", "delete", "cas")
OF_COUNTERS = ("get", "incr", "incr", "incr", "put", "delete", "erase", "count")


def generate(
    rng: Random,
    count: int,
    clients: int,
    lost: float,
    kinds: Sequence[str] = KINDS,
    max_increment: int = 1 << 30,
) -> list[Operation]:
    """Generate a history of a real register. Some replies are lost, and half of their writes are lost too.

    `max_increment` is the largest number that an incr adds.
    """
    starts = [rng.uniform(0, 3) for _ in range(clients)]
    planned = []
    for number in range(count):
        client = rng.randrange(clients)
        called = starts[client] + rng.uniform(0, 1)
        done, returned = called + rng.uniform(0, 2), 0.0
        returned = done + rng.uniform(0, 2)
        starts[client] = returned
        planned.append((done, called, returned, b"%d;" % number, rng.random()))
    value: bytes | None = None
    history = []
    for _done, called, returned, token, luck in sorted(planned):
        kind = rng.choice(kinds)
        argument: object = {"put": token, "append": token, "incr": rng.randint(1, max_increment)}.get(kind)
        if kind == "cas":
            argument = (value if rng.random() < 0.7 else b"other", token)
        if luck < lost and kind not in READS:
            history.append(Operation(kind, KEY, argument, None, called))
            if luck < lost / 2:
                continue  # The operation never took effect.
            _, value = step(history[-1], value)
            continue
        asked = Operation(kind, KEY, argument, None, called)
        _, after = step(asked, value)
        result = {"get": value, "delete": value is not None, "count": value is not None}.get(kind)
        if kind == "cas":
            result = value == argument[0]  # type: ignore[index]
        if kind == "incr":
            answer = NO_NUMBER if counter(value) is None else int(after or 0)
            history.append(replace(asked, result=answer, returned=returned))
        else:
            history.append(replace(asked, result=result, returned=returned))
        value = after
    return history


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(5), fast=1))
def test_a_history_of_a_real_register_passes_however_long_it_is(seed: int) -> None:
    for count, clients, lost in ((30, 3, 0.2), (200, 6, 0.05), (3000, 4, 0.01)):
        assert check(generate(Random(seed), count, clients, lost)) == count


@pytest.mark.costly
@pytest.mark.parametrize("kinds", [KINDS, OF_COUNTERS])
@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_many_callers_with_lost_replies_are_checked_quickly(seed: int, kinds: Sequence[str]) -> None:
    """The search must not try all orders of writes that no read observed."""
    history = generate(Random(seed), 600, 12, 0.02, kinds)
    began = process_time()
    assert check(history) == 600
    assert process_time() - began < 5, "the check normally takes a tenth of a second"


@pytest.mark.costly
@pytest.mark.parametrize("kinds", [KINDS, OF_COUNTERS])
def test_small_histories_get_the_same_verdict_from_brute_force(kinds: Sequence[str]) -> None:
    rng = Random(1)
    verdicts = {True: 0, False: 0}
    for _ in range(1500):
        history = generate(rng, rng.randrange(2, 6), 3, 0.2, kinds, max_increment=3)
        if rng.random() < 0.7:  # Make one reply wrong, or swap it with another.
            at = rng.randrange(len(history))
            values = [None, b"0;", b"1;"] if kinds is KINDS else [None, b"1", b"2", b"3", b"4"]
            wrong = {"get": rng.choice(values), "incr": rng.randint(1, 6)}.get(
                history[at].kind, rng.random() < 0.5
            )
            if history[at].returned != inf and history[at].kind in ("get", "delete", "cas", "count", "incr"):
                history[at] = replace(history[at], result=wrong)
        ordered = sorted(
            (op for op in history if op.kind not in READS or op.returned != inf), key=lambda op: op.called
        )
        verdict = brute_force(history)
        verdicts[verdict] += 1
        assert key_is_linearizable(ordered) == verdict, history
        try:
            check(history)
            assert verdict, history
        except NotLinearizable:
            assert not verdict, history
    assert min(verdicts.values()) > 100, f"both kinds are tried: {verdicts}"


def test_many_unanswered_deletes_are_checked_quickly() -> None:
    history = [op("delete", None, None, n) for n in range(40)]
    for n in range(300):
        history.append(op("put", b"%d" % n, None, 3 * n, 3 * n + 1))
        history.append(op("get", None, b"%d" % n, 3 * n + 1.5, 3 * n + 2))
    assert check(history) == len(history)
