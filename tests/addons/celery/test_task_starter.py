"""When a worker starts a task: its claim, its acknowledgement, and the count of its attempts."""

from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
from celery.concurrency.thread import ApplyResult
from celery.worker import state as worker_state
from celery.worker.request import Request

from shardkv import Atomic, Job, OutcomeUnknown, Queue, SessionExpired, Unavailable
from shardkv_addons.celery import internals, queues
from shardkv_addons.celery.attempts import Attempts
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.starts import Start
from shardkv_addons.celery.task_starter import TaskStarter
from tests.addons.celery.helpers import keys, records, stats
from tests.addons.celery.site import WAIT
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions

EARLY, LATE = "note", "gated"  # Only the second task has `acks_late`.


class Worker:
    """A task starter with Celery's requests. It is also the consumer, and a pool that the test controls."""

    def __init__(self, app, connection, slots, prefetch, queue_names, autoscaler):
        self.app, self.connection, self.num_processes = app, connection, slots
        self.clerk = connection.transport.store.clerk
        self.requests, self.started, self.callbacks, self.stored_at_start = {}, [], {}, {}
        self.result = None
        self.pool, self.controller = self, SimpleNamespace(autoscaler=autoscaler)
        self.starter = TaskStarter(self)
        self.tasks = connection.default_channel.task_queues
        self.starter.connect(self.tasks)
        self.consumer = app.amqp.TaskConsumer(
            connection, [app.amqp.queues[name] for name in queue_names], on_message=self._receive
        )
        self.consumer.qos(prefetch_count=prefetch)
        self.consumer.consume()

    def _receive(self, message):
        request = Request(message, app=self.app, on_ack=message.ack_log_error)
        self.requests[request.id] = request
        worker_state.task_reserved(request)
        self.starter.submit(request)

    def apply_async(self, target, correlation_id, **callbacks):
        self.started.append(correlation_id)
        self.callbacks[correlation_id] = callbacks
        self.stored_at_start[correlation_id] = stats(self.app).running
        return self.result

    def run_until(self, condition):
        def step():
            self.starter.wake()
            with suppress(TimeoutError):
                while True:
                    self.connection.drain_events(timeout=0.002)
            return condition()

        until(step)

    def expect(self, started, waiting=""):
        """Each letter is the id of a task."""
        self.run_until(lambda: len(self.started) >= len(started) and set(waiting) <= set(self.requests))
        assert "".join(self.started) == started
        assert "".join(request.id for request in self.starter._waiting) == waiting

    def accept(self, task_id):
        self.callbacks[task_id]["accept_callback"](1, 0)

    def end(self, task_id):
        self.accept(task_id)
        self.callbacks[task_id]["callback"]((False, None, 0))

    def die(self):
        """Leave the keys as a crash does once the claims have expired."""
        stored = dict(self.clerk.scan(prefix="celery/"))
        self.connection.close()
        self.clerk.delete_prefix("celery/")
        for key, value in stored.items():
            if not key.endswith(b"/c"):
                self.clerk.put(key, value)


@pytest.fixture
def new_worker(app):
    def make(slots=1, max_attempts=2, prefetch=0, queue_names=("celery",), autoscaler=None):
        connection = app.connection(transport_options={"claim_ttl": 600, "max_attempts": max_attempts})
        return Worker(app, stack.enter_context(connection), slots, prefetch, queue_names, autoscaler)

    with ExitStack() as stack:
        yield make
    worker_state.reset_state()


@pytest.fixture(autouse=True)
def share_for(group, monkeypatch):
    """Workers claim whole batches at once, unless a test sets a time for sharing."""

    def set_seconds(seconds):
        monkeypatch.setattr(queues, "TUNING", replace(queues.TUNING, share_seconds=seconds))

    set_seconds(0)
    return set_seconds


def send(app, name, task_ids):
    for task_id in task_ids:
        app.tasks[name].apply_async([task_id], task_id=task_id)


def set_deliveries_of_last_job(clerk, count):
    clerk.put(keys(clerk, "queues/")[-1] + "/n", f"{count} 0")


