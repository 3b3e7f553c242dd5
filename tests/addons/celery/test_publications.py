"""A publication adds at most one job, whatever happens to its writes and whatever its retry policy is."""

import math
import pickle
from itertools import count
from types import SimpleNamespace

import pytest
from celery.worker import state as worker_state
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

import shardkv
from shardkv import Atomic, OutcomeUnknown, OutOfSpace, SessionExpired, ShardClerk, Unavailable
from shardkv.celery import TooLarge
from shardkv_addons.celery import channel, publications
from shardkv_addons.celery.revocations import Revocations
from shardkv_addons.celery.routes import Routes
from tests.addons.celery.helpers import inside_task, keys, stats
from tests.client.one_group import DONE, LATE, LOST, MUTE

pytestmark = pytest.mark.versions

POLICIES = [
    {},
    {"retry": False},
    {"retry_policy": {"max_retries": 0}},
    {"retry_policy": {"max_retries": None}},
    {"retry_policy": {"retry_errors": (Exception,)}},
]


def send(app, **options):
    return app.tasks["add"].apply_async((1, 2), **options)


@pytest.fixture
def lose_replies(monkeypatch):
    """Each put of a message is applied, and then raises OutcomeUnknown."""
    put = ShardClerk.put

    def put_without_reply(clerk, key, *arguments, **options):
        put(clerk, key, *arguments, **options)
        if "/queues/" in str(key) or "/broadcasts/" in str(key):
            raise OutcomeUnknown("the reply is lost")

    monkeypatch.setattr(ShardClerk, "put", put_without_reply)


@pytest.fixture
def interrupt_commit(group, monkeypatch):
    """`interrupt_commit(fate)` gives the next job's write that fate, and its commit an unknown outcome."""

    def interrupt(fate):
        fates = iter([fate])

        def fate_of(frame):
            if b"/jobs/" not in frame:
                return DONE
            chosen = next(fates, DONE)
            # A rejected retry ends the commit as a timeout does, but without a wait.
            group.has_space = chosen == fate
            return chosen

        commit = Atomic.commit

        def commit_and_recover(atomic):
            try:
                return commit(atomic)
            finally:
                group.fate, group.has_space = lambda frame: DONE, True

        group.fate = fate_of
        monkeypatch.setattr(Atomic, "commit", commit_and_recover)

    return interrupt


# ---- Outside a task


@pytest.mark.costly
@pytest.mark.parametrize("policy", POLICIES)
def test_the_clerk_repeats_a_write_whose_reply_is_lost(app, group, policy):
    fates = iter([MUTE, LOST])
    group.fate = lambda frame: next(fates, DONE) if b"/jobs/" in frame else DONE
    send(app, **policy)
    assert stats(app).waiting == 1


@pytest.mark.costly
@pytest.mark.parametrize("policy", POLICIES)
def test_an_unknown_outcome_is_reported_and_not_published_again(app, lose_replies, policy):
    with pytest.raises(OperationalError, match=r"may have stored .* add\[id\], so the task may run") as raised:
        send(app, task_id="id", **policy)
    assert isinstance(raised.value.__cause__, OutcomeUnknown)
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)
    assert stats(app).waiting == 1


@pytest.mark.parametrize("errors", [(Exception,), (OperationalError,)])
def test_a_final_error_ends_unlimited_retries_of_it(app, connection, fail, errors):
    fail(shardkv.Queue, "put", SessionExpired("forgotten"))
    policy = {"retry_errors": errors, "max_retries": None}
    producer = app.amqp.Producer(connection, auto_declare=False)
    with pytest.raises(OperationalError, match="may run") as raised:
        send(app, producer=producer, retry_policy=policy)
    assert isinstance(raised.value.__cause__.__cause__, SessionExpired) and stats(app).waiting == 0
    send(app, producer=producer, retry=False)
    assert stats(app).waiting == 1


def test_a_task_for_all_workers_is_not_published_again(app, clerk, connection, lose_replies):
    Broadcast("everyone")(connection.default_channel).declare()
    app.conf.task_queues = [Broadcast("everyone")]
    with pytest.raises(OperationalError, match="may run"):
        send(app, queue="everyone")
    with inside_task(app):
        send(app, queue="everyone")
    assert [clerk.ttl(key) < math.inf for key in keys(clerk, "broadcasts/")] == [True, True]


