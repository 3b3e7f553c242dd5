"""Runs a load on worker processes, which preload their keys, meet at a barrier, and stream their results.

A Python clerk uses at most one core, so more load needs more processes. Each worker has a pipe to the parent,
with these messages, in order:

    worker  ("loaded", n)…  ("ready",)
    parent  ("go",)
    worker  ("interval", index, data)…  ("done", seconds), ("failed", text) or ("unreachable", text, reason)

Each interval follows an ("inserted", n), with the `OperationGenerator.insert_span` so far.

A worker ends when its parent ends, even if the parent is killed. If one worker fails, the parent ends the
others.
"""

import asyncio
import logging
import multiprocessing
import os
import random
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from math import ceil
from multiprocessing.connection import Connection, wait
from typing import Any

import uvloop

from shardkv import (
    AsyncShardClerk,
    DeadlineExceeded,
    Login,
    Operator,
    ShardClerk,
    ShardKVError,
    Tls,
    Unavailable,
)
from shardkv.client.errors import reason_of, with_reason
from shardkv.client.internal import router_of
from shardkv_addons.benchmark import driver
from shardkv_addons.benchmark.driver import LoadPlan, Recorder
from shardkv_addons.benchmark.results import Interval, RunResults
from shardkv_addons.benchmark.workload import PHASE_OFFSETS, OperationGenerator, Workload

slow_calls_log = logging.getLogger("shardkv.client.transport.slow_calls")

# The number of concurrent puts per worker while it preloads keys.
PRELOAD_CONCURRENCY = 500
PROGRESS_SECONDS = 0.2  # The interval of a worker's progress reports while it preloads keys.
JOIN_SECONDS = 10.0  # A worker that has not exited this long after the run is killed.
# How long the cluster may be unavailable for an election, in addition to the clerk's timeout.
ELECTION_SECONDS = 10.0


class WorkerFailed(Exception):
    """A worker has failed. The message is the worker's own."""


@dataclass(frozen=True)
class Job:
    """The parameters of the workers."""

    controllers: tuple[str, ...]
    workload: Workload
    # The plan for all workers together. Its callers, operations and rate are divided among them.
    plan: LoadPlan
    load: bool
    blocking: bool
    timeout: float
    processes: int
    tls: Tls | None = None
    login: Login | Operator | None = None
    # The `insert_span` of each run so far, by its `insert_offset`, for the cleanup. Copies of a job share this.
    insert_spans: dict[int, int] = field(default_factory=dict)

    @property
    def writes(self) -> bool:
        return self.load or self.workload.writes

    def new_clerk(self) -> AsyncShardClerk:
        return AsyncShardClerk(self.controllers, timeout=self.timeout, tls=self.tls, login=self.login)

    def plan_for(self, worker: int) -> LoadPlan:
        """The plan of one worker. The workers' plans add up to the whole."""

        def portion(total: int) -> int:
            return total // self.processes + (worker < total % self.processes)

        plan = self.plan
        return replace(
            plan,
            callers=portion(plan.callers),
            operations=None if plan.operations is None else portion(plan.operations),
            rate=None if plan.rate is None else plan.rate / self.processes,
            # The workers take turns, so that their operations together are due at even intervals.
            offset_seconds=0.0 if plan.rate is None else worker / plan.rate,
            extra_threads=portion(plan.extra_threads),
        )


def run(job: Job, on_loaded: Callable[[int], None], on_interval: Callable[[int, Interval], None]) -> RunResults:
    """Run all workers to the end, or until Ctrl-C. In the latter case the results cover the time until then.

    `on_interval` gets each interval once, in order, as soon as all workers have reported it.
    Raises WorkerFailed, and Unavailable if the cluster cannot be reached.
    """
    job = replace(job, workload=job.workload.for_new_run(random.Random()))
    context = multiprocessing.get_context("spawn")  # A fork would not copy the parent's threads.
    pipes: list[Connection[Any, Any]] = []
    workers = []
    results = RunResults()
    try:
        for number in range(job.processes):
            ours, theirs = context.Pipe()
            worker = context.Process(target=_work, args=(job, number, theirs), daemon=True)
            worker.start()
            theirs.close()
            pipes.append(ours)
            workers.append(worker)
        _collect(pipes, results, on_loaded, _with_watchdog(job, on_interval))
    except BaseException as error:
        for worker in workers:  # Otherwise the other workers would wait for their own timeouts.
            worker.kill()
        if not isinstance(error, KeyboardInterrupt):
            raise
        results.interrupt()
    finally:
        job.insert_spans[job.workload.insert_offset] = results.insert_span
        for worker in workers:
            worker.join(JOIN_SECONDS if not any(pipe.closed for pipe in pipes) else 0.1)
            if worker.is_alive():
                worker.kill()
                worker.join()
    return results


