"""Real workers on a healthy cluster: each pool, the canvas, remote control, events, beat and time limits."""

import os
import signal
import subprocess
import sys
import time

import pytest
from celery import chord, group
from celery.exceptions import ChordError, TaskRevokedError, TimeLimitExceeded

from shardkv.celery import TaskBuried, TooLarge
from shardkv.testing import ThrowawayCluster
from tests.addons.celery.site import CLAIM_TTL, ROOT, WAIT, Site
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    schedule = {"tick": {"task": "note", "schedule": 0.2, "args": ["tick"], "options": {"queue": "main"}}}
    with ThrowawayCluster() as cluster:
        url = f"shardkv://{cluster.controllers[0]}"
        with Site(url, tmp_path_factory.mktemp("celery"), beat_schedule=schedule) as site:
            site.main = site.worker("main", "-c3", "-E").ready()
            yield site


def test_a_caller_gets_the_result_or_error_of_a_task_also_after_retries(site):
    assert site.task("add", 1, 2).delay().get(WAIT) == 3
    with pytest.raises(TypeError):
        site.task("add", 1, "a").delay().get(WAIT)
    assert site.task("flaky").delay().get(WAIT) == 2


@pytest.mark.versions
def test_chains_groups_and_chords_return_their_results(site):
    def add(*numbers):
        return site.task("add", *numbers)

    total = site.task("total")
    assert (add(1, 1) | add(2) | add(3))().get(WAIT) == 7
    assert group(add(n, n) for n in range(20))().get(WAIT) == [2 * n for n in range(20)]
    assert chord((add(n, 0) for n in range(50)), site.task("echo"))().get(WAIT) == list(range(50))
    nested = chord([add(1, 1) | add(1), chord([add(1, 1), add(1, 1)], total.clone())], total.clone())
    assert nested().get(WAIT) == 7
    failed = chord([add(1, 1), add(1, "a")], total.clone())()
    assert isinstance(failed.get(WAIT, propagate=False), ChordError)


def test_a_result_over_the_size_limit_is_a_failure_that_names_the_limit(site):
    with pytest.raises(TooLarge, match=r"the result of task .* is too large .* at most 1048576"):
        site.task("text_of", 1 << 20).delay().get(WAIT)
    assert len(site.task("echo", "x" * 700_000).delay().get(WAIT)) == 700_000
    # The result fits, but the next task's message does not.
    with pytest.raises(TooLarge, match=r"the message of task echo"):
        (site.task("text_of", 900_000) | site.task("echo"))().get(WAIT)


def test_a_task_and_a_countdown_that_outlast_the_ttl_run_once(site):
    countdown = 2 * CLAIM_TTL
    long = site.task("gated", "long").delay()
    sent = time.time()
    late = site.task("note", "late", countdown=countdown).delay()
    assert site.stats("main").delayed == 1, "the task waits in the cluster, and not in a worker"
    assert late.get(WAIT) == "late"
    site.open_gate("long")
    assert long.get(WAIT) == "long"
    until(lambda: site.is_empty("main"))
    assert len(site.runs("long")) == len(site.runs("late")) == 1
    assert site.runs("late")[0] >= sent + countdown


def test_soft_and_hard_time_limits_interrupt_a_task(site):
    soft = site.task("catches_soft_limit", "soft", soft_time_limit=0.2).delay()
    hard = site.task("gated", "hard", time_limit=0.2).delay()
    assert soft.get(WAIT) == "interrupted"
    with pytest.raises(TimeLimitExceeded):
        hard.get(WAIT)
    until(lambda: site.is_empty("main"))
    assert len(site.runs("hard")) == 1


def test_a_buried_task_fails_with_its_chain_its_chord_and_its_errback(site):
    first = site.task("poison", "poison").on_error(site.task("on_error"))
    chained = (first | site.task("echo"))()
    joined = chord([site.task("rejects", "rejects"), site.task("add", 1, 1)], site.task("total"))()
    assert isinstance(chained.get(WAIT, propagate=False), TaskBuried)
    assert isinstance(chained.parent.get(WAIT, propagate=False), TaskBuried)
    error = joined.get(WAIT, propagate=False)
    assert isinstance(error, ChordError) and "TaskBuried" in str(error)
    store = site.app.connection().transport.store
    until(lambda: store.clerk.count(prefix=store.folder("reported")) == 2)
    queue = store.clerk.queue("celery/queues/main")
    assert queue.discard(*queue.buried()) == 2
    until(lambda: site.is_empty("main"))
    assert len(site.runs("poison")) == len(site.runs("rejects")) == 3
    assert len(site.runs(f"errback-{chained.parent.id}")) == 1


