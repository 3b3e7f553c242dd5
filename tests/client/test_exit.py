"""A program that leaves a blocking clerk open exits cleanly, and its `atexit` functions can still use the
clerk.
"""

import subprocess
import sys

import pytest

from shardkv.testing import ThrowawayCluster

pytestmark = [pytest.mark.processes, pytest.mark.versions]

PROGRAM = """
import sys
mode, controller = sys.argv[1:]
if mode == "gevent":
    from gevent import monkey
    monkey.patch_all()
if mode == "without uvloop":
    sys.modules["uvloop"] = None
import atexit, ctypes, os, threading, time  # Once loaded, `threading` shuts down before the `atexit` handlers.

def last_call():
    global clerk
    clerk = clerk or connect()
    print(clerk.incr(mode))
    from shardkv.client._sync.driver import background_loop
    loop = background_loop()
    loop.call_soon_threadsafe(loop.call_later, 0.4, int)  # This timer is due after the interpreter has ended.
    time.sleep(0.1)  # A thread that is awake during finalization ends there, which would hide the crash.

def connect():
    from shardkv import ShardClerk
    return ShardClerk([controller])

atexit.register(last_call)  # This runs after anything that shardkv registers.
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.usleep, ctypes.c_void_p(600_000), None)  # A C library that is slow to unload.
clerk = None if mode == "first use at exit" else connect()
if mode == "finalizer":
    class Cache:
        def __del__(self):
            from shardkv import ClerkClosed
            try:
                clerk.put("late", "1")
            except ClerkClosed:
                clerk.close()
    atexit.register(id, Cache())  # CPython releases this object after the clerks' thread has stopped.
if mode == "fork":
    if not os.fork():
        atexit.unregister(last_call)
        connect().put("child", "1")
        sys.exit(3)
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 3
sys.exit(7)
"""


@pytest.fixture(scope="module")
def controller():
    with ThrowawayCluster() as cluster:
        yield cluster.controllers[0]


@pytest.mark.parametrize(
    "mode", ["uvloop", "without uvloop", "gevent", "fork", "first use at exit", "finalizer"]
)
def test_a_program_with_an_open_clerk_exits_with_its_own_status(controller, mode):
    if mode == "gevent":
        pytest.importorskip("gevent")
    if mode == "first use at exit" and sys.version_info >= (3, 12):
        pytest.skip("not applicable: Python 3.12 and later may refuse to start a thread at exit")
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM, mode, controller]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (7, "1\n", "")
