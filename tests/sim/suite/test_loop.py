"""Simulations that run one after the other in a process are isolated from each other."""

import asyncio
import gc

import pytest

from tests.sim import loop


@pytest.mark.parametrize("is_paused", [False, True])
def test_cleanup_code_never_runs_in_a_later_simulation(is_paused):
    cleanup_loops = []

    async def slow_to_cancel():
        try:
            await asyncio.Event().wait()
        finally:
            try:
                await asyncio.sleep(1)
            finally:
                cleanup_loops.append(asyncio.get_running_loop())
                asyncio.ensure_future(asyncio.sleep(1))  # noqa: RUF006

    async def first():
        host = loop.Host("process")
        task = asyncio.create_task(slow_to_cancel(), context=host.context)
        await asyncio.sleep(1)
        if is_paused:
            host.pause()
        assert not task.done()
        return asyncio.get_running_loop()

    async def second():
        before = asyncio.all_tasks()
        gc.collect()
        return asyncio.all_tasks() - before

    first_loop = loop.run(first())
    assert cleanup_loops == [first_loop]
    assert loop.run(second()) == set()
