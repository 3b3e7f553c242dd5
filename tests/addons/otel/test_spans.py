"""What a span records, what its parent is, and which code sees it as the current span."""

import asyncio
import gc
import re
import signal
import sys
import threading
import weakref
from contextlib import ExitStack
from functools import partial
from io import StringIO
from itertools import count
from unittest.mock import patch

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider, export
from opentelemetry.trace import INVALID_SPAN, SpanKind, StatusCode, get_current_span

from shardkv import (
    JSON,
    AsyncShardClerk,
    BatchError,
    DecodeError,
    LockLost,
    LockTimeout,
    NotANumber,
    ShardClerk,
    ShardKVError,
)
from shardkv.client._sync import driver
from shardkv.otel import ShardKVInstrumentor
from shardkv_addons.otel.calls import Call
from shardkv_addons.otel.wrappers import _iterate_async
from tests.check.sources import ROOT
from tests.client.both_clerks import both_clerks, done, run_with_async_clerk
from tests.client.one_group import DONE, LOST, OneGroup
from tests.helpers.clerk_methods import result_of
from tests.helpers.runners import on_a_real_loop, run_with
from tests.helpers.waiting import until
from tests.server.four_shards import against_one_group
from tests.sim.world import in_world

pytestmark = pytest.mark.versions

ATTEMPTS = "shardkv.transaction.attempts"


@pytest.fixture
def group():
    return OneGroup()


@pytest.fixture
def clerk(group, traces):
    with patch.object(driver, "TcpDialer", lambda **_: group), ShardClerk(["c:1"]) as clerk:
        yield clerk


def errors_of(spans):
    assert all(
        (span.status.status_code is StatusCode.ERROR) == ("error.type" in span.attributes) for span in spans
    )
    return [span.attributes.get("error.type") for span in spans]


@both_clerks
def test_a_call_has_one_client_span_under_the_current_one(run_scenario, traces):
    async def scenario(group, clerk):
        with traces.request() as request:
            assert await done(clerk.namespace("secret/").put_if_absent("secret", b"secret"))
            assert get_current_span() is request
        span, _ = traces.take()
        assert (span.name, span.kind, span.parent) == ("put_if_absent", SpanKind.CLIENT, request.context)
        assert span.attributes == {
            "db.system.name": "shardkv",
            "db.operation.name": "put_if_absent",
            "server.address": "c",
            "server.port": 1,
        }

    run_scenario(scenario)


@both_clerks
def test_an_error_is_recorded_without_its_message(run_scenario, traces):
    async def scenario(group, clerk):
        assert await done(clerk.get("secret")) is None
        assert not await done(clerk.cas("secret", "a", "b"))
        await done(clerk.put("secret", "secret"))
        with pytest.raises(NotANumber, match="secret"):
            await done(clerk.incr("secret"))
        with pytest.raises(DecodeError, match="secret"):
            await result_of(clerk.namespace("s", codec=JSON).scan())
        with pytest.raises(ValueError, match="limit"):
            clerk.scan(limit=-1)
        spans = traces.take()
        assert errors_of(spans) == [None, None, None, "NotANumber", "DecodeError", "ValueError"]
        assert not [span for span in spans if "secret" in span.to_json() or span.events]

    run_scenario(scenario)


@against_one_group
async def add_a_job_without_await(group, clerk):
    async with clerk.transaction() as tx:
        clerk.queue("q").put("job", within=tx).close()
    assert await clerk.count(prefix="q/") == 1


def test_a_traced_call_with_within_adds_its_write_although_it_is_not_awaited(traces):
    add_a_job_without_await()


@against_one_group
async def cancel_a_put_before_it_starts(group, clerk):
    putting = asyncio.create_task(clerk.queue("q").put("job"))
    putting.cancel()
    await asyncio.wait([putting])


def test_a_traced_put_that_is_cancelled_before_it_starts_causes_no_warning(traces, recwarn):
    cancel_a_put_before_it_starts()
    gc.collect()
    assert not [str(each.message) for each in recwarn if "never awaited" in str(each.message)]


def test_a_batch_has_its_size_from_two_writes_on(clerk, traces):
    for size in (1, 2):
        with clerk.namespace("n/").batch() as batch:
            for number in range(size):
                batch.put(str(number), b"")
    sizes = [(span.name, span.attributes.get("db.operation.batch.size")) for span in traces.take()]
    assert sizes == [("batch", None), ("batch", 2)]


