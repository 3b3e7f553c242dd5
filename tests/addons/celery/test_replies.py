"""The backend `rpc://` with callers that end, and with results that nobody reads."""

import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from math import inf

import pytest
from celery.exceptions import TimeoutError as ResultTimeout

from shardkv_addons.celery import replies
from tests.addons.celery.application import make_app
from tests.addons.celery.helpers import keys, reply, send, stats
from tests.addons.celery.site import WAIT
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions

TEN_YEARS = 10 * 365 * 86_400


def linger(monkeypatch, seconds):
    monkeypatch.setattr(replies, "TUNING", replace(replies.TUNING, reply_linger_seconds=seconds))


@pytest.fixture
def rpc(app, url, tmp_path, monkeypatch):
    """An application whose threads all have one queue, as if each had the id of the previous one."""
    linger(monkeypatch, 0.02)
    monkeypatch.setattr(type(app), "thread_oid", "replies")
    with make_app(url, tmp_path / "journal", result_backend="rpc://") as rpc:
        yield rpc
        rpc.pool.force_close_all()


def request_on_new_thread(app):
    def request():
        result = send(app)
        reply(app, result, "done")
        assert result.get(WAIT) == "done"
        return app.backend

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(request).result()


def test_a_thread_gets_its_result_without_waiting_for_the_previous_threads_session(rpc, monkeypatch):
    linger(monkeypatch, 10 * WAIT)
    backends = [request_on_new_thread(rpc) for _ in range(5)]
    backends[-1].result_consumer.stop()
    until(lambda: "shardkv-celery-replies" not in [thread.name for thread in threading.enumerate()])


def test_an_ended_thread_leaves_no_thread_object_or_key(rpc, clerk):
    send(rpc)
    before = set(threading.enumerate())
    backends = weakref.WeakSet(request_on_new_thread(rpc) for _ in range(3))
    until(lambda: set(threading.enumerate()) <= before)
    gc.collect()
    assert not backends and not keys(clerk, "queues/replies")


def test_an_idle_caller_gives_results_back_and_gets_them_later(rpc):
    results = [send(rpc) for _ in range(8)]
    with pytest.raises(ResultTimeout):
        results[0].get(0.05, interval=0.05)
    for number, result in enumerate(results):
        reply(rpc, result, number)
    for number, result in enumerate(results):
        assert result.get(WAIT) == number
        until(lambda: stats(rpc, "replies").running == 0)


@pytest.mark.parametrize(
    ("expires", "ttl"), [(100, 100), (None, inf), (0, inf), (TEN_YEARS, TEN_YEARS), (TEN_YEARS + 1, inf)]
)
def test_all_keys_of_an_unread_result_expire_but_not_its_task(rpc, clerk, expires, ttl):
    rpc.conf.result_expires = expires
    result = send(rpc)
    reply(rpc, result, {}, "PROGRESS")
    assert result.state == "PROGRESS"
    assert [clerk.ttl(key) for key in keys(clerk, "queues/replies")] == [pytest.approx(ttl, rel=0.1)] * 2
    assert [clerk.ttl(key) for key in keys(clerk, "queues/celery")] == [inf]


def test_a_worker_keeps_nothing_for_the_queues_that_it_replies_to(connection, clerk):
    connection.Producer().publish("done", routing_key="caller", correlation_id="a")
    assert not connection.default_channel.task_queues._queues
    assert [clerk.ttl(key) for key in keys(clerk)] == [inf], "only the replies of rpc:// expire"


def test_an_expiring_job_keeps_its_ttl_wherever_it_moves(clerk):
    queue = clerk.queue("celery/q", ttl=100, max_attempts=2)

    def check(count):
        assert [clerk.ttl(key) for key in keys(clerk)] == [pytest.approx(100, rel=0.2)] * count

    with clerk.batch() as batch:
        queue.put("job", expires=100, within=batch)
    (job,) = queue.take()
    check(3)
    queue.finish(job)
    queue.reinstate(job)
    check(1)
    queue.retry(*queue.take())
    check(2)
    queue.retry(*queue.take())
    check(1)
    assert queue.put_back(*queue.buried()) == 1
    assert [clerk.ttl(key) for key in keys(clerk)] == [inf]


@pytest.mark.parametrize("delay", [0, 60])
def test_a_job_that_would_expire_before_it_is_due_is_rejected(clerk, delay):
    queue = clerk.queue("celery/q")
    with pytest.raises(ValueError, match=f"expires must exceed the delay of {delay} s"):
        queue.put("job", delay=delay, expires=delay)
    assert not keys(clerk)
    assert queue.put("job", delay=delay, expires=delay + 1)
