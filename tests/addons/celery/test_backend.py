"""The result backend: storing, waiting, and chords."""

import math
import threading
import time

import pytest
from celery import chord, exceptions
from celery.app.task import Context
from celery.result import ResultSet

from shardkv import Atomic, OutcomeUnknown, ShardClerk, Unavailable, Watch
from shardkv.celery import TooLarge
from shardkv_addons.celery.chords import Chord
from tests.addons.celery.helpers import inside_task, keys, stats
from tests.addons.celery.site import WAIT

pytestmark = pytest.mark.versions

DOWN = Unavailable("down")


@pytest.mark.parametrize(("expires", "ttl"), [(500, 500), (0, math.inf), (None, math.inf)])
def test_results_and_groups_expire_with_result_expires(app, clerk, expires, ttl):
    app.conf.result_expires = expires
    app.backend.mark_as_done("id", 3)
    app.GroupResult("group", [app.AsyncResult("id")]).save(app.backend)
    assert app.GroupResult.restore("group", app=app).get(0) == [3]
    assert [clerk.ttl(key) for key in keys(clerk)] == [pytest.approx(ttl, abs=3)] * 2
    app.AsyncResult("id").forget()
    app.backend.delete_group("group")
    assert keys(clerk) == []


def test_a_later_state_replaces_any_other_than_success(app):
    for state, expected in [("STARTED",) * 2, ("PROGRESS",) * 2, ("SUCCESS",) * 2, ("STARTED", "SUCCESS")]:
        app.backend.store_result("id", None, state)
        assert app.AsyncResult("id").state == expected


def test_a_large_task_result_replaces_an_earlier_large_one(app):
    for state in ("PROGRESS", "SUCCESS"):
        app.backend.store_result("id", state[0] * 1_000_000, state)
    assert app.AsyncResult("id").get(0)[0] == "S"


def test_a_result_that_is_too_large_is_an_error_and_such_a_failure_is_shortened(app):
    with pytest.raises(TooLarge, match="the result of task id is too large"):
        app.backend.mark_as_done("id", "x" * (1 << 20))
    assert app.AsyncResult("id").state == "PENDING"
    app.backend.mark_as_failure("id", ValueError("x" * (1 << 20)))
    assert isinstance(app.AsyncResult("id").result, TooLarge)
    with pytest.raises(TooLarge, match="celery/groups/big"):
        app.GroupResult("big", [app.AsyncResult("x" * (1 << 20))]).save(app.backend)


@pytest.mark.costly
@pytest.mark.parametrize(("count", "kept"), [(10, 10), (11, 0)])
@pytest.mark.parametrize(
    ("state", "value"), [("SUCCESS", "sent"), ("FAILURE", KeyError("own")), ("PROGRESS", 1)]
)
def test_subtasks_that_do_not_fit_are_left_out_of_a_result(app, caplog, count, kept, state, value):
    request = Context(_children=[app.AsyncResult("x" * 100_000)] * count)
    app.backend.store_result("id", value, state, request=request)
    result = app.AsyncResult("id")
    assert (result.state, repr(result.result), len(result.children)) == (state, repr(value), kept)
    assert ("trail=False" in caplog.text) == (not kept and result.ready())


def test_storing_a_result_waits_out_an_outage_up_to_the_configured_retries(app, fail):
    app.backend.max_retries = 2
    fail(ShardClerk, "cas", DOWN, times=5)
    with pytest.raises(Unavailable):
        app.backend.mark_as_done("id", 1)
    app.backend.mark_as_done("id", 2)
    assert app.AsyncResult("id").result == 2


def test_the_state_retry_is_skipped_during_an_outage(app, fail):
    fail(ShardClerk, "cas", DOWN)
    app.backend.mark_as_retry("id", ValueError())
    assert app.AsyncResult("id").state == "PENDING"


def test_reading_a_state_fails_during_an_outage_except_in_a_task(app, fail):
    fail(ShardClerk, "get", DOWN, times=3)
    with pytest.raises(Unavailable):
        _ = app.AsyncResult("id").state
    with inside_task(app):
        assert app.AsyncResult("id").state == "PENDING"
    assert app.backend.exception_safe_to_retry(DOWN) and not app.backend.exception_safe_to_retry(TooLarge())


# ---- Waiting


def test_a_waiting_caller_sees_each_state_without_polling(app):
    seen = []

    def on_message(meta):
        seen.append(meta["status"])
        if len(seen) < 3:
            app.backend.store_result("id", len(seen), ["PROGRESS", "SUCCESS"][len(seen) - 1])

    app.backend.store_result("id", None, "STARTED")
    began = time.monotonic()
    assert app.AsyncResult("id").get(interval=WAIT, on_message=on_message) == 2
    assert seen == ["STARTED", "PROGRESS", "SUCCESS"] and time.monotonic() - began < WAIT