def test_a_failed_write_makes_its_batch_an_error(clerk, traces):
    with pytest.raises(BatchError), clerk.batch() as batch:
        batch.put("k", "text")
        batch.incr("k")
    assert errors_of(traces.take()) == ["BatchError"]


def test_the_message_of_an_error_reaches_only_a_span_of_the_application_that_it_leaves(clerk, traces):
    clerk.put("secret", "text")
    with traces.request(), pytest.raises(NotANumber):
        clerk.incr("secret")
    assert not [span for span in traces.take() if "secret" in span.to_json()]
    with pytest.raises(NotANumber), traces.request():
        clerk.incr("secret")
    assert [span.name for span in traces.take() if "secret" in span.to_json()] == ["request"]


@pytest.mark.parametrize("module", ["shardkv_addons.celery.channel", "shardkv_application"])
def test_the_calls_of_other_parts_of_shardkv_have_no_span(module, clerk, traces):
    exec("clerk.get('k')", {"__name__": module, "clerk": clerk})
    assert traces.take_names() == (["get"] if module == "shardkv_application" else [])


# ---- Transactions and callbacks


def test_a_transaction_counts_its_attempts_and_is_the_parent_of_its_functions_calls(clerk, traces):
    def increment(tx):
        if "k" not in tx:
            clerk.put("n/k", "1")  # The first attempt conflicts with this write.
        tx["k"] = b"2"

    clerk.namespace("n/").transact(increment)
    *inner, transaction = traces.take()
    assert (transaction.name, transaction.attributes[ATTEMPTS]) == ("transaction", 2)
    assert [span.name for span in inner] == ["transaction.get", "put", "transaction.get"]
    assert all(span.parent == transaction.context for span in inner)
    assert errors_of([transaction]) == [None]


def test_the_block_of_a_transaction_has_a_span_for_its_commit(clerk, traces):
    with traces.request() as request, clerk.transaction() as tx:
        tx["k"] = tx.get("k", b"1")
        assert get_current_span() is request
    _, commit, _ = spans = traces.take()
    assert [span.name for span in spans] == ["transaction.get", "transaction.commit", "request"]
    assert (commit.parent, commit.attributes[ATTEMPTS]) == (request.context, 1)


@run_with(run_with_async_clerk)
async def test_a_task_that_a_function_starts_stays_in_the_trace_after_the_call(group, clerk, *, traces):
    call_has_ended, tasks = asyncio.Event(), []

    async def get_later():
        await call_has_ended.wait()
        await clerk.get("k")

    def start_task(*_):
        tasks.append(asyncio.create_task(get_later()))

    async def function(tx):
        start_task()
        tx.put("k", "1")

    await clerk.transact(function)
    await clerk.delete_prefix("k", on_progress=start_task)
    call_has_ended.set()
    await asyncio.gather(*tasks)
    expected = ["delete_prefix", "delete_prefix > get", "transaction", "transaction > get"]
    assert sorted(traces.take_tree()) == expected


def test_a_call_in_an_argument_or_on_another_thread_has_its_own_span(clerk, traces):
    def keys():
        thread = threading.Thread(target=clerk.ttl, args=["k"])
        thread.start()
        thread.join()
        yield clerk.get("k", b"other")

    clerk.multi_get(keys())
    assert traces.take_tree() == ["ttl", "multi_get > get", "multi_get"]


def test_a_call_keeps_no_argument_alive(clerk, traces):
    def function(*_): ...

    reference = weakref.ref(function)
    gc.disable()
    try:
        clerk.transact(function)
        clerk.count(on_progress=function)
        del function
        assert reference() is None
    finally:
        gc.enable()


# ---- Locks


def test_a_lock_has_spans_for_the_wait_and_the_release(clerk, traces):
    with traces.request() as request, clerk.lock("l"):
        assert traces.take_names() == ["lock.acquire"]
        assert get_current_span() is request
    assert traces.take_tree() == ["request > lock.release", "request"]


@both_clerks
def test_a_lock_that_is_taken_is_an_error_only_if_acquire_raises(run_scenario, traces):
    async def scenario(group, clerk):
        async def acquire(**options):  # A second `acquire` in the holder's own function would be a deadlock.
            return await done(clerk.lock("l", wait=0).acquire(**options))

        lock = clerk.lock("l")
        await done(lock.acquire())
        assert not await acquire(blocking=False)
        with pytest.raises(LockTimeout):
            await acquire()
        await done(clerk.delete("l"))
        with pytest.raises(LockLost):
            await done(lock.release())
        assert errors_of(traces.take()) == [None, None, "LockTimeout", None, "LockLost"]

    run_scenario(scenario)


