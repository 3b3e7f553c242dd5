"""Locks of the blocking clerk: with threads, signals and forks."""

import gc
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from random import Random

import pytest

from shardkv import ForkedClerk, LockLost, LockTimeout, ShardClerk


@pytest.fixture
def clerk(shardkv_cluster):
    with ShardClerk(shardkv_cluster.controllers) as clerk:
        yield clerk


@pytest.mark.processes
def test_one_thread_at_a_time_holds_a_lock(clerk: ShardClerk) -> None:
    inside, fences = [], []

    def work() -> None:
        for _ in range(3):
            with clerk.lock("threads") as lock:
                inside.append(lock.fence)
                assert lock.held and inside == [lock.fence]
                fences.append(inside.pop())

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert len(fences) == 12 and fences == sorted(set(fences))


@pytest.mark.processes
def test_a_lock_that_another_client_breaks_is_lost(clerk: ShardClerk) -> None:
    with pytest.raises(LockLost), clerk.lock("broken", ttl=2) as lock:
        clerk.delete("broken")
        assert lock.lost.wait(30) and not lock.held
    with clerk.lock("broken"), pytest.raises(LockTimeout):
        clerk.lock("broken", wait=0.1).__enter__()


@pytest.mark.processes
def test_the_loss_of_a_lock_does_not_replace_the_error_of_its_block(clerk: ShardClerk) -> None:
    with pytest.raises(KeyError), clerk.lock("broken too"):
        clerk.delete("broken too")
        raise KeyError


@pytest.mark.processes
def test_acquire_and_release_from_different_threads(clerk: ShardClerk) -> None:
    lock = clerk.lock("explicit")
    assert lock.acquire()
    with pytest.raises(RuntimeError, match="this thread already holds the lock"):
        lock.acquire()
    with pytest.raises(LockTimeout, match="this thread already holds the lock"):
        lock.acquire(timeout=1000)
    thread = threading.Thread(target=lock.release)
    thread.start()
    thread.join()
    assert clerk.holder("explicit") is None
    clerk.lock("unreferenced").acquire()
    gc.collect()
    with clerk.register("registered", "old") as registration:
        registration.update("new")
        assert clerk.get("registered") == b"new"
    assert clerk.holder("unreferenced") is not None


@pytest.mark.processes
def test_acquire_takes_blocking_and_timeout(clerk: ShardClerk) -> None:
    first, second = clerk.lock("arguments"), clerk.lock("arguments")
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(first.acquire, blocking=False).result() is True
    assert second.acquire(blocking=False) is False and not second.held
    with pytest.raises(LockTimeout, match=r"for 0\.1 s"):
        second.acquire(timeout=0.1)
    first.release()
    assert second.acquire(timeout=30) is True
    second.release()


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import sys, gevent, shardkv

def work(turns):
    with clerk.lock("gevent"):
        turns.append(clerk.incr("gevent turns"))

with shardkv.ShardClerk(sys.argv[1:]) as clerk:
    turns = []
    gevent.joinall([gevent.spawn(work, turns) for _ in range(5)], raise_error=True)
    assert turns == [1, 2, 3, 4, 5], turns
    with shardkv.ShardClerk(sys.argv[1:]) as other, other.lock("gevent"):
        try:
            clerk.lock("gevent", wait=1.5).acquire()  # No other greenlet or timer is active meanwhile.
        except shardkv.LockTimeout:
            print("timed out")
"""


@pytest.mark.processes
def test_greenlets_wait_for_a_lock(shardkv_cluster) -> None:
    command = [sys.executable, "-c", UNDER_GEVENT, *shardkv_cluster.controllers]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout == "timed out\n", done.stderr


@pytest.mark.processes
def test_a_signal_at_any_moment_leaves_no_lock(clerk: ShardClerk) -> None:
    class Rang(Exception): ...

    def ring(*_: object) -> None:
        raise Rang

    rng, before, rung = Random(1), signal.signal(signal.SIGALRM, ring), 0
    try:
        for _ in range(60):
            try:
                signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.0005, 0.015))
                with clerk.lock("signals"):
                    pass
                signal.setitimer(signal.ITIMER_REAL, 0)
            except Rang:
                rung += 1
            with clerk.lock("signals", wait=5):
                pass
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert rung


@pytest.mark.processes
def test_a_forked_child_neither_has_the_lock_nor_releases_it(clerk: ShardClerk) -> None:
    with clerk.lock("forks") as lock:
        child = os.fork()
        if child == 0:
            signal.alarm(10)
            try:
                _ = lock.fence
            except ForkedClerk:
                lock.__exit__(None, None, None)
                os._exit(0)
            os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        time.sleep(0.2)
        assert lock.held and clerk.holder("forks") is not None
    assert clerk.holder("forks") is None


@pytest.mark.processes
def test_only_a_block_of_the_main_thread_rejects_its_own_request(clerk: ShardClerk, caplog) -> None:
    """A request that waits ends with "others held it", and one that fails at once with "already holds"."""

    def lock():
        return clerk.lock("reentry", wait=0.01)

    def enter():
        with lock():
            pass

    def dependency():
        with lock():
            yield

    wrapped = contextmanager(dependency)
    fails, waits = (
        partial(pytest.raises, LockTimeout, match=text) for text in ("already holds", "others held")
    )
    with lock(), fails():
        enter()
    with wrapped(), fails(), wrapped():
        pass
    with ExitStack() as stack, fails():
        stack.enter_context(lock())
        stack.enter_context(lock())
    assert not caplog.messages

    (held := lock()).acquire()
    with waits():
        enter()
    held.release()
    (warning,) = caplog.messages
    assert "waits for a lock that it has acquired itself" in warning
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, suspended := dependency()).result()
        with waits():
            pool.submit(next, dependency()).result()
    suspended.close()
    assert caplog.messages == [warning], "a pool would log it for each request"