async def find_lookalike(job: Job) -> bytes | None:
    """Return a key which shows that the job could overwrite those of an application. Raises ShardKVError."""
    async with job.new_clerk() as clerk:
        return await driver.find_lookalike(clerk, job.workload)


async def delete_keys(job: Job) -> None:
    """Delete all keys that the job may have written. Raises ShardKVError."""
    async with job.new_clerk() as clerk:
        await driver.clear(clerk, job.workload, job.insert_spans)


def _with_watchdog(job: Job, on_interval: Callable[[int, Interval], None]) -> Callable[[int, Interval], None]:
    """Wrap `on_interval` so that it raises Unavailable when no operation has succeeded for too long.

    This applies only to a run without a time limit, which would otherwise go on failing.
    """
    last_success = time.monotonic()
    first_failed: Interval | None = None  # This has the first error since that success.

    def watch(index: int, interval: Interval) -> None:
        nonlocal last_success, first_failed
        on_interval(index, interval)
        now = time.monotonic()
        if first_failed is None and interval.first_error:
            first_failed = interval
        if interval.operations or job.plan.seconds is not None:
            last_success = now
            first_failed = None
        elif first_failed is not None and now > last_success + job.timeout + ELECTION_SECONDS:
            text = f"no operation has succeeded for {now - last_success:.0f} s: {first_failed.first_error}"
            raise with_reason(Unavailable(text), first_failed.first_error_reason)

    return watch


def _collect(
    pipes: Sequence[Connection[Any, Any]],
    results: RunResults,
    on_loaded: Callable[[int], None],
    on_interval: Callable[[int, Interval], None],
) -> None:
    """Receive the workers' messages until all have ended, and add up their measurements."""
    ready, passed_on = 0, 0
    running = dict.fromkeys(pipes, 0)  # The number of intervals that each running worker has reported.
    while running:
        for pipe in wait(list(running)):
            assert isinstance(pipe, Connection)
            try:
                message = pipe.recv()
            except EOFError:
                raise WorkerFailed("a worker process ended without a result: was it killed?") from None
            match message:
                case ("loaded", count):
                    on_loaded(count)
                case ("ready",):
                    ready += 1
                    if ready == len(pipes):
                        for worker_pipe in pipes:
                            worker_pipe.send(("go",))
                case ("inserted", span):
                    results.insert_span = max(results.insert_span, span)
                case ("interval", index, data):
                    interval = Interval.decode(data)
                    results.add(index, interval)
                    worker = pipes.index(pipe)
                    results.cpu_seconds[worker] = results.cpu_seconds.get(worker, 0.0) + interval.cpu_seconds
                    running[pipe] = index + 1
                case ("done", seconds):
                    results.seconds = max(results.seconds, seconds)
                    del running[pipe]
                case ("failed", text):
                    raise WorkerFailed(text)
                case ("unreachable", text, reason):
                    raise with_reason(Unavailable(text), reason)
        complete = min(running.values()) if running else max(results.intervals, default=-1) + 1
        for index in range(passed_on, complete):
            on_interval(index, results.intervals[index])
        passed_on = complete


# ---- The worker process


