"""Logs when watches get no changes of some keys, and when they get them again.

A watch outlasts any outage, so without these records a dead group would look like keys that do not change.
"""

from logging import Logger

from shardkv.shardctrler.shard_map import NO_GROUP, Gid

WARNING_SECONDS = 5.0  # An election or the end of a migration takes less time, and is not worth a warning.


class WatchOutage:
    """A period in which no replica serves some segments. All watches that it hits at one group share it."""

    def __init__(self, log: Logger, now: float) -> None:
        self._log = log
        self._began_at = now
        self._gid = NO_GROUP  # The latest group at which every replica has failed a poll.
        self._is_logged = False

    def record_failure(self, gid: Gid, now: float) -> None:
        """Record a failed attempt. `gid` is NO_GROUP if the attempt has found no group that serves the keys."""
        self._gid = gid or self._gid
        if self._is_logged or now - self._began_at < WARNING_SECONDS:
            return
        self._is_logged = True
        reason = f"no replica of group {self._gid} serves it" if self._gid else "no group serves them"
        self._log.warning(
            "a watch gets no changes of some keys, because %s. It keeps trying; `shardkv status` shows why",
            reason,
        )

    def end(self) -> None:
        """Record that one of the segments is served again."""
        if self._is_logged:
            self._is_logged = False
            keys = f"the keys of group {self._gid}" if self._gid else "the keys that no group served"
            self._log.warning("a watch gets the changes of %s again", keys)
