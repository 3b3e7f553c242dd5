"""The bindings of a temporary queue expire unless the queue is used."""

import threading
from dataclasses import replace
from math import inf
from types import SimpleNamespace

import pytest
from kombu import Exchange, Queue

from shardkv import Unavailable
from shardkv_addons.celery import temporary_queues
from shardkv_addons.celery.routes import Routes
from tests.addons.celery.helpers import Receiver
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions

BINDING = "celery/bindings/news/mine/key"


def queue(name="mine", **options):
    return Queue(name, Exchange("news", "topic"), "key", **options)


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(temporary_queues, "boot_time", lambda: clock.now)
    tuning = replace(temporary_queues.TUNING, binding_check_seconds=0.005)
    monkeypatch.setattr(temporary_queues, "TUNING", tuning)
    return clock


@pytest.mark.parametrize(
    ("options", "ttl"),
    [
        ({}, inf),
        ({"durable": False}, inf),
        ({"auto_delete": True}, 5400),
        ({"exclusive": True}, 5400),
        ({"expires": 100}, 150),
        ({"queue_arguments": {"x-expires": 100_000}}, 150),
    ],
)
def test_only_the_bindings_of_temporary_queues_expire(connection, clerk, options, ttl):
    queue(**options)(connection).declare()
    assert clerk.ttl(BINDING) == pytest.approx(ttl, rel=0.05)


@pytest.mark.parametrize("use", ["declare", "get", "publish"])
@pytest.mark.parametrize(("seconds", "is_due"), [(49, False), (51, True)])
def test_a_use_renews_a_binding_after_a_third_of_its_ttl(connection, clerk, clock, use, seconds, is_due):
    bound = queue(expires=100)(connection)
    bound.declare()
    clerk.expire(BINDING, 100)
    clock.now = seconds
    if use == "publish":
        connection.Producer().publish("message", "key", exchange="news")
    else:
        getattr(bound, use)()
    assert (clerk.ttl(BINDING) > 120) == is_due
    clerk.expire(BINDING, 100)
    bound.declare()
    assert clerk.ttl(BINDING) < 120, "a second use writes nothing"


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_a_held_binding_returns_after_an_outage_until_its_connection_closes(
    app, clerk, clock, fail, is_exclusive
):
    with app.connection() as connection:
        if is_exclusive:
            queue(expires=100, exclusive=True)(connection).declare()
        else:
            Receiver(connection, queue(expires=100))
        fail(Routes, "renew", Unavailable("down"))
        clerk.delete(BINDING)
        clock.now = 151
        until(lambda: clerk.get(BINDING))
    until(lambda: "shardkv-celery-bindings" not in [thread.name for thread in threading.enumerate()])


@pytest.mark.parametrize("ending", ["cancel", "unbind", "delete", "deleted elsewhere"])
def test_a_binding_that_was_given_up_does_not_return(connection, clerk, clock, ending):
    bound = queue(expires=100)(connection)
    receiver = Receiver(connection, bound, queue("witness", expires=10))
    if ending == "cancel":
        receiver.consumer.cancel_by_queue("mine")
    elif ending == "unbind":
        bound.queue_unbind()
    elif ending == "delete":
        bound.delete()
    clerk.delete(BINDING)
    witness = BINDING.replace("mine", "witness")
    # The first two times let a round of renewals end that began earlier. The binding expires only after them.
    for seconds in (60, 100, 200, 300) if ending == "deleted elsewhere" else (20, 40, 200, 300):
        clerk.delete(witness)
        clock.now = seconds
        until(lambda: clerk.get(witness))
    assert clerk.get(BINDING) is None


def test_only_the_newest_unbound_queues_are_remembered(connection, monkeypatch):
    monkeypatch.setattr(temporary_queues, "MAX_UNBOUND_QUEUES", 2)
    for name in "abc":
        Queue(name, auto_delete=True)(connection).declare()
    assert list(connection.transport.temporary_queues._unbound) == ["b", "c"]


