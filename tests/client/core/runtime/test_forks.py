"""A forked child is not affected by the clerks of its parent. These tests need no server."""

import subprocess
import sys
import textwrap

import pytest

from tests.check.sources import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.versions]

COMMON = """
import os, signal, sys, threading, types
from shardkv import ShardClerk, Unavailable
from shardkv.client._sync import driver as background

def ends_well():
    # The child has ten seconds.
    return os.waitstatus_to_exitcode(os.wait()[1]) == 0
"""

SCENARIOS = {
    "another thread holds a lock of the TLS library when the fork begins": """
        import ssl, time
        from shardkv import Tls
        from shardkv.wire.util import fork_guard
        library_lock, is_held, has_forked = threading.Lock(), threading.Event(), threading.Event()
        def load(tls):
            with library_lock:
                is_held.set()
                while not (fork_guard._forks or has_forked.is_set()):
                    time.sleep(0.001)
            return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        def make_clerk():
            ShardClerk(["127.0.0.1:1"], tls=Tls("cert", "key", "ca")).close()
        Tls.client = load
        thread = threading.Thread(target=make_clerk)
        thread.start()
        is_held.wait()
        child = os.fork()
        has_forked.set()
        if child == 0:
            signal.alarm(10)
            make_clerk()
            os._exit(0)
        assert ends_well() and not fork_guard._forks
        thread.join()
    """,
    "a signal handler forks within a guarded section under gevent": """
        from gevent import monkey
        monkey.patch_all()
        from shardkv.wire.util import fork_guard
        fork_guard.MAX_SECONDS = 600.0
        def fork(*_):
            if os.fork() == 0:
                with fork_guard.no_fork():
                    os._exit(0)
        signal.signal(signal.SIGUSR1, fork)
        signal.alarm(10)
        with fork_guard.no_fork(600.0):
            signal.raise_signal(signal.SIGUSR1)
        assert ends_well()
    """,
    "another thread makes the first clerk at the moment of the fork": """
        begun, make = threading.Event(), background.new_event_loop
        def slowly():
            begun.set()
            threading.Event().wait(1)
            return make()
        background.new_event_loop = slowly
        thread = threading.Thread(target=ShardClerk, args=(["127.0.0.1:1"],))
        thread.start()
        begun.wait()
        if os.fork() == 0:
            signal.alarm(10)
            background.new_event_loop = make
            ShardClerk(["127.0.0.1:1"]).close()
            os._exit(0)
        assert ends_well()
        thread.join()
    """,
    "a transaction of the parent is open": """
        tx = ShardClerk(["127.0.0.1:1"]).transaction()
        try:
            with tx:
                if os.fork() == 0:
                    signal.alarm(10)
                    try:
                        with ShardClerk(["127.0.0.1:1"]).transaction() as own:
                            own["key"] = "value"
                            raise LookupError
                    except LookupError:
                        os._exit(0)
                assert ends_well()
                raise LookupError
        except LookupError:
            pass
    """,
    "the child leaves the block that its parent's clerk opened": """
        with ShardClerk(["127.0.0.1:1"]) as clerk:
            if os.fork() == 0:
                signal.alarm(10)
                # If the timeout passed before the child's new thread ran, the call would not use that thread's
                # core, and would raise DeadlineExceeded. With this clock, it starts when the core has the call.
                background.time = types.SimpleNamespace(monotonic=lambda: 0.0)
                try:
                    clerk.get("key", timeout=0.01)
                except Unavailable:
                    sys.exit(0)
            assert ends_well()
            assert clerk.close() is None
    """,
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_forked_child_keeps_running(scenario: str) -> None:
    code = COMMON + textwrap.dedent(SCENARIOS[scenario])
    # Python warns of a fork in a process with threads.
    quietly = [
        "-W",
        "ignore:This process:DeprecationWarning",
    ]
    done = subprocess.run(
        [sys.executable, *quietly, "-c", code],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0 and not done.stderr, done.stderr
