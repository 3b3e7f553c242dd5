"""Faults that hit real Celery workers, on any broker of `brokers.py`. `test_against_redis.py` has the results.

A task's tag says where it is when the fault begins, and whether it is acknowledged early or late. A *healthy*
task is one that the fault should not delay. Only the waits of those are compared.
"""

import fcntl
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import NamedTuple

from tests.addons.celery.brokers import QUEUE, TIMEOUT, Redis, paused
from tests.addons.celery.site import CLAIM_TTL, WAIT
from tests.helpers.waiting import until

# A broker's fault outlasts both a request and a claim. No result depends on how much longer it is.
FAULT_SECONDS = max(TIMEOUT, CLAIM_TTL) + 2
GRACE_SECONDS = 4  # The time between a deploy's SIGTERM and its SIGKILL.
# A task that waits for a busy slot although another one is free waits this long, because the gates open then.
BLOCKED_SECONDS = 15
RECYCLE = "--max-tasks-per-child=1"
RUNNING = ("running-early", "running-late")
PREFETCHED = ("prefetched-early", "prefetched-late")


class Fate(NamedTuple):
    starts: int
    state: str


class Report(NamedTuple):
    fates: dict[str, Fate]  # By tag.
    longest_wait: float  # The most seconds between a healthy task's due time and its start.
    most_overtakes: int  # The most tasks of a backlog that started before one that was sent earlier.

    @property
    def lost(self):
        return {tag for tag, fate in self.fates.items() if fate.state == "PENDING"}

    def __str__(self):
        repeated = sum(fate.starts > 1 for fate in self.fates.values())
        return (
            f"{len(self.fates)} tasks, {len(self.lost)} lost, {repeated} repeated, "
            f"longest wait {self.longest_wait:.1f} s, most overtakes {self.most_overtakes}"
        )


class Run:
    """The workers and the tasks of one scenario on one broker."""

    def __init__(self, site, broker, pool):
        self.site, self.broker, self._pool = site, broker, pool
        self.workers, self.results = {}, {}
        self._due_times = {}  # Those of the healthy tasks, by tag.
        self._backlog = []  # Its tags, in the order of sending.

    def start_worker(self, name, *more_options, **variables):
        """It has two slots, unless the pool is `solo`, and a queue of its own beside the shared one."""
        options = [f"--pool={self._pool}", f"-Q{QUEUE},{name}", "--without-mingle", "--without-gossip"]
        self.workers[name] = self.site.worker(name, *options, *more_options, **variables).ready()
        return self.workers[name]

    def send(self, tag, task="gated"):
        name = task if tag.endswith("-late") else f"{task}_with_early_ack"
        self.results[tag] = self.site.task(name, tag).delay()

    def send_healthy(self, tag, task="note", due=None):
        self._due_times[tag] = due or time.time()
        options = {"eta": datetime.fromtimestamp(due, UTC)} if due else {}
        self.results[tag] = self.site.task(task, tag, **options).delay()

    def send_backlog(self, count, seconds):
        """Send tasks that are acknowledged early, and take `seconds` each."""
        self._backlog = [f"backlog-{number}" for number in range(count)]
        for tag in self._backlog:
            self.results[tag] = self.site.task("brief", tag, seconds).delay()

    def started(self):
        """Return the number of tasks that have started."""
        return len(self.site.noted() & set(self.results))

    def start_long_task(self):
        self.send("running-early")
        until(lambda: self.site.runs("running-early"))

    def begin_shutdown(self, name):
        worker = self.workers.pop(name)
        worker.popen.terminate()
        until(lambda: "Warm shutdown" in worker.log)
        return worker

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
        """Run every task that will ever run, and return the report."""
        self.open_gates()
        self._drain_and_stop_workers()
        if self.broker.has_unfinished_tasks():
            self.broker.return_held_tasks()
            self.start_worker("last")
            until(lambda: not self.broker.has_unfinished_tasks(), poll_seconds=0.1)
            self._drain_and_stop_workers()
        starts = {tag: self.site.runs(tag) for tag in self.results}
        fates = {tag: Fate(len(starts[tag]), result.state) for tag, result in self.results.items()}
        waits = [starts[tag][0] - due for tag, due in self._due_times.items() if starts[tag]]
        backlog_starts = [starts[tag][0] for tag in self._backlog if starts[tag]]
        return Report(fates, max(waits, default=0), _most_overtakes(backlog_starts))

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


