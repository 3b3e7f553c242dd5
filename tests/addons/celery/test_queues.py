"""Task queues through kombu's interface: acknowledgements, the prefetch limit, ETAs, revocations and routes."""

import gc
import os
import select
import threading
import time
import weakref
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from celery.worker import state as worker_state
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

import shardkv
from shardkv import QueueStats, ShardClerk, Unavailable
from shardkv.celery import TooLarge
from shardkv_addons.celery import channel as channel_module
from shardkv_addons.celery import messages
from shardkv_addons.celery import transport as transport_module
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.prefetch import Prefetch
from shardkv_addons.celery.routes import Routes
from tests.addons.celery.helpers import Receiver, inside_task, keys, stats
from tests.addons.celery.site import WAIT
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions

EMPTY = QueueStats(0, 0, 0, 0, None)


def send(app, count=1, **options):
    return [app.tasks["add"].apply_async((n, n), **options).id for n in range(count)]


def test_tasks_arrive_in_order_and_an_acknowledgement_or_a_rejection_removes_them(app, connection, clerk):
    ids = send(app, 3)
    receiver = Receiver(connection, "celery")
    received = [receiver.next() for _ in ids]
    assert [message.headers["id"] for message in received] == ids
    assert received[1].payload[0] == [1, 1] and stats(app).running == 3
    received[0].ack()
    received[1].reject()
    until(lambda: stats(app).running == 1)
    received[2].ack()
    receiver.channel.close()
    assert keys(clerk, "queues/") == []


def test_a_requeued_task_is_redelivered_until_it_has_no_attempts_left(app, connection):
    send(app)
    receiver = Receiver(connection, "celery")
    for is_redelivered in (False, True):
        message = receiver.next()
        assert message.delivery_info["redelivered"] is is_redelivered
        message.requeue()
    until(lambda: stats(app).buried == 1)


def test_closing_releases_the_unacknowledged_tasks_without_counting_the_attempt(app):
    send(app)
    for _ in range(3):
        with app.connection() as connection:
            message = Receiver(connection, "celery").next()
            assert not message.delivery_info["redelivered"]
        assert stats(app).waiting == 1
    message.ack()  # It comes too late, and has no effect.
    assert stats(app).waiting == 1


def test_closing_holds_each_job_until_its_queue_has_released_it(app, monkeypatch):
    """The clerk may look for dropped jobs at any time, and leaves those claimed until their TTL ends."""
    send(app, 3)
    jobs, were_alive, close = [], [], shardkv.Queue.close

    def note_and_close(queue):
        gc.collect()
        were_alive.extend(job() is not None for job in jobs)
        close(queue)

    monkeypatch.setattr(shardkv.Queue, "close", note_and_close)
    with app.connection() as connection:
        receiver = Receiver(connection, "celery")
        until(lambda: len(receiver.channel._tasks._held) == 3)
        jobs += [weakref.ref(held.job) for held in receiver.channel._tasks._held.values()]
    assert were_alive == [True] * 3 and stats(app).waiting == 3


def test_a_cancelled_consumer_releases_what_it_has_not_received(app, connection):
    send(app)
    receiver = Receiver(connection, "celery", prefetch=1)
    until(lambda: stats(app).running == 1)
    receiver.consumer.cancel()
    connection.drain_events(timeout=WAIT)
    until(lambda: stats(app).waiting == 1)
    assert not Receiver(connection, "celery").next().delivery_info["redelivered"]


def test_a_consumer_without_acknowledgements_removes_what_it_receives(app, connection):
    send(app, 2)
    receiver = Receiver(connection, "celery", prefetch=1, no_ack=True)
    receiver.next(), receiver.next()
    until(lambda: stats(app) == EMPTY)


@pytest.mark.costly
def test_the_queues_of_a_channel_share_its_prefetch_limit_and_take_turns(app, connection):
    send(app, 6, queue="a"), send(app, 6, queue="b")
    receiver = Receiver(connection, "a", "b", "idle", prefetch=1)
    order = []
    for _ in range(8):
        message = receiver.next()
        with pytest.raises(TimeoutError):  # The one slot is taken.
            connection.drain_events(timeout=0.01)
        order.append(message.delivery_info["routing_key"])
        message.ack()
    assert order.count("a") >= 3 and order.count("b") >= 3
    receiver.next()
    receiver.channel.basic_qos(0, 2)
    receiver.next()


