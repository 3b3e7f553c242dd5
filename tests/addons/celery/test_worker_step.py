"""The step that a worker gets: it fails buried tasks, and hides the token."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery import Celery, chord, signals
from celery.exceptions import ChordError, ImproperlyConfigured
from celery.result import AsyncResult
from celery.worker import state as worker_state
from celery.worker.consumer.mingle import Mingle
from celery.worker.request import Request

from shardkv import ShardClerk, Unavailable
from shardkv.celery import TaskBuried
from shardkv_addons.celery import internals, start_records, worker
from shardkv_addons.celery.burials import Burials
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.starts import Start
from shardkv_addons.celery.worker import WorkerStep
from tests.addons.celery.application import runs
from tests.addons.celery.helpers import Receiver, keys, records, stats
from tests.addons.celery.site import WAIT
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions


@pytest.fixture
def consumer(app, connection):
    """The attributes of Celery's consumer that the step uses."""
    return SimpleNamespace(
        app=app,
        hostname="worker",
        conninfo=app.connection(),
        connection=connection,
        task_consumer=app.amqp.TaskConsumer(connection),
        pool=SimpleNamespace(num_processes=1),
        controller=None,
        on_task_request=None,
        timer=Mock(),
        event_dispatcher=Mock(),
    )


@pytest.fixture
def burials(consumer, connection):
    transport = connection.transport
    return Burials(transport.store, transport.options, consumer, connection.default_channel)


def bury(app, total=1):
    with app.connection() as connection:
        receiver = Receiver(connection, "celery")
        receiver.next().requeue()
        receiver.next().requeue()
    assert stats(app).buried == total


def test_only_a_worker_with_this_broker_gets_the_step(app):
    with Celery(broker="memory://", set_as_current=False) as other:
        for each in (app, other):
            signals.worker_init.send(Mock(app=each))
        assert app.steps["consumer"] == {WorkerStep} and not other.steps["consumer"]
    assert "shardkv" in Mingle.compatible_transports


def test_the_broker_must_know_another_name_of_the_event_exchange(app, consumer):
    app.conf.event_exchange = "events"
    with pytest.raises(ImproperlyConfigured, match="set event_exchange in broker_transport_options"):
        WorkerStep(consumer)
    consumer.conninfo = app.connection(transport_options={"event_exchange": "events"})
    WorkerStep(consumer)


@pytest.mark.parametrize("library", internals.TESTED_VERSIONS)
def test_a_worker_warns_of_an_untested_version(consumer, monkeypatch, caplog, library):
    major, minor = internals.TESTED_VERSIONS[library]
    monkeypatch.setattr(f"{library}.__version__", f"{major}.{minor}.99")
    WorkerStep(consumer)
    assert not caplog.text
    monkeypatch.setattr(f"{library}.__version__", f"{major}.{minor + 1}.0rc1")
    WorkerStep(consumer)
    assert f"not tested with {library} {major}.{minor + 1}.0rc1" in caplog.text


def test_a_worker_does_not_start_with_an_older_celery(consumer, monkeypatch):
    monkeypatch.setattr("celery.__version__", "5.6.3")
    with pytest.raises(ImproperlyConfigured, match=r"needs Celery 5\.7 or later, not 5\.6\.3"):
        WorkerStep(consumer)


@pytest.mark.parametrize("name", ["on_task_request", "should_stop", "on_success"])
def test_a_worker_does_not_start_if_an_internal_name_is_missing(consumer, monkeypatch, name):
    owners = {"on_task_request": consumer, "should_stop": worker_state, "on_success": internals.CeleryRequest}
    monkeypatch.delattr(owners[name], name)
    with pytest.raises(ImproperlyConfigured, match=f"shardkv needs the attribute {name} of .*, which Celery"):
        WorkerStep(consumer)


@pytest.mark.parametrize("name", ["total_count", "_maybe_set_cache"])
def test_a_worker_only_reports_a_missing_name_that_it_may_not_need(consumer, monkeypatch, caplog, name):
    monkeypatch.delattr({"total_count": worker_state, "_maybe_set_cache": AsyncResult}[name], name)
    step = WorkerStep(consumer)
    step.start(consumer)
    step._starter.audit()
    step.shutdown(consumer)
    assert f"shardkv needs the attribute {name} of" in caplog.text


