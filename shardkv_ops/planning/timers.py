"""Carries the failure detector's timers from one leader of the controllers to the next, as soft state. Pure.

The leader sends its timers with all orders. Each node keeps the last ones in memory, and returns them with its
heartbeats. So they outlast elections and restarts of all controllers, without a log entry or a common clock.

They do not make a repair premature:

- They are durations that a leader has observed. The time without a leader is not added.
- A timer runs on only if the new leader finds the same fault.
- Old timers are dropped, because a replica may have worked while nobody looked.
- If all nodes stop, the timers are lost. So after a power failure, every machine has the full time to return.
"""

from math import inf

from shardkv.shardctrler import nodes_pb2 as pb


class HeldTimers:
    """The newest timers that a process has seen."""

    def __init__(self) -> None:
        self.timers = pb.Timers()
        self.read_at = -inf  # When a leader read them, on the clock of this process.

    def keep(self, timers: pb.Timers, now: float) -> None:
        """Keep these timers, unless they are older than the present ones."""
        read_at = now - timers.age_ms / 1000
        if read_at >= self.read_at:
            self.timers = timers
            self.read_at = read_at

    def take_from(self, message: pb.Heartbeat | pb.Orders, now: float) -> None:
        if message.HasField("timers"):
            self.keep(message.timers, now)

    def add_to(self, message: pb.Heartbeat | pb.Orders, now: float) -> None:
        if self.read_at > -inf:
            message.timers.CopyFrom(self.timers)
            message.timers.age_ms = max(0, round(1000 * (now - self.read_at)))