def test_a_group_is_joined_without_polling(app):
    ids = ["c", "a", "d", "b"]
    results = ResultSet([app.AsyncResult(each) for each in ids], app=app)
    assert list(results._iter_meta()) == []
    storing = threading.Timer(0.02, lambda: [app.backend.mark_as_done(each, each) for each in ids])
    storing.start()
    assert results.get(interval=10 * WAIT) == ids
    storing.join()


def test_the_other_results_of_a_group_are_read_at_each_interval(app):
    results = app.backend.get_many(
        ["a", "b"], interval=0.01, on_interval=lambda: app.backend.mark_as_done("b", 1)
    )
    assert next(results)[0] == "b"
    results.close()
    assert [each for each, _ in app.backend.get_many(["a", "b"], interval=0.01, max_iterations=3)] == ["b"]


@pytest.mark.parametrize("timeout", [0, 0.05])
def test_a_wait_ends_at_its_timeout(app, timeout):
    began = time.monotonic()
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("id").get(timeout, interval=10 * WAIT)
    assert time.monotonic() - began >= timeout


def test_a_wait_outlasts_an_outage_until_its_timeout(app, fail):
    def on_interval():
        raise DOWN

    app.backend.mark_as_done("id", 1)
    fail(ShardClerk, "multi_get", DOWN, times=3)
    fail(Watch, "next", DOWN, times=2)
    with pytest.raises(exceptions.TimeoutError) as raised:
        app.AsyncResult("id").get(0)
    assert raised.value.__cause__ is DOWN
    with pytest.raises(Unavailable):
        list(app.backend.get_many(["id"], max_iterations=1))
    assert app.backend.wait_for("id", WAIT, interval=0.01, on_interval=on_interval)["result"] == 1


def test_the_failure_of_a_parent_is_raised_instead_of_its_consequence(app):
    def raise_parent_error():  # `AsyncResult.get` passes such a function.
        raise KeyError

    app.backend.mark_as_failure("failed", exceptions.ChordError())
    with pytest.raises(KeyError):
        app.backend.wait_for("failed", on_interval=raise_parent_error)
    app.backend.mark_as_done("done", 1)
    assert app.backend.wait_for("done", on_interval=raise_parent_error)["result"] == 1


# ---- Chords


class Members:
    """Sends a chord, and returns its members' outcomes as a worker would."""

    def __init__(self, app, connection, header) -> None:
        self._app, self._channel = app, connection.default_channel
        self.signature = chord(header, app.tasks["echo"].s().set(queue="callbacks"), app=app)
        self.result = self.signature()
        self.requests = [Context(each.headers, **each.payload[2]) for each in self._drain("celery")]

    def _drain(self, queue):
        return list(iter(lambda: self._channel.basic_get(queue, no_ack=True), None))

    def done(self, *indexes):
        for index in indexes:
            self._app.backend.mark_as_done(self.requests[index].id, index, self.requests[index])

    def callbacks(self):
        return [message.payload[0][0] for message in self._drain("callbacks")]


@pytest.fixture
def members(app, connection):
    return Members(app, connection, [app.tasks["add"].s(n, n) for n in range(3)])


def test_a_chord_counts_a_redelivered_member_once_and_keeps_the_order(members, clerk):
    members.done(2, 2, 0, 0)
    assert members.callbacks() == []
    assert all(clerk.ttl(key) == pytest.approx(30 * 86_400, abs=3) for key in keys(clerk, "chords/"))
    members.done(1)
    assert members.callbacks() == [[0, 1, 2]]
    members.done(1, 0, 2)
    assert members.callbacks() == []
    (done,) = keys(clerk, "chords/")
    assert clerk.ttl(done) <= 3600


def test_a_redelivered_member_sends_the_callback_that_a_dead_worker_did_not(members, fail):
    members.done(0, 1)
    fail(Chord, "read", SystemExit())
    with pytest.raises(SystemExit):
        members.done(2)
    members.done(2)
    assert members.callbacks() == [[0, 1, 2]]


def test_a_member_is_counted_once_if_the_outcome_of_its_write_is_unknown(members, monkeypatch):
    execute = Atomic.execute

    def lose_the_reply(atomic):
        if execute(atomic) is not None:
            raise OutcomeUnknown("the reply is lost")

    monkeypatch.setattr(Atomic, "execute", lose_the_reply)
    members.done(0, 1)
    assert members.callbacks() == []
    members.done(2)
    assert members.callbacks() == [[0, 1, 2]]


def test_only_one_of_the_members_that_find_the_chord_complete_sends_the_callback(members, monkeypatch):
    """After a stall, each member repeats its record, before the first one has finished the chord."""
    monkeypatch.setattr(Chord, "finish", lambda chord: None)
    members.done(0, 1, 2, 0, 1)
    assert members.callbacks() == [[0, 1, 2]]