def test_slots_are_taken_in_batches_and_never_beyond_the_limit():
    prefetch, stopped = Prefetch(), threading.Event()
    assert prefetch.acquire(stopped) == TUNING.max_batch
    prefetch.set_limit(TUNING.max_batch + 3)
    prefetch.overdraw()
    assert prefetch.acquire(stopped) == 2
    prefetch.release(1)
    assert prefetch.acquire(stopped) == 1
    threading.Timer(0.01, prefetch.stop, [stopped]).start()
    assert prefetch.acquire(stopped) == 0


@pytest.mark.parametrize("end", ["backlog", "batch", "time"])
def test_slots_gather_while_the_consumer_has_a_backlog(monkeypatch, end):
    tuning = replace(TUNING, gather_seconds=0 if end == "time" else 10 * WAIT, max_batch=3)
    monkeypatch.setattr("shardkv_addons.celery.prefetch.TUNING", tuning)
    prefetch, acquired = Prefetch(), []
    prefetch.set_limit(1)
    prefetch.has_backlog = Mock(return_value=True)
    threading.Thread(target=lambda: acquired.append(prefetch.acquire(threading.Event())), daemon=True).start()
    until(lambda: prefetch.has_backlog.called)
    slots = {"time": 1, "backlog": 2, "batch": 3}[end]
    with prefetch._changed:
        prefetch.has_backlog.return_value = end != "backlog"
        prefetch.set_limit(slots)
    until(lambda: acquired)
    assert acquired == [slots]


def test_stopping_a_queue_ends_its_wait_for_more_prefetch_slots(monkeypatch):
    monkeypatch.setattr("shardkv_addons.celery.prefetch.TUNING", replace(TUNING, gather_seconds=10 * WAIT))
    prefetch, stopped, acquired = Prefetch(), threading.Event(), []
    prefetch.set_limit(1)
    prefetch.has_backlog = Mock(return_value=True)
    threading.Thread(target=lambda: acquired.append(prefetch.acquire(stopped)), daemon=True).start()
    until(lambda: prefetch.has_backlog.called)
    prefetch.stop(stopped)
    until(lambda: acquired)
    assert acquired == [0]


def test_after_gathering_the_next_free_slot_is_taken_at_once(monkeypatch):
    monkeypatch.setattr("shardkv_addons.celery.prefetch.TUNING", replace(TUNING, gather_seconds=0))
    prefetch, acquired = Prefetch(), []
    prefetch.set_limit(1)
    prefetch.overdraw()
    prefetch.has_backlog = lambda: True
    threading.Thread(target=lambda: acquired.append(prefetch.acquire(threading.Event())), daemon=True).start()
    until(lambda: prefetch._ready)
    prefetch.release(1)
    until(lambda: acquired)
    assert acquired == [1] and not prefetch._ready


def test_the_event_loop_is_woken_exactly_while_a_message_waits(app, connection):
    loop = Mock()
    connection.register_with_event_loop(loop)
    reader, on_readable, *arguments = loop.add_reader.call_args.args
    receiver = Receiver(connection, "celery")
    assert not select.select([reader], [], [], 0)[0]
    for _ in range(2):
        (task_id,) = send(app, 1)
        assert select.select([reader], [], [], WAIT)[0]
        on_readable(*arguments)
        assert receiver.next().headers["id"] == task_id
    assert not select.select([reader], [], [], 0)[0]
    connection.close()
    loop.remove.assert_called_once_with(reader)
    assert reader.fileno() == -1


def test_a_forked_child_leaves_its_parents_tasks_and_event_loop_alone(app, connection, monkeypatch):
    send(app)
    loop = Mock()
    connection.register_with_event_loop(loop)
    receiver = Receiver(connection, "celery")
    receiver.next()
    with monkeypatch.context() as patch:
        for module in (channel_module, transport_module):
            patch.setattr(module, "os", Mock(getpid=lambda: os.getpid() + 1))
        receiver.channel.close()
        connection.transport.close_connection(connection.connection)
    assert stats(app).running == 1 and not loop.remove.called