def test_a_worker_without_the_step_says_so(consumer, caplog):
    consumer.steps = [WorkerStep(consumer)]
    worker.check_step(consumer)
    assert not caplog.text
    consumer.steps = []
    worker.check_step(consumer)
    assert "runs without shardkv's step" in caplog.text


def test_the_statistics_have_no_token(app, consumer, url):
    consumer.conninfo = app.connection(url.replace("//", "//app:s3cret@"))
    broker = WorkerStep(consumer).info(consumer)["broker"]
    assert broker["hostname"] == url.replace("//", "//app:**@") and "password" not in broker
    consumer.conninfo.transport.store.clerk.close()


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_buried_task_fails_once_and_stays(app, burials, consumer, clerk, tmp_path, protocol):
    app.conf.task_protocol = protocol
    result = app.tasks["add"].s(1, 2).on_error(app.tasks["on_error"].s()).delay()
    bury(app)
    for _ in range(2):
        burials.fail_buried_tasks("celery")
    reason = "has used up its deliveries .max_attempts is 2.* own Strategy.* their own workers"
    with pytest.raises(TaskBuried, match=f"task {result.id} {reason}"):
        result.get(0)
    assert len(runs(tmp_path / "journal", f"errback-{result.id}")) == 1
    assert consumer.event_dispatcher.send.call_args.args == ("task-failed",)
    (job,) = clerk.queue("celery/queues/celery").buried()
    assert f"`shardkv queue celery/queues/celery --put-back {job.id}`" in str(result.result)


def test_a_buried_task_fails_its_chain_and_its_chord(app, burials):
    echo = app.tasks["echo"]
    result = chord([echo.s(1) | echo.s()], echo.s(), app=app)()
    bury(app)
    burials.fail_buried_tasks("celery")
    assert isinstance(result.get(0, propagate=False), ChordError | TaskBuried)


@pytest.mark.parametrize("is_chained", [False, True])
def test_a_chord_is_pending_and_completes_once_all_its_buried_members_are_put_back(
    app, burials, consumer, clerk, is_chained
):
    echo, queue = app.tasks["echo"], clerk.queue("celery/queues/celery")
    members = [echo.s(n) | echo.s() if is_chained else echo.s(n) for n in (1, 2)]
    result = chord(members, echo.s(), app=app)()
    with app.connection() as connection:
        receiver = Receiver(connection, "celery")
        for _ in range(4):
            receiver.next().requeue()
    burials.fail_buried_tasks("celery")
    ids = [*(member.id for member in result.parent.results), result.id]
    assert [app.AsyncResult(each).state for each in ids] == ["FAILURE"] * 3

    receiver = Receiver(consumer.connection, "celery")
    receiver.channel.task_queues.on_put_back = burials.withdraw_failure
    messages = []
    for job, failures in zip(list(queue.buried()), (2, 0), strict=True):
        queue.put_back(job)
        messages.append(receiver.next())
        assert [app.AsyncResult(each).state for each in ids].count("FAILURE") == failures
        assert app.AsyncResult(messages[-1].headers["id"]).state == "PENDING"
    assert not keys(clerk, "buried/")
    for _ in range(3 + 2 * is_chained):
        Request(messages.pop() if messages else receiver.next(), app=app).execute()
    assert app.AsyncResult(result.id).get(0) == [1, 2]


def test_only_the_first_buried_member_fails_the_callback_of_a_chord(app, burials, monkeypatch):
    echo, fail_callback = app.tasks["echo"], Mock()
    monkeypatch.setattr(type(app.backend), "chord_error_from_stack", fail_callback)
    result = chord([echo.s(n) for n in range(3)], echo.s(), app=app)()
    with app.connection() as connection:
        receiver = Receiver(connection, "celery")
        for _ in range(6):
            receiver.next().requeue()
    burials.fail_buried_tasks("celery")
    assert fail_callback.call_count == 1
    # A worker that has died during a burial leaves it to another, which must still fail the callback.
    state = app.backend._chord(result.parent.id)
    assert sorted(state.bury(member.id) for member in result.parent.results) == [False, False, True]


