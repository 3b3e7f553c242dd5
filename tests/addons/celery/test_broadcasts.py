"""Remote control, events and fanout exchanges, without a worker."""

import dataclasses
import math
from concurrent.futures import ThreadPoolExecutor

import pytest
from kombu import Exchange, Queue
from kombu.common import Broadcast

from shardkv import Batch, Change, PermissionDenied, Reset, Synced, Unavailable, Watch
from shardkv.celery import TooLarge
from shardkv_addons.celery import inbox
from shardkv_addons.celery.broadcasts import SeenKeys
from shardkv_addons.celery.options import TUNING
from tests.addons.celery.helpers import Receiver, keys, stats
from tests.addons.celery.site import WAIT
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions


def commands(app, connection, name="worker"):
    return Receiver(connection, app.control.mailbox.get_queue(name), no_ack=True)


def send_event(app, kind, **fields):
    with app.connection() as connection:
        app.events.Dispatcher(connection).send(kind, **fields)


def events(connection, pattern):
    return Receiver(connection, Queue(f"events-{pattern}", Exchange("celeryev", "topic"), pattern))


def test_each_worker_gets_the_commands_that_are_sent_after_it_has_subscribed(app, connection):
    app.control.shutdown()
    receivers = [commands(app, connection, name) for name in "ab"]
    app.control.heartbeat()
    assert [receiver.next().payload["method"] for receiver in receivers] == ["heartbeat"] * 2


def test_a_caller_gets_the_replies_and_all_that_remains_has_a_ttl(app, connection, clerk):
    mailbox = app.control.mailbox(connection)
    mailbox.Node("worker", channel=connection.default_channel, handlers={"ping": lambda state: "pong"}).listen()
    with ThreadPoolExecutor() as pool:
        for _ in range(2):
            replies = pool.submit(app.control.ping, ["worker"], timeout=WAIT)
            connection.drain_events(timeout=WAIT)
            assert replies.result() == [{"worker": "pong"}]
    assert [key.split("/")[2] for key in keys(clerk)] == ["celery.pidbox"] * 2
    assert all(clerk.ttl(key) < math.inf for key in keys(clerk))


def test_late_and_surplus_replies_do_not_use_up_the_limit_of_a_ping(app, connection):
    receiver = commands(app, connection)
    mailbox = app.control.mailbox(connection)
    with ThreadPoolExecutor(1) as pool:
        for number in range(3):
            replies = pool.submit(app.control.ping, limit=1, timeout=WAIT)
            command = receiver.next().payload
            for ticket in ("of an earlier command", command["ticket"], command["ticket"]):
                mailbox._publish_reply({"worker": number}, ticket=ticket, **command["reply_to"])
            assert replies.result() == [{"worker": number}]


def test_a_reply_that_precedes_the_subscription_is_delivered_only_to_its_recipient(app, connection):
    exchange = Exchange("reply.celery.pidbox", durable=False)
    with app.connection() as sender:
        for recipient in ("other", "me"):
            sender.Producer().publish(recipient, exchange=exchange, routing_key=recipient)
    assert Receiver(connection, Queue("replies", exchange, "me")).next().payload == "me"


def test_events_are_filtered_by_their_topic(app, connection, clerk):
    everything, workers = events(connection, "#"), events(connection, "worker.#")
    send_event(app, "task-started"), send_event(app, "worker-online")
    assert [everything.next().payload["type"] for _ in range(2)] == ["task-started", "worker-online"]
    assert workers.next().payload["type"] == "worker-online"
    assert all(clerk.ttl(key) < math.inf for key in keys(clerk))


def test_a_task_for_a_broadcast_queue_reaches_each_worker(app, connection):
    app.conf.task_queues = [Broadcast("everyone")]
    receivers = [Receiver(connection, Broadcast("everyone")) for _ in range(2)]
    result = app.tasks["add"].apply_async((1, 2), queue="everyone")
    for receiver in receivers:
        message = receiver.next()
        assert message.headers["id"] == result.id
        message.ack()