def test_a_lock_still_recognizes_its_holder(clerk, traces):
    with clerk.lock("l"), pytest.raises(LockTimeout, match="already holds"):
        clerk.lock("l", wait=0).acquire()
    with ExitStack() as stack:
        stack.enter_context(clerk.lock("l"))
        with pytest.raises(LockTimeout, match="already holds"):
            stack.enter_context(clerk.lock("l", wait=0))


# ---- Scans and background work


@both_clerks
@pytest.mark.parametrize("is_closed_early", [False, True])
def test_a_scan_has_one_span_that_is_never_current_for_its_caller(run_scenario, is_closed_early, traces):
    async def scenario(group, clerk):
        is_async = isinstance(clerk, AsyncShardClerk)
        await done(clerk.atomic().put("a", "1").put("b", "2").commit())
        traces.take()
        with traces.request():
            pairs = clerk.scan()
        assert await done(anext(pairs) if is_async else next(pairs)) == (b"a", b"1")
        assert get_current_span() is INVALID_SPAN
        if is_closed_early:
            await done(pairs.aclose() if is_async else pairs.close())
        assert await result_of(pairs) == ([] if is_closed_early else [(b"b", b"2")])
        request, scan = spans = traces.take()
        assert (scan.name, scan.parent, errors_of(spans)) == ("scan", request.context, [None, None])

    run_scenario(scenario)


def test_an_async_snapshot_has_a_span_for_its_opening(traces):
    results = []
    ShardKVInstrumentor()._tracing.response_hook = lambda span, instance, result: results.append(result)

    @in_world(groups=(1,), replicas=1, controllers=1, shards=1)
    async def scenario(world):
        async with world.clerk().snapshot() as snapshot:
            assert [span.name for span in traces.take()] == ["snapshot"]
            assert results == [snapshot]

    scenario()


@on_a_real_loop
async def test_closing_a_traced_async_generator_closes_the_clerks_own(traces):
    events = []

    async def items():
        try:
            yield 1
        finally:
            events.append("closed")

    inner = items()  # This reference keeps the garbage collector from closing it.
    traced = _iterate_async(Call(ShardKVInstrumentor()._tracing, "scan", None, (), {}), inner)
    await anext(traced)
    await traced.aclose()
    assert events == ["closed"]


@run_with(run_with_async_clerk)
async def test_background_work_has_no_span_and_keeps_none(group, clerk, *, traces):
    async def call(address, method, *arguments):
        seen.append((method, get_current_span()))
        return await OneGroup.call(group, address, method, *arguments)

    seen, group.call = [], call
    lock = clerk.lock("l", ttl=3)
    with traces.request():
        await lock.acquire()
        watch = clerk.watch("w")
        await watch.next()
    traces.take()
    seen.clear()
    await asyncio.sleep(100)
    assert {method for method, _ in seen} >= {"kv.write", "kv.watch", "ctl.changes"}
    assert {span for _, span in seen} == {INVALID_SPAN}
    assert traces.take_names() == []
    watch.close()
    await lock.release()


@run_with(run_with_async_clerk)
async def test_a_watch_that_starts_again_in_next_inherits_no_span(group, clerk, *, traces):
    async def poll(payload):
        seen.append(get_current_span())
        return await serve(payload)

    seen, serve = [], group.watches.poll
    group.watches.poll = poll
    group.fate = lambda frame: LOST
    with clerk.watch("w") as watch:
        with pytest.raises(ShardKVError):
            await watch.next()
        group.fate = lambda frame: DONE
        with traces.request():
            await watch.next()
    assert set(seen) == {INVALID_SPAN}


@pytest.mark.costly
def test_the_background_thread_keeps_no_span(clerk, group, traces):
    def fate(frame):
        seen.append(get_current_span())
        return DONE

    seen = []
    with traces.request(), clerk.lock("l", ttl=2):
        group.fate = fate
        until(lambda: seen)  # The clerk renews the lease.
        assert seen[0] is INVALID_SPAN
    assert traces.take_names() == ["lock.acquire", "lock.release", "request"]


# ---- Interruptions


