"""Tests that a group with a slow disk or too little CPU is drained, although its clients send it little."""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.raft.errors import NotLeader
from shardkv.server.reports.load_reports import OPTIONS as REPORT_OPTIONS
from shardkv.server.reports.load_reports import LatencyMonitor
from shardkv.server.writes.backpressure import Outcome, WriteBacklog
from shardkv.shardctrler.balance.balancer import operation_to_pb
from shardkv.shardctrler.balance.loads import ShardLoad, Window
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv.shardctrler.balance.rules import ClusterStatistics, decide
from shardkv.shardctrler.balance.slowness import detect_slow_groups
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.kv.frames import PUT, WRITE
from tests.server.sample_frames import frame as written
from tests.shardctrler.load_reports import MB
from tests.sim.models.balance_model import START_MS
from tests.sim.processes import Process
from tests.sim.world import World, in_world

MINUTE = 60_000


def groups(count: int = 3) -> Config:
    """Each group has two shards: N and N + count."""
    starts = [b"", *(b"%02d" % at for at in range(1, 2 * count))]
    shards = [
        Shard(at + 1, start, end, 1 + at % count, 1, 1 + at % count)
        for at, (start, end) in enumerate(zip(starts, [*starts[1:], b""], strict=True))
    ]
    return Config.of(2, shards, [Group(gid, (f"g{gid}:1",)) for gid in range(1, count + 1)])


def reports(
    config: Config, gid: int, took: list[float | None], late: float = 0.0001, work: float = 30.0
) -> list[Window]:
    """Build a report for each second up to now, with its write latency, or None if there was no write."""
    shards = {id: ShardLoad(work + id, MB) for id, shard in config.by_id.items() if shard.gid == gid}
    total = sum(load.work for load in shards.values())
    window = Window(config.num, 1.0, total, 2 * MB, shards, late_seconds=late)
    return [
        replace(window, at_ms=START_MS - 1000 * (len(took) - at), write_seconds=time or 0.0)
        for at, time in enumerate(took, 1)
    ]


def statistics_of(config: Config, third: list[Window], auto: BalancerState | None = None) -> ClusterStatistics:
    """Groups 1 and 2 are fast."""
    windows = {gid: reports(config, gid, [0.002] * 32, work=40.0 * gid) for gid in (1, 2)}
    return ClusterStatistics(START_MS, config, auto or BalancerState(ON), windows | {3: third})


def test_a_very_slow_group_gives_its_busiest_shard_to_the_least_busy_group() -> None:
    """It looks idle, because its clients are waiting for it."""
    config = groups()
    verdict = decide(statistics_of(config, reports(config, 3, [0.5] * 32)))
    assert verdict.operation is not None
    assert (verdict.operation.kind, verdict.operation.shard, verdict.operation.to) == ("shed", 6, 1)
    assert verdict.operation.reason == "group 3 is slow: a write takes 500 ms there, and 2 ms elsewhere"
    assert operation_to_pb(verdict.operation, config.num).slow, "the controllers record the reason"


@pytest.mark.parametrize(
    ("seconds", "is_slow", "is_drained"), [(0.2, False, False), (0.25, True, False), (0.5, True, True)]
)
def test_the_distance_between_its_replicas_does_not_make_a_group_slow(seconds, is_slow, is_drained) -> None:
    config = groups()
    distant = [replace(window, quorum_rtt_seconds=0.15) for window in reports(config, 3, [seconds] * 32)]
    settled = {gid: reports(config, gid, [0.002] * 32) for gid in (1, 2)} | {3: distant}
    newest = {gid: windows[-BALANCER_OPTIONS.decision_windows :] for gid, windows in settled.items()}
    slowness = detect_slow_groups(START_MS, newest, settled)
    assert (3 in slowness.recently_slow) == (slowness.weight_in(3, distant[0]) > 1) == is_slow
    assert (slowness.load_weights[3] > 1, 3 in slowness.very_slow) == (is_slow, is_drained)


