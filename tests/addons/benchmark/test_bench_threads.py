"""`bench --blocking --rate` has extra threads while operations are stalled, and only then."""

import threading
import time
from itertools import count
from queue import SimpleQueue
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv_addons.benchmark import threads as _threads
from shardkv_addons.benchmark.driver import LoadPlan, Recorder, drive_threads
from shardkv_addons.benchmark.results import Interval
from shardkv_addons.benchmark.threads import MIN_STALL_SECONDS, STALL_FACTOR, CallerThreads
from shardkv_addons.benchmark.workload import WORKLOADS, OperationGenerator, Workload


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(_threads, "CHECK_SECONDS", 0.001)


def drive(plan, put):
    """Run the plan, and return the sum of its intervals."""
    source = OperationGenerator(Workload(*WORKLOADS["put"], 10, 10), 0, 1, Random(1))
    total = Interval()
    drive_threads(SimpleNamespace(put=put), source, plan, Recorder(dict, lambda _, each: total.merge(each)))
    return total


def test_a_frozen_group_does_not_take_the_threads_of_a_healthy_one():
    numbers, thawed = count(), threading.Event()

    def put(*_, ttl):
        number = next(numbers)
        if number == 11:
            thawed.set()
        assert number % 2 or thawed.wait(30)

    total = drive(LoadPlan(4, 12, None, 1000.0, 0, "leader", extra_threads=100), put)
    assert total.operations == 12 and total.work.bytes_written >= 12 * 10


def test_a_closed_loop_keeps_its_number_of_threads(monkeypatch):
    monkeypatch.setattr(_threads, "MIN_STALL_SECONDS", 0)
    callers = set()

    def put(*_, ttl):
        callers.add(threading.current_thread())
        time.sleep(0.02)

    drive(LoadPlan(1, 3, None, None, 0, "leader", extra_threads=100), put)
    assert len(callers) == 1


class Pool:
    """A pool with one thread and a manual clock. Each operation lasts until the test ends it."""

    def __init__(self, max_extra):
        self.now, self._is_over = 0.0, False
        self._ends = SimpleQueue()
        self.threads = CallerThreads(self._call_once, max_extra, lambda: self.now)

    def _call_once(self):
        if self._is_over:
            return False
        ends = self._ends
        self.threads.run_timed(lambda _: ends.get(), b"")
        return True

    def __enter__(self):
        self.threads.add()
        self.expect(1)
        return self

    def __exit__(self, *_):
        self._is_over = True
        for _ in range(100):
            self._ends.put(None)
        assert not self.threads.supervise(self.now + 1) and not self.threads.failures

    def _count_alive(self):
        return sum(thread.is_alive() for thread in self.threads._unjoined)

    def expect(self, threads):
        """Wait until there are that many threads, each in an operation."""
        deadline = time.monotonic() + 30
        while not self._count_alive() == len(self.threads._began_at) == threads:
            assert time.monotonic() < deadline
            time.sleep(0.001)

    def check_after(self, seconds, threads):
        self.now += seconds
        self.threads._resize(self.now + 1)
        self.expect(threads)

    def end_all(self, threads):
        """End the running operations, and wait for that many new ones."""
        ends, self._ends = self._ends, SimpleQueue()
        self.now += 1e-6
        for _ in self.threads._began_at.copy():
            ends.put(None)
        while any(began_at < self.now for began_at in self.threads._began_at.copy().values()):
            time.sleep(0.001)
        self.expect(threads)


def test_threads_are_added_for_stalled_operations_up_to_the_limit_and_end_afterwards():
    with Pool(max_extra=10) as pool:
        pool.check_after(0.9 * MIN_STALL_SECONDS, threads=1)
        pool.check_after(0.2 * MIN_STALL_SECONDS, threads=3)
        pool.check_after(1.1 * MIN_STALL_SECONDS, threads=7)
        pool.check_after(1.1 * MIN_STALL_SECONDS, threads=11)
        pool.end_all(threads=11)
        pool.check_after(0, threads=11)
        pool.end_all(threads=1)


def test_only_the_first_stalled_threads_get_a_spare(monkeypatch):
    monkeypatch.setattr(_threads, "MAX_SPARE_THREADS", 1)
    with Pool(max_extra=10) as pool:
        pool.check_after(1, threads=3)
        pool.check_after(1, threads=5)


def test_an_operation_is_not_stalled_while_all_others_are_slow_too():
    with Pool(max_extra=10) as pool:
        pool.now += 1
        pool.end_all(threads=1)
        pool.check_after(0.9 * STALL_FACTOR, threads=1)
        pool.check_after(0.2 * STALL_FACTOR, threads=3)


def test_a_run_goes_on_if_the_system_allows_no_more_threads():
    with Pool(max_extra=10) as pool, mock.patch.object(threading.Thread, "start") as start:
        start.side_effect = RuntimeError("can't start new thread")
        pool.check_after(1, threads=1)
        pool.check_after(1, threads=1)
        assert start.call_count == 1