@pytest.mark.versions
def test_remote_control_can_ping_inspect_revoke_and_purge(site):
    assert site.app.control.ping(["main@test"], timeout=WAIT) == [{"main@test": {"ok": "pong"}}]
    running = site.task("gated", "terminated").delay()
    until(lambda: site.runs("terminated"))
    active = site.app.control.inspect(["main@test"], timeout=WAIT).active()
    assert [task["id"] for task in active["main@test"]] == [running.id]
    running.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        running.get(WAIT)
    site.task("note", "purged", queue="nobody").delay()
    assert "Purged 1 message" in site.command("purge", "-f", "-Q", "nobody")
    assert "mingle: all alone" in site.main.log


@pytest.mark.versions
def test_a_worker_publishes_the_events_of_a_task_in_order(site):
    seen = []
    with site.app.connection() as connection:
        receiver = site.app.events.Receiver(connection, handlers={"*": seen.append})
        with receiver.consumer_context(wakeup=False) as (listening, _, _):
            result = site.task("add", 1, 1).delay()
            while not {"task-succeeded", "worker-heartbeat"} <= {event["type"] for event in seen}:
                listening.drain_events(timeout=WAIT)
    kinds = [event["type"] for event in seen if event.get("uuid") == result.id]
    assert kinds == ["task-received", "task-started", "task-succeeded"]


def test_beat_sends_its_tasks(site):
    beat = site.start("beat", "beat", "--schedule", str(site.directory / "schedule"))
    until(lambda: len(site.runs("tick")) >= 3)
    beat.kill()


@pytest.mark.versions
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_each_pool_runs_tasks_and_a_warm_shutdown_loses_and_repeats_none(site, pool):
    revoked = site.task("note", f"{pool}-revoked", queue=pool, countdown=0.1).delay()
    revoked.revoke()
    site.app.control.shutdown([f"{pool}@test"])  # A worker must not obey a command from before its start.
    worker = site.worker(pool, f"--pool={pool}", "-c1", "--without-mingle").ready()
    members = [site.task("add", n, n, queue=pool) for n in range(5)]
    assert chord(members, site.task("total", queue=pool))().get(WAIT) == 20
    assert site.app.control.ping([f"{pool}@test"], timeout=WAIT)
    until(lambda: site.is_empty(pool))
    assert revoked.state == "REVOKED" and not site.runs(f"{pool}-revoked")

    running = site.task("gated", pool, queue=pool).delay()
    until(lambda: site.runs(pool))
    tags = [f"{pool}-{n}" for n in range(3)]
    prefetched = [site.task("note", tag, queue=pool).delay() for tag in tags]
    worker.popen.terminate()
    until(lambda: "Warm shutdown" in worker.log)
    site.open_gate(pool)
    assert worker.popen.wait(WAIT) == 0, worker.log
    assert running.state == "SUCCESS"
    assert site.stats(pool).running == 0, "the worker has released its tasks, and has not left them to expire"
    site.app.control.add_consumer(pool, destination=["main@test"])
    assert [result.get(WAIT) for result in prefetched] == tags
    until(lambda: site.is_empty(pool))
    assert [len(site.runs(tag)) for tag in (pool, *tags)] == [1, 1, 1, 1]
    assert "Traceback" not in worker.log and "compatible with shardkv" not in worker.log


@pytest.mark.parametrize("pool", ["threads", "gevent", "solo"])
def test_a_task_that_ends_during_a_warm_shutdown_leaves_no_record(site, pool):
    name = f"ending-{pool}"
    worker = site.worker(name, f"--pool={pool}", "-c1", "--without-mingle")
    site.task("gated_with_early_ack", name, queue=name, ignore_result=True).delay()
    until(lambda: site.runs(name))
    worker.popen.terminate()
    until(lambda: "Warm shutdown" in worker.log)
    site.open_gate(name)
    assert worker.popen.wait(WAIT) == 0, worker.log
    store = site.app.connection().transport.store
    assert store.clerk.count(prefix=store.folder("queues", name)) == 0


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_cold_shutdown_releases_the_running_and_the_prefetched_tasks(site, pool):
    name = f"cold-{pool}"
    worker = site.worker(name, f"--pool={pool}", "-c1", "--without-mingle").ready()
    results = [site.task("gated", name, queue=name).delay() for _ in range(3)]
    until(lambda: site.runs(name) and site.stats(name).running == 3)
    worker.stop(signal.SIGQUIT)
    assert site.stats(name).waiting == 3, worker.log
    site.open_gate(name)
    site.app.control.add_consumer(name, destination=["main@test"])
    assert [result.get(WAIT) for result in results] == [name] * 3


