"""A forked child is not affected by the clerks of its parent. These tests need no server."""

from __future__ import annotations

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
    # From 3.12 on, Python warns of a fork in a process with threads.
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
