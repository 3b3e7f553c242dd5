"""The balancer and load that moves along its keys, as that of a queue does."""

import asyncio
from collections.abc import Callable
from random import Random
from unittest import mock

import pytest

from shardkv import AsyncQueue
from shardkv.server.reports.key_survival import MAX_WITNESSES, KeySurvival
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.split_keys import find_split_key, has_sequential_keys, hot_key
from shardkv.shardctrler.shard_map import Shard
from shardkv.wire.kv.frames import after_prefix
from tests.helpers.cases import cases
from tests.sim.world import World, in_world

# ---- Splits by load

ALL_KEYS = Shard(1, b"", b"")
SAMPLES = 100
Position = Callable[[float], bytes]
# Each of these turns seconds into the moving part of a key.
POSITIONS: dict[str, Position] = {
    "nanoseconds": lambda seconds: b"%016x" % int((1.8e9 + seconds) * 1e9),
    "counter": lambda seconds: b"%09d" % int(500 * seconds),
    "binary": lambda seconds: int(5000 * seconds).to_bytes(8, "big"),
    "descending": lambda seconds: b"%013d" % int(10**12 - 1000 * seconds),
}
each_position = pytest.mark.parametrize("position", POSITIONS.values(), ids=POSITIONS)


def split_keys(sample: Callable[[Random, float], bytes], shard: Shard = ALL_KEYS) -> list[bytes | None]:
    """The split key of each of many decisions. `sample` returns a key that is used at a given time."""
    rng, found = Random(1), []
    for _ in range(12):
        now = rng.uniform(1e4, 1e5)
        windows = [[sample(rng, now - age - rng.random()) for _ in range(SAMPLES)] for age in range(3)]
        split = find_split_key(shard, windows, 0.5)
        found.append(split and split[0])
    return found


def queue_key(name: bytes, position: Position, backlog: float, rng: Random, now: float) -> bytes:
    """A key of a producer, of a consumer that is `backlog` seconds behind, or the start of its scan."""
    if rng.random() < 0.3:
        return name + b"/jobs/"
    lag = rng.choice([0, backlog + rng.random() / 4])
    return name + b"/jobs/" + position(now - lag) + b"%08x" % rng.getrandbits(32)


@pytest.mark.costly
@each_position
@pytest.mark.parametrize("backlog", [0, 2, 10, 300])
def test_one_queue_is_not_split(position: Position, backlog: float) -> None:
    assert set(split_keys(lambda *now: queue_key(b"q", position, backlog, *now))) == {None}


@each_position
def test_a_backlog_of_hours_is_split_between_its_ends(position: Position) -> None:
    found = split_keys(lambda *now: queue_key(b"q", position, 9000, *now))
    assert found.count(None) < len(found) / 2, "the estimate of the speed is rough, but is repeated each window"


@pytest.mark.costly
@each_position
@pytest.mark.parametrize(("backlog", "upper_share"), [(0, 0.5), (0, 0.65), (10, 0.35), (10, 0.6)])
def test_two_queues_are_split_between_them(position: Position, backlog: float, upper_share: float) -> None:
    def sample(rng: Random, now: float) -> bytes:
        return queue_key(b"q2" if rng.random() < upper_share else b"q1", position, backlog, rng, now)

    assert set(split_keys(sample)) == {b"q2"}


@pytest.mark.parametrize("bound", [b"k", b"q/", after_prefix(b"q/")])
def test_the_bound_of_a_scan_is_not_split_from_its_keys(bound: bytes) -> None:
    def sample(rng: Random, now: float) -> bytes:
        return bound if rng.random() < 0.4 else b"q/" + POSITIONS["counter"](now)

    assert set(split_keys(sample, Shard(1, b"k", b""))) == {None}


def test_a_split_by_load_shows_no_whole_key() -> None:
    names = [b"session/%02d" % number for number in range(3, 30)]
    for key in split_keys(lambda rng, now: rng.choice(names)):
        assert key in (b"session/1", b"session/2")


def test_a_queue_is_split_from_a_counter() -> None:
    def sample(rng: Random, now: float) -> bytes:
        return b"count" if rng.random() < 0.35 else queue_key(b"q", POSITIONS["counter"], 0, rng, now)

    assert set(split_keys(sample)) == {b"q"}