def test_a_group_whose_process_gets_little_cpu_is_slow() -> None:
    """By its own clock its writes are fast. Its clients may also only read."""
    config = groups()
    for took in (0.001, None):
        act = decide(statistics_of(config, reports(config, 3, [took] * 32, late=0.4))).operation
        assert act is not None and (act.kind, act.shard) == ("shed", 6)
        assert act.reason.startswith("group 3 is slow: calls wait 400 ms for the CPU there")


@pytest.mark.parametrize(
    "took",
    [
        [0.002] * 21 + [3.0] * 11,  # One sync takes long.
        [0.002] * 10 + [0.3] * 22,  # A compaction is running.
        [0.3] * 31 + [0.002],  # The group has recovered.
        [0.3, 0.002] * 16,
        [0.3] * 20,  # The group's leader is new.
        [0.09] * 32,
        [None] * 30 + [0.3] * 2,
        [None] * 29 + [0.3] * 3,  # An idle group gets its first writes.
        [None] * 12 + [0.3] * 20,
    ],
)
def test_a_briefly_or_slightly_slow_group_keeps_its_shards(took: list[float | None]) -> None:
    config = groups()
    act = decide(statistics_of(config, reports(config, 3, took))).operation
    assert act is None or act.kind != "shed"


def test_the_aftermath_of_a_migration_makes_no_group_slow() -> None:
    """Windows during a migration do not count, so three seconds of compaction after it must not stand for half
    a minute.
    """
    config = groups()

    def given(unsettled: range) -> bool:
        windows = reports(config, 3, [0.3] * 32)
        reported = [replace(window, settled=at not in unsettled) for at, window in enumerate(windows)]
        act = decide(statistics_of(config, reported)).operation
        return act is not None and act.kind == "shed"

    assert not given(range(1, 29)) and not given(range(1, 10))
    assert given(range(4, 29)), "it was slow before and after"


def test_a_group_of_an_older_version_does_not_make_the_others_look_late() -> None:
    """It does not report how long calls wait for the CPU, which must not count as zero."""
    config = groups()
    windows = {gid: reports(config, gid, [0.002] * 32, late=0.0 if gid < 3 else 0.2) for gid in (1, 2, 3)}
    assert decide(ClusterStatistics(START_MS, config, BalancerState(ON), windows)).operation is None


def test_no_shard_moves_where_all_groups_are_slow_or_nothing_is_known_of_the_others() -> None:
    config = groups()
    for others in (0.15, None):
        windows = {gid: reports(config, gid, [others if gid < 3 else 0.5] * 32) for gid in (1, 2, 3)}
        assert decide(ClusterStatistics(START_MS, config, BalancerState(ON), windows)).operation is None


def test_a_group_that_is_slow_because_of_its_own_load_is_no_slow_group() -> None:
    """If callers choose keys at random, nearly all of them wait at the group that is slower by a few
    percent.
    """
    config = groups()
    windows = {gid: reports(config, gid, [0.2 if gid == 3 else 0.01] * 32, work=4000.0) for gid in (1, 2, 3)}
    act = decide(ClusterStatistics(START_MS, config, BalancerState(ON), windows)).operation
    assert act is None or act.kind != "shed"


def test_a_slow_group_gives_one_shard_every_half_minute_and_gets_none_for_half_an_hour() -> None:
    config = groups()
    slow, fast = reports(config, 3, [0.5] * 32), reports(config, 3, [0.002] * 32, work=0.0)

    def after(ms: int) -> BalancerState:
        return BalancerState(
            ON, operations=[OperationRecord(START_MS - ms, 2, "shed", shard=9, source=3, size=MB)]
        )

    for ms, gives in ((29_000, False), (31_000, True)):
        act = decide(statistics_of(config, slow, after(ms))).operation
        assert (act is not None and act.kind == "shed") == gives
    busy = [
        replace(window, work=6000.0, shards={1: ShardLoad(3000.0, MB), 4: ShardLoad(3000.0, MB)})
        for window in reports(config, 1, [0.002] * 32)
    ]
    for minutes, gets in ((29, False), (31, True)):
        windows = {1: busy, 2: reports(config, 2, [0.002] * 32, work=1500.0), 3: fast}
        verdict = decide(ClusterStatistics(START_MS, config, after(minutes * MINUTE), windows))
        assert (verdict.operation is not None and verdict.operation.to == 3) == gets
        assert any("so no shard moves there for half an hour" in note for note in verdict.notes) != gets