def test_a_member_of_an_earlier_run_cannot_become_the_sender(app, members):
    assert not app.backend._chord(members.requests[0].group).elect_sender("earlier")
    assert not app.backend._chord("not begun").elect_sender("earlier")
    members.done(0, 1, 2)
    assert members.callbacks() == [[0, 1, 2]]


def test_a_chord_that_another_worker_finishes_meanwhile_sends_no_partial_values(members, monkeypatch):
    read = Chord.read
    monkeypatch.setattr(Chord, "read", lambda chord: chord.finish() or read(chord))
    members.done(0, 1, 2)
    assert members.callbacks() == []


@pytest.mark.costly
@pytest.mark.parametrize("size_is_set", [False, True])
def test_a_chord_that_is_sent_again_meanwhile_sends_no_partial_values(app, members, monkeypatch, size_is_set):
    """That happens if the task which has sent the chord is redelivered."""
    read = Chord.read

    def send_again_and_read(chord):
        chord.begin(None)
        if size_is_set:
            chord.set_size(3)
            members.done(0)
        return read(chord)

    with monkeypatch.context() as patch:
        patch.setattr(Chord, "read", send_again_and_read)
        members.done(0, 1, 2)
    assert members.callbacks() == []
    app.backend.set_chord_size(members.requests[0].group, 3)
    members.done(0, 1, 2)
    assert members.callbacks() == [[0, 1, 2]]


@pytest.mark.parametrize(("days", "kept_days"), [(1, 30), (40, 40)])
def test_result_chord_expires_cannot_shorten_the_life_of_a_running_chord(app, clerk, days, kept_days):
    app.conf.result_chord_expires = days * 86_400
    app.backend.set_chord_size("group", 2)
    assert clerk.ttl("celery/chords/group/size") == pytest.approx(kept_days * 86_400, abs=3)


def test_members_may_finish_before_the_size_is_known_and_a_chord_may_run_again(app, clerk):
    clerk.put("celery/chords/group0/size", "1")
    state = Chord(app.connection().transport.store, "group", ttl=100)
    for _ in range(2):
        state.begin(None)
        state.add_member("added")
        assert not state.record("added", None, "late"), "the count equals the unknown size"
        state.add_member("added")
        assert not state.record("a", 10, "second")
        state.set_size(2)
        assert state.record("a", 9, "first")
        assert state.read().outcomes == [b"first", b"second", b"late"]
        state.finish()
    assert keys(clerk) == ["celery/chords/group/done", "celery/chords/group0/size"]


def test_a_member_that_is_added_later_is_awaited(app, members):
    added = Context(vars(members.requests[0]), id="added", group_index=None)
    app.backend.add_to_chord(added.group, app.AsyncResult("added"))
    members.done(0, 1, 2)
    assert members.callbacks() == []
    app.backend.mark_as_done("added", 9, added)
    assert members.callbacks() == [[0, 1, 2, 9]]


def test_a_nested_group_stays_a_list(app, members):
    first, second, third = (app.AsyncResult(request.id) for request in members.requests)
    group_id = members.requests[0].group
    nested = app.GroupResult("nested", [third, second, app.AsyncResult("stored")])
    app.backend.apply_chord((group_id, [first, nested]), None)
    app.backend.set_chord_size(group_id, 3)
    app.backend.mark_as_done("stored", 9)
    for number, request in enumerate(members.requests):
        app.backend.mark_as_done(request.id, number, request, store_result=False)
    assert members.callbacks() == [[0, [2, 1, 9]]]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("outcomes", "message"),
    [
        ([KeyError("k"), 1, 2], "Dependency .* raised KeyError"),
        (["x" * (1 << 20), 1, 2], "Dependency .* raised TooLarge"),
        (["x" * 400_000] * 3, "Callback error: TooLarge"),
    ],
    ids=["failure", "large member", "large sum"],
)
def test_a_chord_fails_if_its_callback_cannot_be_sent(app, members, clerk, outcomes, message):
    for request, outcome in zip(members.requests, outcomes, strict=True):
        state = "FAILURE" if isinstance(outcome, Exception) else "SUCCESS"
        app.backend.on_chord_part_return(request, state, outcome)
    with pytest.raises(exceptions.ChordError, match=message):
        members.result.get(0)
    assert stats(app, "callbacks").waiting == 0 and len(keys(clerk, "chords/")) == 1


@pytest.mark.parametrize("request_fields", [{"id": "id"}, {"group": "group"}])
def test_a_task_without_an_id_or_a_group_is_no_member(app, clerk, request_fields):
    app.backend.on_chord_part_return(Context(request_fields), "SUCCESS", 1)
    assert keys(clerk) == []
