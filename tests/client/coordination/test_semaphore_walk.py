"""Random walks over a shared semaphore, whose blocks begin and end in threads, pools and tasks.

After each step, a walk compares the slots in the cluster with the blocks that are really open.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from random import Random

import pytest

from shardkv import LockLost, LockTimeout
from tests.client.one_clerk import against_one_group

SLOTS, WORKERS = 4, 3


@dataclass(eq=False)
class Block:
    worker: int
    view: object
    key: bytes
    lost: object


class Walk:
    """Chooses the steps. Unless it `misleads`, a worker ends only its own newest block."""

    def __init__(self, seed, misleads):
        self.rng, self.misleads, self.open = Random(seed), misleads, []
        self._unpaired, self._begun = 0, [0] * WORKERS

    def begins(self, held):
        return not self.open or (len(held) < SLOTS and self.rng.random() < 0.55)

    def add(self, worker, view):
        assert not view.lost.is_set()
        self.open.append(Block(worker, view, b"a/%d" % view.slot, view.lost))
        self._begun[worker] += 1

    def end(self):
        """Return the next block that ends, and the worker in which it does."""
        block = self.rng.choice(self.open)
        if not self.misleads:
            block = [each for each in self.open if each.worker == block.worker][-1]
        worker = self.rng.randrange(WORKERS) if self.misleads else block.worker
        self.open.remove(block)
        if not self.open:
            self._unpaired, self._begun = 0, [0] * WORKERS
        elif self._begun[worker]:
            self._begun[worker] -= 1
        else:
            self._unpaired += 1
        return block, worker

    def check(self, held):
        assert len(held) == len(self.open) + self._unpaired
        assert not any(block.lost.is_set() for block in self.open)
        if not self.misleads:
            assert held == sorted(block.key for block in self.open)
            assert all(block.view.held for block in self.open)


def by_statement(semaphore):
    with semaphore as view:
        yield view


def by_method_calls(semaphore):
    """The semaphore cannot tell which block such an end belongs to."""
    yield semaphore.__enter__()
    semaphore.__exit__(None, None, None)


@pytest.mark.processes
@pytest.mark.parametrize("open_block", [by_statement, by_method_calls])
@pytest.mark.parametrize("seed", range(3))
def test_the_blocks_of_a_pool_keep_their_slots_and_miss_no_loss(shardkv_clerk, seed, open_block):
    semaphore, walk, held = shardkv_clerk.semaphore("a", SLOTS, ttl=6, wait=0), Walk(seed, misleads=True), []
    generators = {}
    with ExitStack() as stack:
        workers = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(WORKERS)]

        def end():
            block, worker = walk.end()
            workers[worker].submit(next, generators.pop(block), None).result()

        steps = 0
        while steps < 80 or len(walk.open) < 2:
            steps += 1
            if walk.begins(held):
                worker, generator = walk.rng.randrange(WORKERS), open_block(semaphore)
                walk.add(worker, workers[worker].submit(next, generator).result())
                generators[walk.open[-1]] = generator
            else:
                end()
            held = list(shardkv_clerk.scan(keys_only=True))
            assert all(each.key in held and each.view.held and not each.lost.is_set() for each in walk.open)
            if open_block is by_statement or not walk.open:
                assert len(held) == len(walk.open)

        shardkv_clerk.delete(walk.rng.choice(held))
        assert all(block.lost.wait(30) for block in walk.open)
        while walk.open:
            with pytest.raises(LockTimeout), semaphore:
                pass
            with pytest.raises(LockLost):
                end()
    assert shardkv_clerk.count() == 0
    with semaphore as later:
        assert not later.lost.is_set()


class Worker:
    """A task that runs one call after another."""

    def __init__(self):
        self._calls = asyncio.Queue()
        self.task = asyncio.create_task(self._run())

    async def _run(self):
        while True:
            call, result = await self._calls.get()
            result.set_result(await call)

    async def call(self, call):
        result = asyncio.get_running_loop().create_future()
        self._calls.put_nowait((call, result))
        await asyncio.wait([result, self.task], return_when=asyncio.FIRST_COMPLETED)
        return self.task.result() if self.task.done() else result.result()


@against_one_group
async def test_tasks_keep_enough_slots(group, clerk):
    workers = [Worker() for _ in range(WORKERS)]
    for seed in range(6):
        semaphore, walk, held = clerk.semaphore("a", SLOTS, wait=0), Walk(seed, misleads=seed % 2), []
        steps = 0
        while steps < 30 or walk.open:
            steps += 1
            if steps <= 30 and walk.begins(held):
                worker = walk.rng.randrange(WORKERS)
                walk.add(worker, await workers[worker].call(semaphore.__aenter__()))
            else:
                await workers[walk.end()[1]].call(semaphore.__aexit__(None, None, None))
            walk.check(held := [key async for key in clerk.scan(prefix="a/", keys_only=True)])
    for worker in workers:
        worker.task.cancel()
