"""The retry policy of the current publication, as a duration.

kombu retries a publication by calling the channel again, in `Connection.ensure`. Only the clerk can repeat a
write without doubling it, so it gets the time that kombu's retries would take (`publications.py`).
The clerk's own retries do not call the policy's `errback`.
"""

from dataclasses import dataclass
from math import inf

from shardkv_addons.celery import internals


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """The arguments of `Connection.ensure`. The intervals are the seconds between two attempts to connect."""

    max_retries: int | None  # None means that there is no limit.
    interval_start: float
    interval_step: float
    interval_max: float

    def total_seconds(self, timeout: float) -> float:
        """Return for about how long kombu would try, if each request failed after `timeout` seconds."""
        if self.max_retries is None:
            return inf
        if self.max_retries <= 0:
            return timeout
        # After the write, kombu makes one attempt to connect, and then its retries.
        requests = 2 + self.max_retries
        growth = min((self.max_retries - 1) * self.interval_step, self.interval_max)
        mean_interval = self.interval_start + growth / 2
        return requests * timeout + self.max_retries * mean_interval


def current_retry_policy() -> RetryPolicy | None:
    """Return the policy with which kombu would repeat the current call, or None if it would not."""
    variables = internals.retry_arguments()
    if variables is None:
        return None
    return RetryPolicy(
        max_retries=variables.get("max_retries", 0),
        interval_start=variables.get("interval_start") or 0,
        interval_step=variables.get("interval_step") or 0,
        interval_max=variables.get("interval_max") or 0,
    )
