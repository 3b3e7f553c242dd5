"""A replica's record of the oldest release that any member of its Raft group has been seen to run.

The record shows that the group was rolled back, or founded together with an older release. It cannot be part of
the replicated state, because that older release applies the same log. So each replica keeps a file of its own,
and reports the record in its status, from which the others copy it (`feature_levels.py`).
"""

from __future__ import annotations

import asyncio
import logging

from shardkv.raft.interfaces import Directory

log = logging.getLogger(__name__)

FILE = "oldest-member"  # It has the level in decimal, and exists only if an older member has been seen.


class OldestMember:
    """The highest feature level that all members have supported whenever they replied. It never rises."""

    def __init__(self, directory: Directory, own_level: int) -> None:
        self._directory = directory
        self._writing = asyncio.Lock()
        self.level = self._read() if FILE in directory.names() else own_level

    async def record(self, level: int) -> None:
        """Record the newest level that a member supports."""
        if level >= self.level:
            return
        self.level = level
        try:
            async with self._writing:
                await self._directory.replace(FILE, b"%d\n" % self.level)
        except OSError as error:
            log.warning("cannot record on disk that a member runs an older version: %s", error)

    def _read(self) -> int:
        try:
            return int(self._directory.read(FILE))
        except (OSError, ValueError):
            return 0  # The file shows that some member was older, and 0 is safe for any release.
