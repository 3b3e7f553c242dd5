"""The inbox and the outboxes between a worker's event loop and the threads that talk to the cluster."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.worker import state as worker_state
from kombu import Exchange

from shardkv_addons.celery.inbox import Inbox
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.outbox import Outbox
from shardkv_addons.celery.prefetch import Prefetch
from tests.addons.celery.helpers import keys
from tests.addons.celery.site import WAIT
from tests.helpers.waiting import until

LONG = 10 * WAIT


def test_what_gathers_during_a_batch_becomes_one_batch():
    batches, is_sending, may_return = [], threading.Event(), threading.Event()

    def send(items):
        batches.append(items)
        is_sending.set()
        assert may_return.wait(WAIT)
        return []

    outbox = Outbox(send)
    outbox.add(1)
    assert is_sending.wait(WAIT)
    for item in (2, 3, 4):
        outbox.add(item)
    may_return.set()
    outbox.close()
    assert batches == [[1], [2, 3, 4]]


@pytest.mark.parametrize(
    ("send_seconds", "batch_size", "waits"), [(LONG, 1, False), (LONG, 2, True), (0, 2, False)]
)
def test_a_hurried_outbox_waits_for_its_batch_as_long_as_the_last_one_took(
    monkeypatch, send_seconds, batch_size, waits
):
    batches, clock = [], SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr("shardkv_addons.celery.outbox.time", clock)
    monkeypatch.setattr("shardkv_addons.celery.outbox.TUNING", replace(TUNING, batch_pause_seconds=LONG))

    def send(items):
        clock.now += send_seconds
        batches.append(items)
        return []

    with closing(Outbox(send)) as outbox:
        outbox.add("first")
        until(lambda: batches)
        wait = outbox._is_complete.wait = Mock(wraps=outbox._is_complete.wait)
        outbox.add("second")
        outbox.hurry(batch_size)
        if waits:
            until(lambda: wait.called)
            outbox.add("third")
            outbox.hurry(batch_size)
        until(lambda: len(batches) == 2)
        wait.assert_called_once_with(send_seconds)
    assert batches[1] == (["second", "third"] if waits else ["second"])


def test_a_free_slot_is_left_to_the_queue_that_has_waited_longest():
    prefetch, later = Prefetch(), threading.Event()
    prefetch._waiters[threading.Event()] = 0
    with ThreadPoolExecutor(1) as executor:
        acquired = executor.submit(prefetch.acquire, later)
        until(lambda: prefetch._ready or acquired.done())
        with prefetch._changed:  # The thread gives this lock up only to wait, or after it has taken slots.
            prefetch.stop(later)
    assert acquired.result() == 0


def test_an_outbox_still_sends_after_the_main_thread_has_ended(fail):
    batches = []
    outbox = Outbox(lambda items: batches.append(items) or [])
    fail(ThreadPoolExecutor, "submit", RuntimeError("interpreter shutdown"), times=3)
    outbox.add(1)
    outbox.add(2)
    outbox.close()
    outbox.add(3)
    assert batches == [[1], [2]]


def test_closing_an_outbox_sends_the_item_of_an_interrupted_call(fail):
    batches = []
    outbox = Outbox(lambda items: batches.append(items) or [])
    fail(ThreadPoolExecutor, "submit", SystemExit())
    with pytest.raises(SystemExit):
        outbox.add(1)
    outbox.close()
    assert batches == [[1]]


@pytest.fixture
def clock(monkeypatch):
    clock = Mock(return_value=0.0)
    monkeypatch.setattr("shardkv_addons.celery.inbox.time", Mock(monotonic=clock))
    return clock


@pytest.mark.parametrize("seconds", [0.99 * TUNING.batch_pause_seconds, TUNING.batch_pause_seconds])
def test_a_slow_delivery_ends_a_batch_of_deliveries(clock, seconds):
    inbox, later = Inbox(), Mock()
    inbox.put_tasks([lambda: clock.configure_mock(return_value=seconds), later])
    inbox.deliver_waiting()
    assert later.called == (seconds < TUNING.batch_pause_seconds)


def test_the_event_loop_runs_a_batch_of_deliveries_but_none_that_they_add(clock):
    inbox, delivered = Inbox(), []

    def deliver():
        delivered.append("first")
        inbox.put_tasks([lambda: delivered.append("added")])

    inbox.put_broadcast(lambda: delivered.append("broadcast"), 0)
    inbox.put_tasks([deliver, deliver])
    inbox.deliver_waiting()
    assert delivered == ["broadcast", "first", "first"]
    inbox.put_tasks([deliver] * TUNING.max_batch)
    inbox.deliver_waiting()
    assert len(delivered) == 3 + TUNING.max_batch


@pytest.mark.parametrize("flag", ["should_stop", "should_terminate"])
def test_a_shutdown_ends_a_batch_of_deliveries(monkeypatch, flag):
    inbox, later = Inbox(), Mock()
    inbox.put_tasks([lambda: monkeypatch.setattr(worker_state, flag, 0), later])
    inbox.deliver_waiting()
    assert not later.called


def test_a_closed_inbox_delivers_nothing():
    inbox, delivered = Inbox(), []
    inbox.put_tasks([lambda: delivered.append("task")])
    inbox.put_broadcast(lambda: delivered.append("broadcast"), 0)
    inbox.close()
    assert not inbox.deliver_one(0) and not delivered


def test_closing_a_connection_waits_for_its_events(app, clerk):
    with app.connection() as connection:
        producer = connection.Producer(exchange=Exchange("celeryev", "topic"))
        for number in range(20):
            producer.publish(number, routing_key="task.sent")
    assert len(keys(clerk)) == 20


def test_kombu_sees_the_prefetch_limit(connection):
    connection.default_channel.basic_qos(prefetch_count=7)
    assert connection.default_channel.qos.prefetch_count == 7


@pytest.mark.costly
def test_waiting_for_many_results_accepts_none_as_the_interval(app):
    assert list(app.backend.get_many(["absent"], interval=None, max_iterations=2)) == []