def test_a_shard_that_left_a_slow_group_does_not_leave_the_next_one_for_that() -> None:
    """The shard's own clients may cause the slowness. It would then move through all groups."""
    config = groups()
    slow = reports(config, 3, [0.5] * 32)
    fled = [OperationRecord(START_MS - MINUTE, 2, "shed", shard=6, source=2, size=MB)]
    act = decide(statistics_of(config, slow, BalancerState(ON, operations=fled))).operation
    assert act is not None and (act.kind, act.shard) == ("shed", 3)
    split = OperationRecord(START_MS - MINUTE, 2, "split", shard=6, other=3)
    merge = OperationRecord(START_MS - MINUTE, 2, "merge", shard=3, other=6)
    for change in (split, merge):
        assert (
            decide(statistics_of(config, slow, BalancerState(ON, operations=[*fled, change]))).operation is None
        )


# ---- Measuring latency


def test_an_unfinished_write_counts_with_its_time_so_far() -> None:
    backlog = WriteBacklog()
    delays = LatencyMonitor(backlog)
    delays.begin_window(100.0)
    first = backlog.enter(100.5, 100)
    assert delays.write_seconds(101.0) == 0.5
    delays.begin_window(101.0)
    assert delays.write_seconds(102.0) == 1.0, "it takes longer than the window"
    backlog.leave(first, 101.5)
    for _ in range(2):
        backlog.leave(backlog.enter(101.6, 100), 101.6, Outcome.FAILED)
    assert delays.write_seconds(102.0) == 0.5, "rejections do not count as fast writes"
    delays.begin_window(102.0)
    assert delays.write_seconds(103.0) == 0.0
    backlog.leave(backlog.enter(103.0, 8 << 20), 103.8)
    assert delays.write_seconds(104.0) < 0.01, "a large frame takes long on a fast disk, too"


def test_a_stopped_process_is_as_late_as_its_calls_are() -> None:
    delays = LatencyMonitor(WriteBacklog())
    delays.begin_window(0.0)
    for _ in range(10):
        delays.record_lag(1.0 - REPORT_OPTIONS.probe_seconds)
    assert 0.4 < delays.lag_seconds(10.0) < 0.5, "a call may arrive at any moment of a second without CPU"


@in_world(groups=(1,), replicas=1, controllers=1)
async def test_writes_of_disconnected_clients_count_with_their_time_so_far(world: World) -> None:
    """If their time were divided among the other writes, a group whose clients often disconnect would look
    slow.
    """
    (process,), clock = world.of(1), asyncio.get_running_loop().time
    delays, frame = process.group.reporter.latency, written(WRITE, (PUT, b"k", b"v"))
    process.disk.faults.sync_seconds = (0.4, 0.4)
    delays.begin_window(clock())
    writes = [asyncio.create_task(process.group.write(frame)) for _ in range(10)]
    await asyncio.sleep(0.1)
    for write in writes[1:]:
        write.cancel()
    await asyncio.gather(*writes, return_exceptions=True)
    assert 0.1 <= delays.write_seconds(clock()) < 0.2


@in_world(groups=(1,), replicas=3, controllers=1)
async def test_a_rejected_write_does_not_count_as_stalled(world: World) -> None:
    leader = await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    with pytest.raises(NotLeader):
        await follower.group.write(written(WRITE, (PUT, b"k", b"v")))
    delays = follower.group.reporter.latency
    delays.begin_window(0.0)
    assert delays.write_seconds(9.0) == 0.0


# ---- Whole clusters


