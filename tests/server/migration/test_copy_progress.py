"""The progress of a copy is right although the source's estimate counts bytes on its disk."""

import pytest

from shardkv.server.migration.copy_progress import MIN_RATE_CHUNKS, CopyProgress
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv_ops.observe.diagnosing.migrations import describe_migrations
from tests.ops.observe.statuses import overview_of
from tests.sim import loop


@pytest.mark.parametrize("bytes_on_disk", [100, 1000, 3000], ids=["compressed", "exact", "with old versions"])
def test_the_remainder_is_scaled_to_the_bytes_that_arrive(bytes_on_disk: int) -> None:
    async def remainders() -> list[object]:
        copy, found = CopyProgress(lambda: 0.0), []
        for chunks_left in range(10, 0, -1):
            copy.record_estimate(chunks_left * bytes_on_disk)
            copy.record_chunk(1000)
            found.append(copy.status().left_bytes)
        return found

    assert loop.run(remainders())[1:] == pytest.approx(range(8000, -1, -1000), abs=1)


def shares_copied(estimates: list[int]) -> list[float]:
    """The share that `--wait` shows after each chunk of 1,000 bytes."""
    copy, found = CopyProgress(lambda: 0.0), []
    for estimate in estimates:
        copy.record_estimate(estimate)
        copy.record_chunk(1000)
        found.append(1000 * (len(found) + 1) / copy.total_bytes)
    return found


def test_the_progress_is_right_if_the_estimate_omits_the_first_table() -> None:
    shares = shares_copied([70_000 - n for n in range(30)] + list(range(70_000, 0, -1000)))
    assert shares == pytest.approx([n / 100 for n in range(1, 101)], abs=0.04)


def test_the_progress_is_right_if_the_estimate_omits_nearly_everything() -> None:
    shares = shares_copied(list(range(500, 0, -5)))
    assert shares[5:] == pytest.approx([n / 100 for n in range(6, 101)], abs=0.01)


def test_an_estimate_that_hardly_falls_does_not_multiply_the_total() -> None:
    assert min(shares_copied([3000 - n for n in range(60)])) > 0.04


def test_an_estimate_that_falls_while_the_copy_waits_is_taken_as_it_is() -> None:
    copy = CopyProgress(lambda: 0.0)
    copy.record_estimate(1000)
    copy.record_chunk(1)
    for estimate in 999, 900:
        copy.record_estimate(estimate)
    assert copy.total_bytes == 901


def after_copying(copied: int, first: int, then: int) -> CopyProgress:
    copy = CopyProgress(lambda: 0.0)
    copy.record_estimate(first)
    copy.record_chunk(copied)
    copy.record_estimate(then)
    return copy


@pytest.mark.parametrize(
    ("copied", "estimate", "left"),
    [
        pytest.param(1000, 951, 951, id="it may still be right"),
        pytest.param(1001, 951, 0, id="it is overtaken, and has hardly fallen"),
        pytest.param(2000, 950, 40 * 950, id="it has fallen by 5 %"),
        pytest.param(100, 950, 2 * 950, id="it has fallen by 5 % early"),
    ],
)
def test_an_estimate_is_shown_unless_it_has_proved_useless(copied: int, estimate: int, left: int) -> None:
    assert after_copying(copied, 1000, estimate).status().left_bytes == left


def test_a_source_that_has_flushed_nothing_estimates_nothing() -> None:
    assert after_copying(1000, 0, 0).total_bytes == 1000


@pytest.mark.parametrize(("size", "remaining"), [(300, 700), (1500, 0)])
def test_a_chunk_that_has_arrived_needs_no_further_space(size: int, remaining: int) -> None:
    copy = CopyProgress(lambda: 0.0)
    copy.record_estimate(1000)
    copy.record_chunk(size)
    assert copy.remaining_bytes == remaining


@pytest.mark.parametrize(("chunks", "rate"), [(MIN_RATE_CHUNKS - 1, 0), (MIN_RATE_CHUNKS, 1000)])
def test_a_rate_needs_enough_chunks(chunks: int, rate: int) -> None:
    now = 0.0
    copy = CopyProgress(lambda: now)
    for _ in range(chunks):
        now += 1.0
        copy.record_chunk(1000)
    assert copy.status().bytes_per_second == rate


def described(progress: dict[str, object]) -> str:
    config = Config.of(3, [Shard(1, b"", b"", 2, 3, 2)], [Group(2, ("b:1",))])
    row = {"state": "PULLING", "epoch": 3, "peer": 1, "copying": "data", **progress}
    (line,) = describe_migrations(
        overview_of(config, {}, {2: {"b:1": {"role": "leader", "shards": {"1": row}}}})
    )
    return line


def test_nothing_is_predicted_from_an_estimate_that_the_copy_has_overtaken() -> None:
    now = 0.0
    copy = CopyProgress(lambda: now)
    for number in range(2 * MIN_RATE_CHUNKS):
        now += 0.1
        copy.record_estimate(3_000_000 - number)
        copy.record_chunk(1_000_000)
    assert copy.status().seconds_left is None and described(copy.status().as_json()).endswith("32.0 MB copied")


def test_a_slow_start_does_not_enter_the_predicted_time() -> None:
    now, left = 0.0, 2_000_000_000
    copy = CopyProgress(lambda: now)

    def copy_chunk(size: int, seconds: float) -> None:
        nonlocal now, left
        copy.record_estimate(left)
        now, left = now + seconds, left - size
        copy.record_chunk(size)

    copy_chunk(57_000, 4.0)
    assert copy.status().seconds_left is None and described(copy.status().as_json()).endswith("0 % copied")
    copy.reset_rate()
    copy_chunk(500_000, 10.0)
    for _ in range(MIN_RATE_CHUNKS):
        copy_chunk(4_000_000, 0.2)
    assert copy.status().seconds_left == pytest.approx(left / 20e6, abs=0.1)
    assert described(copy.status().as_json()).endswith("3 % copied, about 97 s left")
