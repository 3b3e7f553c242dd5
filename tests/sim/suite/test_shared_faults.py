"""The faults of the soak `shared` meet its calls, and a failure prints a short history."""

from math import inf
from random import Random

import pytest

from tests.sim.shared.checker import WrongReply, check
from tests.sim.shared.history import DONE, NO_EFFECT, UNKNOWN, Call, History
from tests.sim.shared.lone_door import LEADER_CHANGES
from tests.sim.shared.model import Operation
from tests.sim.shared.shortest import needed_for_failure, only_observes, shortest_cycle
from tests.sim.soaks import shared_soak

A, B, C = KEYS = b"a", b"b", b"c"
ROUNDS = 30


def put(key, value):
    return Operation("put", key, value)


def get(key, result):
    return Operation("get", key, result=result)


def add_call(history, name, began, ended, *operations, outcome=DONE):
    history.calls.append(Call(name, "call", list(operations), began, ended, outcome))


def right_history():
    """At each whole second, a transaction writes that number to all keys. Half a second later, one reads it."""
    history = History()
    for second in range(1, ROUNDS + 1):
        value = b"%d" % second
        add_call(history, f"write {second}", second - 0.1, second + 0.1, *(put(key, value) for key in KEYS))
        add_call(history, f"read {second}", second + 0.4, second + 0.6, *(get(key, value) for key in KEYS))
        for key in KEYS:
            history.add_change(key, second, value, second)
    return history


def failure_of(history):
    """The message, and the names of its calls."""
    with pytest.raises(WrongReply) as raised:
        check(history, KEYS)
    message = str(raised.value)
    return message, {call.caller for call in history.calls if f" {call.caller}: " in message}


def test_the_history_on_which_these_tests_build_is_right():
    check(right_history(), KEYS)


def test_a_stale_read_is_shown_only_with_its_key_and_the_write_that_it_has_missed():
    history = right_history()
    add_call(history, "stale", 20.3, 20.7, get(A, b"20"), get(B, b"19"))
    add_call(history, "later and stale too", 25.3, 25.7, get(B, b"24"))
    add_call(history, "long unknown", 2.5, inf, put(B, b"lost"), outcome=UNKNOWN)
    message, names = failure_of(history)
    assert names == {"stale", "write 20"}
    assert "b'a'" not in message and "b'c'" not in message and "version 19" not in message


def test_a_read_stays_if_the_failure_needs_it():
    history = right_history()
    add_call(history, "new", 19.91, 19.92, get(A, b"20"))
    add_call(history, "harmless", 19.91, 19.95, get(A, b"19"))
    add_call(history, "old", 19.93, 19.94, get(A, b"19"))
    _, names = failure_of(history)
    assert names - {"write 19"} == {"new", "old", "write 20"}


def test_a_change_without_an_author_is_shown_with_the_write_that_has_claimed_no_effect():
    history = right_history()
    add_call(history, "rejected", ROUNDS + 1, ROUNDS + 2, put(A, b"x"), outcome=NO_EFFECT)
    history.add_change(A, ROUNDS + 1, b"x", ROUNDS + 1.5)
    message, names = failure_of(history)
    assert names == {f"write {ROUNDS}", "rejected"} and f"version {ROUNDS + 1}: b'x'" in message


def test_a_torn_read_is_shown_only_with_the_write_and_the_two_keys_that_tear_it():
    history = right_history()
    add_call(history, "torn", 19.95, 20.05, get(A, b"19"), get(B, b"20"), get(C, b"20"))
    message, names = failure_of(history)
    assert names == {"torn", "write 20"}
    assert sum(repr(key) in message for key in KEYS) == 2


@pytest.mark.parametrize("needed", [[], [0], [99], [3, 50, 51], list(range(100))])
def test_exactly_the_needed_items_remain(needed):
    assert needed_for_failure(range(100), lambda items: set(needed) <= set(items)) == needed


def test_a_cycle_is_as_long_as_its_counted_nodes():
    successors = {"a": {"b": None, 1: None}, "b": {"c": None}, 1: {2: None}, 2: {"c": None}, "c": {"a": None}}
    assert shortest_cycle(successors, ["b", "a"], lambda node: isinstance(node, str)) == ["a", 1, 2, "c"]


@pytest.mark.parametrize(
    ("operation", "is_removable"),
    [
        (get(A, b"1"), True),
        (Operation("cas", A, b"1", result=False), True),
        (Operation("cas", A, b"1"), False),
        (Operation("incr", A, 1, result=0), False),
        (Operation("put", A, b"1", result=None), False),
    ],
)
def test_a_call_that_may_have_written_is_never_removed(operation, is_removable):
    assert only_observes([operation]) == is_removable


def test_some_seeds_have_each_fault_of_the_main_soak_and_others_lack_it():
    drawn = [shared_soak.settings_of(seed, Random(seed)) for seed in range(100)]
    assert {each.replicas for each in drawn} == {1, 3, 5} and {each.controllers for each in drawn} == {1, 3}
    for values in (
        [each.network_faults.loss for each in drawn],
        [each.network_faults.flip for each in drawn],
        [each.corruption for each in drawn],
        [each.drift for each in drawn],
        [each.core.lease_seconds for each in drawn],
    ):
        assert any(values) and not all(values)


@pytest.mark.costly
def test_direct_writes_lose_their_replies_and_their_leaders():
    counts = shared_soak.run_seed(1)
    assert counts["direct additions without a reply"] and counts[LEADER_CHANGES]