# ---- Slots and claims


@pytest.mark.costly
@pytest.mark.parametrize(("name", "stored"), [(EARLY, 2), (LATE, 3)])
def test_only_a_task_with_a_slot_is_acknowledged_and_started(app, new_worker, clerk, name, stored):
    send(app, name, "abc")
    worker = new_worker()
    worker.expect("a", waiting="bc")
    assert worker.stored_at_start["a"] == stored and not keys(clerk, "attempts/")
    worker.end("a")
    worker.expect("ab", waiting="c")
    worker.num_processes = 2
    worker.expect("abc")


def test_further_tasks_are_claimed_once_none_waits_in_the_worker(app, new_worker, monkeypatch):
    monkeypatch.setattr("shardkv_addons.celery.prefetch.TUNING", replace(TUNING, gather_seconds=10 * WAIT))
    send(app, LATE, "abcdef")
    worker = new_worker(prefetch=4)
    until(lambda: worker.connection.transport._inbox._tasks)
    assert worker.tasks._prefetch.has_backlog()
    worker.expect("a", waiting="bcd")
    for ended, started, waiting in [("a", "ab", "cd"), ("b", "abc", "d"), ("c", "abcd", "ef")]:
        worker.end(ended)
        worker.expect(started, waiting)


def test_a_start_waits_for_the_other_slots_only_if_they_have_successors(app, new_worker):
    send(app, EARLY, "abc")
    worker = new_worker(slots=0)
    worker.expect("", waiting="abc")
    hurry = worker.tasks._outbox.hurry = Mock(wraps=worker.tasks._outbox.hurry)
    worker.num_processes = 4
    worker.expect("abc")
    assert hurry.call_args_list == [call(4), call(4), call(1)]


def test_a_task_that_is_revoked_or_ends_without_a_callback_frees_its_slot(app, new_worker):
    send(app, LATE, "abcd")
    worker_state.revoked.add("a")
    worker = new_worker()
    thread = worker.result = ApplyResult(Future())
    worker.expect("b", waiting="cd")
    greenlet = worker.result = Mock(["link", "ready"])
    thread.f.set_exception(MemoryError())
    worker.expect("bc", waiting="d")
    greenlet.link.call_args.args[0](greenlet)
    worker.expect("bcd")


@pytest.mark.costly
@pytest.mark.parametrize(("name", "is_noticed"), [(EARLY, False), (EARLY, True), (LATE, True)])
def test_a_task_that_another_worker_has_run_is_dropped(app, new_worker, clerk, monkeypatch, name, is_noticed):
    send(app, name, "abc")
    worker = new_worker(slots=0)
    worker.expect("", waiting="abc")
    lost = keys(clerk, "queues/")[3]
    clerk.delete_prefix(lost)
    if is_noticed:
        monkeypatch.setattr(Job, "held", property(lambda job: not lost.endswith(job.id)))
    worker.num_processes = 2
    worker.expect("ac")
    assert "b" not in worker_state.requests and worker.requests["b"] not in worker_state.reserved_requests


@pytest.mark.costly
@pytest.mark.parametrize("name", [EARLY, LATE])
def test_a_task_whose_claim_has_merely_expired_is_delivered_again(app, new_worker, monkeypatch, name):
    send(app, name, "a")
    worker = new_worker(slots=0)
    worker.expect("", waiting="a")
    first = worker.requests["a"]
    expired = worker.tasks.held(first.message.delivery_tag).job
    monkeypatch.setattr(Job, "held", property(lambda job: job is not expired))
    worker.num_processes = 1
    worker.expect("a")
    assert worker.requests["a"] is not first and not worker.requests["a"].delivery_info["redelivered"]


