"""Finds out whether a load balancer should send clients to this proxy."""

import asyncio
import logging
from collections.abc import Callable
from math import inf

from shardkv.shardctrler.cluster_probe import ClusterProbe, Verdict
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.tasks import cancel_and_wait

log = logging.getLogger("shardkv.proxy.readiness")

READY_CACHE_SECONDS = 1.0  # Anyone may ask for the readiness, so this bounds the cost for the cluster.


class Readiness:
    """Whether any server accepts a new connection from this proxy.

    A fault of a part of the cluster affects all proxies alike, so it must not take them out of service.
    """

    def __init__(self, probe: ClusterProbe, create_dialer: Callable[[], Dialer]) -> None:
        self._probe = probe
        self._create_dialer = create_dialer
        self._loop = asyncio.get_running_loop()
        self._checking: asyncio.Task[None] | None = None
        self._checked_at = -inf
        self.is_ready = False  # The result of the last check.

    async def check(self) -> bool:
        """Concurrent and recent callers share one probe."""
        if self._loop.time() - self._checked_at > READY_CACHE_SECONDS:
            if self._checking is None or self._checking.done():
                self._checking = self._loop.create_task(self._check())
            await shielded(self._checking)
        return self.is_ready

    async def _check(self) -> None:
        # A server would close a lasting connection without a login, and write that to its audit log.
        dialer = self._create_dialer()
        try:
            is_ready = await self._probe.ask(dialer) is not Verdict.UNKNOWN
        finally:
            await dialer.close()
        is_first_check = self._checked_at == -inf
        if not is_ready and (self.is_ready or is_first_check):
            log.warning("this proxy is not ready, because it reaches no server: %s", self._probe.failure)
        self.is_ready = is_ready
        self._checked_at = self._loop.time()

    async def close(self) -> None:
        await cancel_and_wait(self._checking)
