"""A workload for a work queue, and the checks of its guarantees. `queue_soak.py` runs it under faults.

Each job has a unique name as its payload. Finishing it appends the worker's token to the key `done/NAME`, which
may lie in another group. The checks are:

1. No job is lost. Every acknowledged job is done in the end, and no job of a rejected transaction is.
2. Each job is done once, by the worker whose `finish` has succeeded, and never by one that got ClaimLost.
3. No two workers have a valid claim on one job, each by its own clock.
4. A claim that has been superseded, by a successor or because its stamp was written back, finishes nothing.
5. A worker that is connected all the time keeps its jobs (`checks/connected_holders.py`).
6. A lone worker gets a lone producer's jobs in order, as `docs/guide/queue.md` promises.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from math import inf
from random import Random

from shardkv.client import TEXT, AsyncShardClerk, ClaimLost, Job, OutcomeUnknown, ShardKVError
from shardkv.client.queues import clock
from shardkv.client.queues.keys import Part
from shardkv.client.queues.options import SEARCH
from tests.sim.checks.connected_holders import CLAIM_METHODS, ConnectedHolders, Tenure
from tests.sim.loop import Host, world_time
from tests.sim.world import World

NAME = "Q"
JOBS = b"Q/jobs/"
TTL = 2.0


@dataclass(eq=False)
class Holding:
    """One worker's claim on a job."""

    job: Job[str]
    host: Host
    token: str
    taken_at: float  # The claim was confirmed before this time.
    tenure: Tenure
    superseded_at: float = inf
    is_ending: bool = False  # Whether a call that ends the claim may have been sent.

    @property
    def is_valid(self) -> bool:
        if self.is_ending or not self.host.alive:
            return False
        return self.host.context.copy().run(lambda: self.job.held)


async def count_keys(tx) -> int:
    return await tx.count(prefix=f"{NAME}/")