@pytest.mark.parametrize(("routing_key", "matches"), [("sports.chess", True), ("weather.rain", False)])
def test_a_publication_renews_a_binding_with_a_wildcard(connection, clerk, clock, routing_key, matches):
    sports = Queue("mine", Exchange("news", "topic"), "sports.*", expires=100)(connection)
    sports.declare()
    clerk.delete_prefix("celery/bindings/")
    clock.now = 151
    connection.Producer().publish("message", routing_key, exchange="news")
    assert bool(list(clerk.scan(prefix="celery/bindings/"))) == matches
    assert (sports.get(no_ack=True) is not None) == matches


def declare_elsewhere(app, declared):
    with app.connection() as connection:
        declared(connection).declare()


@pytest.mark.parametrize("use", ["consume", "consume first", "consume by another binding", "get"])
def test_a_queue_that_was_declared_elsewhere_keeps_its_binding_while_it_is_used(
    app, connection, clerk, clock, use
):
    undeclared = queue(no_declare=True)
    if use == "consume first":
        Receiver(connection, undeclared)
    declare_elsewhere(app, queue(expires=100))
    if use == "consume":
        Receiver(connection, undeclared)
    elif use == "consume by another binding":
        Receiver(connection, Queue("mine", Exchange("news", "topic"), "other", expires=100))

    def is_renewed():
        clock.now += 51
        if use == "get":
            undeclared(connection).get()
        return clerk.ttl(BINDING) > 120

    for _ in range(2):
        clerk.expire(BINDING, 100)
        until(is_renewed)
        assert clerk.ttl(BINDING) <= 151


@pytest.mark.parametrize(("no_declare", "scans"), [(False, 0), (True, 1)])
def test_renewals_do_not_read_the_bindings_of_other_queues(
    app, connection, clerk, clock, monkeypatch, no_declare, scans
):
    bindings_of, scanned = Routes._bindings_of, []
    monkeypatch.setattr(Routes, "_bindings_of", lambda *call: scanned.append(call) or bindings_of(*call))
    declare_elsewhere(app, queue(expires=100))
    Receiver(connection, queue(expires=100, no_declare=no_declare))
    for _ in range(3):
        clerk.expire(BINDING, 100)
        until(lambda: setattr(clock, "now", clock.now + 51) or clerk.ttl(BINDING) > 120)
    assert len(scanned) == scans


def test_an_undeclared_consumer_renews_until_it_is_cancelled(app, connection, clerk, clock):
    for name in "mine", "witness":
        declare_elsewhere(app, queue(name, expires=100))
    receiver = Receiver(connection, queue(no_declare=True), queue("witness", no_declare=True))
    receiver.consumer.cancel_by_queue("mine")
    witness = BINDING.replace("mine", "witness")
    for _ in range(3):
        clerk.expire(witness, 100)
        until(lambda: setattr(clock, "now", clock.now + 51) or clerk.ttl(witness) > 120)
        is_renewed = clerk.ttl(BINDING) > 120
        clerk.expire(BINDING, 100)
    assert not is_renewed


@pytest.mark.parametrize(("ttl", "renewed"), [(None, inf), (100, 5400), (100_000, 100_000)])
def test_a_use_never_shortens_a_binding_whose_ttl_is_not_recorded(connection, clerk, ttl, renewed):
    clerk.put(BINDING, '["key", "^key$", "mine"]', ttl=ttl)
    queue(no_declare=True)(connection).get()
    assert clerk.ttl(BINDING) == pytest.approx(renewed, rel=0.05)


def test_a_renewal_in_the_middle_of_a_binding_keeps_its_ttl(connection, clerk, monkeypatch):
    routes = connection.default_channel._routes
    record_ttl = routes._record_ttl

    def renew_and_record(*arguments):
        monkeypatch.setattr(routes, "_record_ttl", record_ttl)
        routes.renew_queue("mine", unrecorded_ttl=5400)
        record_ttl(*arguments)

    monkeypatch.setattr(routes, "_record_ttl", renew_and_record)
    routes.bind("news", ("key", None, "mine"), ttl=150)
    assert 100 < clerk.ttl(BINDING) <= 150
