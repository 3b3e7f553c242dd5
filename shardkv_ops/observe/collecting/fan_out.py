"""Admission control for one round of calls to all processes of a cluster.

Hundreds of calls that begin together also complete their handshakes together, which would block the event loop
of a controller. So all but the first few are staggered. A fixed limit on concurrent calls would not do, because
the calls to a silent machine would hold it until they time out.

A dialer keeps its connections open. If the process has too few file descriptors for that, the later calls do
get such a limit, and their connections are closed after use.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager

from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.platform import open_file_limit

BURST_CALLS = 32  # This many calls begin at once, so a small cluster has no delay.
STAGGER_SECONDS = 0.001  # The delay before each later admission.
# The connections that stay open, and those that do not, each get this fraction of the file descriptors. One to
# a silent machine may need two, because it is dialled again while its first attempt continues.
DESCRIPTOR_FRACTION = 0.2


class FanOut:
    """Admits the calls of one round in the order of their arrival."""

    def __init__(self, dialer: Dialer) -> None:
        self._disconnect = dialer.disconnect_if_idle
        self._max_connections = int(DESCRIPTOR_FRACTION * open_file_limit())
        self._slots = asyncio.Semaphore(self._max_connections)  # These are for connections that do not stay.
        self._queue = asyncio.Lock()
        self._admitted = 0

    @asynccontextmanager
    async def admit(self, addresses: Collection[str]) -> AsyncIterator[None]:
        """Wait until these addresses may be called. The calls must end within the context."""
        async with AsyncExitStack() as cleanup:
            # Only one caller at a time collects slots, so no two can wait for each other's.
            async with self._queue:
                self._admitted += len(addresses)
                if self._admitted > BURST_CALLS:
                    await asyncio.sleep(STAGGER_SECONDS)
                if self._admitted > self._max_connections:
                    for _ in range(min(len(addresses), self._max_connections)):
                        await cleanup.enter_async_context(self._slots)
                    for address in addresses:
                        cleanup.push_async_callback(self._disconnect, address)
            yield