def test_a_cancelled_subscriber_receives_nothing_more(app, connection):
    cancelled, other = commands(app, connection, "a"), commands(app, connection, "b")
    cancelled.consumer.on_message = lambda message: pytest.fail("it has been cancelled")
    app.control.heartbeat()
    until(lambda: len(connection.transport._inbox._broadcasts) == 2)
    cancelled.consumer.cancel()
    connection.drain_events(timeout=0)
    with pytest.raises(TimeoutError):  # The cancelled subscriber's message is no event.
        connection.drain_events(timeout=0)
    assert other.next()


def test_a_command_overtakes_the_tasks_that_wait_in_the_inbox(app, connection):
    app.tasks["add"].delay(1, 2)
    order = []
    for name, receiver in {
        "task": Receiver(connection, "celery"),
        "command": commands(app, connection),
    }.items():
        receiver.consumer.on_message = lambda message, name=name: order.append(name)
    until(lambda: connection.transport._inbox._tasks)
    app.control.heartbeat()
    until(lambda: connection.transport._inbox._broadcasts)
    connection.drain_events(timeout=0), connection.drain_events(timeout=0)
    assert order == ["command", "task"] and stats(app).running == 1


def test_a_full_inbox_pauses_a_subscription_and_loses_nothing(app, connection, monkeypatch):
    monkeypatch.setattr(inbox, "TUNING", dataclasses.replace(TUNING, max_buffered=2))
    small = inbox.Inbox()
    assert [small.put_broadcast(lambda: None, 0) for _ in range(3)] == [True, True, False]
    receiver = events(connection, "#")
    for number in range(10):
        send_event(app, "task-started", number=number)
    assert [receiver.next().payload["number"] for _ in range(10)] == list(range(10))


def test_a_subscription_ignores_foreign_keys_and_survives_the_end_of_its_watch(app, connection, clerk, fail):
    app.control.shutdown()
    receiver = commands(app, connection)
    failures = fail(Watch, "__next__", PermissionDenied("not now"))
    clerk.put("celery/broadcasts/celery.pidbox/all/0", "junk")
    app.control.heartbeat()
    assert receiver.next().payload["method"] == "heartbeat"
    until(lambda: failures)
    app.control.enable_events()
    assert receiver.next().payload["method"] == "enable_events"


def test_a_listing_repeats_no_key_and_expired_keys_are_forgotten():
    seen = SeenKeys()

    def put(key, value=b""):
        return seen.is_new(Change(key, value, None, 0))

    assert [put(key) for key in (b"a", b"b", b"c", b"d", b"e", b"a")] == [True] * 5 + [False]
    assert not put(b"e", None)
    assert not seen.is_new(Reset(b"b", b"d", None, 0))
    assert not put(b"c")
    assert not seen.is_new(Synced(None))
    assert [put(key) for key in (b"a", b"b", b"c", b"d", b"e")] == [False, True, False, False, True]


def test_an_event_is_dropped_if_it_is_too_large_or_the_cluster_is_down(app, connection, fail, caplog):
    receiver = events(connection, "#")
    send_event(app, "task-failed", traceback="x" * (1 << 20))
    fail(Batch, "execute", Unavailable("down"))
    send_event(app, "task-received")
    send_event(app, "task-started")
    assert receiver.next().payload["type"] == "task-started"
    assert "is too large" in caplog.text and "are dropped: down" in caplog.text


def test_a_command_that_is_too_large_changes_nothing_and_only_a_greeting_is_skipped(app, clerk, caplog):
    with pytest.raises(TooLarge):
        app.control.revoke("id", padding="x" * (1 << 20))
    app.control.broadcast("hello", {"revoked": "x" * (1 << 20)})
    assert keys(clerk) == [] and "starts without synchronizing" in caplog.text
