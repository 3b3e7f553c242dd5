"""What the benchmark measures, and what a measurement yields."""

from collections.abc import Collection, Iterable
from itertools import product
from typing import NamedTuple

CLERK, REDIS = "clerk", "redis"
# The patterns, each with its front ends. The Redis proxy has neither queues nor watches.
PATTERNS = {
    "limiter": (CLERK, REDIS),
    "session": (CLERK, REDIS),
    "counter": (CLERK, REDIS),
    "transaction": (CLERK, REDIS),
    "lock": (CLERK, REDIS),
    "queue": (CLERK,),
    "watched": (CLERK,),
}
KEY_COUNTS = {"one": 1, "many": 10_000}
TTL_SECONDS = 3600  # No key expires during a run, which would slow a later cell.
VALUE = b"v" * 256


class Cell(NamedTuple):
    """One load, which is a row of the table."""

    pattern: str
    front_end: str
    keys: str
    callers: int

    def __str__(self) -> str:
        return f"{self.pattern}, {self.front_end}, keys: {self.keys}, callers: {self.callers:,}"


class Result(NamedTuple):
    """The figures of one cell on one store."""

    completed: int  # The operations that have succeeded after the warm-up.
    seconds: float  # The time in which they were counted.
    failures: int  # This includes the warm-up.
    longest_seconds: float  # This includes the warm-up, and calls that had not ended.
    load_cores: float  # The CPU that the load process has used, as a fraction of one core.

    @property
    def per_second(self) -> float:
        return self.completed / self.seconds


def select_cells(
    patterns: Collection[str], front_ends: Collection[str], keys: Collection[str], callers: Iterable[int]
) -> list[Cell]:
    """Return the combinations that exist, in the order of the table."""
    return [
        Cell(pattern, front_end, key_count, caller_count)
        for pattern, possible in PATTERNS.items()
        for front_end, key_count, caller_count in product(possible, KEY_COUNTS, sorted(set(callers)))
        if pattern in patterns and front_end in front_ends and key_count in keys
    ]
