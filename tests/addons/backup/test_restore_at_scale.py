"""The open files, the memory and the requests of a restore, at one size and at ten times that size."""

import asyncio
import gc
import resource
import tracemalloc
from collections import Counter
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import psutil
import pytest

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.shard_map import Change, Config, Group, Move, Shard
from shardkv.state import commands
from shardkv.state.restore_steps import list_restore_locks
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.kv import frames
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.cli.backup_options import open_given_store
from shardkv_addons.backup.history.last_holders import HeldRange
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.cluster_writer import (
    HAS_DATA,
    OPTIONS,
    Installer,
    Reply,
    RestoreRun,
    RunLost,
    Step,
    abort,
    locked_cluster,
)
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.source import Throttle
from tests.addons.backup import restoring
from tests.addons.backup.archived_logs import Log, made
from tests.addons.backup.in_memory import InMemory
from tests.helpers.memory import tracing_memory
from tests.sim import loop

RTT_SECONDS = 0.01


def key_of(shard):
    """The first key of a shard. Shards are numbered from 1."""
    return b"%05d" % shard


class Cluster(Dialer):
    """The controller and the dialer of a cluster whose groups are state machines without Raft."""

    def __init__(self, groups, shards):
        joined = [Group(gid, (f"group:{gid}",), 1) for gid in range(1, groups + 1)]
        spans = pairwise([b"", *map(key_of, range(2, shards + 1)), b""])
        moves = [Move(at + 1, *span, None, joined[at % groups]) for at, span in enumerate(spans)]
        created = Change(1, moves=tuple(moves), joined=tuple(joined))
        mapped = [
            Shard(move.shard, move.start, move.end, move.target.gid, 1, move.target.gid) for move in moves
        ]
        self.config = Config.of(1, mapped, joined)
        self.logs = {group.gid: Log(group.gid, learns=False) for group in joined}
        for log in self.logs.values():
            log.learn(created)
        self.requests = Counter()
        self.in_flight = self.most_in_flight = 0
        self.steps = []  # In the order of their arrival.
        self.delay_of = lambda step: RTT_SECONDS
        self.dead_gid = None

    def put(self, shard, value):
        section = frames.pack_section(
            shard, frames.NO_SESSION, 0, bytes([frames.PUT]), [0], [key_of(shard)], [value]
        )
        frame = frames.pack_frame(frames.WRITE, 0, 0, [section], 0)
        self.logs[self.config.by_id[shard].gid].write(commands.frame(frame, 1 << 20))

    def lock_holders(self):
        replies = [list_restore_locks(log.machine.ownership) for log in self.logs.values()]
        return Counter(found.fence.name for reply in replies for found in reply.fenced)

    async def query(self, num, timeout):
        self.requests["map"] += 1
        return self.config

    async def call(self, address, method, payload, timeout):
        gid = int(address.partition(":")[2])
        if gid == self.dead_gid:
            raise Unreachable(f"{address}: connection refused", was_sent=False)
        step = Step.FromString(payload) if method == "kv.restore" else None
        self.requests["chunk" if step is None else Step.Kind.Name(step.kind)] += 1
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        try:
            await asyncio.sleep(self.delay_of(step))
            reply = self._apply(self.logs[gid].machine, step)
            await asyncio.sleep(0)
        finally:
            self.in_flight -= 1
        return ok_reply(reply)

    def _apply(self, machine, step):
        if step is None:
            return Reply(outcome=Reply.DONE).SerializeToString()
        if step.kind == Step.LOOK:
            return list_restore_locks(machine.ownership).SerializeToString()
        self.steps.append(step)
        data = STAMP.pack(machine.clock_ms, machine.clock_ms) + commands.restore(step.SerializeToString())
        (reply,) = machine.apply([Entry(machine.applied.index + 1, 1, EntryKind.COMMAND, data)])
        return reply

    async def begin(self, name):
        run = RestoreRun(self, self, name)
        await run.begin()
        return run


def simulate(scenario):
    """Returns the simulated seconds that it took."""

    async def timed():
        began = asyncio.get_running_loop().time()
        await scenario
        return asyncio.get_running_loop().time() - began

    return loop.run(timed(), 1000.0)


# ---- Rebuilding the groups, which `put-back` does too