def _most_overtakes(starts):
    overtakes = [sum(later < start for later in starts[place:]) for place, start in enumerate(starts)]
    return max(overtakes, default=0)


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


def worker_is_paused_until_its_task_is_buried(run):
    busy = run.start_busy_worker()
    with paused(-busy.popen.pid):
        run.start_worker("rival")
        run.let_rival_take_over()
        if not isinstance(run.broker, Redis):
            until(lambda: run.site.stats(QUEUE).buried, poll_seconds=0.1)
        run.open_gates()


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


# ---- Deploys


def deploy_ends_in_time(run):
    run.start_busy_worker()
    old = run.begin_shutdown("busy")
    run.open_gates()
    old.popen.wait(WAIT)


def deploy_kills_running_tasks(run):
    run.start_busy_worker()
    _kill_after_grace(run.begin_shutdown("busy"))


def deploy_while_children_are_recycled(run):
    run.start_worker("busy", "-c4", RECYCLE, TEST_CHILD_START_SECONDS="0.5")
    run.start_long_task()
    run.send_backlog(30, seconds=0)
    until(lambda: run.started() > 6)
    _kill_after_grace(run.begin_shutdown("busy"))


def deploy_while_children_start(run):
    _hold_up_new_children(run)
    old = run.begin_shutdown("busy")
    time.sleep(GRACE_SECONDS / 2)
    run.site.open_gate("child")
    _kill_after_grace(old)


def deploy_ends_before_children_start(run):
    _hold_up_new_children(run)
    _kill_after_grace(run.begin_shutdown("busy"))
    run.site.open_gate("child")


def deploys_during_a_backlog(run):
    run.send_backlog(800, seconds=0.005)
    for name in ("first", "second", "third", "fourth", "fifth"):
        enough = run.started() + 20
        run.start_worker(name, "-c4")
        until(lambda enough=enough: run.started() >= enough)
        run.begin_shutdown(name).popen.wait(WAIT)


def _kill_after_grace(worker):
    time.sleep(GRACE_SECONDS)
    worker.kill()


# ---- The children of the pool `prefork`


def worker_is_killed_while_children_start(run):
    _hold_up_new_children(run)
    run.workers.pop("busy").kill()
    run.site.open_gate("child")


def _hold_up_new_children(run):
    """One child runs a long task. The successors of the two others wait at a gate, and tasks wait for them."""
    run.start_worker("busy", "-c3", RECYCLE)
    run.start_long_task()
    time.sleep(1)  # Celery reports no event when the other two children are ready.
    run.site.close_gate("child")
    run.send_backlog(8, seconds=0)
    until(lambda: len(run.site.runs("child")) == 2)
    time.sleep(1)  # A worker that acknowledges too early needs time to do so.


def children_are_recycled(run):
    run.start_worker("busy", "-c3", RECYCLE)
    run.start_long_task()
    _send_healthy_tasks(run, count=20)


def children_start_slowly(run):
    run.start_worker("busy", "-c3", RECYCLE, TEST_CHILD_START_SECONDS="1")
    run.start_long_task()
    _send_healthy_tasks(run, count=8)


def one_task_keeps_killing_its_child(run):
    run.start_worker("busy", "-c6")
    run.start_long_task()
    run.site.task("poison_until_gate_opens", "poison").delay()
    until(lambda: len(run.site.runs("poison")) >= 4)  # On shardkv, its last attempt comes next.
    _send_healthy_tasks(run, count=30)
    run.site.open_gate("poison")


def _send_healthy_tasks(run, count):
    for number in range(count):
        run.send_healthy(f"healthy-{number}")
        time.sleep(0.4)
    until(lambda: run.started() == len(run.results))


# ---- Several idle workers


def idle_workers_get_a_burst(run):
    _send_one_long_task_per_worker(run, delay=None)


def idle_workers_get_tasks_with_one_eta(run):
    _send_one_long_task_per_worker(run, delay=3)


def _send_one_long_task_per_worker(run, delay):
    names = ("first", "second", "third")
    for name in names:
        run.start_worker(name, "-c1")
    time.sleep(1)  # A worker logs that it is ready before it waits for tasks.
    due = None if delay is None else time.time() + delay
    for name in names:
        run.send_healthy(f"long-{name}", task="gated_with_early_ack", due=due)
    deadline = (due or time.time()) + BLOCKED_SECONDS
    until(lambda: run.started() == len(names) or time.time() > deadline)
    run.open_gates()
    until(lambda: run.started() == len(names))