@pytest.mark.costly
@pytest.mark.parametrize("error", [OutcomeUnknown, SessionExpired])
@pytest.mark.parametrize(
    ("finisher", "started"), [("this worker", "a"), ("nobody", "a"), ("another worker", "b"), ("burial", "a")]
)
def test_a_start_with_an_unknown_outcome_is_resolved(
    app, new_worker, clerk, monkeypatch, error, finisher, started
):
    finish = Queue.finish

    def lose_reply(queue, *jobs, atomic):
        monkeypatch.setattr(Queue, "finish", finish)
        if finisher == "another worker":
            finish(queue, *jobs)
        elif finisher != "nobody":
            finish(queue, *jobs, atomic=atomic)
        if finisher == "burial":
            (key,) = records(clerk)
            clerk.put(f"celery/queues/celery/dead/{key[-36:]}", clerk.pop(key))
        atomic.close()
        raise error("no reply")

    monkeypatch.setattr(Queue, "finish", lose_reply)
    send(app, EARLY, "ab")
    worker = new_worker()
    waiting = "b" if started == "a" else ""
    worker.expect(started, waiting)
    assert worker.stored_at_start[started] == len(waiting)


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_shutdown_returns_a_task_whose_start_is_in_doubt_once(
    app, new_worker, clerk, monkeypatch, is_applied
):
    commit, doubts = Atomic.commit, []

    def lose_reply(atomic, timeout=None):
        if is_applied and not doubts:
            commit(atomic)
        atomic.close()
        doubts.append(atomic)
        raise OutcomeUnknown("no reply")

    send(app, EARLY, "a")
    with monkeypatch.context() as patch:
        patch.setattr(Atomic, "commit", lose_reply)
        worker = new_worker()
        worker.run_until(lambda: doubts)
        worker.tasks._outbox.close()
    worker.connection.close()
    assert stats(app).waiting == 1 and not records(clerk) and not worker.started


def test_a_task_has_a_record_from_its_start_to_its_end(app, new_worker, clerk):
    send(app, EARLY, "ab")
    worker = new_worker()
    worker.expect("a", waiting="b")
    worker.accept("a")
    (first,) = records(clerk)
    worker.end("a")
    worker.expect("ab")
    (second,) = records(clerk)
    assert first != second
    worker.end("b")
    worker.run_until(lambda: not keys(clerk, "queues/"))


def test_the_starts_of_a_busy_queue_do_not_keep_the_ended_records_of_another(app, connection, clerk):
    """A crash would otherwise bury a task that has ended long ago."""
    send(app, EARLY, "ab")
    tasks = connection.default_channel.task_queues
    record = tasks.records.new_record("quiet", "0" * 20)
    key = record.key(connection.transport.store)
    clerk.put(key, b"payload")
    envelopes = [tasks.get("celery") for _ in "ab"]
    tasks.records.end(record)
    tasks._outbox.close()  # The test sends the batches itself, so that each has a start.
    for envelope in envelopes:
        held = tasks.held(envelope["properties"]["delivery_tag"])
        held.record = tasks.records.new_record("celery", held.job.id)
        assert not tasks._send([Start(held, acks_late=False, is_alone=False, on_done=lambda: None)])
    assert len(records(clerk)) == 2 and not clerk.exists(key)


def test_the_record_of_an_ended_task_is_deleted_after_an_outage(app, new_worker, clerk, fail):
    send(app, EARLY, "a")
    worker = new_worker()
    worker.expect("a")
    failures = fail(Atomic, "commit", Unavailable("down"))
    worker.end("a")
    worker.run_until(lambda: failures)
    until(lambda: worker.starter.audit() or not records(clerk))


@pytest.mark.costly
def test_large_tasks_start_although_one_transaction_cannot_hold_them(app, new_worker, clerk):
    for task_id in "abcdefghijkl":
        app.tasks[EARLY].apply_async(["x" * 700_000], task_id=task_id)
    worker = new_worker(slots=0)
    worker.expect("", waiting="abcdefghijkl")
    worker.num_processes = 12
    worker.expect("abcdefghijkl")
    assert len(records(clerk)) == 12


def test_a_closing_channel_returns_no_task_that_the_pool_has_got(app, new_worker, clerk):
    """The pool may start the task before the worker learns of that."""
    send(app, EARLY, "abc")
    worker = new_worker(slots=2)
    worker.expect("ab", waiting="c")
    worker.accept("a")
    worker.connection.close()
    assert len(records(clerk)) == 2
    new_worker(slots=3).expect("c")