def files_and_memory(directory, groups, writes):
    """What a restore holds after it has replayed so many writes of 100 KB in each group, and read all keys."""
    cluster, store = Cluster(groups, groups), InMemory()

    async def run(work):
        manifest = await made(store, *cluster.logs.values())
        for gid, log in cluster.logs.items():
            for _ in range(writes):
                cluster.put(gid, bytes(100_000))
            await log.archive(store, time_ms=log.now_ms + 60_000)
        files_before = psutil.Process().num_fds()
        with tracing_memory():
            ranges = await work.rebuild(manifest, log.now_ms + 1)
            assert sum(len(value) for _, value in work.pairs(ranges)) == groups * 100_000
            gc.collect()
            memory, _ = tracemalloc.get_traced_memory()
        return psutil.Process().num_fds() - files_before, memory

    with closing(Restore(store, directory)) as work:
        return asyncio.run(run(work))


@pytest.mark.costly
@pytest.mark.parametrize(("groups", "writes"), [(8, 2), (80, 2), (8, 20)])
def test_rebuilt_groups_share_their_files_and_keep_no_data_in_memory(tmp_path, groups, writes):
    files, memory = files_and_memory(tmp_path, groups, writes)
    assert files <= 64
    assert memory < 1_000_000 + groups * 30_000


@pytest.mark.parametrize("shards", [100, 1000])
def test_reading_a_few_keys_looks_at_a_few_ranges(shards):
    looked_at = set()

    class Watched(HeldRange):
        def __getattribute__(self, name):
            looked_at.add(id(self))
            return super().__getattribute__(name)

    pairs = [(key_of(shard), b"value") for shard in range(1, shards + 1)]
    ranges = [Watched(*span, None) for span in pairwise([b"", *dict(pairs[1:]), b""])]
    work = Restore(None, Path())
    work._groups = {None: restoring.Group(pairs, {})}
    assert list(work.pairs(ranges, key_of(50), key_of(52))) == pairs[49:51]
    assert len(looked_at) <= 13


def test_a_command_with_a_store_raises_its_soft_limit_on_open_files(tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, 4096))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limits: calls.append(limits))
    open_given_store(str(tmp_path), "", "", None)
    assert calls == [(4096, 4096)]


# ---- Locking and filling the shards


SIZES = [65, pytest.param(641, marks=pytest.mark.costly)]


def phase_seconds(shards):
    """A bound for one step at each shard: the first one alone, and the others in parallel."""
    return (2 + shards / OPTIONS.max_steps_in_flight) * RTT_SECONDS


async def restore_nothing(cluster):
    async with locked_cluster(cluster, cluster, "new"):
        assert cluster.lock_holders() == {"new": len(cluster.config.by_id)}


@pytest.mark.parametrize("shards", SIZES)
def test_a_restore_fetches_the_map_twice_and_sends_its_steps_in_parallel(shards):
    cluster = Cluster(10, shards)
    assert simulate(restore_nothing(cluster)) < 3 * phase_seconds(shards)
    assert cluster.requests == {"map": 2, "BEGIN": shards, "SEAL": shards, "END": shards}
    assert cluster.most_in_flight == OPTIONS.max_steps_in_flight
    at_first_shard = [position for position, step in enumerate(cluster.steps, 1) if step.shard == 1]
    assert at_first_shard == [1, 2 * shards, 3 * shards], "it is locked first, and sealed and opened last"


@pytest.mark.costly
@pytest.mark.parametrize("shards", SIZES)
@pytest.mark.parametrize("end", [restore_nothing, lambda cluster: abort(cluster, cluster)])
def test_an_interrupted_run_is_taken_over_in_parallel(shards, end):
    cluster = Cluster(10, shards)
    simulate(cluster.begin("old"))
    assert simulate(end(cluster)) < OPTIONS.heartbeat_timeout_seconds + 4 * phase_seconds(shards)
    assert not cluster.lock_holders()


@pytest.mark.parametrize("shards", SIZES)
def test_a_sealed_run_is_finished_in_parallel(shards):
    cluster = Cluster(10, shards)

    async def scenario():
        await (await cluster.begin("old")).seal()
        with pytest.raises(BackupError, match=HAS_DATA):
            await cluster.begin("new")

    assert simulate(scenario()) < 3 * phase_seconds(shards)
    assert not cluster.lock_holders()
    assert [step.shard for step in cluster.steps[-shards:]].index(1) == shards - 1


