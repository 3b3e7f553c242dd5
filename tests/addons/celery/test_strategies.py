"""The attempts of tasks whose own `Strategy` passes them to the pool, as those of celery-batches do."""

from contextlib import ExitStack, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.worker import state as worker_state

from shardkv_addons.celery import starts
from shardkv_addons.celery.worker import WorkerStep
from tests.addons.celery.helpers import keys, records, stats
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions

BATCHED, BATCHED_EARLY, ORDINARY = "gated", "gated_with_early_ack", "note"


class Worker:
    """A worker's step, with a strategy that only collects messages."""

    def __init__(self, app, connection):
        self.connection, self.clerk = connection, connection.transport.store.clerk
        self.messages, self.counts_at_delivery = {}, {}
        self.consumer = SimpleNamespace(
            app=app,
            conninfo=connection,
            connection=connection,
            task_consumer=app.amqp.TaskConsumer(connection, on_message=self._receive),
            pool=SimpleNamespace(num_processes=10),
            controller=None,
            on_task_request=None,
            timer=Mock(),
        )
        self.step = WorkerStep(self.consumer)
        self.step.start(self.consumer)
        self.consumer.task_consumer.consume()

    def _receive(self, message):
        task_id = message.properties["correlation_id"]
        self.messages[task_id] = message
        self.counts_at_delivery[task_id] = len(keys(self.clerk, "attempts/"))

    def expect(self, task_ids):
        """Each letter is the id of a task."""
        _, tick = self.consumer.timer.call_repeatedly.call_args.args

        def step():
            tick()
            with suppress(TimeoutError):
                while True:
                    self.connection.drain_events(timeout=0.002)
            return len(self.messages) >= len(task_ids)

        until(step)
        assert "".join(self.messages) == task_ids

    def close(self):
        self.step.shutdown(self.consumer)
        self.connection.close()

    def die(self):
        """Leave the keys as a crash does once the claims have expired."""
        stored = dict(self.clerk.scan(prefix="celery/"))
        self.close()
        self.clerk.delete_prefix("celery/")
        for key, value in stored.items():
            if not key.endswith(b"/c"):
                self.clerk.put(key, value)


@pytest.fixture
def new_worker(app):
    def make(max_attempts):
        worker = Worker(app, app.connection(transport_options={"claim_ttl": 600, "max_attempts": max_attempts}))
        stack.callback(worker.close)
        return worker

    app.tasks[BATCHED].Strategy = app.tasks[BATCHED_EARLY].Strategy = Mock()
    with ExitStack() as stack:
        yield make


def send(app, name, task_ids):
    for task_id in task_ids:
        app.tasks[name].apply_async([task_id], task_id=task_id)


def crash(new_worker, max_attempts, task_ids):
    worker = new_worker(max_attempts)
    worker.expect(task_ids)
    worker.die()


@pytest.mark.costly
@pytest.mark.parametrize(("max_attempts", "crashes", "protocol"), [(1, 1, 2), (2, 3, 1), (3, 4, 2)])
def test_a_task_is_buried_after_its_attempts_and_a_shared_one(app, new_worker, max_attempts, crashes, protocol):
    app.conf.task_protocol = protocol
    send(app, BATCHED, "a")
    for _ in range(crashes):
        crash(new_worker, max_attempts, "a")
    new_worker(max_attempts)
    until(lambda: stats(app).buried == 1)


@pytest.mark.costly
def test_a_task_does_not_bury_the_rest_of_its_batch(app, new_worker, clerk):
    send(app, BATCHED, "abc")
    for _ in range(2):
        crash(new_worker, 3, "abc")
    worker = new_worker(3)
    worker.expect("a")
    worker.messages["a"].ack()
    worker.expect("ab")
    worker.die()
    crash(new_worker, 3, "b")
    worker = new_worker(3)
    worker.expect("c")
    worker.messages["c"].ack()
    until(lambda: stats(app).buried == 1 and not keys(clerk, "queues/celery/jobs/") + keys(clerk, "attempts/"))


def test_a_shutdown_does_not_use_up_a_last_attempt(app, new_worker):
    send(app, BATCHED, "a")
    crash(new_worker, 2, "a")
    for _ in range(2):
        worker = new_worker(2)
        worker.expect("a")
        assert worker.counts_at_delivery["a"] == 1
        worker.close()


def test_a_last_attempt_does_not_wait_for_itself_if_its_count_was_skipped(app, new_worker, monkeypatch):
    """The count is skipped while a claim has expired, and a renewal can then bring the claim back."""
    send(app, BATCHED, "a")
    crash(new_worker, 2, "a")
    calls = iter([lambda batch: None, starts._count])
    monkeypatch.setattr(starts, "_count", lambda batch: next(calls)(batch))
    worker = new_worker(2)
    worker.expect("a")
    assert worker.counts_at_delivery["a"] == 1


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_task_without_acks_late_reaches_a_strategy_once(app, new_worker, clerk, protocol):
    app.conf.task_protocol = protocol
    send(app, BATCHED_EARLY, "a")
    crash(new_worker, 5, "a")
    send(app, BATCHED_EARLY, "b")
    worker = new_worker(5)
    worker.expect("b")
    assert len(records(clerk)) == 2
    worker.messages["b"].ack()
    until(lambda: len(keys(clerk, "queues/")) == 1)


def test_a_warm_shutdown_returns_the_tasks_that_a_strategy_has_not_begun(app, new_worker, clerk, monkeypatch):
    send(app, BATCHED_EARLY, "ab")
    worker = new_worker(5)
    worker.expect("ab")
    worker.messages["a"].ack()
    with monkeypatch.context() as patch:
        patch.setattr(worker_state, "should_stop", 0)
        worker.close()
    assert not records(clerk)
    new_worker(5).expect("b")


def test_the_timer_audits_the_task_starter_too(new_worker):
    worker = new_worker(2)
    worker.step._starter.audit = Mock()
    worker.expect("")
    worker.step._starter.audit.assert_called()


@pytest.mark.costly
@pytest.mark.parametrize("protocol", [1, 2])
def test_the_delivery_of_an_ordinary_task_does_not_count(app, new_worker, clerk, protocol):
    app.conf.task_protocol = protocol
    send(app, ORDINARY, "ab")
    for _ in range(2):
        crash(new_worker, 2, "ab")
    assert not keys(clerk, "attempts/")
