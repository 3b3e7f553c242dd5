"""A leader's load reports are complete and timely, and their cost does not grow with the data."""

import asyncio
import os
from array import array
from collections.abc import Iterator
from contextlib import closing, nullcontext
from itertools import count, cycle, pairwise
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.raft.protocol.space import Space
from shardkv.server.reports import load_reports, sizes
from shardkv.server.reports.load_reports import OPTIONS as REPORT_OPTIONS
from shardkv.server.reports.load_reports import STEADY_SECONDS, LoadReporter, short_median
from shardkv.server.writes.backpressure import WriteBacklog
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.shard_map import Group
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import Event, QueuedEvent, ShardDescriptor, State
from shardkv.state.shard_load import MAX_SAMPLES, MIN_STRIDE, ShardWork
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import TableExtent, middle_between
from shardkv.wire.kv.frames import NO_SESSION, PUT, Section
from tests.doubles import controller_double, replica_double
from tests.sim.environment.disk import SimDisk
from tests.sim.loop import run
from tests.sim.world import World, in_world

MB = 1 << 20


def put(load: ShardWork, key: bytes, count: int = 1) -> None:
    load.count_writes(
        Section(1, NO_SESSION, 0, bytes([PUT]) * count, array("Q"), [key] * count, [b""] * count, 0)
    )


@pytest.mark.costly
def test_after_a_burst_the_normal_load_is_sampled_again() -> None:
    """The sampling interval that a burst has set must shrink again, or no key would be sampled for minutes."""
    load = ShardWork()
    for _ in range(3):
        for _ in range(1000):
            put(load, b"burst", 1000)
        load.begin_window()
    for _ in range(20):
        load.begin_window()
        for number in range(40 * MIN_STRIDE):
            put(load, b"%d" % number)
    assert len(load.keys) >= 32


