"""A light, steady load on the moving range: as many puts as gets, each of which is checked."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from threading import Event
from typing import NamedTuple

from bench.vs_sharded.cases import key_of
from bench.vs_sharded.store import Store

CALLERS = 8
CALLS_PER_SECOND = 200


class Call(NamedTuple):
    began: float
    ended: float


def check_value(store: Store, number: int) -> None:
    expected = store.written.get(number) or store.case.value(number)
    assert store.get(key_of(number)) == expected, f"{key_of(number)} has a wrong value"


@contextmanager
def calling(store: Store) -> Iterator[list[Call]]:
    """Call the store during a `with` block, and collect the calls. A failed call raises when the block ends."""
    calls: list[Call] = []
    stop = Event()

    def run(caller: int) -> None:
        random = Random()
        due = time.monotonic() + caller / CALLS_PER_SECOND
        while not stop.wait(max(0.0, due - time.monotonic())):
            number = random.randrange(caller, store.case.keys, CALLERS)  # No two callers share a key.
            began = time.monotonic()
            if random.random() < 0.5:
                check_value(store, number)
            else:
                store.written[number] = random.randbytes(store.case.value_bytes)
                store.put(key_of(number), store.written[number])
            calls.append(Call(began, time.monotonic()))
            due += CALLERS / CALLS_PER_SECOND

    with ThreadPoolExecutor(CALLERS) as pool:
        callers = [pool.submit(run, caller) for caller in range(CALLERS)]
        try:
            yield calls
        finally:
            stop.set()
        for caller in callers:
            caller.result()