async def use(clerk: AsyncShardClerk, seconds: float) -> None:
    """Run some closed-loop callers, each of which waits for its reply before it calls again."""
    end = asyncio.get_running_loop().time() + seconds

    async def call(caller: int) -> None:
        number = caller
        while asyncio.get_running_loop().time() < end:
            number += 7
            await clerk.put(b"%c" % (number * 37 % 256), str(number))
            await asyncio.sleep(0.2)

    await asyncio.gather(*(call(caller) for caller in range(4)))


async def becomes_slow_and_recovers(
    world: World, slow_down: Callable[[Process], Coroutine[None, None, None]], why: str
) -> None:
    clerk, (process,) = world.clerk(), world.of(3)
    await use(clerk, 40.0)
    before = await world.config()
    assert Counter(shard.gid for shard in before.by_id.values()) == {1: 3, 2: 3, 3: 3}
    slowing = asyncio.create_task(slow_down(process))
    await use(clerk, 150.0)
    config, changes = await world.config(), await world.controller.changes(before.num, 0.0, 60.0)
    assert Counter(shard.gid for shard in config.by_id.values())[3] == 0
    assert len(changes) == 3 and all(change.reason.startswith(f"group 3 is slow: {why}") for change in changes)
    slowing.cancel()
    await asyncio.gather(slowing, return_exceptions=True)
    await use(clerk, 60.0)
    assert (await world.config()).num == config.num, "no shard comes back at once"


async def with_a_slow_disk(process: Process) -> None:
    process.disk.faults.sync_seconds = (0.3, 0.5)
    try:
        await asyncio.sleep(1e6)
    finally:
        process.disk.faults.sync_seconds = (0.0005, 0.002)


async def with_a_tenth_of_the_cpu(process: Process) -> None:
    """Pause and resume repeatedly, as SIGSTOP and SIGCONT would."""
    while True:
        assert process.host is not None
        process.host.pause()
        try:
            await asyncio.sleep(0.45)
        finally:
            process.host.resume()
        await asyncio.sleep(0.05)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("slow_down", "why"),
    [(with_a_slow_disk, "a write takes"), (with_a_tenth_of_the_cpu, "calls wait")],
)
@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=9, auto=ON)
async def test_a_slow_group_loses_its_shards_one_by_one(world: World, *, slow_down, why) -> None:
    await becomes_slow_and_recovers(world, slow_down, why)


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1, shards=4, auto=ON)
async def test_a_group_with_distant_replicas_keeps_its_shards_until_its_disks_are_slow(world: World) -> None:
    distant = {process.address for process in world.of(2)}
    world.network.distance = lambda source, target: 0.075 if {source, target} <= distant else 0.0
    await world.restart(await world.leader(2))  # The next leader measures the distance anew.
    clerk, before = world.clerk(), await world.config()
    await use(clerk, 70.0)
    assert (await world.config()).num == before.num
    for process in world.of(2):
        process.disk.faults.sync_seconds = (0.3, 0.5)
    await use(clerk, 45.0)
    changes = await world.controller.changes(before.num, 0.0, 60.0)
    assert changes and changes[0].reason.startswith("group 2 is slow: a write takes")


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, auto=ON)
async def test_only_the_leader_measures_how_late_calls_are_and_rarely_while_it_is_idle(world: World) -> None:
    """Ten timers a second at each replica would be a third of what an idle cluster costs."""
    leader = await world.leader(1)
    await asyncio.sleep(2.0)
    beats: Counter[str] = Counter()
    with pytest.MonkeyPatch.context() as patch:
        for process in world.of(1):
            beat = partial(lambda address, *_: beats.update([address]), process.address)
            patch.setattr(process.group.reporter.latency, "record_lag", beat)
        await asyncio.sleep(10.0)
        assert set(beats) == {leader.address} and 4 <= beats.total() <= 6
        beats.clear()
        leader.group.reporter.latency._backlog.enter(0.0)
        while not beats:  # This takes up to two seconds, as in an idle cluster.
            await asyncio.sleep(0.01)
        await asyncio.sleep(10.0)
    assert set(beats) == {leader.address} and beats.total() > 95