def test_a_late_result_ends_the_burial_of_a_member_of_a_chord(app):
    state = app.backend._chord("group")
    assert state.bury("paused")
    state.record("paused", 0, b"")
    assert state.bury("dead") and state.put_back("dead")


def test_a_worker_withdraws_the_failure_of_a_chord_that_follows_the_task(app, burials, consumer, clerk):
    echo, queue = app.tasks["echo"], clerk.queue("celery/queues/celery")
    result = (echo.s(1) | chord([echo.s(), echo.s()], echo.s(), app=app)).delay()
    bury(app)
    burials.fail_buried_tasks("celery")
    queue.put_back(*queue.buried())
    step = WorkerStep(consumer)
    step.start(consumer)
    try:
        consumer.task_consumer.consume()
        until(lambda: not keys(clerk, "buried/"))
        assert not keys(clerk, "results/") and result.state == "PENDING"
    finally:
        step.shutdown(consumer)


def test_a_task_that_is_put_back_keeps_a_success_and_runs_if_the_backend_fails(
    app, burials, consumer, clerk, fail
):
    queue = clerk.queue("celery/queues/celery")
    results = [app.tasks["add"].delay(1, 2), None]
    bury(app)
    results[1] = app.tasks["add"].delay(1, 2)
    bury(app, total=2)
    burials.fail_buried_tasks("celery")
    app.backend.mark_as_done(results[0].id, 3)
    fail(type(app.backend), "forget", ValueError("broken"))
    receiver = Receiver(consumer.connection, "celery")
    receiver.channel.task_queues.on_put_back = burials.withdraw_failure
    for job in list(queue.buried()):
        queue.put_back(job)
        receiver.next()
    assert [result.state for result in results] == ["SUCCESS", "FAILURE"]


def test_an_unknown_task_fails_too_and_another_message_is_only_marked(app, burials, connection, clerk):
    result = app.send_task("unknown")
    bury(app)
    burials.fail_buried_tasks("celery")
    assert isinstance(result.result, TaskBuried)
    connection.Producer().publish("no task", routing_key="celery")
    bury(app, total=2)
    burials.fail_buried_tasks("celery")
    assert len(keys(clerk, "reported/")) == 2 and len(keys(clerk, "results/")) == 1


def test_a_buried_task_is_not_marked_until_its_failure_is_recorded(app, clerk, burials, fail, monkeypatch):
    app.tasks["add"].delay(1, 2)
    bury(app)
    with monkeypatch.context() as patch:
        patch.setattr(worker_state, "should_terminate", True)
        burials.fail_buried_tasks("celery")
    with ShardClerk(["other:1"]) as other, other.lock("celery/burials/celery"):
        burials.fail_buried_tasks("celery")
    app.backend.max_retries = 0
    fail(ShardClerk, "cas", Unavailable("down"))
    with pytest.raises(Unavailable):
        burials.fail_buried_tasks("celery")
    assert stats(app).buried == 1 and not keys(clerk, "reported/")


def test_each_burial_is_reported_once_and_its_mark_ends_with_it(app, burials, consumer, clerk, fail):
    queue = clerk.queue("celery/queues/celery")
    app.tasks["add"].delay(1, 2)
    for count, remove in enumerate([queue.put_back, queue.discard], 1):
        bury(app)
        failures = fail(ShardClerk, "put", Unavailable("down"), after=1)  # The second put is the mark.
        for _ in range(2):
            burials.fail_buried_tasks("celery")
        assert failures and consumer.event_dispatcher.send.call_count == count
        assert remove(*queue.buried()) == 1
    burials.fail_buried_tasks("celery")
    assert not keys(clerk, "reported/")


