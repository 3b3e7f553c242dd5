"""The progress of a copy is right although the source's estimate counts bytes on its disk."""

import pytest

from shardkv.server.migration.copy_progress import CopyProgress
from tests.sim import loop


@pytest.mark.parametrize("bytes_on_disk", [100, 1000, 3000], ids=["compressed", "exact", "with old versions"])
def test_the_remainder_is_scaled_to_the_bytes_that_arrive(bytes_on_disk: int) -> None:
    async def remainders() -> list[object]:
        copy, found = CopyProgress(0.0), []
        for chunks_left in range(10, 0, -1):
            copy.record_estimate(chunks_left * bytes_on_disk)
            copy.record_chunk(1000)
            found.append(copy.status()["left_bytes"])
        return found

    assert loop.run(remainders())[1:] == pytest.approx(range(8000, -1, -1000), abs=1)


def shares_copied(estimates: list[int]) -> list[float]:
    """The share that `--wait` shows after each chunk of 1,000 bytes."""
    copy, found = CopyProgress(0.0), []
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
    copy = CopyProgress(0.0)
    copy.record_estimate(1000)
    copy.record_chunk(1)
    for estimate in 999, 900:
        copy.record_estimate(estimate)
    assert copy.total_bytes == 901