@pytest.mark.parametrize("retry", [False, True])
@pytest.mark.parametrize("kind", [OutcomeUnknown, OutOfSpace, shardkv.PermissionDenied])
def test_a_task_for_all_workers_fails_with_a_batch_error(app, connection, fail, kind, retry):
    Broadcast("everyone")(connection.default_channel).declare()
    app.conf.task_queues = [Broadcast("everyone")]
    error = kind("refused")
    fail(channel, "put_broadcast", error)
    with pytest.raises(shardkv.BatchError, match="refused") as raised:
        send(app, queue="everyone", retry=retry)
    assert raised.value.outcomes == (error,) and raised.value.__cause__ is error
    assert isinstance(raised.value, kind if kind is shardkv.PermissionDenied else OperationalError)


def test_programs_that_use_kombu_directly_get_its_usual_errors(app, connection, lose_replies):
    producer = connection.Producer()
    with pytest.raises(OutcomeUnknown, match="may run"):
        producer.publish("plain", routing_key="celery")
    with pytest.raises(OperationalError, match="may run"):
        connection.ensure(producer, producer.publish)("ensured", routing_key="celery")
    assert stats(app).waiting == 2


@pytest.mark.costly
@pytest.mark.parametrize(
    ("policy", "seconds"),
    [
        ({}, 50.6),
        ({"retry": False}, 10),
        ({"retry_policy": {"max_retries": 0}}, 10),
        ({"retry_policy": {"max_retries": 1}}, 30),
        ({"retry_policy": {"interval_start": 5, "interval_step": 5, "interval_max": 60}}, 80),
        ({"retry_policy": {"interval_step": 50, "interval_max": 2}}, 53),
        ({"retry_policy": {"max_retries": None}}, math.inf),
    ],
)
def test_the_clerk_gets_the_time_that_the_retries_would_take(app, monkeypatch, policy, seconds):
    timeouts = []
    monkeypatch.setattr(publications, "time", SimpleNamespace(monotonic=lambda: 7))
    monkeypatch.setattr(shardkv.Queue, "put", lambda *_, timeout, **__: timeouts.append(timeout))
    send(app, **policy)
    assert timeouts == [pytest.approx(seconds)]


def test_a_policy_without_intervals_works_on_an_open_connection(app):
    send(app)
    send(app, retry_policy=dict.fromkeys(["interval_start", "interval_step", "interval_max"]))
    assert stats(app).waiting == 2


@pytest.mark.parametrize("policy", [{}, {"retry": False}, {"retry_policy": {"retry_errors": (Exception,)}}])
def test_kombu_does_not_retry_once_that_time_is_used_up(app, fail, monkeypatch, policy):
    monkeypatch.setattr(publications, "time", SimpleNamespace(monotonic=count(step=25).__next__))
    fail(shardkv.Queue, "put", Unavailable("down"))
    with pytest.raises(OperationalError, match="will not run") as raised:
        send(app, **policy)
    assert isinstance(raised.value.__cause__, Unavailable)
    assert stats(app).waiting == 0


def test_a_channel_does_not_send_the_message_of_a_failed_publication_again(app, connection, lose_replies):
    message = connection.default_channel.prepare_message("body")
    for _ in range(2):
        with pytest.raises(OutcomeUnknown):
            connection.default_channel.basic_publish(message, "", "celery")
    assert stats(app).waiting == 1


def test_kombu_retries_a_prompt_rejection(app, fail):
    fail(shardkv.Queue, "put", OutOfSpace("full"))
    revivals = []
    send(app, retry_policy={"retry_errors": (KeyError,), "on_revive": revivals.append})
    assert stats(app).waiting == len(revivals) == 1


def test_a_failure_before_the_write_says_that_the_task_will_not_run(app, fail):
    fail(Routes, "bind", Unavailable("down"))
    with pytest.raises(OperationalError, match=r"down\. No message was sent, .* will not run"):
        send(app, retry=False)