def test_the_tasks_of_a_killed_worker_return_within_one_and_a_half_ttls(site):
    worker = site.worker("killed", "-c1", "--without-mingle").ready()
    running = site.task("gated", "killed", queue="killed").delay()
    prefetched = site.task("note", "prefetched", queue="killed").delay()
    until(lambda: site.runs("killed") and site.stats("killed").running == 2)
    site.app.control.add_consumer("killed", destination=["main@test"], reply=True, timeout=WAIT)
    worker.kill()
    killed_at = time.time()
    site.open_gate("killed")
    assert (running.get(WAIT), prefetched.get(WAIT)) == ("killed", "prefetched")
    _, again = site.runs("killed")
    (first,) = site.runs("prefetched")
    assert max(again, first) - killed_at < 1.5 * CLAIM_TTL


def test_tasks_without_acks_late_start_once_and_end_visibly_whatever_happens_to_their_workers(site):
    """The faults share one test, because each burial takes a while."""
    faults = {
        "crashed": ("prefork", signal.SIGKILL),
        "cancelled": ("prefork", signal.SIGQUIT),
        "greenlet": ("gevent", signal.SIGQUIT),
        "paused": ("prefork", signal.SIGSTOP),
        "draining": ("prefork", signal.SIGTERM),
    }
    workers = {
        tag: site.worker(tag, f"--pool={pool}", "-c1", "--without-mingle") for tag, (pool, _) in faults.items()
    }
    ids = {tag: site.task("gated_with_early_ack", tag, queue=tag).delay().id for tag in faults}
    until(lambda: all(map(site.runs, faults)))
    for tag, (_, number) in faults.items():
        send = os.killpg if number in (signal.SIGKILL, signal.SIGSTOP) else os.kill
        send(workers[tag].popen.pid, number)
        site.app.control.add_consumer(tag, destination=["main@test"])
    for tag in faults.keys() - {"draining"}:
        with pytest.raises(TaskBuried, match="has lost its worker"):
            site.app.AsyncResult(ids[tag]).get(WAIT)
        until(lambda tag=tag: site.stats(tag).buried == 1)
    assert site.app.AsyncResult(ids["draining"]).state == "PENDING"

    os.killpg(workers["paused"].popen.pid, signal.SIGCONT)
    for tag in ("paused", "draining"):
        site.open_gate(tag)
        until(lambda tag=tag: site.app.AsyncResult(ids[tag]).result == tag and site.is_empty(tag))
    assert workers["draining"].popen.wait(WAIT) == 0
    store = site.app.connection().transport.store
    assert store.clerk.count(prefix=store.folder("queues", "draining")) == 0
    assert [len(site.runs(tag)) for tag in faults] == [1] * len(faults)


RPC_CALLERS = """
import gc, os, sys, weakref
from pathlib import Path
if sys.argv[2] == "greenlets":
    import gevent.monkey
    gevent.monkey.patch_all()
from tests.addons.celery.application import make_app
from tests.addons.celery.helpers import WAIT, reply, send
from tests.helpers.waiting import until

app = make_app(sys.argv[1], Path("unused"), result_backend="rpc://")
backends = weakref.WeakSet()

def request():
    result = send(app)
    reply(app, result, "done")
    assert result.get(WAIT) == "done"
    backends.add(app.backend)

def count_backends():
    gc.collect()
    return len(backends)

request()
if sys.argv[2] == "greenlets":
    for _ in range(3):
        gevent.spawn(request).get()
    until(lambda: count_backends() == 1)
elif child := os.fork():
    assert os.waitpid(child, 0) == (child, 0)
request()
"""


@pytest.mark.versions
@pytest.mark.parametrize("callers", ["greenlets", "processes"])
def test_greenlets_and_forked_children_get_their_rpc_results(site, callers):
    command = [sys.executable, "-c", RPC_CALLERS, f"{site.app.conf.broker_url}?prefix=rpc/", callers]
    subprocess.run(command, cwd=ROOT, check=True, timeout=3 * WAIT)
