"""The simulator's shared uplinks: bulk data uses all of the bandwidth, and delays other streams a little."""

import pytest

from tests.sim import loop
from tests.sim.environment.uplinks import Uplink

BULK, OTHER = ("a", "b"), ("a", "c")


def after_bulk(size, action):
    """Queue `size` bytes on an uplink of 1 MB/s, and return what `action` then returns for it."""

    async def main():
        uplink = Uplink(megabits=8, queue_seconds=0.4)
        assert uplink.send(BULK, size) == (0, size / 1e6)
        return action(uplink)

    return loop.run(main())


@pytest.mark.parametrize(
    ("bulk_bytes", "stream", "size", "times"),
    [
        (100_000, OTHER, 1000, (0.1, 0.101)),
        (5_000_000, OTHER, 1000, (0.4, 0.402)),
        (5_000_000, BULK, 1000, (5, 5.001)),
        (5_000_000, OTHER, 5_000_000, (0.4, 10)),
    ],
)
def test_a_message_waits_for_its_own_stream_and_for_the_shared_queue(bulk_bytes, stream, size, times):
    assert after_bulk(bulk_bytes, lambda uplink: uplink.send(stream, size)) == pytest.approx(times)


def test_a_closed_stream_leaves_only_what_is_in_the_shared_queue():
    def close_and_send(uplink):
        uplink.close(BULK)
        return uplink.send(BULK, 1_000_000)

    assert after_bulk(5_000_000, close_and_send) == pytest.approx((0.4, 1.4))
