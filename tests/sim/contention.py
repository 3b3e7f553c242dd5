"""Checks that transactions on hot keys queue: `python -m tests.sim.contention --seeds N`.

Workers run transactions of several kinds on four keys, beside plain reads and writes. Meanwhile a leader
changes, a shard migrates, a waiter dies, freezes or runs a slow function, a client has many slow callers, or a
wide transaction competes with narrow ones. No call may fail or be overtaken too often, a lost waiter or a slow
client may delay the others only briefly, and the history must be strictly serializable.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from random import Random

from shardkv.client import ShardKVError, TransactionConflict
from tests.check.serializability import Appended, Outcome, check_appends
from tests.sim import loop
from tests.sim.loop import world_time
from tests.sim.processes import Settings
from tests.sim.seeds import (
    run_command,
)
from tests.sim.world import World

ONE_GROUP = [b"0/ada", b"0/bob", b"0/cyd", b"0/dee"]
TWO_GROUPS = [b"0/ada", b"0/bob", b"\xf0/cyd", b"\xf0/dee"]
KINDS = ("get", "multi_get", "get_entry", "scan", "reverse scan", "atomic", "execute")
LEADER_FAULTS = ("crash", "transfer", "move")
WAITER_FAULTS = ("dies", "freezes", "is slow")
CLIENT_FAULTS = ("has slow callers", "is wide")
SLOW_SECONDS = (0.1, 0.3, 0.45, 0.6, 2.0)  # Some functions end within their grant, and some do not.
WIDE_KINDS = ("reads", "rewrites", "overwrites", "scans")
MAX_OVERTAKES = 3  # This many commits per worker may overtake a call.
MAX_WIDE_ATTEMPTS = 4
LOST_WAITER_SECONDS = 1.0


class Contention:
    """One run of the workload. Each transaction appends its name to two keys."""

    def __init__(self, world, rng, keys, kinds=KINDS):
        self.world, self.rng, self.keys, self.kinds = world, rng, keys, kinds
        self.history = []
        self.commit_times = []
        self.runs = self.max_overtakes = self.plain_calls = 0
        self.longest_call = self.longest_plain_call = 0.0
        self.is_over = False

    async def transact(self, clerk, before_commit=None):
        kind, keys = self.rng.choice(["get"] if before_commit else self.kinds), self.rng.sample(self.keys, 2)
        number, reads = len(self.history), {}
        appends = dict.fromkeys(keys, b"%d;" % number)
        self.history.append(
            Appended(f"{kind} {number}", world_time(), outcome=Outcome.UNKNOWN, appends=appends)
        )

        async def function(tx):
            self.runs += 1
            if kind == "multi_get":
                await tx.multi_get(keys)
            for key in keys:
                if kind == "get_entry":
                    entry = await tx.get_entry(key)
                    reads[key] = entry and entry.value
                elif kind.endswith("scan"):
                    reads[key] = dict(await tx.scan(prefix=key, limit=1, reverse=kind != "scan")).get(key)
                else:
                    reads[key] = await tx.get(key)
                tx[key] = (reads[key] or b"") + appends[key]
            if before_commit is not None:
                await before_commit(tx)

        if kind in ("atomic", "execute"):
            self.runs += 1
            builder = clerk.atomic().append(keys[0], appends[keys[0]]).append(keys[1], appends[keys[1]])
            assert await (builder.commit() if kind == "atomic" else builder.execute())
        else:
            await clerk.transact(function)
        self.history[number] = replace(
            self.history[number], returned=world_time(), outcome=Outcome.DONE, reads=reads
        )

    async def work(self, clerk, commits):
        while len(self.commit_times) < commits or not self.is_over:
            before, called = len(self.commit_times), world_time()
            await self.transact(clerk)
            self.longest_call = max(self.longest_call, world_time() - called)
            self.max_overtakes = max(self.max_overtakes, len(self.commit_times) - before)
            self.commit_times.append(world_time())

    async def use_plainly(self, clerk, stop, pause):
        """Read and append to the hot keys without transactions."""
        while not stop.is_set():
            key, called, number = self.rng.choice(self.keys), world_time(), len(self.history)
            if self.rng.random() < 0.5:
                value = await clerk.get(key)
                self.history.append(Appended("plain get", called, world_time(), reads={key: value}))
            else:
                self.history.append(Appended("plain append", called, appends={key: b"%d;" % number}))
                await clerk.append(key, b"%d;" % number)
                self.history[number] = replace(self.history[number], returned=world_time())
            self.plain_calls += 1
            self.longest_plain_call = max(self.longest_plain_call, world_time() - called)
            await asyncio.sleep(pause)

    async def run(self, workers, commits, fault="none", clerk_count=None, plain_pauses=()):
        world, stop = self.world, asyncio.Event()
        clerks = [world.clerk() for _ in range(clerk_count or workers)]
        others = [world.clerk() for _ in plain_pauses]
        await asyncio.gather(*(clerk.multi_get(self.keys) for clerk in clerks + others))
        await clerks[0].get_entries(self.keys)
        began = world_time()
        working = [self.work(clerks[number % len(clerks)], commits) for number in range(workers)]
        plain = asyncio.gather(*map(self.use_plainly, others, [stop] * len(others), plain_pauses))
        await asyncio.gather(self.inject(fault, workers), *working)
        self.rate = len(self.commit_times) / (world_time() - began)
        stop.set()
        await plain
        check_appends(self.history, await clerks[0].multi_get(self.keys))
        for clerk in clerks + others:
            await clerk.close()
        return self

    @property
    def longest_gap(self):
        return max(later - earlier for earlier, later in pairwise(self.commit_times))

    async def wait_for_commits(self, count):
        wanted = len(self.commit_times) + count
        while len(self.commit_times) < wanted:
            await asyncio.sleep(0.01)

    async def inject(self, fault, workers):
        world = self.world
        if fault != "none":
            await self.wait_for_commits(self.rng.randint(2, workers))
            shard = (await world.config()).lookup(self.rng.choice(self.keys))
            leader = await world.leader(shard.gid)
            if fault == "crash":
                await world.restart(leader)
            elif fault == "transfer":
                leader.raft.node.transfer_leadership(leader.replica % world.settings.replicas + 1)
            elif fault == "move":
                await world.move(shard.id, 3 - shard.gid)
                await world.settle()
            elif fault == "has slow callers":
                await self.run_slow_callers([world.clerk()], self.rng.choice(SLOW_SECONDS))
            elif fault == "is wide":
                prefixes = self.rng.choice([[b"0/wide/"], [b"0/wide/", b"\xf0/wide/"]])
                await run_wide(world, self.rng, accounts_in(prefixes, 400), self.rng.choice(WIDE_KINDS))
            else:
                await self.lose_waiter(fault)
            await self.wait_for_commits(workers)
        self.is_over = True

    async def run_slow_callers(self, clerks, seconds, callers=16, duration=2.5):
        """Run callers whose function takes `seconds`. Their clerks have lost before, so they queue at once."""

        async def call(clerk, delay):
            await asyncio.sleep(delay)
            while True:
                with suppress(TransactionConflict):
                    await self.transact(clerk, lambda tx: asyncio.sleep(seconds))

        await asyncio.gather(*(self.transact(clerk) for clerk in clerks * 3))
        tasks = [
            asyncio.create_task(call(clerks[number % len(clerks)], self.rng.uniform(0, 0.3)))
            for number in range(callers)
        ]
        await asyncio.sleep(duration)
        for task in tasks:
            assert task.cancel()
        await asyncio.wait(tasks)

    async def lose_waiter(self, fault):
        """Strike a transaction during its grant, or at a random moment of its call."""
        clerk, has_grant = self.world.clerk(), asyncio.Event()
        host, strikes_with_grant = self.world.host_of(clerk), self.rng.random() < 0.5

        async def before_commit(tx):
            if tx._has_read_with_grant:
                has_grant.set()
                await asyncio.sleep(2.0 if fault == "is slow" else 0.01)

        async def call():
            with suppress(ShardKVError, TransactionConflict):
                while True:
                    await self.transact(clerk, before_commit)

        task = host.context.run(asyncio.create_task, call())
        await (has_grant.wait() if strikes_with_grant or fault == "is slow" else self.wait_for_commits(3))
        await asyncio.sleep(self.rng.uniform(0, 0.015))
        if fault == "freezes":
            host.pause()
        elif fault == "dies":
            await self.world.kill_clerk(clerk)
        await self.wait_for_commits(3)
        host.resume()
        task.cancel()
        await asyncio.wait([task])
        await clerk.close()


def accounts_in(prefixes, count):
    return [prefixes[number % len(prefixes)] + b"%05d" % number for number in range(count)]


async def run_wide(world, rng, accounts, kind, clerks=()):
    """Commit a transaction on all accounts, while transfers between them keep arriving."""
    (clerk, *others), attempts = clerks or [world.clerk(timeout=5.0) for _ in range(9)], 0
    await asyncio.gather(*(clerk.put(key, b"0") for key in accounts))

    async def transfer(tx, source, target):
        await tx.multi_get([source, target])
        await tx.incr(source, -1)
        await tx.incr(target)

    async def keep_transferring(other):
        while not is_over:
            await other.transact(transfer, *rng.sample(accounts, 2))
            await asyncio.sleep(rng.uniform(0, 0.01))

    async def wide(tx):
        nonlocal attempts
        attempts += 1
        if kind == "scans":
            values = {}
            for prefix in sorted({key[:-1] for key in accounts}):
                values |= await tx.scan(prefix=prefix)
        else:
            values = await tx.multi_get(accounts)
        await asyncio.sleep(0.05)
        tx[accounts[0] + b"/total"] = b"%d" % sum(map(int, values.values()))
        for key in accounts if kind == "rewrites" else ():
            tx[key] = b"%d" % -int(values[key])

    is_over, transfers = False, asyncio.gather(*map(keep_transferring, others))
    await asyncio.sleep(0.05)
    began = world_time()
    if kind == "overwrites":
        builder = clerk.atomic()
        for key in accounts:
            builder.put(key, b"0")
        assert await builder.commit()
    else:
        await clerk.transact(wide)
        assert await clerk.get(accounts[0] + b"/total") == b"0"
    assert attempts <= MAX_WIDE_ATTEMPTS, f"a wide transaction that {kind} took {attempts} attempts"
    assert world_time() - began < 1.5, f"a wide transaction that {kind} took {world_time() - began:.2f} s"
    is_over = True
    await transfers
    assert sum(map(int, (await clerk.multi_get(accounts)).values())) == 0


async def started_world(seed, replicas=3):
    world = World(seed, Settings(controllers=1, replicas=replicas, shards=2))
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    return world


async def scenario(seed):
    rng, world = Random(seed), await started_world(seed)
    faults = ("none", *LEADER_FAULTS, *WAITER_FAULTS, *CLIENT_FAULTS)
    fault, workers = faults[seed % len(faults)], rng.choice([6, 8])
    keys, kinds = rng.choice([ONE_GROUP, TWO_GROUPS, TWO_GROUPS]), rng.choice([KINDS, [rng.choice(KINDS[:5])]])
    plain_pauses = rng.choice([(), (), (0.05,), (0.0,)])
    clerk_count, usual_call = rng.choice([workers, workers, 3]), 0.0
    if fault == "has slow callers":
        alone = Contention(world, rng, [key + b"/alone" for key in keys], kinds)
        usual_call = (await alone.run(workers, 3 * workers, "none", clerk_count, plain_pauses)).longest_call
        keys = [key + b"/beside" for key in keys]
    run = Contention(world, rng, keys, kinds)
    await run.run(workers, 3 * workers, fault, clerk_count, plain_pauses)
    # In one group, a transaction that reads nothing is a plain write: it never waits, so it overtakes freely.
    is_uniform = len(kinds) == 1
    limit = MAX_OVERTAKES * workers * (1 if is_uniform and fault not in LEADER_FAULTS else 4)
    assert run.max_overtakes <= limit, f"a call was overtaken by {run.max_overtakes} commits ({fault})"
    if fault not in LEADER_FAULTS:
        delay = max(run.longest_gap, run.longest_plain_call)
        if fault == "has slow callers":
            delay = max(delay, run.longest_call - usual_call)
        assert delay < LOST_WAITER_SECONDS, f"a waiter that {fault} has delayed the others by {delay:.2f} s"
    await asyncio.sleep(LOST_WAITER_SECONDS)
    assert not any(
        len(process.server.wait_queue) for gid in (1, 2) for process in world.of(gid) if process.server
    )
    await world.close()
    return Counter({f"fault: {fault}": 1, "commits": len(run.commit_times), "plain calls": run.plain_calls})


def run_seed(seed):
    with loop.logging_disabled():
        return loop.run(scenario(seed), seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