def test_a_long_list_of_buried_jobs_is_checked_less_often(app, burials, clerk, monkeypatch):
    monkeypatch.setattr("shardkv_addons.celery.burials.JOBS_PER_CHECK", 2)
    marks = []
    for total in range(1, 5):
        clerk.put(f"celery/queues/celery/dead/{total:036}", "no task")
        burials.fail_buried_tasks("celery")
        marks.append(len(keys(clerk, "reported/")))
    assert marks == [1, 2, 2, 4]


@pytest.mark.costly
@pytest.mark.parametrize("end", ["stop", "shutdown"])
def test_the_step_checks_through_failures_until_it_ends(app, consumer, fail, monkeypatch, end):
    monkeypatch.setattr(worker, "BURIAL_CHECK_SHARE", 0.005)
    result = app.tasks["add"].delay(1, 2)
    bury(app)
    fail(ShardClerk, "scan", Unavailable("down"))
    step = WorkerStep(consumer)
    step.stop(consumer)  # Celery stops and starts its steps when it reconnects.
    step.start(consumer)
    assert isinstance(result.get(WAIT, propagate=False), TaskBuried)
    step._starter.stop = Mock()
    getattr(step, end)(consumer)
    step._starter.stop.assert_called_once()
    until(lambda: "shardkv-celery-burials" not in [thread.name for thread in threading.enumerate()])
    step.shutdown(consumer)


@pytest.mark.costly
def test_the_heartbeat_outlasts_a_stop_and_a_lapse_but_not_the_shutdown(consumer, clerk, fail, monkeypatch):
    monkeypatch.setattr(start_records, "HEARTBEATS_PER_TTL", 100)
    step = WorkerStep(consumer)
    for _ in range(2):
        step.start(consumer)
        step.stop(consumer)
    (key,) = until(lambda: keys(clerk, "workers/"))
    failures = fail(ShardClerk, "expire", Unavailable("down"))
    clerk.delete(key)
    until(lambda: failures and keys(clerk, "workers/") == [key])
    assert clerk.ttl(key) <= 2
    step.shutdown(consumer)
    until(lambda: "shardkv-celery-heartbeat" not in [thread.name for thread in threading.enumerate()])


# ---- The running tasks of a lost worker


@pytest.fixture
def clock(monkeypatch):
    """The time that the checks for burials see."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("shardkv_addons.celery.burials.time", clock)
    return clock


@pytest.fixture
def check_after(burials, clock):
    def check(*pauses):
        for seconds in pauses:
            clock.now += seconds
            burials.bury_tasks_of_lost_workers("celery")
            burials.fail_buried_tasks("celery")

    return check


class SilentWorker:
    """A worker without heartbeats, which has committed the start of the queue's next task."""

    def __init__(self, consumer):
        receiver = Receiver(consumer.connection, "celery", prefetch=1)
        self._tasks = receiver.channel.task_queues
        message = receiver.next()
        receiver.consumer.cancel()
        self._held = self._tasks.held(message.delivery_tag)
        self._tasks.start(Start(self._held, acks_late=False, is_alone=False, on_done=Mock()))
        until(lambda: self._held.is_finished)
        self._held.is_in_pool = True
        self._message, self._app = message, consumer.app
        self.heartbeat = f"celery/workers/{self._held.record.worker_id}"

    def run_task(self):
        Request(self._message, app=self._app).execute()

    def report_end(self):
        self._tasks.records.end(self._held.record)
        self._tasks.records.delete_ended()


@pytest.mark.parametrize("protocol", [1, 2])
def test_the_task_of_a_lost_worker_fails_once_and_can_be_put_back(
    app, consumer, clerk, check_after, tmp_path, protocol
):
    app.conf.task_protocol = protocol
    result = app.tasks["add"].s(1, 2).on_error(app.tasks["on_error"].s()).delay()
    queue = clerk.queue("celery/queues/celery")
    for count in (1, 2):
        SilentWorker(consumer)
        check_after(0, TUNING.reconnect_seconds - 1)
        assert stats(app).buried == 0
        check_after(1, 1)
        (job,) = queue.buried()
        with pytest.raises(TaskBuried, match=f"task {result.id} has lost its worker.* --put-back {job.id}`"):
            result.get(0)
        assert len(runs(tmp_path / "journal", f"errback-{result.id}")) == count and not records(clerk)
        queue.put_back(job)


