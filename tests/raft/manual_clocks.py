"""A replicated clock whose wall clock and monotonic clock the test sets."""

from shardkv.raft.protocol.clock import ReplicatedClock

START_MS = 1_700_000_000_000


class Clocks:
    def __init__(self) -> None:
        self.wall, self.passed = START_MS, 0.0
        self.clock = ReplicatedClock(lambda: self.wall, lambda: self.passed)

    def pass_time(self, seconds: float) -> None:
        self.passed += seconds
        self.wall += int(seconds * 1000)
