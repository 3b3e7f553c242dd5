"""A cached shard map for several users on one event loop, which is fetched once and then follows the changes.

A large map takes a tenth of a second to decode, and each copy lengthens every full garbage collection. A
replica cannot afford that for each of its gRPC users, or for each transaction that it recovers.
"""

import asyncio
from collections.abc import Iterable

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Change, Config


class SharedMap:
    """The map as the controllers have sent it, and nothing that a caller has supplied."""

    def __init__(self) -> None:
        self.config: Config | None = None  # Once it is set, it changes only in place.
        # The client of the router that has loaded or refreshed the map last. It has the cluster's id and clock.
        self.source: ControllerClient | None = None
        self._fetching = asyncio.Lock()

    async def update(self, controller: ControllerClient, timeout: float) -> Config:
        """Bring the map up to date, with this timeout for each wait. Raises the errors of `controller`."""
        latest_num = 0 if self.config is None else (await controller.query_groups(timeout)).num
        try:
            async with asyncio.timeout(timeout):
                await self._fetching.acquire()
        except TimeoutError:
            raise ControllerUnavailable(
                f"no controller has sent the shard map within {timeout:.3g} s"
            ) from None
        try:
            if self.config is None:
                self.config = await controller.query(None, timeout)
            if self.config.num < latest_num:
                self.apply(await controller.changes(self.config.num, 0.0, timeout))
            if self.config.num < latest_num:  # The map was more than one page of changes behind.
                latest = await controller.query(None, timeout)
                if self.config.num < latest.num:  # A router may have applied further changes meanwhile.
                    self.config.take_over(latest)
            return self.config
        finally:
            self._fetching.release()

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply those changes that no other user has applied yet."""
        assert self.config is not None
        for change in changes:
            if change.num == self.config.num + 1:
                self.config.apply(change)