@run_with(run_with_async_clerk)
async def test_a_cancelled_call_ends_its_span(group, clerk, *, traces):
    group.gate.clear()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await clerk.get("k")
    assert get_current_span() is INVALID_SPAN
    assert errors_of(traces.take()) == ["CancelledError"]


@run_with(run_with_async_clerk)
async def test_an_abandoned_coroutine_does_not_disturb_the_task_that_closes_it(group, clerk, *, traces, caplog):
    async def begin():
        call.send(None)

    call = clerk.get("k")
    await asyncio.create_task(begin())
    with traces.request() as request:
        call.close()
        assert get_current_span() is request
    assert (traces.take_names(), caplog.records) == (["get", "request"], [])


def test_an_interrupted_call_ends_its_span_and_the_handlers_call_has_its_own(clerk, group, traces):
    def on_signal(*_):
        clerk._loop.call_soon_threadsafe(group.gate.set)
        clerk.exists("k")
        raise KeyboardInterrupt

    def interrupt(frame):
        group.fate = lambda frame: DONE
        group.gate.clear()
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        return DONE

    signal.signal(signal.SIGTERM, on_signal)
    group.fate = interrupt
    with pytest.raises(KeyboardInterrupt):
        clerk.get("k")
    assert get_current_span() is INVALID_SPAN
    assert errors_of(traces.take()) == [None, "KeyboardInterrupt"]


def test_an_interruption_of_any_function_reaches_the_caller_and_keeps_its_context(clerk, traces):
    """Python runs signal handlers when a function begins."""

    def interrupt(frame, event, argument):
        # Python ignores an exception in a generator that it closes.
        if event == "call" and frame.f_code.co_name != "<genexpr>" and next(calls) == attempt:
            raise TimeoutError

    traces.provider = TracerProvider(shutdown_on_exit=False)  # A span processor would swallow the exception.
    traces.start()
    with traces.request() as request, clerk.transaction() as tx:
        tx["a"] = "1"
        for attempt in count():
            calls = count()
            sys.setprofile(interrupt)
            try:
                tx.get("a")
                break
            except TimeoutError:
                pass
            finally:
                sys.setprofile(None)
            assert (tx.get("a"), get_current_span()) == (b"1", request), attempt
    assert 5 < attempt == next(calls)


@pytest.mark.parametrize("is_in_hook", [False, True])
@pytest.mark.parametrize("form", ["with", "acquire", "ExitStack"])
def test_an_interruption_just_after_the_wait_releases_only_the_new_slot(form, is_in_hook, clerk, traces):
    def interrupt(span, *_):
        if span.name == "lock.acquire":
            raise KeyboardInterrupt

    def acquire():
        if form == "with":
            with semaphore:
                pytest.fail("the block has run")
        elif form == "acquire":
            semaphore.acquire()
        else:
            ExitStack().enter_context(semaphore)

    semaphore = clerk.semaphore("s", 2, wait=0)
    with semaphore as first:
        if is_in_hook:
            traces.start(response_hook=interrupt)
        else:
            processor = SpanProcessor()
            processor.on_end = interrupt
            traces.provider.add_span_processor(processor)
        with pytest.raises(KeyboardInterrupt):
            acquire()
        traces.stop()
        with clerk.semaphore("s", 2, wait=0):
            assert first.held
    assert not semaphore.held


# ---- Hooks


def test_hooks_see_the_call_and_its_result(clerk, traces):
    seen = []
    traces.start(
        request_hook=lambda span, *details: seen.append(details),
        response_hook=lambda span, *details: seen.append(details),
    )
    clerk.incr("k", by=2)
    with clerk.lock("l") as lock:
        clerk.transact(lambda tx: 7)
    assert seen == [
        *[(clerk, ("k",), {"by": 2}), (clerk, 2)],
        *[(lock, (b"l",), {}), (lock, True)],
        *[(clerk, (), {}), (clerk, 7)],
        *[(lock, (b"l",), {}), (lock, None)],
    ]


@both_clerks
def test_a_hook_that_raises_is_logged_and_does_not_fail_the_call(run_scenario, traces, caplog):
    async def scenario(group, clerk):
        assert await done(clerk.incr("k", by=2)) == 2

    def clear_and_raise(span, instance, args, kwargs):
        kwargs.clear()
        raise ValueError

    traces.start(request_hook=clear_and_raise, response_hook=lambda *_: 1 / 0)
    run_scenario(scenario)
    assert errors_of(traces.take()) == [None]
    assert [record.exc_info[0] for record in caplog.records] == [ValueError, ZeroDivisionError]