class Engine:
    """A fake engine with a hundred megabytes in each shard."""

    def estimate_bytes(self, start: bytes, end: bytes) -> int:
        return 100 * MB

    def middle_key(self, start: bytes, end: bytes) -> bytes | None:
        return None

    def scan(self, start: bytes, end: bytes, in_pieces: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return iter(())

    def keys(self, start: bytes, end: bytes, in_pieces: bool = False) -> Iterator[bytes]:
        return iter([start])


def reporter_of(shards: int) -> tuple[LoadReporter, Any, Any]:
    starts = [b"", *(b"%05d" % n for n in range(1, shards))]
    descriptors = {
        n: ShardDescriptor(n, State.SERVING, 1, start, end)
        for n, (start, end) in enumerate(zip(starts, [*starts[1:], b""], strict=True), 1)
    }
    machine: Any = SimpleNamespace(
        ownership=SimpleNamespace(descriptors=descriptors, config_num=2),
        loads={n: ShardWork() for n in descriptors},
        engine=Engine(),
        gid=1,
        now_ms=lambda: 0,
    )
    replica = replica_double(id=1, core=SimpleNamespace(role=None))
    controller: Any = None
    unscanned = mock.Mock(scanned_bytes=lambda shard: None)
    return (
        LoadReporter(replica, machine, controller, mock.Mock(), unscanned, lambda: (0, 0, 0), WriteBacklog()),
        machine,
        replica,
    )


def test_a_new_leader_reports_nothing_final_before_it_has_measured_all_sizes() -> None:
    """If unmeasured shards counted as empty, large cold shards would be merged, and the group would fill up."""
    reporter, machine, _ = reporter_of(500)
    machine.ownership.descriptors[500].state, machine.ownership.descriptors[500].peer = (
        State.LENDING,
        Group(2, ("g2:1",)),
    )
    first = reporter._report(reporter._start_window(0.0, {}), 1.0)
    assert not first.settled and not first.partners, "the report is not final while the sizes are unknown"
    machine.ownership.descriptors[500].state = State.SERVING
    window = reporter._start_window(0.0, {})
    found = []
    for at in range(1, 20):
        report = reporter._report(window, float(at))
        found.append((report.settled, report.size))
        window = reporter._start_window(float(at), window.stats)
    settled = [size for is_settled, size in found if is_settled]
    assert len(settled) >= 10 and set(settled) == {500 * 100 * MB}


def test_every_shard_is_measured_again_and_listed_in_a_group_with_more_than_a_report_holds(monkeypatch) -> None:
    for name, value in {"max_busy_shards": 12, "max_rotating_shards": 4, "max_measured_shards": 1}.items():
        monkeypatch.setitem(vars(load_reports.OPTIONS), name, value)
    reporter, machine, _ = reporter_of(20)
    window = reporter._start_window(0.0, {})
    reporter._report(window, 1.0)
    machine.engine.estimate_bytes = lambda start, end: 300 * MB
    reports = [reporter._report(window, 1.0) for _ in range(45)]
    assert len({load.shard for report in reports for load in report.shards if load.size == 300 * MB}) == 20


def test_a_shard_without_data_counts_as_measured() -> None:
    reporter, machine, _ = reporter_of(1)
    machine.engine.estimate_bytes = lambda start, end: 0
    assert reporter._report(reporter._start_window(0.0, {}), 1.0).settled


def test_on_a_slow_disk_the_shards_are_measured_over_several_reports() -> None:
    reporter, machine, _ = reporter_of(10)
    machine.now_ms = count(0, 5).__next__
    window, found = reporter._start_window(0.0, {}), []
    for at in range(1, 4):
        report = reporter._report(window, float(at))
        found.append((report.settled, report.size // (100 * MB)))
        window = reporter._start_window(float(at), window.stats)
    assert found == [(False, 4), (False, 8), (True, 10)]


def test_a_new_leader_does_not_report_a_shard_as_tiny_before_its_data_is_in_tables() -> None:
    """If it counted only its own writes, the shard would seem to grow tenfold, and could be moved back."""
    reporter, machine, _ = reporter_of(2)
    machine.engine, machine.has_versions = MemoryEngine(SimDisk(Random(1)).open()), True
    items = {layout.data_key(b"00001%05d" % n): bytes(1000) for n in range(5000)}
    machine.engine.write([], {layout.data_key(b"0"): b"12345", **items}, SnapshotMeta(1, 1))
    machine.engine.estimate_bytes = lambda start, end: 0
    window = reporter._start_window(0.0, {})
    put(machine.loads[1], b"0")
    sizes = {load.shard: load.size for load in reporter._report(window, 1.0).shards}
    assert sizes[1] == len(b"d012345") and sizes[2] >= OPTIONS.nearly_empty_bytes


def test_reports_are_numbered_and_a_window_belongs_to_one_term() -> None:
    reporter, _, replica = reporter_of(2)
    window = reporter._start_window(0.0, {})
    assert [reporter._report(window, 1.0).number for _ in range(2)] == [1, 2]
    replica.term = 5
    assert reporter._report(reporter._start_window(1.0, window.stats), 2.0).term == 5


def test_a_group_without_calls_reports_rarely_and_soon_again_after_a_call() -> None:
    reporter, machine, replica = reporter_of(2)
    replica.guard_read, reports = nullcontext, list[tuple[float, int]]()

    async def receive(report: Any, timeout: float) -> float:
        reports.append((asyncio.get_running_loop().time(), report.work))
        return 1.0

    async def scenario() -> None:
        reporter._controller = controller_double(report=receive)
        reporter.start()
        await asyncio.sleep(STEADY_SECONDS + 5 * REPORT_OPTIONS.idle_seconds)
        pauses = [after - at for (at, _), (after, _) in pairwise(reports)]
        assert pauses[0] <= 1.1 and min(pauses[-3:]) >= REPORT_OPTIONS.idle_seconds - 0.1
        called = asyncio.get_running_loop().time()
        put(machine.loads[1], b"key")
        await asyncio.sleep(3 * REPORT_OPTIONS.idle_poll_seconds)
        assert next(at for at, work in reports if work) - called <= 2 * REPORT_OPTIONS.idle_poll_seconds
        assert reports[-1][0] - reports[-2][0] <= 1.1, (
            "its next windows must be comparable with those of other groups"
        )
        await reporter.stop()

    run(scenario())


@pytest.mark.parametrize("change", ["map", "term"])
def test_a_group_without_calls_reports_at_once_after_a_change(change: str) -> None:
    """The controllers act only on windows that began after the last change, in one term."""
    reporter, machine, replica = reporter_of(2)
    replica.guard_read, reports = nullcontext, list[tuple[int, int]]()

    async def receive(report: Any, timeout: float) -> float:
        reports.append((report.num, report.term))
        return 1.0

    async def scenario() -> None:
        reporter._controller = controller_double(report=receive)
        reporter.start()
        await asyncio.sleep(STEADY_SECONDS + 5 * REPORT_OPTIONS.idle_seconds)
        before = len(reports)
        while len(reports) == before:  # The next regular report would come after `idle_seconds`.
            await asyncio.sleep(REPORT_OPTIONS.idle_poll_seconds / 8)
        if change == "map":
            machine.ownership.config_num = 3
        else:
            replica.term = 2
        await asyncio.sleep(2 * REPORT_OPTIONS.idle_poll_seconds + 1.0)
        assert reports[-1] == ((3, 1) if change == "map" else (2, 2))
        await reporter.stop()

    run(scenario())


def test_a_group_without_calls_is_never_late_with_its_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inexact timers do not delay the report by a whole poll interval."""
    reporter, _, replica = reporter_of(2)
    replica.guard_read, reports, delays = nullcontext, list[float](), cycle((0.002, 0.0))

    async def receive(report: Any, timeout: float) -> float:
        reports.append(asyncio.get_running_loop().time())
        return 1.0

    async def late_sleep(seconds: float, sleep: Any = asyncio.sleep) -> None:
        await sleep(seconds + next(delays))

    async def scenario() -> None:
        monkeypatch.setattr(asyncio, "sleep", late_sleep)
        reporter._controller = controller_double(report=receive)
        reporter.start()
        await asyncio.sleep(STEADY_SECONDS + 10 * REPORT_OPTIONS.idle_seconds)
        pauses = [after - at for at, after in pairwise(reports)]
        assert REPORT_OPTIONS.idle_seconds - 0.1 < max(pauses) < 2 * 1.0 + OPTIONS.late_report_ms / 1000
        await reporter.stop()

    run(scenario())


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1, shards=2, auto="off")
async def test_a_follower_does_not_keep_what_it_counted(
    world: World, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower counts as the leader does, so it must also drop departed shards and the keys of the last
    window.
    """
    clerk = world.clerk()
    for number in range(300):
        await clerk.put(f"{number:03d}", "x")
    config = await world.config()
    shard = config.lookup(b"100")
    await world.move(shard.id, 3 - shard.gid)
    await world.settle()
    await asyncio.sleep(25.0)  # Reports are rare while the balancer is not acting on them.
    for process in world.of(shard.gid):
        machine = process.raft.machine
        assert isinstance(machine, ShardMachine)
        assert shard.id not in machine.loads, process.address
    for process in world.of(3 - shard.gid):
        machine = process.raft.machine
        assert isinstance(machine, ShardMachine)
        assert all(len(load.keys) <= MAX_SAMPLES // 2 for load in machine.loads.values())


def test_the_size_of_large_values_is_not_read_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A value may have 1 MiB, so reading 2,000 pairs at once would stall the replica for seconds."""
    read = [0]
    scan = MemoryEngine.scan

    def counted(self, *ends, **how) -> Iterator[tuple[bytes, bytes]]:
        read.append(0)
        for key, value in scan(self, *ends, **how):
            read[-1] += len(value)
            yield key, value

    monkeypatch.setattr(sizes, "STEP_BYTES", 20_000)
    monkeypatch.setattr(MemoryEngine, "estimate_bytes", lambda *_: 0)

    @in_world(groups=(1,), controllers=1, shards=1, replicas=1)
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        for number in range(40):
            await clerk.put(f"{number}", "x" * 5000)
        monkeypatch.setattr(MemoryEngine, "scan", counted)
        measured = (await world.leader(1)).group._sizes
        measured.all()
        await asyncio.sleep(5.0)
        assert measured.all()[1].keys == 40
        assert max(read) <= 25_000
        monkeypatch.undo()

    scenario()


@pytest.mark.parametrize(
    ("keys", "median"),
    [
        ([b"dsession/%032x" % (n * (1 << 128) // 701) for n in range(700)], b"dsession/8"),
        ([b"dorder/%06d" % n for n in range(1, 270)], b"dorder/00013"),
        ([b"dk%d" % n for n in range(10)], b""),
    ],
)
def test_a_reported_median_is_never_a_whole_key(keys: list[bytes], median: bytes) -> None:
    engine = mock.Mock(
        middle_key=lambda low, high: keys[len(keys) // 2 + 1],
        estimate_bytes=lambda low, high: sum(low <= key < high for key in keys),
    )
    assert short_median(engine, b"d", b"e", len(keys)) == median


def test_tables_that_span_the_whole_range_give_no_middle() -> None:
    """Otherwise a shard with random writes would be split right after its first key."""
    young = [TableExtent(b"a%d" % n, b"z", 64 * MB) for n in range(5)]
    assert middle_between(young, b"", b"{") is None
    merged = [TableExtent(b"%c" % n, b"%c~" % n, 64 * MB) for n in b"aeimquy"]
    assert middle_between([*merged, *young[:1]], b"", b"{") in (b"i", b"m", b"q")


def test_new_tables_do_not_hide_the_middle_of_hexadecimal_keys() -> None:
    """The digits have 10 of the 16 values, but less than a fifth of the bytes from "0" to "f"."""
    bounds = [(b"00", b"50"), (b"51", b"a6"), (b"a9", b"ff")]
    merged = [TableExtent(low, high, 64 * MB) for low, high in bounds]
    young = TableExtent(b"00", b"ff", 64 * MB)
    assert middle_between([*merged, *[young] * 3], b"", b"{") in (b"51", b"a9")
    assert middle_between([*merged, *[young] * 7], b"", b"{") is None


def test_data_counts_as_soon_as_it_is_in_tables(tmp_path: Path) -> None:
    """A young table begins with the applied index and ends with a session entry, which must not hide its
    data.
    """
    engine = RocksEngine(tmp_path)
    for _ in range(3):
        pairs: dict[bytes, bytes | None] = {b"duser/%04d" % n: os.urandom(500) for n in range(0, 10_000, 5)}
        engine.write([], pairs | {b"s" * 25: b"", b"mclock": b""}, SnapshotMeta(7, 2))
        asyncio.run(engine.flush())
    whole, upper = engine.estimate_bytes(b"d", b"e"), engine.estimate_bytes(b"duser/5000", b"e")
    assert 2.8 * MB < whole < 3.5 * MB
    assert 0.4 * whole < upper < 0.6 * whole
    assert engine.estimate_bytes(b"dz", b"e") == 0 and engine.estimate_bytes(b"j", b"k") == 0
    engine.close()


def test_a_load_report_covers_its_own_window_only() -> None:
    reporter, machine, replica = reporter_of(2)
    put(machine.loads[1], b"x", 10)
    window = reporter._start_window(0.0, {})
    put(machine.loads[1], b"x", 5)
    for seconds in (0.002, 0.004):
        backlog = reporter.latency._backlog
        backlog.leave(backlog.enter(0.5, 100), 0.5 + seconds)
    report = reporter._report(window, 1.0)
    assert (report.work, report.settled, report.low_on_space, report.write_us) == (15, True, False, 3000)
    machine.ownership.descriptors[2].state = State.LENDING
    window = reporter._start_window(1.0, window.stats)
    machine.ownership.descriptors[
        2
    ].state = State.SERVING  # The migration is rolled back before the window ends.
    replica.disk_space.level = Space.LOW
    report = reporter._report(window, 2.0)
    assert (report.work, report.settled, report.low_on_space, report.write_us) == (0, False, True, 0)
    window = reporter._start_window(2.0, window.stats)
    machine.ownership.descriptors[2].state = State.LENDING
    assert not reporter._report(window, 3.0).settled


def test_a_report_names_the_groups_that_its_migrations_wait_for() -> None:
    """A merge or split that waits for a migration does not count as another operation in progress."""
    reporter, machine, _ = reporter_of(3)
    descriptors = machine.ownership.descriptors
    groups = {gid: Group(gid, (f"g{gid}:1",)) for gid in (7, 8, 9)}
    descriptors[1].queue = [QueuedEvent(Event.MERGE, other=2), QueuedEvent(Event.LOST, peer=groups[9])]
    descriptors[2].state, descriptors[2].peer, descriptors[2].queue = (
        State.PULLING,
        groups[7],
        [QueuedEvent(Event.MERGED, other=1)],
    )
    descriptors[4] = ShardDescriptor(4, queue=[QueuedEvent(Event.GAINED, peer=groups[8])])
    report = reporter._report(reporter._start_window(0.0, {}), 1.0)
    assert not report.settled and report.partners == [7] and report.waiting == [8, 9]
    assert {load.shard: load.waits for load in report.shards} == {1: True, 3: False}
    window = reporter._start_window(1.0, {})
    descriptors[2].state, descriptors[2].peer = State.SERVING, None
    assert reporter._report(window, 2.0).partners == [7], "the migration was in progress when the window began"
    descriptors[2].state, descriptors[2].peer = State.PULLING, groups[7]
    descriptors[3].session_source = 5
    assert not reporter._report(reporter._start_window(1.0, {}), 2.0).partners


def test_a_shard_is_measured_from_the_start_after_a_split() -> None:
    """Writes to the whole shard must not count for the half that keeps its id."""
    reporter, machine, _ = reporter_of(2)
    machine.engine.estimate_bytes = lambda start, end: 0
    window = reporter._start_window(0.0, {})
    machine.loads[1].bytes_in += 50 * MB
    assert reporter._report(window, 1.0).size == 50 * MB
    window = reporter._start_window(1.0, window.stats)
    machine.ownership.descriptors[1].end = b"0"
    assert reporter._report(reporter._start_window(2.0, window.stats), 3.0).size == 0


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("deletion", ["keys", "range"])
def test_an_emptied_shard_reports_neither_its_old_writes_nor_its_neighbours(tmp_path, deletion, is_flushed):
    reporter, machine, _ = reporter_of(3)
    keys = [layout.data_key(b"00001%04d" % n) for n in range(2000)]
    with closing(RocksEngine(tmp_path)) as engine:
        machine.engine, machine.has_versions = engine, False
        window = reporter._start_window(0.0, {})

        def size():
            return next(load.size for load in reporter._report(window, 1.0).shards if load.shard == 2)

        neighbours = dict.fromkeys([layout.data_key(b"00000"), layout.data_key(b"00002")], b"")
        engine.write([], neighbours | dict.fromkeys(keys, bytes(2000)), SnapshotMeta(1, 1))
        machine.loads[2].bytes_in += 4_000_000
        assert size() == 4_000_000
        if is_flushed:
            asyncio.run(engine.flush())
        if deletion == "range":
            engine.write([layout.data_range(b"00001", b"00002")], {}, SnapshotMeta(2, 1))
        else:
            engine.write([], dict.fromkeys(keys), SnapshotMeta(2, 1))
        assert size() == 0


@in_world(groups=(1,), controllers=1, replicas=1, shards=1, auto="on")
async def test_a_shard_that_keeps_a_few_keys_reports_only_those(world: World) -> None:
    clerk, reported = world.clerk(), [0]
    make_report = LoadReporter._report

    def record(*arguments):
        report = make_report(*arguments)
        reported.append(report.size // 1000)
        return report

    with (
        mock.patch.object(LoadReporter, "_report", record),
        mock.patch.object(MemoryEngine, "estimate_bytes", return_value=0),
    ):
        for _ in range(2):
            await asyncio.sleep(30)
            for n in range(20):
                await clerk.put(b"%02d" % n, bytes(1000))
            await asyncio.sleep(30)
            assert reported[-1] == 20
            await clerk.delete_range(b"02", None)
            await asyncio.sleep(30)
            assert reported[-1] == 2
