"""Sizes the tables of a migration or a restore by how fast the receiving group commits them.

A table is one log entry, and every later entry of the group waits for it. So it should be as large as the group
can commit in a short time, which depends on the group's slowest link or disk. As in TCP's slow start, the first
table is small. As in BBR, each commit then measures a delivery rate: what was in flight when the table was
sent, divided by the time that it took.

The unit is the page, of which tables are joined. The caller applies its own maximum.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")

# A table should take about this long to commit. A page of 512 KiB takes nearly as long at 10 Mbit/s.
COMMIT_SECONDS = 0.5
# A table has at most this many times the pages of the last committed one, because buffers make a narrow link
# look fast for a small entry.
MAX_GROWTH = 4


class TableSizer:
    """The size of the next table for one group."""

    def __init__(self) -> None:
        self.pages = 1  # The size that the next table should have.
        self._pages_in_flight = 0

    async def measure(self, pages: int, commit: Callable[[], Awaitable[T]]) -> T:
        """Commit a table of this many pages with `commit`, and size the next tables by its duration."""
        now = asyncio.get_running_loop().time
        self._pages_in_flight += pages
        delivered_pages = self._pages_in_flight  # The tables ahead of this one commit before it does.
        began = now()
        try:
            result = await commit()
        finally:
            self._pages_in_flight -= pages
        seconds = now() - began
        max_pages = MAX_GROWTH * pages
        pages_by_rate = int(delivered_pages * COMMIT_SECONDS / seconds) if seconds else max_pages
        self.pages = max(1, min(pages_by_rate, max_pages))
        return result
