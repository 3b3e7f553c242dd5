"""A cached shard map for several users on one event loop, which is fetched once and then follows the changes.

A large map takes a tenth of a second to decode, and each copy lengthens every full garbage collection. A
replica cannot afford that for each of its gRPC users, or for each transaction that it recovers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Change, Config, Gid


class SharedMap:
    """The map, and the addresses of all groups that it has had."""

    def __init__(self) -> None:
        self.config: Config | None = None  # Once it is set, it changes only in place.
        self.addresses: dict[Gid, tuple[str, ...]] = {}
        self._loading = asyncio.Lock()

    async def update(self, controller: ControllerClient, timeout: float) -> Config:
        """Bring the map up to date, with this timeout for each call. Raises the errors of `controller`."""
        async with self._loading:
            if self.config is None:
                self.config = await controller.query(None, timeout)
                self.remember_addresses(self.config)
                return self.config
        latest = await controller.query_groups(timeout)
        while self.config.num < latest.num:
            changes = await controller.changes(self.config.num, 0.0, timeout)
            if not changes:
                break  # Another controller has replied, and it lags. The next update gets the rest.
            self.apply(changes)
        return self.config

    def apply(self, changes: Iterable[Change]) -> None:
        """Apply those changes that no other user has applied yet."""
        assert self.config is not None
        for change in changes:
            if change.num == self.config.num + 1:
                self.config.apply(change)
        self.remember_addresses(self.config)

    def remember_addresses(self, config: Config) -> None:
        for group in config.groups.values():
            self.addresses[group.gid] = group.addresses
