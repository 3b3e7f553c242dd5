"""The inbox and the outboxes between a worker's event loop and the threads that talk to the cluster."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from kombu import Exchange

from shardkv.celery.inbox import Inbox
from shardkv.celery.outbox import Outbox
from tests.celery.helpers import keys
from tests.celery.site import WAIT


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


def test_a_wait_needs_no_interval(app):
    assert list(app.backend.get_many(["absent"], interval=None, max_iterations=2)) == []
