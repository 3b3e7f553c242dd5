"""Remembers whom the quotas of one process have throttled recently, for the status that admins get."""

from collections.abc import Callable

from shardkv.wire.status import Throttling
from shardkv.wire.util.key_text import escape_key

MEMORY_SECONDS = 60.0  # A user is reported for this long after the last rejection.
MAX_ENTRIES = 100  # Beyond this number, the entry with the oldest rejection is dropped.


class RecentThrottling:
    """The latest rejection for each pair of a user and a quota."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._rejected_at: dict[tuple[str, str, bytes], float] = {}  # The oldest rejection comes first.

    def record(self, user: str, quota: str, prefix: bytes = b"") -> None:
        """Record a rejection. The arguments are the fields of `Throttling`."""
        key = user, quota, prefix
        self._rejected_at.pop(key, None)
        self._rejected_at[key] = self._clock()
        if len(self._rejected_at) > MAX_ENTRIES:
            del self._rejected_at[next(iter(self._rejected_at))]

    def status(self) -> list[Throttling]:
        now = self._clock()
        return [
            Throttling(user=user, quota=quota, escaped_prefix=escape_key(prefix), age_seconds=int(now - at))
            for (user, quota, prefix), at in self._rejected_at.items()
            if now - at < MEMORY_SECONDS
        ]