@pytest.mark.parametrize("is_reconnection", [False, True])
def test_a_task_that_no_thread_has_begun_returns_once(app, new_worker, clerk, monkeypatch, is_reconnection):
    commit = Atomic.commit

    def lose_reply(atomic):
        monkeypatch.setattr(Atomic, "commit", commit)
        commit(atomic)
        raise SessionExpired("forgotten")

    send(app, EARLY, "a")
    worker = new_worker()
    worker.result = ApplyResult(Future())
    worker.expect("a")
    if is_reconnection:  # Celery closes the old connection before it stops its steps.
        worker.connection.close()
    monkeypatch.setattr(Atomic, "commit", lose_reply)
    worker.starter.stop()
    worker.connection.close()
    assert worker.result.f.cancelled() and stats(app).waiting == 1 and not records(clerk)


@pytest.mark.parametrize("name", [EARLY, LATE])
@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_killed_greenlet_ends_its_task_only_if_that_is_revoked(app, new_worker, clerk, name, is_revoked):
    send(app, name, "a")
    worker = new_worker()
    worker.expect("a")
    worker.accept("a")
    if is_revoked:
        worker_state.revoked.add("a")
    worker.callbacks["a"]["callback"]((False, None, None))
    worker.connection.close()
    stored = len(records(clerk)) if name == EARLY else stats(app).waiting
    assert stored == (not is_revoked)


@pytest.mark.parametrize("end", ["success", "cancellation", "failure"])
def test_a_cold_shutdown_keeps_the_record_of_an_interrupted_task(app, new_worker, clerk, monkeypatch, end):
    send(app, EARLY, "a")
    worker = new_worker()
    greenlet = worker.result = Mock(["link", "ready"])
    worker.expect("a")
    worker.accept("a")
    if end == "cancellation":  # Celery cancels the tasks before it sets its flag.
        worker.requests["a"]._announce_cancelled()
    else:
        monkeypatch.setattr(worker_state, "should_terminate", True)
    if end == "success":
        worker.end("a")
    greenlet.link.call_args.args[0](greenlet)
    worker.connection.close()
    assert len(records(clerk)) == (end != "success") and stats(app).waiting == 0


@pytest.mark.costly
@pytest.mark.parametrize("is_committed", [False, True])
def test_a_shutdown_returns_an_acknowledged_task_while_others_still_run(app, new_worker, is_committed):
    send(app, LATE, "a")
    send(app, EARLY, "b")
    worker = new_worker()
    worker.expect("a", waiting="b")
    worker.consumer.cancel()
    worker.num_processes = 2
    worker.starter._admit_waiting()
    if is_committed:
        until(lambda: stats(app).running == 1)
    worker.starter.stop()
    other = new_worker(slots=2)
    other.expect("b")
    worker.expect("a")
    worker.connection.close()
    other.expect("ba")
    assert stats(app).waiting == 0


def test_a_shutdown_gives_back_the_waiting_tasks_while_others_still_run(app, new_worker):
    send(app, LATE, "abc")
    worker = new_worker()
    worker.expect("a", waiting="bc")
    worker.starter.stop()
    until(lambda: stats(app).waiting == 2)
    new_worker(slots=2).expect("bc")


def test_a_task_that_is_revoked_while_it_waits_does_not_return_to_its_queue(app, new_worker):
    send(app, EARLY, "ab")
    worker = new_worker(slots=0)
    worker.expect("", waiting="ab")
    worker_state.revoked.add("a")
    worker.num_processes = 1
    worker.expect("b")
    worker.accept("b")
    worker.connection.close()
    assert stats(app).waiting == 0


@pytest.mark.parametrize("name", [EARLY, LATE])
def test_only_the_tasks_for_which_no_child_is_left_are_withdrawn(app, new_worker, name):
    send(app, name, "abc")
    worker = new_worker(slots=2)
    worker.expect("ab", waiting="c")
    withdraw = worker.starter._pool.withdraw = Mock(return_value=True)
    worker.starter.audit()
    withdraw.assert_not_called()
    worker.num_processes = 1
    worker.starter.audit()
    worker.run_until(lambda: len(worker.starter._waiting) == 2)
    worker.expect("ab", waiting="bc")
    withdraw.assert_called_once()