def test_a_run_is_not_taken_over_while_it_is_still_locking():
    cluster = Cluster(2, 200)
    cluster.delay_of = lambda step: RTT_SECONDS if step.shard == 1 else 3.0

    async def scenario():
        slow = asyncio.create_task(cluster.begin("slow"))
        await asyncio.sleep(0.5)
        with pytest.raises(BackupError, match="is running"):
            await cluster.begin("other")
        await slow

    simulate(scenario())
    assert cluster.lock_holders() == {"slow": 200}


def test_the_parallel_steps_of_a_replaced_run_take_no_lock_from_its_successor(monkeypatch):
    cluster = Cluster(2, 10)
    monkeypatch.setitem(vars(OPTIONS), "heartbeat_seconds", 100.0)

    def delay_of(step):
        if step.name != "replaced":
            return RTT_SECONDS
        if step.generation == 1:
            return RTT_SECONDS if step.shard == 1 else 8.0
        return 1.0 if step.shard == 1 else RTT_SECONDS

    async def scenario():
        replaced = asyncio.create_task(cluster.begin("replaced"))
        await asyncio.sleep(0.5)
        await cluster.begin("successor")
        with pytest.raises(RunLost):
            await replaced

    cluster.delay_of = delay_of
    simulate(scenario())
    assert cluster.lock_holders() == {"successor": 10}


@pytest.mark.costly
@pytest.mark.parametrize("dead_gid", [None, 3])
def test_locking_stops_at_a_shard_with_data_and_leaves_no_lock(dead_gid):
    cluster = Cluster(3, 200)
    cluster.dead_gid = dead_gid
    cluster.put(2, b"data")
    with pytest.raises(BackupError, match=HAS_DATA):
        simulate(cluster.begin("mistake"))
    assert not cluster.lock_holders()
    assert cluster.requests["BEGIN"] < 2 * OPTIONS.max_steps_in_flight


def test_a_restore_fails_and_names_the_group_that_does_not_reply():
    cluster = Cluster(3, 3)
    cluster.dead_gid = 3
    with pytest.raises(BackupError, match="group 3 has not replied"):
        simulate(cluster.begin("new"))


@pytest.mark.costly
@pytest.mark.parametrize("seconds_apart", [25, 35])
def test_a_run_waits_for_migrating_shards_as_long_as_some_arrive(seconds_apart):
    cluster = Cluster(1, 4)
    descriptors = cluster.logs[1].machine.ownership.descriptors

    async def scenario():
        for turn, shard in enumerate([3, 2], 1):
            absent = {shard: descriptors.pop(shard)}
            asyncio.get_running_loop().call_later(turn * seconds_apart, descriptors.update, absent)
        run = await cluster.begin("new")
        assert [locked.shard for locked in run.shards] == [1, 2, 3, 4]

    if seconds_apart < OPTIONS.migration_timeout_seconds:
        simulate(scenario())
    else:
        with pytest.raises(BackupError, match="shard 2 is not served by group 1"):
            simulate(scenario())
    assert sum(step.shard == 4 for step in cluster.steps) == 1


@pytest.mark.parametrize("groups", [15, pytest.param(150, marks=pytest.mark.costly)])
def test_the_data_in_memory_does_not_grow_with_the_groups_that_are_filled(groups, monkeypatch):
    monkeypatch.setitem(vars(OPTIONS), "chunk_pairs", 1)
    cluster = Cluster(groups, groups)
    installed, in_memory = [], []

    def data_in(start, end):
        for number in range(12):
            in_memory.append(len(in_memory) + 1 - len(installed))
            yield b"d%s/%02d" % (start, number), b"value"

    async def scenario():
        installer = Installer(await cluster.begin("new"), Throttle(0), installed.append)
        await installer.install(data_in, lambda start, end: ())

    simulate(scenario())
    assert len(installed) == 12 * groups
    assert max(in_memory) == OPTIONS.max_groups_in_flight * (OPTIONS.max_chunks_in_flight + 1)
