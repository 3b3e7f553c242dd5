"""A blocking clerk that was created before a fork works in the child, and the parent's is unaffected."""

import os
import signal
import socket
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest

from shardkv.testing import ThrowawayCluster

pytestmark = [pytest.mark.processes, pytest.mark.versions]


@pytest.fixture(scope="module")
def controller() -> Iterator[str]:
    with ThrowawayCluster() as cluster:
        yield cluster.controllers[0]


COMMON = """
import ctypes, gc, multiprocessing, os, signal, sys, threading
from shardkv import ClerkClosed, ForkedClerk, ShardClerk

clerk, key = ShardClerk([sys.argv[1]]), sys.argv[2]

def count(times=40):
    for _ in range(times):
        clerk.incr(key)

def in_child(work, fork=os.fork):
    if (pid := fork()) == 0:
        signal.alarm(15)
        work()
        sys.exit()
    return pid

def join(*pids):
    assert [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids] == [0] * len(pids)

def raises(kind, call, *arguments):
    try:
        call(*arguments)
    except kind:
        return
    raise AssertionError(f"{call} did not raise {kind}")
"""

# If two processes shared a session, the servers would drop some of their increments as duplicates.
SCENARIOS = {
    "children and grandchildren": """
        count()
        children = [in_child(lambda: (count(), join(in_child(count)), gc.collect(), count())) for _ in range(2)]
        count()
        join(*children)
        assert clerk.get(key) == b"320"
    """,
    "a pool of multiprocessing": """
        count()
        with multiprocessing.get_context("fork").Pool(3) as pool:
            pool.map(count, [20] * 6)
        count()
        assert clerk.get(key) == b"200"
    """,
    "a fork by C code": """
        count()
        # Without Python's hooks, no other thread may wait for the GIL. So no timer may wake the clerk's thread.
        stalled, forked = threading.Event(), threading.Event()
        clerk._loop.call_soon_threadsafe(lambda: (stalled.set(), forked.wait()))
        stalled.wait()
        forked.wait(0.2)
        child = in_child(lambda: (count(), os._exit(0)), ctypes.PyDLL(None).fork)
        forked.set()
        count()
        join(child)
        assert clerk.get(key) == b"120"
    """,
    "other threads are in calls and hold locks": """
        stop, done, holding = threading.Event(), [], threading.Event()
        def call():
            while not stop.is_set():
                done.append(clerk.incr(key))
        def hold():
            with clerk._contention_locks.lock_for(b"contended"), clerk.lock(key + "/lock"):
                holding.set()
                stop.wait()
        def work():
            with clerk._contention_locks.lock_for(b"contended"):
                first_calls = [threading.Thread(target=count, args=(5,)) for _ in range(4)]
                [thread.start() for thread in first_calls]
                [thread.join() for thread in first_calls]
        threads = [threading.Thread(target=target) for target in (hold, call, call, call)]
        for thread in threads:
            thread.start()
            holding.wait()
            join(in_child(work))
        assert clerk.holder(key + "/lock") is not None
        stop.set()
        [thread.join() for thread in threads]
        assert int(clerk.get(key)) == len(done) + 80
    """,
    "the lock and the transaction stay with the parent": """
        with clerk.lock(key + "/lock") as lock, clerk.transaction() as tx:
            tx.add(key)
            def work():
                count(1)
                raises(ForkedClerk, lambda: lock.fence)
                raises(ForkedClerk, tx.get, key)
                raises(ForkedClerk, tx.put, key, "0")
                raises(ForkedClerk, tx.__exit__, None)
                with clerk.lock(key + "/own"):
                    clerk.transact(lambda own: own.add(key))
            join(in_child(work))
            assert lock.held and clerk.holder(key + "/lock").fence == lock.fence
        assert clerk.get(key) == b"3"
    """,
    "jobs stay with the parent, and a child renews its own": """
        queue, other = clerk.queue(key, ttl=2), clerk.queue(key, ttl=2)
        queue.put("the parent's")
        queue.put("the child's")
        (inherited,) = queue.take()
        def work():
            assert not inherited.held
            raises(ForkedClerk, queue.finish, inherited)
            (own,) = queue.take()
            assert other.take(wait=3) == [] and own.held
            queue.finish(own, atomic=clerk.atomic().add(key))
            queue.close()
            clerk.close()
        join(in_child(work))
        assert inherited.held and queue.stats().running == 1
        queue.finish(inherited, atomic=clerk.atomic().add(key))
        assert clerk.get(key) == b"2"
    """,
    "a signal handler forks during a direct call": """
        while not clerk._direct.completed:
            clerk.put(key + "/other", "")
        (stream,), children = clerk._direct.streams.values(), []
        def wait(seconds):
            del stream._wait
            children.append(os.fork())
            stream._wait(seconds)
        stream._wait = wait
        try:
            while not children:
                clerk.put(key + "/other", "")
        except ForkedClerk:
            assert children == [0]
            count()
            sys.exit()
        join(*children, in_child(lambda: None))
        assert clerk.get(key) == b"40"
    """,
    "a child leaves the direct stream open": """
        from shardkv.client._sync import driver
        from shardkv.client.core.transport.options import DirectOptions
        driver.DIRECT_OPTIONS = DirectOptions(route_seconds=600)
        clerk = ShardClerk([sys.argv[1]])
        while not clerk._direct.completed:
            clerk.put(key + "/other", "")
        (stream,) = clerk._direct.streams.values()
        join(in_child(count))
        assert clerk.incr(key) == 41 and list(clerk._direct.streams.values()) == [stream]
    """,
    "closing affects one process": """
        count()
        join(in_child(lambda: (clerk.close(), raises(ClerkClosed, count))))
        join(in_child(lambda: (count(), clerk.close(), raises(ClerkClosed, count))))
        assert clerk.incr(key) == 81
        clerk.close()
        join(in_child(lambda: raises(ClerkClosed, count)))
    """,
}


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_clerk_survives_a_fork(controller: str, scenario: str, loop: str) -> None:
    code = COMMON + textwrap.dedent(SCENARIOS[scenario])
    if loop == "asyncio":
        code = "import sys; sys.modules['uvloop'] = None" + code
    quietly = ["-W", "ignore:This process:DeprecationWarning"]  # Python warns of a fork with threads.
    command = [sys.executable, *quietly, "-c", code, controller, f"{scenario} with {loop}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


APPLICATION = """
from shardkv import ShardClerk

clerk = ShardClerk.from_env()
for _ in range(20):
    clerk.put("visits", "0")

def application(environ, start_response):
    body = b"%d" % clerk.incr("visits")
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
"""


@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent"])
def test_gunicorn_preloads_a_module_level_clerk(
    controller: str, worker: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "app.py").write_text(APPLICATION)
    monkeypatch.setenv("SHARDKV_CONTROLLERS", controller)
    monkeypatch.setenv("HOME", str(tmp_path))  # gunicorn creates its control socket there.
    with socket.create_server(("127.0.0.1", 0)) as listener, (tmp_path / "log").open("w") as log:

        def visit(_: int) -> int:
            connection = HTTPConnection(*listener.getsockname(), timeout=30)
            try:
                connection.request("GET", "/")
                return int(connection.getresponse().read())
            finally:
                connection.close()

        # Sync workers are replaced all the time, so the master also forks long after it has used its clerk.
        extra = {"sync": "--max-requests=30", "gthread": "--threads=4", "gevent": "--worker-connections=4"}
        options = ["--preload", "--workers=2", f"--worker-class={worker}", extra[worker]]
        command = [sys.executable, "-m", "gunicorn", *options, f"--bind=fd://{listener.fileno()}", "app"]
        server = subprocess.Popen(
            command, cwd=tmp_path, pass_fds=[listener.fileno()], stderr=log, process_group=0
        )
        try:
            with ThreadPoolExecutor(4) as visitors:
                assert sorted(visitors.map(visit, range(100))) == list(range(1, 101))
        finally:
            os.killpg(server.pid, signal.SIGKILL)  # A worker that is still booting would miss a SIGTERM.
            server.wait(30)
    assert "Traceback" not in (tmp_path / "log").read_text()