def test_a_reconnection_keeps_only_the_slots_of_running_tasks(app, new_worker):
    send(app, LATE, "abc")
    worker = new_worker(slots=2)
    worker.expect("ab", waiting="c")
    worker.accept("a")
    worker.starter.connect(worker.tasks)
    send(app, LATE, "de")
    worker.expect("abd", waiting="e")


# ---- Sharing with other workers


@pytest.mark.costly
def test_a_worker_leaves_new_tasks_that_it_cannot_start_to_others(app, new_worker, share_for):
    share_for(10 * WAIT)
    send(app, LATE, "abcde")
    first = new_worker(slots=2)
    first.expect("ab")
    new_worker().expect("c")
    first.end("a")
    first.expect("abd")
    assert stats(app).waiting == 1


@pytest.mark.costly
def test_a_worker_prefetches_what_no_other_one_has_wanted(app, new_worker, share_for):
    share_for(0.1)
    send(app, LATE, "abc")
    new_worker().expect("a", waiting="bc")


@pytest.mark.costly
def test_the_queues_of_a_worker_share_its_idle_slots(app, new_worker, share_for):
    share_for(10 * WAIT)
    for name in "ab":
        app.tasks[LATE].apply_async([name], task_id=name, queue=name)
    first = new_worker(queue_names="ab")
    first.run_until(lambda: first.started)
    second = new_worker(queue_names="ab")
    second.run_until(lambda: second.started)
    assert sorted(first.started + second.started) == ["a", "b"]


def test_a_worker_claims_tasks_for_the_slots_that_it_may_add(app, new_worker, share_for):
    share_for(10 * WAIT)
    worker = new_worker(slots=0, autoscaler=SimpleNamespace(max_concurrency=2))
    send(app, LATE, "abc")
    worker.expect("", waiting="ab")


# ---- Changes in Celery


@pytest.mark.parametrize("result", [None, "thread", "child"])
def test_a_missed_callback_leaks_no_slot(app, new_worker, caplog, result):
    send(app, LATE, "ab")
    worker, future = new_worker(), Future()
    future.add_done_callback = Mock()
    worker.result = {None: None, "thread": ApplyResult(future), "child": Mock(["ready"], ready=future.done)}[
        result
    ]
    worker.expect("a", waiting="b")
    worker.starter.audit()
    worker.expect("a", waiting="b")
    assert not caplog.text
    future.set_result(None)
    worker.requests["a"].on_success((False, None, 0))  # This is Celery's own method, without our addition.
    worker.starter.audit()
    worker.expect("ab")
    assert "Celery has not reported the end of a task" in caplog.text


def test_a_task_that_bypasses_the_task_starter_is_reported_once(app, new_worker, caplog):
    internals._passed_to_pools.clear()
    send(app, LATE, "ab")
    worker = new_worker()
    worker.expect("a", waiting="b")
    worker.accept("a")
    worker.starter.audit()
    assert not caplog.text
    worker.requests["b"].execute_using_pool(worker)
    worker.accept("b")
    for _ in range(2):
        worker.starter.audit()
    assert caplog.text.count(f"Celery has started task {LATE} without a check of its claim") == 1


# ---- Attempts


@pytest.mark.costly
@pytest.mark.parametrize("max_attempts", [1, 2, 3])
def test_tasks_that_kill_workers_are_buried_without_those_that_wait(app, new_worker, clerk, max_attempts):
    send(app, LATE, "abc")
    # The first delivery of the second task counts although it has only waited, unless it is the only one.
    for killer, waiting, deaths in [("a", "bc", max_attempts), ("b", "c", max(max_attempts - 1, 1))]:
        for _ in range(deaths):
            worker = new_worker(max_attempts=max_attempts)
            worker.expect(killer, waiting)
            worker.die()
    worker = new_worker(max_attempts=max_attempts)
    worker.expect("c")
    worker.end("c")
    until(lambda: stats(app).buried == 2 and not keys(clerk, "attempts/"))
    queue = clerk.queue("celery/queues/celery")
    queue.put_back(next(queue.buried()))
    worker.expect("ca")


