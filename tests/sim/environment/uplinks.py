"""A machine's uplink, whose bandwidth all of its connections share, as TCP streams share a router's queue.

A sender's bulk data fills the queue, and so delays its small messages on other streams. But the queue has a
limited length, and TCP holds the remaining bytes back in their own stream. So a message waits for other
streams for at most `queue_seconds`, and then crosses with at least an equal share of the bandwidth.

The time of a message is fixed when it is sent. One that overtakes others delays those that are sent later.
"""

from tests.sim.loop import world_time

Stream = tuple[str, str]  # A stream is named by its source and its target.


class Uplink:
    """Give the same object to all addresses of one machine, in `SimNetwork.uplinks`."""

    def __init__(self, megabits: float, queue_seconds: float = 0.4) -> None:
        self._bytes_per_second = megabits * 1e6 / 8
        self._queue_seconds = queue_seconds
        self._idle_at = 0.0  # All bytes that were sent so far have crossed at this world time.
        self._stream_idle_at: dict[Stream, float] = {}

    def queueing_seconds(self) -> float:
        """How long a packet waits in the queue now."""
        return min(max(0.0, self._idle_at - world_time()), self._queue_seconds)

    def send(self, stream: Stream, size: int) -> tuple[float, float]:
        """Queue a message. Returns the seconds until its first byte crosses, and until its last one has."""
        now = world_time()
        seconds_alone = size / self._bytes_per_second
        begins_at = max(now + self.queueing_seconds(), self._stream_idle_at.get(stream, 0.0))
        rivals = sum(at > begins_at for other, at in self._stream_idle_at.items() if other != stream)
        self._idle_at = max(now, self._idle_at) + seconds_alone
        ends_at = min(self._idle_at, begins_at + (1 + rivals) * seconds_alone)
        self._stream_idle_at[stream] = ends_at
        return begins_at - now, ends_at - now

    def close(self, stream: Stream) -> None:
        """Discard what the stream still holds back."""
        closes_at = world_time() + self.queueing_seconds()
        self._stream_idle_at.pop(stream, None)
        self._idle_at = min(self._idle_at, max([closes_at, *self._stream_idle_at.values()]))
