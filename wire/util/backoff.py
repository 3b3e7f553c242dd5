"""Exponential backoff with jitter: the delay between retries doubles up to a limit.

The jitter keeps clients that fail at the same moment from all retrying at the same moment.
"""

from random import Random

BackoffBounds = tuple[float, float]  # The initial and the maximum delay, in seconds.


def delay_after(failures: int, bounds: BackoffBounds) -> float:
    """Return the delay after consecutive failures. The first failure is number 0."""
    return min(bounds[0] * 2.0 ** min(failures, 30), bounds[1])


def next_delay(delay: float, bounds: BackoffBounds) -> float:
    """Return the delay that follows `delay`."""
    return min(2 * delay, bounds[1])


def with_jitter(delay: float, rng: Random) -> float:
    """Return a random time between 50% and 150% of `delay`."""
    return delay * rng.uniform(0.5, 1.5)
