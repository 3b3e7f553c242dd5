"""Counts what the product holds and executes in a simulation. No count depends on the machine's speed."""

import asyncio
import gc
import sys
from array import array
from collections import Counter, deque
from contextlib import contextmanager
from inspect import CO_COROUTINE
from types import FunctionType, ModuleType, TracebackType

from shardkv.storage.memory import MemoryEngine, pack_pairs

CONTAINERS = (dict, list, set, frozenset, deque, tuple, array, bytearray)


def is_product(module):
    return str(module).startswith(("shardkv.", "shardkv_ops.", "shardkv_addons."))


def count_items(roots, opaque):
    """Count the items of all containers that can be reached from `roots` or from a task.

    They are named after the field or the coroutine that holds them, such as `Router._leaders`. For a field
    in `opaque`, the count is the length of its longest instance.
    """
    tasks = asyncio.all_tasks()
    counts = Counter(f"tasks of {task.get_coro().__qualname__}" for task in tasks)
    timers = [timer for timer in asyncio.get_running_loop()._timers if not timer.cancelled()]
    counts["timers"] = len(timers)
    coroutines = sorted((task.get_coro() for task in tasks), key=lambda each: each.__qualname__)
    pending = [(each, "") for each in (*coroutines, *roots)]
    seen = {}  # It keeps the objects alive, so that their ids stay unique.
    while pending:
        thing, name = pending.pop()
        if id(thing) in seen or _is_outside(thing):
            continue
        seen[id(thing)] = thing
        if isinstance(thing, MemoryEngine):
            counts.update(_table_of(key) for key, _ in thing.scan(b"", b"\xff"))
            continue
        if name in opaque:
            counts[name] = max(counts[name], len(thing))
            continue
        if name and isinstance(thing, CONTAINERS):
            counts[name] += len(thing)
        pending += _referents(thing, name)
    return counts


def _table_of(key):
    prefix = key[:4] if key.startswith(b"m") else key[:1]
    return f"rows of {prefix.decode()}"


def _is_outside(thing):
    """Whether the object belongs to the simulator or to the interpreter."""
    if asyncio.iscoroutine(thing):
        frame = getattr(thing, "cr_frame", None)
        return frame is None or not is_product(frame.f_globals["__name__"])
    if isinstance(thing, TracebackType):  # A cancelled task keeps the variables of its last run.
        return True
    if isinstance(thing, MemoryEngine):
        return False
    module = str(type(thing).__module__)
    return module.startswith(("tests", "logging", "unittest")) or isinstance(thing, type | ModuleType)


def _referents(thing, name):
    """The objects to which this one refers, each with the name under which it counts."""
    cls = type(thing)
    if isinstance(thing, FunctionType):  # Its globals would lead to the whole interpreter.
        return [(cell, name) for cell in thing.__closure__ or () if is_product(thing.__module__)]
    if is_product(cls.__module__) and not isinstance(thing, CONTAINERS):
        slots = [slot for base in cls.__mro__ for slot in vars(base).get("__slots__", ())]
        fields = [*getattr(thing, "__dict__", ()), *slots]
        return [(getattr(thing, field, None), f"{cls.__name__}.{field}") for field in fields]
    if asyncio.iscoroutine(thing):
        name = thing.__qualname__
    return [(each, name) for each in gc.get_referents(thing)]


@contextmanager
def counting_lines(prefix=""):
    """Yield a counter of the product's executed lines, which is complete after the block.

    For each function, it has the most repetitions of one line in one call, which is the length of its longest
    loop. A coroutine's count restarts whenever it has waited. The key `lines` has the total. All keys
    begin with `prefix`.
    """
    counts = Counter()
    calls = []

    def on_call(frame, event, argument):
        if not is_product(frame.f_globals.get("__name__")):
            return None
        if frame.f_code is pack_pairs.__code__:
            return None  # Unlike RocksDB, the simulator's engine writes all rows at each flush.
        if frame.f_trace is not None and not frame.f_code.co_flags & CO_COROUTINE:
            return frame.f_trace  # A generator continues.
        lines = []
        calls.append((frame.f_code, lines))

        def on_line(frame, event, argument):
            if event == "line":
                lines.append(frame.f_lineno)
            return on_line

        return on_line

    previous = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield counts
    finally:
        sys.settrace(previous)
    for code, lines in calls:
        counts[f"{prefix}lines"] += len(lines)
        if len(set(lines)) < len(lines):
            name = f"{prefix}loop in " + code.co_qualname.partition(".<locals>")[0]
            counts[name] = max(counts[name], *Counter(lines).values())
