"""What a replica does while committed entries wait for its service to prepare them."""

import asyncio
from collections.abc import Sequence

import pytest

from shardkv.raft.applier import Applier, ApplyCost
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.raft.replica import Replica
from shardkv.wire.util.time_slice import SLICE_MS
from tests.helpers.runners import on_a_real_loop
from tests.raft.held_entries import hold_next_entries
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.raft.group import RaftWorld, in_world


async def with_waiting_entry(world: RaftWorld) -> tuple[Replica, asyncio.Future[None]]:
    """Return a follower that has been delivered the entry "waits", and the future that it waits for."""
    leader = await world.propose("first")
    await world.converge()
    follower = next(world.replicas[node] for node in world.ids if node != leader)
    release = hold_next_entries(follower)
    await world.propose("waits")
    await world.until(lambda: follower.core.delivered_index > follower.machine.applied.index)
    return follower, release


@in_world(3)
async def test_further_entries_stay_in_the_log_until_the_waiting_ones_are_applied(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    delivered = follower.core.delivered_index
    await world.propose("later")
    await world.until(lambda: follower.core.commit_index > delivered)
    await asyncio.sleep(0.2)
    assert follower.core.delivered_index == delivered and world.values(follower.id) == ["first"]
    release.set_result(None)
    await world.converge()
    assert world.values(follower.id) == ["first", "waits", "later"]


@in_world(3)
async def test_further_entries_follow_the_waiting_ones_without_waiting_for_a_message(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    await world.propose("later")
    await asyncio.sleep(0.5)
    world.isolate(follower.id)
    await asyncio.sleep(0.1)
    release.set_result(None)
    await asyncio.sleep(0.0001)
    assert world.values(follower.id) == ["first", "waits", "later"]


@in_world(1)
async def test_entries_that_the_core_has_already_delivered_queue_behind_waiting_ones(world: RaftWorld) -> None:
    """The node defers a `Ready` that has a write, so it may hold two when the first begins to wait."""
    replica = world.replicas[await world.propose("first")]
    release, applied, index = hold_next_entries(replica), [], replica.core.commit_index
    replica.applier._apply = applied.extend
    entries = [Entry(index + offset, replica.term, EntryKind.NOOP, b"") for offset in (1, 2)]
    for entry in entries:
        replica.apply([entry])
    release.set_result(None)
    await asyncio.sleep(0.01)
    assert applied == entries


@in_world(3)
async def test_services_are_notified_as_soon_as_waiting_entries_are_applied(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    seen = []
    follower.on_ready.append(lambda: seen.append(world.values(follower.id)[-1]))
    release.set_result(None)
    await asyncio.sleep(0)
    assert seen == ["waits"]


@in_world(3)
async def test_a_read_waits_for_entries_that_are_delivered_but_not_applied(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    reading = asyncio.ensure_future(follower.read_barrier())
    await asyncio.sleep(0.3)
    assert not reading.done()
    release.set_result(None)
    await reading
    assert world.values(follower.id) == ["first", "waits"]


@in_world(3, compact_bytes=100)
async def test_waiting_entries_are_not_applied_on_top_of_a_snapshot_that_has_them(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    world.isolate(follower.id)
    for number in range(40):
        await world.propose(f"{number:050}")
    world.network.heal()
    await world.until(lambda: "waits" in world.values(follower.id))
    release.set_result(None)
    await world.propose("later")
    await world.converge()
    assert follower.node.fault is None and world.values(follower.id).count("waits") == 1


# ---- The applier alone


class Driver:
    """Stands in for the node and for a state machine, which takes `cost_ms` for each entry."""

    def __init__(self, cost_ms: int = 0) -> None:
        self.batches: list[list[int]] = []
        self.is_blocked, self.clock_readings = False, 0
        self._cost_ms, self._now_ms = cost_ms, 1_000_000
        self.applier = Applier(self, self._apply, lambda: None, self._read_clock)

    def deliver(self, count: int) -> None:
        self.applier.add([Entry(index, 1, EntryKind.NOOP, b"") for index in range(1, count + 1)])

    def block_apply(self, is_blocked: bool) -> None:
        self.is_blocked = is_blocked

    def spawn(self, work) -> None:
        self.task = asyncio.create_task(work)

    def _apply(self, entries: Sequence[Entry]) -> None:
        self.batches.append([entry.index for entry in entries])
        self._now_ms += self._cost_ms * len(entries)

    def _read_clock(self) -> int:
        self.clock_readings += 1
        return self._now_ms


def test_entries_that_need_no_preparation_are_applied_at_once_without_reading_the_clock() -> None:
    driver = Driver(cost_ms=100)
    driver.deliver(3)
    assert driver.batches == [[1, 2, 3]]
    assert not driver.is_blocked and driver.clock_readings == 0


@pytest.mark.parametrize(
    ("cost_ms", "at_once"),
    [(0, 20), (1, SLICE_MS), (SLICE_MS - 1, 2), (SLICE_MS, 1), pytest.param(-1, 1, id="clock set back")],
)
@in_virtual_time
async def test_slow_entries_yield_to_the_event_loop_after_one_slice_of_time(cost_ms: int, at_once: int) -> None:
    driver = Driver(cost_ms)
    driver.applier.prepare = lambda entries: (1, None)
    driver.deliver(20)
    assert len(driver.batches) == at_once and driver.is_blocked == (at_once < 20)
    await asyncio.sleep(0.01)
    assert driver.batches == [[index] for index in range(1, 21)] and not driver.is_blocked


@pytest.mark.parametrize(
    ("cost_ms", "lengths"), [(0, [6]), (4, [6]), (4.5, [5, 1]), (12, [2] * 3), (500, [1] * 6)]
)
@on_a_real_loop
async def test_a_run_is_limited_by_the_cpu_time_of_the_earlier_ones(cost_ms, lengths, monkeypatch) -> None:
    driver = Driver(cost_ms)
    monkeypatch.setattr("time.thread_time", lambda: driver._now_ms / 1000)
    entries = [Entry(index, 1, EntryKind.COMMAND, b"data") for index in range(1, 9)]
    driver.applier.add(entries[:2])
    driver.applier.add(entries[2:])
    await asyncio.sleep(0.01)
    assert [len(batch) for batch in driver.batches] == [2, *lengths]


@pytest.mark.parametrize(("size", "is_measured"), [(9, False), (11, True)])
def test_a_single_entry_is_measured_only_if_it_is_predicted_to_be_costly(size, is_measured) -> None:
    applier = Driver().applier
    applier.cost.record([Entry(1, 1, EntryKind.COMMAND, bytes(10))], 0.001)
    before = applier.cost.seconds_per_byte
    applier.add([Entry(2, 1, EntryKind.COMMAND, bytes(size))])
    assert (applier.cost.seconds_per_byte != before) == is_measured


def test_the_cost_of_applying_follows_the_recent_runs() -> None:
    cost, run = ApplyCost(), [Entry(1, 1, EntryKind.COMMAND, bytes(1000))]
    assert cost.seconds_per_byte == 0
    cost.record(run, 1.0)
    assert cost.seconds_per_byte == 0.001
    for _ in range(100):
        cost.record(run, 0.01)
    assert cost.seconds_per_byte == pytest.approx(0.00001, rel=0.01)


@pytest.mark.parametrize(
    ("snapshot_index", "prepared", "batches"),
    [
        (None, [1, 3], [[1, 2], [3, 4]]),
        (1, [1, 2, 4], [[2, 3], [4]]),
        (3, [1, 4], [[4]]),
        (4, [1], []),
    ],
)
@in_virtual_time
async def test_each_batch_is_prepared_once_unless_a_snapshot_overtakes_it(
    snapshot_index, prepared, batches
) -> None:
    driver, first_indexes = Driver(), []

    def prepare(entries):
        first_indexes.append(entries[0].index)
        return min(2, len(entries)), asyncio.ensure_future(asyncio.sleep(1.0))

    driver.applier.prepare = prepare
    driver.deliver(4)
    if snapshot_index is not None:
        driver.applier.skip_through(snapshot_index)
    await asyncio.sleep(5.0)
    assert (first_indexes, driver.batches) == (prepared, batches) and not driver.is_blocked
