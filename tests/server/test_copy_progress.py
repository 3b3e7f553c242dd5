"""The progress of a copy is right although the source's estimate counts bytes on its disk."""

import pytest

from shardkv.server.migration.target import ShardCopy
from tests.sim import loop


@pytest.mark.parametrize("bytes_on_disk", [100, 1000, 3000], ids=["compressed", "exact", "with old versions"])
def test_the_remainder_is_scaled_to_the_bytes_that_arrive(bytes_on_disk: int) -> None:
    async def remainders() -> list[object]:
        copy, found = ShardCopy(0.0), []
        for chunks_left in range(10, 0, -1):
            copy.record_estimate(chunks_left * bytes_on_disk)
            copy.record_chunk(1000)
            found.append(copy.status()["left_bytes"])
        return found

    assert loop.run(remainders())[1:] == pytest.approx(range(8000, -1, -1000), abs=1)