def test_a_task_whose_state_cannot_be_read_is_buried(app, consumer, check_after, fail):
    result = app.tasks["add"].delay(1, 2)
    SilentWorker(consumer)
    fail(type(app.backend), "get_task_meta", ValueError("not JSON"))
    check_after(0, TUNING.reconnect_seconds)
    assert isinstance(result.result, TaskBuried) and stats(app).buried == 1


@pytest.mark.parametrize("interruption", ["heartbeat", "outage"])
def test_a_worker_has_time_to_reconnect(app, consumer, clerk, check_after, fail, interruption):
    result = app.tasks["add"].delay(1, 2)
    silent = SilentWorker(consumer)
    check_after(0)
    if interruption == "heartbeat":
        clerk.put(silent.heartbeat, "")
        check_after(100, 100)
        clerk.delete(silent.heartbeat)
    else:
        fail(ShardClerk, "scan", Unavailable("down"))
        with pytest.raises(Unavailable):
            check_after(100)
    check_after(100, TUNING.reconnect_seconds - 1)
    assert result.state == "PENDING" and len(records(clerk)) == 1


@pytest.mark.parametrize("is_before_burial", [False, True])
@pytest.mark.parametrize(("second", "real"), [(2, int), ("a", TypeError)])
def test_the_task_of_a_silent_worker_ends_with_its_real_result(
    app, consumer, clerk, check_after, is_before_burial, second, real
):
    result = app.tasks["add"].delay(1, second)
    silent = SilentWorker(consumer)
    if is_before_burial:
        silent.run_task()
    check_after(0, TUNING.reconnect_seconds)
    assert stats(app).buried == consumer.event_dispatcher.send.call_count == (not is_before_burial)
    if not is_before_burial:
        silent.run_task()
        silent.report_end()
    app.backend.mark_as_failure(result.id, TaskBuried("This burial has raced with the result."))
    check_after(1)
    assert isinstance(result.get(0, propagate=False), real)
    assert not keys(clerk, "queues/") + keys(clerk, "reported/")


@pytest.mark.parametrize("is_chained", [False, True])
def test_a_late_result_completes_the_chain_and_the_chord_that_have_failed(
    app, consumer, check_after, is_chained
):
    echo = app.tasks["echo"]
    result = chord([echo.s(1) | echo.s() if is_chained else echo.s(1)], echo.s(), app=app)()
    silent = SilentWorker(consumer)
    check_after(0, TUNING.reconnect_seconds)
    assert isinstance(app.AsyncResult(result.id).get(0, propagate=False), ChordError)
    silent.run_task()
    for _ in range(1 + is_chained):
        SilentWorker(consumer).run_task()
    assert app.AsyncResult(result.id).get(0) == [1]


@pytest.mark.parametrize("has_told_chord", [False, True])
def test_a_chord_fails_only_if_a_lost_member_has_not_told_it(app, consumer, check_after, has_told_chord):
    echo = app.tasks["echo"]
    result = chord([echo.s(1), echo.s(2)], echo.s(), app=app)()
    silent = SilentWorker(consumer)
    if has_told_chord:
        silent.run_task()
    else:
        app.backend.mark_as_done(result.parent.results[0].id, 1)
    check_after(0, TUNING.reconnect_seconds)
    assert result.state == ("PENDING" if has_told_chord else "FAILURE") and stats(app).buried == 0


def test_another_backend_forgets_the_failures_of_a_chain_but_not_of_a_chord():
    backend = Mock(**{"get_state.return_value": "FAILURE"})
    burials = Burials(None, None, SimpleNamespace(app=SimpleNamespace(backend=backend)), None)
    member = {"task_id": "member", "group_id": "header", "chord": {"options": {"task_id": "callback"}}}
    burials._withdraw({"task_id": "first", "chain": [{"options": member}, {"options": {}}]})
    assert [call.args for call in backend.forget.call_args_list] == [("first",), ("member",)]