def test_a_new_connection_gives_up_after_its_own_timeout(app, fail):
    app.conf.broker_connection_timeout = 1e-9
    attempts = fail(ShardClerk, "get", Unavailable("down"), times=2)
    with pytest.raises(OperationalError, match="will not run"):
        send(app)
    assert len(attempts) == 1


def test_a_failure_after_the_write_does_not_repeat_it(app, fail, caplog):
    fail(Revocations, "note_delay", Unavailable("down"))
    send(app, countdown=1000)
    assert stats(app).delayed == 1 and "may expire before" in caplog.text


def test_a_failure_at_the_second_queue_does_not_repeat_the_job_of_the_first(
    app, connection, group, monkeypatch
):
    exchange = Exchange("news", "topic")
    for name in "ab":
        Queue(name, exchange, "#")(connection.default_channel).declare()
    put, calls = shardkv.Queue.put, count()

    def reject_the_second(*arguments, **options):
        group.has_space = next(calls) != 1
        return put(*arguments, **options)

    monkeypatch.setattr(shardkv.Queue, "put", reject_the_second)
    with pytest.raises(OperationalError, match="may run") as raised:
        connection.Producer().publish("body", exchange=exchange, routing_key="key", retry=True)
    assert isinstance(raised.value.__cause__, OutcomeUnknown)
    assert stats(app, "a").waiting + stats(app, "b").waiting == 1


def test_two_publications_of_one_task_id_are_two_jobs(app):
    send(app, task_id="id"), send(app, task_id="id")
    assert stats(app).waiting == 2


# ---- Inside a task


@pytest.mark.costly
@pytest.mark.parametrize("fate", [MUTE, LOST, LATE])
def test_a_task_waits_until_it_knows_the_outcome(app, group, interrupt_commit, fail, fate):
    interrupt_commit(fate)
    timeouts = fail(ShardClerk, "settle", OutcomeUnknown("still down"), times=3)
    with inside_task(app):
        send(app)
    for frame in group.late:
        group.arrive(frame)
    assert len(timeouts) == 3 and stats(app).waiting == 1


@pytest.mark.parametrize("call", ["commit", "settle"])
def test_a_task_does_not_publish_again_once_its_session_has_expired(app, interrupt_commit, fail, call):
    if call == "settle":
        interrupt_commit(MUTE)
    fail(Atomic if call == "commit" else ShardClerk, call, SessionExpired("forgotten"))
    with inside_task(app), pytest.raises(OperationalError, match=r"no longer knows .* may run"):
        send(app)
    assert stats(app).waiting == (call == "settle")


def test_a_cold_shutdown_ends_the_wait_without_a_second_job(app, interrupt_commit, monkeypatch):
    def shut_down(*_):
        monkeypatch.setattr(worker_state, "should_terminate", True)
        raise Unavailable("down")

    interrupt_commit(MUTE)
    monkeypatch.setattr(ShardClerk, "settle", shut_down)
    with inside_task(app), pytest.raises(OperationalError, match="may run"):
        send(app)
    assert stats(app).waiting == 1


@pytest.mark.costly
def test_a_task_can_send_messages_as_large_as_a_program_can(app):
    with inside_task(app):
        app.tasks["echo"].delay("x" * 780_000)
        with pytest.raises(TooLarge, match="the message of task echo"):
            app.tasks["echo"].delay("x" * 790_000)
    assert stats(app).waiting == 1


# ---- Differences from other brokers


def test_a_priority_is_ignored_with_one_warning(app, connection, caplog):
    channel._warn_of_priorities.cache_clear()
    sent = [send(app), send(app, priority=0)]
    assert "priority" not in caplog.text
    sent += [send(app, priority=9), send(app, priority=1)]
    assert caplog.text.count("ignores the priority") == 1
    received = [connection.default_channel.basic_get("celery").headers["id"] for _ in sent]
    assert received == [result.id for result in sent]


def test_the_length_of_a_queue_includes_delayed_tasks_and_purge_deletes_them(app, clerk):
    send(app), send(app, countdown=1000)
    queue = clerk.queue("celery/queues/celery")
    assert (queue.stats().waiting, queue.stats().delayed) == (1, 1)
    assert app.control.purge() == 2
    assert keys(clerk, "queues/") == []