def test_kombu_can_get_count_and_purge_the_messages_of_a_queue(app, connection):
    first, second, *_ = send(app, 4)
    send(app, countdown=100)
    queue = Queue("celery")(connection.default_channel)
    assert queue.queue_declare(passive=True).message_count == 5
    assert queue.queue_declare().message_count == 0
    assert queue.get(no_ack=True).headers["id"] == first
    held = queue.get()
    assert held.headers["id"] == second
    assert app.control.purge() == 3
    assert queue.get() is None
    until(lambda: stats(app).running == 1)
    held.ack()
    until(lambda: stats(app) == EMPTY)


@pytest.mark.costly
@pytest.mark.parametrize(
    "payload", [b"\xff", b"[]", b"{}", b'{"headers": 1, "properties": {"delivery_info": {}}}', b"[" * 10_000]
)
def test_a_job_that_is_no_message_is_deleted_and_blocks_nothing(app, connection, clerk, caplog, payload):
    clerk.queue("celery/queues/celery").put(payload)
    (task_id,) = send(app)
    assert Receiver(connection, "celery", prefetch=1).next().headers["id"] == task_id
    until(lambda: stats(app) == QueueStats(0, 0, 1, 0, None))
    assert "is not a Celery message" in caplog.text


def test_a_delivery_that_crashes_its_consumer_counts_as_an_attempt(app):
    send(app)
    for _ in range(2):
        with app.connection() as connection, pytest.raises(KeyError):
            receiver = Receiver(connection, "celery")
            receiver.consumer.on_message = Mock(side_effect=KeyError("id"))
            receiver.next()
    assert stats(app).buried == 1


def test_a_message_over_the_size_limit_is_an_error_and_stores_nothing(app, clerk):
    app.tasks["echo"].delay("x" * 780_000)
    with pytest.raises(TooLarge, match=r"the message of task echo\[big\] is too large .* at most 1048576"):
        app.tasks["echo"].apply_async(["x" * 790_000], task_id="big", countdown=1000)
    assert len(keys(clerk, "queues/")) == 1 and not keys(clerk, "delayed/")


def test_the_name_of_a_queue_cannot_reach_into_other_keys(app, clerk):
    send(app, queue="a/jobs")
    assert keys(clerk, "queues/")[0].startswith("celery/queues/a%2Fjobs/jobs/")


# ---- ETAs and revocations


def test_a_task_with_an_eta_waits_in_the_cluster(app, connection):
    send(app, countdown=1000), send(app, eta=datetime(9999, 1, 1, tzinfo=UTC))
    sent = time.time()
    (soon,) = send(app, countdown=0.1)
    assert Receiver(connection, "celery").next().headers["id"] == soon
    assert time.time() >= sent + 0.1 and stats(app).delayed == 2


@pytest.mark.parametrize(("hours", "expected"), [(-1, 0), (13, 0), (15, 1)])
def test_an_eta_without_a_zone_never_waits_too_long(hours, expected):
    eta = datetime.now(UTC).replace(tzinfo=None) + timedelta(hours=hours)
    delay = messages.seconds_until_eta({"headers": {"eta": eta.isoformat()}})
    assert delay / 3600 == pytest.approx(expected, abs=0.01)
    assert messages.seconds_until_eta({"headers": {"eta": "soon"}}) == 0


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_later_worker_learns_of_a_revocation(app, connection, protocol):
    app.conf.task_protocol = protocol
    revoked, terminated, wanted = send(app, 3)
    app.control.revoke([revoked])
    app.control.broadcast("terminate", {"task_id": terminated, "signal": "TERM"})
    app.control.broadcast("query_task", {"task_id": wanted})
    receiver = Receiver(connection, "celery")
    for _ in range(3):
        receiver.next()
    assert [each in worker_state.revoked for each in (revoked, terminated, wanted)] == [True, True, False]


@pytest.mark.parametrize(("countdown", "ttl"), [(0, 100), (49, 100), (51, 151), (10**6, 10**6 + 100)])
def test_a_revocation_outlasts_the_eta_of_its_task(app, clerk, countdown, ttl):
    (task_id,) = send(app, countdown=countdown)
    app.control.revoke(task_id)
    assert clerk.ttl(f"celery/revoked/{task_id}") == pytest.approx(ttl, abs=3)


