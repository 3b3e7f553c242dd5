"""Faults that hit real Celery workers, on any broker of `brokers.py`. `test_against_redis.py` has the results.

A task's tag says where it is when the fault begins, and whether it is acknowledged early or late.
"""

from __future__ import annotations

import fcntl
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tests.celery.brokers import QUEUE, TIMEOUT, Redis, paused
from tests.celery.site import CLAIM_TTL, WAIT
from tests.waiting import until

# A broker's fault outlasts both a request and a claim. No result depends on how much longer it is.
FAULT_SECONDS = max(TIMEOUT, CLAIM_TTL) + 2
RUNNING = ("running-early", "running-late")
PREFETCHED = ("prefetched-early", "prefetched-late")


class Fate(NamedTuple):
    starts: int
    state: str


class Run:
    """The workers and the tasks of one scenario on one broker."""

    def __init__(self, site, broker, pool):
        self.site, self.broker, self._pool = site, broker, pool
        self.workers, self.results = {}, {}

    def start_worker(self, name):
        """It has two slots, unless the pool is `solo`, and a queue of its own beside the shared one."""
        options = [f"--pool={self._pool}", f"-Q{QUEUE},{name}", "--without-mingle", "--without-gossip"]
        self.workers[name] = self.site.worker(name, *options).ready()
        return self.workers[name]

    def send(self, tag, task="gated"):
        name = task if tag.endswith("-late") else f"{task}_with_early_ack"
        self.results[tag] = self.site.task(name, tag).delay()

    def start_busy_worker(self):
        """Start a worker that runs two tasks, and has prefetched two more."""
        worker = self.start_worker("busy")
        for tag in RUNNING:
            self.send(tag)
        until(lambda: all(map(self.site.runs, RUNNING)))
        until(lambda: self.broker.waiting_and_held() == (0, 1))  # One of them has been acknowledged.
        for tag in PREFETCHED:
            self.send(tag)
        # On Redis, the first task that finds a gevent pool full blocks the worker's loop.
        is_blocked = self._pool == "gevent" and isinstance(self.broker, Redis)
        prefetched = 1 if is_blocked else len(PREFETCHED)
        until(lambda: worker.log.count("] received") == len(RUNNING) + prefetched)
        return worker

    def let_rival_take_over(self):
        """Wait until another worker has all tasks that the broker takes away from a silent one."""
        self.broker.outlast_claims()
        self._wait_for_deliveries()

    def open_gates(self):
        for tag in self.results:
            self.site.open_gate(tag)

    def finish(self):
        """Run every task that will ever run, and return the fates by tag."""
        self.open_gates()
        self._drain_and_stop_workers()
        if any(self.broker.waiting_and_held()):
            self.broker.return_held_tasks()
            self.start_worker("last")
            until(lambda: not any(self.broker.waiting_and_held()), poll_seconds=0.1)
            self._drain_and_stop_workers()
        return {tag: Fate(len(self.site.runs(tag)), result.state) for tag, result in self.results.items()}

    def _wait_for_deliveries(self):
        until(lambda: self.broker.waiting_and_held()[0] == 0 or not self._live_workers(), poll_seconds=0.1)

    def _live_workers(self):
        live = [name for name, worker in self.workers.items() if worker.popen.poll() is None]
        assert self.broker.may_crash_workers or live == list(self.workers), "a worker has exited"
        return live

    def _drain_and_stop_workers(self):
        """A worker starts its tasks in order, and a warm shutdown waits for those that have started."""
        self._wait_for_deliveries()
        for name in self.workers:
            self.site.task("note", name, queue=name, ignore_result=True).delay()
        until(lambda: all(map(self.site.runs, self._live_workers())))
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda worker: worker.stop(), self.workers.values()))
        self.workers.clear()


def broker_stalls(run):
    run.start_busy_worker()
    run.start_worker("rival")
    with ThreadPoolExecutor() as pool, run.broker.stalled():
        sending = pool.submit(run.send, "sent-early")
        time.sleep(FAULT_SECONDS)
    sending.result()
    run.let_rival_take_over()


def broker_is_killed(run):
    run.start_busy_worker()
    run.start_worker("rival")
    with run.broker.down():
        time.sleep(FAULT_SECONDS)
    run.let_rival_take_over()


def tasks_end_during_a_stall(run):
    _end_tasks_during(run, run.broker.stalled)


def tasks_end_during_an_outage(run):
    _end_tasks_during(run, run.broker.down)


def _end_tasks_during(run, fault):
    run.start_busy_worker()
    with fault():
        run.open_gates()
        time.sleep(FAULT_SECONDS)


def worker_is_paused(run):
    busy = run.start_busy_worker()
    with paused(-busy.popen.pid):
        run.start_worker("rival")
        run.let_rival_take_over()
        run.open_gates()  # The busy worker has free slots as soon as it resumes.


def lone_worker_is_paused(run):
    busy = run.start_busy_worker()
    with paused(-busy.popen.pid):
        run.broker.outlast_claims()
        run.open_gates()


def worker_is_killed(run):
    run.start_busy_worker()
    run.workers.pop("busy").kill()


def pool_processes_are_killed(run):
    run.start_busy_worker()
    (stats,) = run.site.app.control.inspect(["busy@test"], timeout=WAIT).stats().values()
    for pid in stats["pool"]["processes"]:
        os.kill(pid, signal.SIGKILL)
    until(lambda: all(run.results[tag].ready() for tag in RUNNING), poll_seconds=0.1)


def early_task_keeps_the_gil(run):
    _keep_the_gil(run, "running-early")


def late_task_keeps_the_gil(run):
    _keep_the_gil(run, "running-late")


def _keep_the_gil(run, tag):
    run.start_worker("busy")
    with (run.site.directory / "journal").open("a") as journal:
        fcntl.flock(journal, fcntl.LOCK_EX)
        run.send(tag, task="keeps_gil")
        until(lambda: run.site.runs(tag))
        run.start_worker("rival")
        run.let_rival_take_over()
