"""Reads a range of a snapshot one page ahead, so that a replica works while the caller consumes a page."""

import asyncio
from collections.abc import Awaitable, Callable

from shardkv.client.core.requests import Request
from shardkv.client.entries import EntryPager
from shardkv.client.snapshots.calls import GroupCalls

Pairs = list[tuple[bytes, bytes]]


class ReadAhead:
    """The pages of one range. It runs on the clerk's event loop, and needs no closing."""

    def __init__(
        self, calls: GroupCalls, pager: EntryPager, read_page: Callable[[Request, float], Awaitable[bytes]]
    ) -> None:
        self._calls, self._pager, self._read_page = calls, pager, read_page
        self._reading: asyncio.Task[Pairs | None] | None = None

    async def next_page(self, timeout: float) -> Pairs | None:
        """The next keys with their packed entries, or None at the end of the range. Raises ShardKVError."""
        if self._reading is not None:
            await asyncio.wait([self._reading])
            if self._reading.cancelled():  # The program may have cancelled all tasks since the last page.
                self._reading = None
        page = await (self._reading or self._read(timeout))
        if page is not None:
            self._reading = self._calls.spawn(self._read(timeout))
            await asyncio.sleep(0)  # Let the request leave before a blocking caller takes the GIL.
        return page

    async def _read(self, timeout: float) -> Pairs | None:
        request = self._pager.next_request()
        if request is None:
            return None
        page = await self._read_page(self._pager.with_entries(request), timeout)
        return self._pager.on_page(page)