def _end_with_parent() -> None:
    """End this worker when its parent ends. Otherwise a worker whose cluster is gone too would never notice."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os.kill(os.getpid(), signal.SIGKILL)


def _work(job: Job, number: int, pipe: Connection[Any, Any]) -> None:
    threading.Thread(target=_end_with_parent, daemon=True).start()
    slow_calls_log.disabled = True  # A benchmark overloads the cluster on purpose.
    try:
        work = _with_threads if job.blocking else _with_tasks
        pipe.send(("done", work(job, number, pipe)))
    except BrokenPipeError, KeyboardInterrupt:
        pass  # The parent is gone, or was interrupted and ends this worker, so there is no one to report to.
    except (Unavailable, DeadlineExceeded) as error:
        pipe.send(("unreachable", str(error), reason_of(error)))
    except BaseException as error:
        # A ShardKVError is a reply of the cluster, such as a missing permission, and needs no traceback.
        if not isinstance(error, ShardKVError):
            traceback.print_exc()
        pipe.send(("failed", f"{type(error).__name__}: {error}"))


def _keys_to_preload(job: Job, number: int, pipe: Connection[Any, Any]) -> Iterator[bytes]:
    """The keys that this worker must load. Reports the progress to the parent."""
    shaped = job.workload.key_function()
    unreported, reported_at = 0, time.monotonic()
    for key in range(number, job.workload.keys, job.processes):
        yield shaped(key)
        unreported += 1
        if time.monotonic() - reported_at >= PROGRESS_SECONDS:
            pipe.send(("loaded", unreported))
            unreported, reported_at = 0, time.monotonic()
    pipe.send(("loaded", unreported))


def _source(job: Job, number: int) -> OperationGenerator:
    return OperationGenerator(job.workload, number, job.processes, random.Random())


async def _prepare(
    clerk: AsyncShardClerk, source: OperationGenerator, job: Job, number: int, pipe: Connection[Any, Any]
) -> None:
    await clerk.get(
        job.workload.prefix + b"\x00"
    )  # Load the map and connect now, so that this is not measured.
    pipe.send(("loaded", 0))  # This report notifies the parent that keys may exist from now on.
    if job.load:
        await driver.preload(clerk, source, _keys_to_preload(job, number, pipe), PRELOAD_CONCURRENCY)


def _wait_at_barrier(pipe: Connection[Any, Any]) -> None:
    pipe.send(("ready",))
    pipe.recv()


def _with_tasks(job: Job, number: int, pipe: Connection[Any, Any]) -> float:
    async def work() -> float:
        async with job.new_clerk() as clerk:
            source = _source(job, number)
            await _prepare(clerk, source, job, number, pipe)
            _wait_at_barrier(pipe)
            return await driver.drive(clerk, source, job.plan_for(number), _recorder(clerk, source, pipe))

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(work())


def _with_threads(job: Job, number: int, pipe: Connection[Any, Any]) -> float:
    source = _source(job, number)

    async def prepare() -> None:
        async with job.new_clerk() as clerk:
            await _prepare(clerk, source, job, number, pipe)

    asyncio.run(prepare())
    with ShardClerk(job.controllers, timeout=job.timeout, tls=job.tls, login=job.login) as clerk:
        clerk.get(job.workload.prefix + b"\x00")
        _wait_at_barrier(pipe)
        return driver.drive_threads(clerk, source, job.plan_for(number), _recorder(clerk, source, pipe))


def _recorder(
    clerk: AsyncShardClerk | ShardClerk, source: OperationGenerator, pipe: Connection[Any, Any]
) -> Recorder:
    def emit(index: int, interval: Interval) -> None:
        pipe.send(("inserted", source.insert_span))
        pipe.send(("interval", index, interval.encode()))

    return Recorder(clerk.answered_by_group, emit, router_of(clerk).peek)


# ---- Overload tests
#
# The capacity is the peak throughput of closed loops with more and more callers. A multiple of it is then
# offered in an open loop: calls begin at even intervals, however many others still wait. The replies show how
# the cluster behaves when it is overloaded.


# The duration of each closed loop.
PROBE_SECONDS = 3.0
CALLER_GROWTH = 4  # Each closed loop has this many times the callers of the previous one.
MIN_GAIN = 1.05  # The search stops when the throughput grows by less than this factor.
MAX_CALLERS = 50_000  # The limit for concurrent callers, which bounds the memory of the load generator.
MAX_THREADS = 5_000  # The same limit for callers that are threads.


def measure_capacity(job: Job, on_loaded: Callable[[int], None]) -> float:
    """Return the peak throughput in operations per second. Raises WorkerFailed or Unavailable."""
    peak, callers = 0.0, max(16, job.processes)
    offsets = iter(PHASE_OFFSETS[:-1])  # The last one is for the open loop.
    while callers <= MAX_CALLERS:
        plan = replace(
            job.plan, callers=callers, operations=None, seconds=PROBE_SECONDS, rate=None, warm_up_seconds=0.5
        )
        workload = replace(job.workload, insert_offset=next(offsets))
        probe = replace(job, workload=workload, plan=plan, load=job.load and not peak)
        results = run(probe, on_loaded, lambda index, interval: None)
        rate = results.total().operations / max(results.seconds, 1e-9)
        if results.interrupted:
            raise KeyboardInterrupt
        if rate < MIN_GAIN * peak:
            return max(peak, rate)
        peak, callers = rate, CALLER_GROWTH * callers
    return peak


def callers_for(rate: float, job: Job) -> int:
    """The number of callers with which every operation can begin on time, even if all others time out.

    Threads keep their planned number, because thousands of them would hold each other up. They get
    `LoadPlan.extra_threads` only during a stall.
    """
    if job.blocking:
        return job.plan.callers
    return min(MAX_CALLERS, max(job.plan.callers, ceil(rate * job.timeout)))


def run_at_rate(rate: float, job: Job, on_interval: Callable[[int, Interval], None]) -> RunResults:
    """Run an open loop at `rate` operations per second. Raises WorkerFailed or Unavailable."""
    plan = replace(job.plan, callers=callers_for(rate, job), rate=rate)
    workload = replace(job.workload, insert_offset=PHASE_OFFSETS[-1])
    return run(replace(job, workload=workload, plan=plan, load=False), lambda count: None, on_interval)


def run_at_multiple(
    multiple: float, job: Job, on_loaded: Callable[[int], None], on_interval: Callable[[int, Interval], None]
) -> tuple[RunResults, float]:
    """Measure the capacity, and run an open loop at a multiple of it. Returns the results and the capacity."""
    capacity = measure_capacity(job, on_loaded)
    return run_at_rate(multiple * capacity, job, on_interval), capacity