def test_an_extra_attempt_runs_alone_and_is_acknowledged_before_the_next_start(app, new_worker, clerk):
    send(app, LATE, "ab")
    set_deliveries_of_last_job(clerk, 2)
    job_id = keys(clerk, "queues/")[1][-20:]
    clerk.put(f"celery/attempts/celery/{job_id}", "2")
    send(app, LATE, "cd")
    worker = new_worker(slots=4)
    worker.expect("a", waiting="bcd")
    worker.end("a")
    worker.expect("ab", waiting="cd")
    worker.end("b")
    worker.expect("abcd")
    assert worker.stored_at_start["c"] == 2


@pytest.mark.costly
@pytest.mark.parametrize(("name", "max_attempts"), [(EARLY, 2), (LATE, 1), (LATE, 2), (LATE, 3)])
def test_redelivered_tasks_that_need_no_isolation_run_side_by_side(app, new_worker, clerk, name, max_attempts):
    for task_id in "ab":
        send(app, name, task_id)
        set_deliveries_of_last_job(clerk, 1)
    new_worker(slots=2, max_attempts=max_attempts).expect("ab")


@pytest.mark.costly
def test_a_task_is_not_buried_for_the_crashes_of_its_neighbour(app, new_worker):
    send(app, LATE, "ab")
    for _ in range(2):
        worker = new_worker(slots=2)
        worker.expect("ab")
        worker.die()
    worker = new_worker(slots=2)
    worker.expect("a", waiting="b")
    worker.die()
    worker = new_worker(slots=2)
    worker.expect("b")
    until(lambda: stats(app).buried == 1)


@pytest.mark.parametrize("has_neighbour", [False, True])
def test_a_crash_earns_an_extra_attempt_only_beside_another_task(
    app, new_worker, clerk, share_for, has_neighbour
):
    share_for(10 * WAIT)
    send(app, LATE, "a")
    set_deliveries_of_last_job(clerk, 1)
    worker = new_worker(slots=2)
    worker.expect("a")
    if has_neighbour:
        send(app, LATE, "b")
        worker.expect("ab")
    worker.die()
    if has_neighbour:
        new_worker().expect("a")
    else:
        send(app, LATE, "c")
        new_worker().expect("c")
        until(lambda: stats(app).buried == 1)


def test_a_task_joins_a_last_attempt_only_once_a_crash_would_not_bury_that(app, new_worker, clerk, fail):
    send(app, LATE, "a")
    set_deliveries_of_last_job(clerk, 1)
    worker = new_worker(slots=2)
    worker.expect("a")
    (key,) = keys(clerk, "attempts/")
    assert clerk.get(key) == b"3"
    failures = fail(Attempts, "count_start", Unavailable("down"), times=3)
    send(app, LATE, "b")
    worker.expect("ab")
    assert len(failures) == 3 and clerk.get(key) == b"2"


def test_a_shutdown_does_not_use_up_a_last_attempt(app, new_worker, clerk):
    send(app, LATE, "a")
    set_deliveries_of_last_job(clerk, 1)
    for _ in range(3):
        worker = new_worker()
        worker.expect("a")
        worker.connection.close()


def test_each_rejection_counts_even_without_a_start(app, new_worker):
    send(app, LATE, "a")
    worker = new_worker(slots=0, max_attempts=3)
    for _ in range(3):
        worker.run_until(lambda: worker.requests)
        worker.requests.pop("a").message.requeue()
    until(lambda: stats(app).buried == 1)


def test_a_message_that_never_reaches_its_start_is_buried_in_the_end(app, new_worker, clerk):
    for task_id, deliveries in {"a": 2, "b": 1}.items():
        send(app, LATE, task_id)
        set_deliveries_of_last_job(clerk, TUNING.spare_deliveries + deliveries)
    new_worker().expect("b")
    assert stats(app).buried == 1