# ---- Outages


def test_a_consumer_outlasts_failures_without_using_up_attempts_or_slots(app, connection, fail):
    (task_id,) = send(app)
    failures = [
        fail(shardkv.Queue, "take", Unavailable("down"), times=2),
        fail(ShardClerk, "multi_get", Unavailable("down"), times=3),
        fail(shardkv.Queue, "finish", Unavailable("down"), times=2),
    ]
    message = Receiver(connection, "celery", prefetch=1).next()
    assert message.headers["id"] == task_id and not message.delivery_info["redelivered"]
    message.ack()
    until(lambda: stats(app) == EMPTY)
    assert [len(each) for each in failures] == [2, 3, 2]


def test_a_lost_claim_does_not_hold_up_other_acknowledgements(app, connection, clerk, caplog):
    send(app, 2)
    receiver = Receiver(connection, "celery")
    lost, kept = receiver.next(), receiver.next()
    for key in keys(clerk, "queues/")[:3]:
        clerk.delete(key)
    lost.ack(), kept.ack()
    until(lambda: stats(app) == EMPTY and "may run again" in caplog.text)


def test_a_channel_closes_during_an_outage(app, connection, fail, caplog):
    send(app)
    receiver = Receiver(connection, "celery")
    fail(shardkv.Queue, "finish", Unavailable("down"), times=10**9)
    fail(shardkv.Queue, "close", Unavailable("down"))
    receiver.next().ack()
    receiver.channel.close()
    assert "return only when their claims expire" in caplog.text


@pytest.mark.costly
@pytest.mark.parametrize("caller", ["program", "eager task", "task", "task in a cold shutdown"])
def test_only_a_running_task_waits_out_an_outage_when_it_sends_another(app, fail, monkeypatch, caller):
    fail(shardkv.Queue, "put", Unavailable("down"), times=2)
    if caller == "task in a cold shutdown":
        monkeypatch.setattr(worker_state, "should_terminate", 0)
    if caller == "program":
        with pytest.raises(OperationalError):
            send(app, retry=False)
        return
    with inside_task(app, is_eager=caller == "eager task"):
        if caller == "task":
            send(app, retry=False)
        else:
            with pytest.raises(OperationalError):
                send(app, retry=False)
    assert stats(app).waiting == (caller == "task")


# ---- Routes


def publish(app, exchange, routing_key):
    """Publish on a new connection, which knows the exchange only by its name."""
    with app.connection() as connection:
        connection.Producer().publish({}, exchange=exchange, routing_key=routing_key)


def test_every_producer_knows_the_routes_until_they_are_deleted(app, connection, clerk):
    topic, direct = Exchange("feeds", "topic"), Exchange("plain")
    bindings = {"news": (topic, "news.*"), "all": (topic, "#"), "one": (direct, "key")}
    queues = {name: Queue(name, *binding)(connection.default_channel) for name, binding in bindings.items()}
    for queue in queues.values():
        queue.declare()
    for route in [("feeds", "news.de"), ("feeds", "sport"), ("plain", "key"), ("plain", "other")]:
        publish(app, *route)
    assert [stats(app, name).waiting for name in queues] == [1, 2, 1]
    assert Receiver(connection, queues["news"]).next().delivery_info["routing_key"] == "news.de"
    queues["one"].delete(if_empty=True)
    assert stats(app, "one").waiting == 1
    queues["one"].delete()
    queues["news"].unbind_from(topic, "news.*")
    assert stats(app, "one") == EMPTY
    assert keys(clerk, "bindings/") == ["celery/bindings/feeds/all/%23"]
    topic(connection.default_channel).delete()
    assert keys(clerk, "bindings/") + keys(clerk, "exchanges/") == []


def test_a_binding_that_could_not_be_stored_is_stored_by_the_next_declaration(connection, clerk, fail):
    queue = Queue("one", Exchange("plain"), "key")(connection.default_channel)
    fail(Routes, "bind", Unavailable("down"))
    with pytest.raises(Unavailable):
        queue.declare()
    queue.declare()
    assert keys(clerk, "bindings/") == ["celery/bindings/plain/one/key"]
