"""The check for a lock's reentry reads frames and bytecode, so it is tested on every version of Python."""

from __future__ import annotations

import asyncio
import gc
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from weakref import ref

import pytest

from shardkv.client._sync.driver import background_loop
from shardkv.client.coordination.locks import AsyncLock, Lock, make_lock_request
from shardkv.wire.kv.frames import Limits

pytestmark = pytest.mark.versions
REQUEST = make_lock_request("a", None, 15, None, "", 1, Limits())


class Deadlock(Exception): ...


class Waits(Exception): ...


fails, waits = partial(pytest.raises, Deadlock), partial(pytest.raises, Waits)


class OneLock:
    """Takes the place of a clerk's keep-alive. Its locks raise Deadlock or Waits if another one is held."""

    is_forked = False

    def __init__(self, kind, loop):
        self._kind, self.loop, self._lease = kind, loop, None

    def __call__(self):
        return self._kind(lambda: self, lambda: None, REQUEST)

    async def acquire(self, request, on_lost, caller):
        if self._lease is not None:
            raise Deadlock if caller.would_deadlock(self._lease.caller) else Waits
        self._lease = SimpleNamespace(caller=caller, is_lost=False)
        return self._lease

    async def release(self, lease, error_type):
        self._lease = None
        return False

    def release_in_background(self, lease): ...


@pytest.fixture
def lock():
    return OneLock(Lock, background_loop())


def enter(manager):
    with manager:
        pass


async def enter_async(manager):
    async with manager:
        pass


def test_a_request_inside_the_holding_block_fails(lock):
    @contextmanager
    def wrapped():
        with lock():
            yield

    @contextmanager
    def acquired():
        (held := lock()).acquire()
        yield
        held.release()

    for make in (lock, wrapped, acquired):
        with make(), fails():
            enter(make())
    with ExitStack() as stack, fails():
        stack.enter_context(lock())
        stack.enter_context(lock())


def test_a_second_acquire_fails_only_in_the_same_call(lock):
    def take():
        (held := lock()).acquire()
        return held

    held = take()
    with waits():
        take()  # Its frame may have the address of the first one.
    held.release()
    lock().acquire()
    with fails():
        lock().acquire()


def test_a_suspended_generator_does_not_hold_the_lock_for_its_thread(lock):
    def dependency():
        with lock():
            yield

    next(suspended := dependency())
    with waits():
        next(dependency())
    suspended.close()


@pytest.mark.parametrize("method", ["acquire", "__enter__"])
def test_the_loop_of_a_pool_holds_no_lock(lock, method):
    first, second = lock(), lock()
    with waits():
        for call in (getattr(first, method), getattr(second, method)):
            call()
    first.release()


def test_a_lock_may_outlive_the_block_of_a_wrapper(lock):
    class Job(nullcontext):
        def __enter__(self):
            (held := lock()).acquire()
            return held

    def start_job(local):
        with Job() as held:
            return held, ref(local)

    held, local = start_job(Job())
    assert local() is not None, "the frame was freed, so another call's frame could get its id"
    with waits():
        start_job(Job())
    held.release()
    gc.collect()
    assert local() is None


def test_a_request_inside_the_holding_async_block_fails():
    async def scenario():
        lock = OneLock(AsyncLock, asyncio.get_running_loop())

        @asynccontextmanager
        async def wrapped():
            await asyncio.sleep(0)  # The request then comes from a resumed coroutine.
            async with lock():
                yield

        for make in (lock, wrapped):
            async with make():
                with fails():
                    await enter_async(make())
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(lock())
            with fails():
                await stack.enter_async_context(lock())

        async def call(function):
            await function()

        await call((first := lock()).__aenter__)
        with waits():
            await call(lock().__aenter__)
        await first.release()

    asyncio.run(scenario())


def test_a_task_that_the_holder_starts_waits():
    """From Python 3.12 on, a task may begin eagerly, on the stack of the task that creates it."""

    async def scenario():
        loop = asyncio.get_running_loop()
        loop.set_task_factory(getattr(asyncio, "eager_task_factory", None))
        lock = OneLock(AsyncLock, loop)
        async with lock():
            with waits():
                await asyncio.create_task(enter_async(lock()))

    asyncio.run(scenario())
