"""A program that leaves a blocking clerk open exits cleanly, ends its registrations, and releases no lock. Its
`atexit` functions can still use them.
"""

import subprocess
import sys
import time

import pytest

from shardkv.client._sync.driver import STOP_SECONDS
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
def cluster():
    with ThrowawayCluster() as started:
        yield started


@pytest.fixture
def controller(cluster):
    return cluster.controllers[0]


@pytest.mark.parametrize(
    "mode", ["uvloop", "without uvloop", "gevent", "fork", "first use at exit", "finalizer"]
)
def test_a_program_with_an_open_clerk_exits_with_its_own_status(controller, mode):
    if mode == "gevent":
        pytest.importorskip("gevent")
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM, mode, controller]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (7, "1\n", "")


HOLDER = """
import sys
mode, controller = sys.argv[1:]
if mode == "gevent":
    from gevent import monkey
    monkey.patch_all()
import atexit, multiprocessing, os, threading, time

@atexit.register  # This runs after anything that shardkv registers.
def last_call():
    if mode != "dropped clerk" and os.getpid() == parent:
        assert clerk.atomic().require(lock).put("last", "1").commit()
        print("last call", flush=True)
        sys.stdin.read()
        is_exiting.set()

from shardkv import ShardClerk
parent, clerk, is_exiting = os.getpid(), ShardClerk([controller]), threading.Event()
(lock := clerk.lock(f"{mode}/lock", ttl=120)).acquire()
clerk.semaphore(f"{mode}/slot", 2, ttl=120).acquire()
clerk.register(f"{mode}/registration", "here", ttl=120).acquire()
if mode == "daemon thread":
    threading.Thread(target=time.sleep, args=(100,), daemon=True).start()
if mode == "silent":
    def call_during_the_release():
        is_exiting.wait()
        time.sleep(0.2)
        clerk.get("a")
    threading.Thread(target=call_during_the_release, daemon=True).start()
if mode == "children":
    if not os.fork():
        clerk.lock("children/of the child", ttl=120).acquire()
        sys.exit()
    os.wait()
    (worker := multiprocessing.get_context("fork").Process(target=clerk.get, args=("a",))).start()
    worker.join()
if mode == "dropped clerk":
    del clerk, lock
"""


def holder(controller, mode):
    return [sys.executable, "-W", "ignore::DeprecationWarning", "-c", HOLDER, mode, controller]


@pytest.mark.parametrize("mode", ["plain", "gevent", "dropped clerk", "children", "daemon thread"])
def test_an_exit_ends_the_registrations_and_releases_no_lock(cluster, controller, mode):
    if mode == "gevent":
        pytest.importorskip("gevent")
    done = subprocess.run(holder(controller, mode), input="", capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    with cluster.clerk() as clerk:
        left = [key.split(b"/")[1] for key in clerk.scan(prefix=f"{mode}/", keys_only=True)]
    assert left == [b"lock", *([b"of the child"] if mode == "children" else []), b"slot"]


def test_a_silent_cluster_delays_the_exit_only_briefly_and_fails_no_daemon_thread(cluster, controller):
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen(holder(controller, "silent"), text=True, **pipes) as program:
        assert program.stdout.readline() == "last call\n"
        with cluster.pause_leader():
            began = time.monotonic()
            _, errors = program.communicate(timeout=60)
            assert time.monotonic() - began < STOP_SECONDS
    assert (program.returncode, errors) == (0, "")


WRITER = """
import asyncio, sys, threading, time
from shardkv import AsyncShardClerk, ShardClerk
mode, controller, folder = sys.argv[1:]

def hold():
    lock = clerk.lock(f"writer/{mode}", ttl=2)
    lock.acquire()
    (local := open(f"{folder}/local", "w")).write("written")
    if mode == "lost":
        clerk.delete("writer/lost")
        lock.lost.wait()
    return lock

async def hold_async():
    lock = AsyncShardClerk([controller]).lock("writer/async")
    await lock.acquire()
    (local := open(f"{folder}/local", "w")).write("written")
    return lock

if mode == "async":
    lock = asyncio.run(hold_async())
else:
    clerk = ShardClerk([controller])
    lock = hold()
threading.Thread(target=time.sleep, args=(100,), daemon=True).start()
report = open(f"{folder}/global", "w")
report.write("written")
"""


@pytest.mark.parametrize("mode", ["blocking", "lost", "async"])
def test_a_lock_does_not_keep_unclosed_files_from_being_written_at_exit(controller, tmp_path, mode):
    subprocess.run([sys.executable, "-c", WRITER, mode, controller, tmp_path], check=True, timeout=60)
    assert [(tmp_path / name).read_text() for name in ("local", "global")] == ["written", "written"]


FINALIZED = """
import sys, threading
from shardkv import ShardClerk
clerk = ShardClerk([sys.argv[1]])

class Store:
    def __del__(self, get_ident=threading.get_ident, owner=threading.get_ident()):
        print("own thread" if get_ident() == owner else "another thread", flush=True)

def main():
    lock = clerk.lock("finalized")
    lock.acquire()
    store = Store()

main()
"""


def test_the_variables_of_a_locks_holder_are_finalized_on_the_main_thread(controller):
    output = subprocess.check_output([sys.executable, "-c", FINALIZED, controller], text=True, timeout=60)
    assert output == "own thread\n"


RETURNED = """
import contextlib, sys
from shardkv import ShardClerk

def main():
    clerk = ShardClerk([sys.argv[1]])
    clerk.lock("returned/lock", ttl=120).acquire()
    contextlib.ExitStack().enter_context(clerk.lock("returned/block", ttl=120))
    clerk.register("returned/registration", "here", ttl=120).acquire()
    with clerk.lock("returned/ended", ttl=120):
        sys.exit()

main()
"""


def test_an_exit_releases_no_lock_of_a_clerk_that_was_a_local_variable(cluster, controller):
    subprocess.run([sys.executable, "-c", RETURNED, controller], check=True, timeout=60)
    with cluster.clerk() as clerk:
        assert list(clerk.scan(prefix="returned/", keys_only=True)) == [b"returned/block", b"returned/lock"]