class Queueing:
    def __init__(self, world: World, rng: Random, is_ordered: bool) -> None:
        """With `is_ordered`, the scenario must start only one producer and one worker."""
        self.world, self.rng, self.counts = world, rng, Counter[str]()
        self.is_ordered, self.holders = is_ordered, ConnectedHolders(world)
        self.options = {
            "ttl": TTL,
            "max_attempts": rng.choice([1, 2, 5]),
            "max_duration": rng.choice([None, 5]),
        }
        self.results = rng.choice(["P/done/", "z/done/"])
        self.workers: dict[AsyncShardClerk, asyncio.Task[None]] = {}
        self._producers: list[asyncio.Task[None]] = []
        self._is_producing = self._is_erratic = True
        self._numbers = count()
        self._exists: dict[str, bool | None] = {}  # Whether each job was added. None means unknown.
        self._is_finished_by: dict[str, bool | None] = {}  # The same for each call of `finish`, by its token.
        self._holdings = defaultdict[str, list[Holding]](list)
        self._written_back: set[bytes] = set()  # The jobs whose stamps may have been written back.
        self._in_order: list[str] = []  # The jobs that no later one may overtake, oldest first.

    def open_queue(self, clerk: AsyncShardClerk):
        return clerk.queue(NAME, codec=TEXT, **self.options)

    def check_failures(self) -> None:
        for task in [*self._producers, *self.workers.values()]:
            if task.done():
                task.result()
        for name in self._holdings:
            self._check_claims(name)

    # ---- Producers

    def start_producer(self) -> None:
        clerk = self.world.clerk(self.rng.choice([1.0, 20.0]))
        self._producers.append(self._spawn(self._produce(clerk), clerk))

    async def _produce(self, clerk: AsyncShardClerk) -> None:
        while self._is_producing:
            await asyncio.sleep(self.rng.uniform(0, 0.6))
            name = f"job-{next(self._numbers)}"
            self._exists[name] = None
            try:
                self._exists[name] = await self._put(clerk, name)
            except OutcomeUnknown:
                self.counts["puts of unknown outcome"] += 1
            except ShardKVError:
                self._exists[name] = False

    async def _put(self, clerk: AsyncShardClerk, name: str) -> bool:
        delay, began_ns = self.rng.choice([0, 0, 0, 1.5]), clock.wall_time_ns()
        is_added = await self._add_job(clerk, name, delay)
        is_late = clock.wall_time_ns() - began_ns > SEARCH.late_commit_seconds * clock.NS_PER_SECOND
        if self.is_ordered and is_added and not delay and not (is_late and self._may_use_cursor()):
            self._in_order.append(name)
        return is_added

    def _may_use_cursor(self) -> bool:
        """A worker holds too few jobs for a cursor. So it needs an empty shard, which only a split can give."""
        return any(
            JOBS < shard.start < JOBS + b"g"
            for process in self.world.processes.values()
            if process.gid and process.server is not None
            for shard in process.server.machine.ownership.descriptors.values()
        )

    async def _add_job(self, clerk: AsyncShardClerk, name: str, delay: float) -> bool:
        queue = self.open_queue(clerk)
        if self.rng.random() < 0.6:
            await queue.put(name, delay=delay)
            return True
        atomic = clerk.atomic().add("a/orders")
        if self.rng.random() < 0.3:
            atomic.expect("a/absent", "")
        adding = queue.put(name, delay=delay, within=atomic)
        if delay:
            await adding
        else:
            adding.close()  # The call has added the job, even if the program forgets to await it.
        return await atomic.commit()

    # ---- Workers

    def start_worker(self) -> None:
        clerk = self.world.clerk(self.rng.choice([1.0, 20.0]))
        self.holders.add(self.world.host_of(clerk))
        self.workers[clerk] = self._spawn(self._work(clerk), clerk)

    async def kill_worker(self) -> None:
        """Kill a worker, and start another."""
        clerk = self.rng.choice(list(self.workers))
        host = self.world.host_of(clerk)
        host.alive = False
        host.resume()
        self.workers.pop(clerk).cancel()
        await self.world.kill_clerk(clerk)
        self.counts["workers killed"] += 1
        self.start_worker()

    def pause_worker(self) -> None:
        host = self.world.host_of(self.rng.choice(list(self.workers)))
        host.pause()
        asyncio.get_running_loop().call_later(self.rng.uniform(0.2, 3 * TTL), host.resume)
        self.counts["workers paused"] += 1

    async def _work(self, clerk: AsyncShardClerk) -> None:
        queue, host = self.open_queue(clerk), self.world.host_of(clerk)
        while True:
            began = world_time()
            try:
                jobs = await queue.take(self.rng.choice([1, 1, 4]), wait=self.rng.choice([0.5, None]))
            except ShardKVError:
                await asyncio.sleep(0.1)
                continue
            # One transaction renews all of these claims, so each depends on the keys of the others.
            keys = [job._key + part.value for job in jobs for part in (Part.CLAIM, Part.STAMP)]
            holdings = [self._record_take(job, host, began, keys) for job in jobs]
            for holding in holdings:
                await self._process(clerk, queue, holding)

    def _record_take(self, job: Job[str], host: Host, began: float, keys: list[bytes]) -> Holding:
        name = job.payload
        assert self._exists[name] is not False, f"{name} was taken, although it was never added"
        assert job.attempt <= self.options["max_attempts"], f"{name} has attempt {job.attempt}"
        self._supersede(name, began)
        self._check_order(name, job.attempt)
        holding = Holding(
            job, host, f"claim-{next(self._numbers)}", world_time(), self._begin_tenure(job, host, keys)
        )
        self._holdings[name].append(holding)
        self._check_claims(name)
        self.counts["jobs taken" if job.attempt == 1 else "jobs taken again"] += 1
        return holding

    def _begin_tenure(self, job: Job[str], host: Host, keys: list[bytes]) -> Tenure:
        tenure = self.holders.begin(job.payload, host, keys, lambda: job.held, CLAIM_METHODS)
        if job._key in self._written_back:
            tenure.excuse()
        if max_duration := self.options["max_duration"]:
            asyncio.get_running_loop().call_later(max_duration - 0.01, tenure.excuse)
        return tenure

    async def _process(self, clerk: AsyncShardClerk, queue, holding: Holding) -> None:
        action = "finish"
        if self._is_erratic:
            await asyncio.sleep(self.rng.choice([0, 0, 0.1, 0.3, 0.6, 1.5 * TTL, 3 * TTL]) * self.rng.random())
            action = self.rng.choice(["finish"] * 5 + ["retry", "release"])
        holding.tenure.end()
        holding.is_ending = True
        while True:
            try:
                if action == "finish":
                    await self._finish(clerk, queue, holding)
                elif action == "retry":
                    await queue.retry(holding.job, delay=self.rng.choice([0, 1]))
                else:
                    await queue.release(holding.job)
                self.counts[f"calls of {action}"] += 1
                return
            except ClaimLost:
                self.counts["claims lost"] += 1
                return
            except ShardKVError:
                await asyncio.sleep(0.2)  # The job is still this worker's, so it calls again.
            except asyncio.CancelledError:
                if asyncio.current_task().cancelling():
                    raise
                self.counts["interrupted endings"] += 1  # Only the clerk's task was cancelled.

    async def _finish(self, clerk: AsyncShardClerk, queue, holding: Holding) -> None:
        name, token = holding.job.payload, f"{holding.token}.{next(self._numbers)}"
        is_superseded = holding.superseded_at <= world_time()
        self._is_finished_by[token] = False if is_superseded else None
        try:
            await queue.finish(holding.job, atomic=clerk.atomic().append(self.results + name, f"{token} "))
        except OutcomeUnknown:
            self.counts["finishes of unknown outcome"] += 1
            raise
        except ShardKVError:
            self._is_finished_by[token] = False
            raise
        assert not is_superseded, f"{name} was finished by {token}, which had been superseded"
        self._is_finished_by[token] = True

    # ---- Jobs that come back

    async def write_back_a_stamp(self, clerk: AsyncShardClerk) -> None:
        """Write a stamp again with its present value, as a restore, a put-back or an undo would."""
        began = world_time()
        with suppress(ShardKVError):
            entries = {key: entry async for key, entry in clerk.scan_entries(prefix=JOBS)}
            claimed = [key for key in entries if key + b"/c" in entries and key + b"/n" in entries]
            if not claimed:
                return
            job = self.rng.choice(claimed)
            stamp = entries[job + b"/n"]
            name = entries[job].value.decode()
            self._written_back.add(job)
            for holding in self._holdings[name]:
                holding.tenure.excuse()
            if await clerk.put_if(job + b"/n", stamp.value, stamp.version):
                self._supersede(name, began)
                self.counts["stamps written back"] += 1

    # ---- Checks

    def _supersede(self, name: str, began: float) -> None:
        """Record that a write which was begun at `began` has replaced all earlier claims on the job."""
        for holding in self._holdings[name]:
            if holding.taken_at < began:
                holding.superseded_at = min(holding.superseded_at, world_time())

    def _check_order(self, name: str, attempt: int) -> None:
        """A job is a repeat if it was claimed before, even by a `take` that has failed."""
        if name not in self._in_order or self._holdings[name] or attempt > 1:
            return
        later = self._in_order[self._in_order.index(name) + 1 :]
        overtakers = [other for other in later if self._holdings[other]]
        assert not overtakers, f"{name} was overtaken by {overtakers}"
        self.counts["jobs taken in order"] += 1

    def _check_claims(self, name: str) -> None:
        valid = [holding.token for holding in self._holdings[name] if holding.is_valid]
        assert len(valid) <= 1, f"{name} has the valid claims {valid}"

    async def drain(self, clerk: AsyncShardClerk, timeout: float) -> None:
        """Stop the producers, and let the workers finish every job, including the buried ones."""
        self._is_producing = self._is_erratic = False
        await asyncio.gather(*self._producers)
        queue = self.open_queue(clerk)
        async with asyncio.timeout(timeout):
            while True:
                self.check_failures()
                buried = [job async for job in queue.buried()]
                moved_to_the_back = {job.payload for job in buried}
                self._in_order = [name for name in self._in_order if name not in moved_to_the_back]
                self.counts["buried jobs put back"] += await queue.put_back(*buried)
                # A scan is no snapshot, and could miss a job that moves between the two lists.
                if not await clerk.transact(count_keys):
                    break
                await asyncio.sleep(0.5)
        for task in self.workers.values():
            task.cancel()

    async def verify(self, clerk: AsyncShardClerk) -> None:
        results = {
            name: tokens.split() async for name, tokens in clerk.namespace(self.results, codec=TEXT).scan()
        }
        for name, exists in self._exists.items():
            tokens = results.get(name, [])
            assert len(tokens) <= 1, f"{name} was finished more than once, by {tokens}"
            assert tokens or not exists, f"{name} was lost"
            assert not tokens or exists is not False, f"{name} was finished, although it was never added"
        applied = {token for tokens in results.values() for token in tokens}
        for token, is_applied in self._is_finished_by.items():
            assert is_applied in (None, token in applied), f"the finish of {token} has a wrong result"
        self.counts["jobs finished once"] += len(applied)

    def _spawn(self, work, clerk: AsyncShardClerk) -> asyncio.Task[None]:
        return asyncio.get_running_loop().create_task(work, context=self.world.host_of(clerk).context)
