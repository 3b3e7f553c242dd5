"""The connection of an admin command to the controllers and to all other processes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from random import Random
from typing import TypeVar

from shardkv.cli.options import find_controllers, find_login, find_tls, run_async
from shardkv.observe.overview import PATIENCE_SECONDS, Overview, look
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.auth import Who
from shardkv.wire.dialer import TcpDialer

T = TypeVar("T")

FOLLOW_AFTER_SECONDS = 1.0  # Most commands end sooner, and make no extra call.


class Session:
    """One connection to the cluster for one command."""

    def __init__(self, controllers: str | None, login: Who) -> None:
        self.addresses = find_controllers(controllers)
        self.dialer = TcpDialer(tls=find_tls(), login=login)
        self.controller = ControllerClient(self.addresses, self.dialer, Random(random.SystemRandom().random()))

    async def overview(self, timeout: float = 10.0, measures: bool = True) -> Overview:
        """See `look`."""
        patience = min(timeout, PATIENCE_SECONDS)
        current = self.controller.addresses
        addresses = [address for address in self.addresses if address in current] or current
        return await look(self.controller, self.dialer, addresses, timeout, patience, measures)

    async def follow_controllers(self) -> None:
        """Keep the controllers' addresses up to date, for commands that run long, such as `backup archive`."""
        await asyncio.sleep(FOLLOW_AFTER_SECONDS)
        await ControllerClient(self.controller.address_list, self.dialer, Random()).follow_addresses()


def with_session(
    controllers: str | None,
    work: Callable[[Session], Awaitable[T]],
    login: Callable[[], Who] = find_login,
) -> T:
    async def run() -> T:
        session = Session(controllers, login())
        following = asyncio.create_task(session.follow_controllers())
        try:
            return await work(session)
        finally:
            following.cancel()
            await session.dialer.close()

    return run_async(run)
