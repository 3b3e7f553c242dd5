"""Measures one move of the range, and verifies the data afterwards."""

import time
from typing import NamedTuple

import psutil

from bench.vs_sharded.callers import calling, check_value
from bench.vs_sharded.cases import key_of
from bench.vs_sharded.store import Store, wait_until

# The callers begin this long before a move, to connect, and go on as long after it, to find the new owner.
MARGIN_SECONDS = 1.0
SAMPLE_KEYS = 100
LATEST_PUTS = 500  # These reach back to several seconds before the end of the move.
IDLE_CORES = 0.3
MAX_IDLE_WAIT_SECONDS = 10


class Move(NamedTuple):
    """The figures of one move. `__main__.py` explains them."""

    seconds: float
    keys_per_second: float
    longest_call_ms: float
    calls_per_second: float
    cpu_seconds: float
    other_cores: float


def measure_move(store: Store) -> Move:
    """Move the range to the other group."""
    target = 1 - store.owner
    with calling(store) as calls:
        time.sleep(MARGIN_SECONDS)
        servers_before, outside_before = store.cpu_seconds(), _cpu_outside_this_process()
        began = time.monotonic()
        store.move_to(target)
        ended = time.monotonic()
        server_seconds = store.cpu_seconds() - servers_before
        other_seconds = _cpu_outside_this_process() - outside_before - server_seconds
        time.sleep(MARGIN_SECONDS)
    store.owner = target
    _verify(store)
    seconds = ended - began
    return Move(
        seconds=seconds,
        keys_per_second=store.case.keys / seconds,
        longest_call_ms=1000 * max(call.ended - call.began for call in calls if call.ended > began),
        calls_per_second=sum(began < call.ended <= ended for call in calls) / seconds,
        cpu_seconds=server_seconds,
        other_cores=max(0.0, other_seconds / seconds),
    )


def settle(store: Store) -> None:
    """Wait for the work that follows a load or a move, so that it does not slow the next store."""
    wait_until(store.is_settled, "the replicas to catch up and clean up", poll_seconds=0.5)
    for _ in range(MAX_IDLE_WAIT_SECONDS):
        before = store.cpu_seconds()
        time.sleep(1)
        if store.cpu_seconds() - before < IDLE_CORES:
            return


def _verify(store: Store) -> None:
    """Count the keys. Then read a sample of them, and the latest that callers have written."""
    case = store.case
    assert store.count() == case.keys, "the move has changed the number of keys"
    sample = range(0, case.keys, max(1, case.keys // SAMPLE_KEYS))
    for number in sample:
        assert store.has_ttl(key_of(number)) == bool(case.ttl_seconds), f"{key_of(number)} has a wrong TTL"
    for number in [*sample, *list(store.written)[-LATEST_PUTS:]]:
        check_value(store, number)


def _cpu_outside_this_process() -> float:
    times = psutil.cpu_times()
    return times.user + times.nice + times.system - time.process_time()
