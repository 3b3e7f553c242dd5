"""The table covers every public method, and the wrappers come and go without changing the classes otherwise."""

import copy
import inspect
import pickle
import runpy
import sys
from collections import Counter

import pytest
from opentelemetry.instrumentation.utils import suppress_instrumentation

import shardkv
from shardkv import AsyncShardClerk, ShardClerk
from shardkv.client.watches.feeds import Feed
from shardkv.otel import ShardKVInstrumentor
from shardkv_addons.otel import instrumentor as instrumentor_module
from shardkv_addons.otel.methods import rows
from tests.client.both_clerks import both_clerks, done

pytestmark = pytest.mark.versions

PUBLIC_CLASSES = [each for name in shardkv.__all__ if inspect.isclass(each := getattr(shardkv, name))]
WITHOUT_CALLS = {shardkv.Codec, shardkv.Tls, shardkv.TypedJson, shardkv.UndoOutcome}
WITHOUT_CALLS |= {shardkv.ShardAdmin, shardkv.AsyncShardAdmin, shardkv.ShardMap}  # Only clerks are traced.


def public_methods(cls):
    return {name for name in dir(cls) if not name.startswith("_") and inspect.isroutine(getattr(cls, name))}


def functions():
    classes = [*PUBLIC_CLASSES, Feed]
    found = {(cls, name): each for cls in classes for name, each in inspect.getmembers(cls, inspect.isfunction)}
    # Python adds these members to a class once its annotations are read.
    return {(cls, name): each for (cls, name), each in found.items() if not name.startswith("__annotate")}


def test_each_public_method_is_traced_or_listed_as_untraced():
    classes = [cls for cls in PUBLIC_CLASSES if cls not in WITHOUT_CALLS and not issubclass(cls, Exception)]
    public = {(cls, name) for cls in classes for name in public_methods(cls)}
    block_ends = {(shardkv.Transaction, "commit"), (shardkv.AsyncTransaction, "commit")}
    cached_properties = {(shardkv.Job, "payload"), (shardkv.BuriedJob, "payload")}
    listed = Counter((cls, name) for cls, name, _ in rows())
    assert set(listed) == (public - cached_properties) | block_ends, "update shardkv_addons/otel/methods.py"
    assert set(listed.values()) == {1}


def test_uninstrument_restores_every_method_even_after_a_second_instrument(traces):
    traces.stop()
    before = functions()
    traces.start()
    once = functions()
    ShardKVInstrumentor().instrument()
    assert before != once == functions()
    traces.stop()
    assert functions() == before


def test_a_wrapper_looks_like_its_method(traces):
    def looks(function):
        kinds = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
        names = (function.__module__, function.__qualname__, function.__doc__)
        return inspect.signature(function), names, [is_kind(function) for is_kind in kinds]

    traced = functions()
    traces.stop()
    for place, original in functions().items():
        if traced[place] is not original:
            assert traced[place].__wrapped__ is original, "a method is wrapped twice"
            assert looks(traced[place]) == looks(original)


def test_methods_can_still_be_pickled(traces):
    assert pickle.loads(pickle.dumps(ShardClerk.get)) is ShardClerk.get
    assert pickle.loads(pickle.dumps(AsyncShardClerk(["c:1"]).get)).__func__ is AsyncShardClerk.get


def test_the_wrapper_of_another_library_survives_uninstrument(traces):
    owner = next(base for base in ShardClerk.__mro__ if "get" in vars(base))
    original = owner.get.__wrapped__
    try:
        owner.get = theirs = lambda *args: None
        traces.stop()
        assert owner.get is theirs
    finally:
        owner.get = original


@both_clerks
def test_existing_objects_are_traced_only_while_tracing_is_on(run_scenario, traces):
    async def scenario(group, clerk):
        decorated = clerk.transactional(idle_async if isinstance(clerk, AsyncShardClerk) else idle)
        traces.start()
        get, twin = clerk.get, copy.copy(clerk)
        calls = [decorated, lambda: get("k"), lambda: twin.get("k")]
        assert [await done(call()) for call in calls] == [None] * 3
        assert traces.take_names() == ["transaction", "get", "get"]
        with suppress_instrumentation():
            assert [await done(call()) for call in calls] == [None] * 3
        traces.stop()
        assert [await done(call()) for call in calls] == [None] * 3
        assert traces.take_names() == []

    def idle(tx): ...

    async def idle_async(tx): ...

    traces.stop()
    run_scenario(scenario)


def test_the_import_without_opentelemetry_names_the_extra(monkeypatch):
    missing = "opentelemetry.instrumentation.instrumentor"
    monkeypatch.setitem(sys.modules, missing, None)
    with pytest.raises(ModuleNotFoundError, match=r"shardkv\.otel needs .* pip install .*\[otel\]") as raised:
        runpy.run_path(instrumentor_module.__file__)
    assert raised.value.name == missing
