"""`basic_get` beside a consumer that nobody drains, as the result backend `rpc://` uses it."""

from dataclasses import replace
from queue import Empty

import pytest
from celery.result import ResultSet

from shardkv_addons.celery import replies
from tests.addons.celery.application import make_app
from tests.addons.celery.helpers import Receiver, reply, send, stats
from tests.addons.celery.site import WAIT
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions


@pytest.fixture
def rpc(app, url, tmp_path, monkeypatch):
    """An application in which `get()` has left a consumer of the replies behind."""
    monkeypatch.setattr(replies, "TUNING", replace(replies.TUNING, reply_linger_seconds=WAIT))
    options = app.conf.broker_transport_options
    with make_app(url, tmp_path / "journal", result_backend="rpc://", broker_transport_options=options) as rpc:
        first = send(rpc)
        reply(rpc, first, "first")
        assert first.get(WAIT) == "first"
        yield rpc
        rpc.backend.result_consumer.stop()
        rpc.pool.force_close_all()


def test_a_result_is_ready_as_soon_as_its_reply_is_stored(rpc):
    for number in range(10):
        result = send(rpc)
        assert result.state == "PENDING"
        reply(rpc, result, number)
        assert result.ready() and result.successful() and result.get(WAIT) == number


@pytest.mark.parametrize("count", [3, 100])
def test_replies_that_the_consumer_has_claimed_can_be_polled_or_awaited(rpc, count):
    failed, *results = [send(rpc) for _ in range(count + 1)]
    reply(rpc, failed, KeyError("missing"), "FAILURE")
    for number, result in enumerate(results):
        reply(rpc, result, number)
    until(lambda: stats(rpc, rpc.thread_oid).waiting == 0)
    assert results[-1].state == "SUCCESS" and failed.failed()
    assert ResultSet(results, app=rpc).completed_count() == count
    assert [result.get(WAIT) for result in results] == list(range(count))
    last = send(rpc)
    reply(rpc, last, "last")
    assert last.get(WAIT) == "last"


def test_a_state_that_is_not_final_outlasts_any_number_of_polls(rpc):
    result = send(rpc)
    reply(rpc, result, {"done": 1}, "PROGRESS")
    assert [result.state for _ in range(10)] == ["PROGRESS"] * 10
    reply(rpc, result, "done")
    assert result.state == "SUCCESS"
    assert stats(rpc, rpc.thread_oid).buried == 0


def test_a_task_without_a_reply_address_is_still_buried(app, connection):
    """Celery's description of its protocol shows such a message, so other producers send them."""
    connection.Producer().publish(
        [[], {}, {}], routing_key="celery", headers={"task": "add", "id": "a"}, correlation_id="a"
    )
    receiver = Receiver(connection, "celery")
    receiver.next().requeue()
    second = receiver.next()
    assert second.delivery_info["redelivered"]
    second.requeue()
    until(lambda: stats(app).buried == 1)


def test_polls_and_a_consumer_get_each_message_once_and_in_order(connection):
    with connection.SimpleQueue("numbers") as queue:
        for number in range(6):
            queue.put(number)
        received = [get() for get in [lambda: queue.get(timeout=WAIT), queue.get_nowait] * 3]
        assert [message.payload for message in received] == list(range(6))
        assert not any(message.delivery_info["redelivered"] for message in received)
        with pytest.raises(Empty):
            queue.get_nowait()
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0)


def test_a_poll_gets_what_a_cancelled_consumer_has_claimed_but_not_what_it_has_received(app, connection):
    ids = [send(app).id for _ in range(2)]
    receiver = Receiver(connection, "celery", "other")
    app.tasks["echo"].apply_async([None], queue="other")
    until(lambda: stats(app).running == 2 and stats(app, "other").running == 1)
    while receiver.next().headers["id"] != ids[0]:
        pass
    receiver.consumer.cancel()
    with app.connection() as other:
        assert other.default_channel.basic_get("celery").headers["id"] == ids[1]
        assert other.default_channel.basic_get("celery") is None