@pytest.mark.parametrize("keys", [4, 30, 1000, 10**6])
@pytest.mark.parametrize("name", [b"user/%06d", b"user/%d", b"%x/name"])
def test_spread_load_is_split_near_its_middle(keys: int, name: bytes) -> None:
    probes = [name % (keys * n // 1000) for n in range(1000)]
    for key in split_keys(lambda rng, now: name % rng.randrange(keys)):
        if len({probe[:-1] for probe in probes}) == 1:
            assert key is None, "any boundary between these keys would show one of them"
        else:
            assert 300 < sum(probe >= key for probe in probes) < 700


# ---- Splits of the tail


def test_keys_are_lost_if_most_recent_ones_or_most_of_all_are_gone() -> None:
    def loses_keys(windows: int, exists: Callable[[int], bool]) -> bool:
        survival = KeySurvival()
        for window in range(windows):
            keys = [b"%06d" % (100 * window + n) for n in range(100)]
            lost = survival.on_window(keys, lambda key: exists(int(key)))
        assert len(survival._witnesses) <= MAX_WITNESSES
        return lost

    assert not loses_keys(3, lambda n: True) and loses_keys(3, lambda n: False)
    assert not loses_keys(3, lambda n: n % 100 < 70) and loses_keys(3, lambda n: n % 100 < 30)
    assert not loses_keys(100, lambda n: n > 4000) and loses_keys(100, lambda n: n > 6000)
    assert loses_keys(100, lambda n: n < 9000), "a queue begins where a bulk load has ended"


def test_keys_that_do_not_ascend_cost_no_reads() -> None:
    rng, survival, exists = Random(1), KeySurvival(), mock.Mock()
    for size in (100, 0, 100, 100, 100):
        assert not survival.on_window([rng.randbytes(4) for _ in range(size)], exists)
    assert not exists.called


# ---- End to end


async def use_queues(world: World, names: list[str], delay: float) -> None:
    clerk, loop = world.clerk(), asyncio.get_running_loop()
    end = loop.time() + 10

    async def produce(queue: AsyncQueue) -> None:
        while loop.time() < end:
            await asyncio.gather(*(queue.put(bytes(3000), delay=delay) for _ in range(4)))
            await asyncio.sleep(0.2 * len(names))

    async def consume(queue: AsyncQueue) -> None:
        while loop.time() < end:
            for job in await queue.take(1, wait=0.5):
                await queue.finish(job)

    await asyncio.gather(*(work(clerk.queue(name)) for name in names for work in (produce, consume, consume)))


@pytest.mark.parametrize(
    ("names", "delay", "expected"),
    cases([(["mail"], 0, []), (["mail"], 3, []), (["mail", "mall"], 0, [b"mal"])], fast=0),
)
def test_a_busy_queue_stays_in_one_shard(names: list[str], delay: float, expected: list[bytes]) -> None:
    @in_world(replicas=1, controllers=1, shards=2, auto=ON)
    async def scenario(world: World) -> None:
        await use_queues(world, names, delay)
        changes = await world.controller.changes(0, 0.0, 60.0)
        assert [change.split.key for change in changes if change.split is not None] == expected

    # With these thresholds, 20 jobs per second are a heavy load.
    with (
        mock.patch.dict(vars(OPTIONS), min_load=10.0, min_tail_split_bytes=200_000),
        mock.patch("shardkv.state.shard_load.MIN_STRIDE", 3),
    ):
        scenario()


@pytest.mark.parametrize("missing", [0, 1])
def test_a_hot_key_needs_enough_samples(missing: int) -> None:
    samples = [[b"hot"] * (OPTIONS.min_sampled_keys - missing)]
    assert hot_key(samples) == (None if missing else b"hot")


def test_one_key_that_is_written_again_and_again_is_not_sequential() -> None:
    def windows(step: int) -> list[list[bytes]]:
        return [
            [b"%d" % (9 - age * step)] * OPTIONS.min_sampled_keys for age in range(OPTIONS.decision_windows)
        ]

    assert has_sequential_keys(windows(step=1)) and not has_sequential_keys(windows(step=0))