def test_an_interruption_of_a_hook_reaches_the_caller(clerk, traces):
    traces.start(request_hook=lambda *_: signal.default_int_handler(signal.SIGINT, None))
    with pytest.raises(KeyboardInterrupt):
        clerk.get("k")
    assert errors_of(traces.take()) == ["KeyboardInterrupt"]


def test_the_call_of_a_hook_has_a_span_but_no_hooks(clerk, traces):
    traces.start(request_hook=lambda *_: clerk.ttl("k"))
    clerk.get("k")
    clerk.get("k")
    assert traces.take_tree() == ["get > ttl", "get"] * 2


def test_no_hook_runs_without_an_sdk(clerk, traces):
    seen = []
    traces.stop()
    ShardKVInstrumentor().instrument(
        tracer_provider=trace.NoOpTracerProvider(), request_hook=lambda *_: seen.append(1)
    )
    assert (clerk.incr("k"), seen) == (1, [])


async def async_hook(*_):
    pytest.fail("the hook has run")


class AsyncHook:
    async def __call__(self, *_):
        pytest.fail("the hook has run")


@pytest.mark.parametrize("option", ["request_hook", "response_hook"])
@pytest.mark.parametrize(
    "hook", [async_hook, partial(async_hook, 1), AsyncHook(), partial(AsyncHook()), lambda *_: async_hook()]
)
def test_an_async_hook_is_reported_once(hook, option, clerk, traces, caplog, recwarn):
    traces.start(**{option: hook})
    assert [clerk.incr("k"), clerk.incr("k")] == [1, 2]
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert f"{option} is async, so it never runs" in record.getMessage()
    assert not [warning for warning in recwarn if "async_hook" in str(warning) or "AsyncHook" in str(warning)]
    assert errors_of(traces.take()) == [None, None]


def test_async_functions_are_reported_before_any_call(traces, caplog):
    traces.start(request_hook=async_hook, response_hook=partial(async_hook))
    assert [record.args for record in caplog.records] == [("request_hook",), ("response_hook",)]


def test_a_plain_hook_may_return_a_task(traces, caplog):
    async def scenario(group, clerk):
        tasks = []

        def start_task(*_):
            tasks.append(asyncio.create_task(asyncio.sleep(0, "done")))
            return tasks[-1]

        traces.start(request_hook=start_task)
        await clerk.get("k")
        assert await asyncio.gather(*tasks) == ["done"]

    run_with_async_clerk(scenario)
    assert not caplog.records


# ---- The cluster's name, and the manual


@pytest.mark.parametrize(
    ("controllers", "address", "port"),
    [
        (["10.0.0.1:7400"], "10.0.0.1", 7400),
        ("kv.example.com:7500", "kv.example.com", 7500),
        (["[2001:db8::1]:7400"], "2001:db8::1", 7400),
        (["a:2", "b:1"], "a:2,b:1", None),
        ("b:1, a:2", "a:2,b:1", None),
        (["[::2]:7400", "[::1]:7400"], "[::1]:7400,[::2]:7400", None),
    ],
)
def test_a_span_names_the_addresses_of_its_own_clerk(controllers, address, port, clerk, group, traces):
    other = AsyncShardClerk(controllers, dialer=group)
    clerk.get("k")
    with pytest.raises(ValueError, match="limit"):
        other.scan(limit=-1)  # This has a span, but sends nothing.
    servers = [
        (span.attributes["server.address"], span.attributes.get("server.port")) for span in traces.take()
    ]
    assert servers == [("c", 1), (address, port)]


def test_the_example_of_the_manual_prints_its_span(clerk, traces, monkeypatch):
    page = (ROOT / "docs/addons/tracing.md").read_text(encoding="utf-8")
    example, sample = re.search(
        r"## Turn tracing on.*?```python\n(.*?)```\s*```text\n(.*?)```", page, re.DOTALL
    ).groups()
    printed = StringIO()  # The exporter's default is the `sys.stdout` of the time of its import.
    monkeypatch.setattr(export, "ConsoleSpanExporter", partial(export.ConsoleSpanExporter, out=printed))
    traces.stop()
    exec(example, {})
    assert re.fullmatch(".*".join(map(re.escape, sample.split("    …\n"))), printed.getvalue(), re.DOTALL)
