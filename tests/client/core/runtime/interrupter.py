"""Raises an exception at each line of our code that a blocking call runs, as a signal handler could.

With controllers' addresses as arguments, it runs as a program that does so under gevent.
"""

if __name__ == "__main__":
    from gevent import monkey

    monkey.patch_all()

import gc
import sys
import warnings
import weakref
from contextlib import contextmanager

from shardkv.client import ShardClerk
from shardkv.client.core.runtime.waiting import Wakeup
from shardkv.wire.rpc.blocking_stream import BlockingStream
from tests.client.core.runtime import interrupted_calls
from tests.helpers.waiting import until

calls = interrupted_calls.blocking()
EVERY_WAIT, EVERY_LINE, EVERY_STACK = "every wait", "every line", "every stack"
WAITS = Wakeup.block.__code__, BlockingStream._wait.__code__


class TimeLimit(Exception):
    pass


class Interrupter:
    """Each run is interrupted at the first place at which no earlier run was.

    With EVERY_LINE, a place is a line. With EVERY_STACK, it is a line together with the lines that have called
    it, and in waits it always is. EVERY_WAIT has only one place in each wait.
    """

    def __init__(self, places):
        self._places, self._seen, self._is_suspended = places, set(), False

    def run(self, call, make_error):
        """Return the error that was raised, or None if no place is left. Set `caught` and `was_waiting`."""
        self._make_error, self._error, self.caught = make_error, None, None
        # CPython may collect garbage just before it calls the tracer. If a finalizer is interrupted then, it
        # drops its own reference to the tracer, and still calls it. Without this variable, that is a segfault.
        previous, tracer = sys.gettrace(), self._on_call
        sys.settrace(tracer)
        try:
            # A tracer can raise just as an `except` clause ends, which leaves its exception as the one that is
            # being handled. A generator has that state of its own, so later tests do not inherit it.
            list(call() for _ in range(1))  # noqa: C400
        except BaseException as caught:
            if self._error is None:
                raise
            self.caught = caught
        finally:
            sys.settrace(previous)
        error, self._error = self._error, None
        return error

    @contextmanager
    def suspended(self):
        self._is_suspended = True
        yield
        self._is_suspended = False

    def _on_call(self, frame, event, argument):
        code = frame.f_code
        if self._is_suspended or not frame.f_globals.get("__name__", "").startswith(
            ("shardkv.", "shardkv_ops.", "shardkv_addons.")
        ):
            return None
        if self._places is EVERY_WAIT and code not in WAITS:
            return None
        callers, caller = [], frame.f_back if self._places is EVERY_STACK or code in WAITS else None
        while caller is not None and caller.f_code is not Interrupter.run.__code__:
            callers.append((caller.f_code.co_name, caller.f_lineno))
            caller = caller.f_back
        path = hash((code, *callers))

        def on_line(frame, event, argument):
            if (
                event == "line"
                and (place := (path, self._places is EVERY_WAIT or frame.f_lineno)) not in self._seen
            ):
                self._seen.add(place)
                self._error, self.was_waiting = self._make_error(), code in WAITS
                raise self._error  # This also ends the tracing.
            return on_line

        return on_line


def holds_nothing(clerk):
    """Whether the clerk renews no lease, claim or snapshot, and has no turn."""
    core = clerk._core
    # A timer's arguments include the weak reference to the pins. uvloop shows them only to the collector.
    timers = list(core.snapshots._kept_alive.values())
    arguments = [each for held in gc.get_referents(*timers) if type(held) is tuple for each in held]
    is_pinned = any(isinstance(each, weakref.ref) and each() for each in arguments)
    has_jobs = any(holder._claims for holder in list(core.renewals._holders) if holder is not core.keep_alive)
    return not (core.keep_alive._leases or core.wait_queue.active or is_pinned or has_jobs)


def interrupt_everywhere(clerk, other, name, make_error, places):
    """Interrupt one of the calls at each place, check the promises, and return the number of places."""
    interrupter, runs, waits = Interrupter(places), 0, 0
    clerk.atomic().put(calls.LOW, "0").put(calls.HIGH, "0").commit()
    while True:
        clerk._core.wait_queue.hot.clear()
        uses = calls.Calls(clerk, other, interrupter.suspended)
        error = interrupter.run(getattr(uses, name), make_error)
        # A program may keep the exception and its own variables, and these keep much else alive.
        assert clerk.transact(calls.take_counters, name) in calls.AT_MOST_ONCE, name
        if error is None:
            assert waits or name == "limits", f"{name} has never waited"
            return runs
        runs, waits = runs + 1, waits + interrupter.was_waiting
        if interrupter.was_waiting:
            assert interrupter.caught is error, f"{name} has hidden an exception that interrupted a wait"
        else:
            del uses, error
            interrupter.caught = None
            if not holds_nothing(clerk):
                gc.collect()
        until(
            lambda: holds_nothing(clerk),
            seconds=15,
            poll_seconds=0.0005,
            describe=lambda: f"{name} has left a lock, turn or snapshot",
        )


@contextmanager
def unused_objects_allowed():
    """An interruption leaves locks that were never held, and builders that were never committed."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(never held|never committed)")
        yield


if __name__ == "__main__":
    import gevent

    gc.freeze()
    with ShardClerk(sys.argv[1:]) as clerk, ShardClerk(sys.argv[1:]) as other, unused_objects_allowed():
        for name in calls.NAMES:
            places = EVERY_LINE if name in ("incr", "transaction", "lock") else EVERY_WAIT
            print(name, interrupt_everywhere(clerk, other, name, gevent.Timeout, places), flush=True)
