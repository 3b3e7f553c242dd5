"""Asks whether the cluster accepts a caller, with a hedged request that any one server can answer.

The request is the one for the controllers' addresses. Every server authorizes a call before it looks for a
handler, so even a node's redirect or a group's "not a controller" shows that the caller is accepted. A probe
therefore needs no leader and no particular group. If it has no login, its denial is not audited.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from enum import Enum, auto
from math import inf
from random import Random

from shardkv.shardctrler.addresses import ControllerAddresses
from shardkv.shardctrler.client import addresses_request
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.wire.calls import Code
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import CallResult, call_once
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.tasks import cancel, cancel_and_wait

log = logging.getLogger("shardkv.proxy.probe")

CALL_SECONDS = 3.0  # The time for one server's reply, including the handshake.
HEDGE_SECONDS = 0.25  # After this time without a verdict, further servers are asked.
FIRST_REPLICAS = 3  # This many replicas of groups are asked if no controller replies.
MAX_REPLICAS = 16  # One probe asks at most this many.
READY_CACHE_SECONDS = 1.0  # Anyone may ask for the readiness, so this bounds the cost for the cluster.


class Verdict(Enum):
    ACCEPTED = auto()
    DENIED = auto()
    UNKNOWN = auto()  # No server could be reached, or none has loaded the users.


VERDICTS = {
    Code.OK: Verdict.ACCEPTED,
    Code.NOT_LEADER: Verdict.ACCEPTED,
    Code.BAD_REQUEST: Verdict.ACCEPTED,
    Code.BUSY: Verdict.ACCEPTED,
    Code.DENIED: Verdict.DENIED,
}


class ClusterProbe:
    """Probes the controllers, and then the replicas in the proxy's shard map."""

    def __init__(self, controllers: ControllerAddresses, shard_map: SharedMap) -> None:
        self._controllers = controllers
        self._map = shard_map
        self._rng = Random()
        self._last_replier = ""
        self.failure = ""  # The reason of the last attempt that has failed.

    async def ask(self, dialer: Dialer) -> Verdict:
        """Return the first verdict of any server on the dialer's login."""
        result = await self._first_result(dialer, "ctl.changes", addresses_request().SerializeToString())
        return Verdict.UNKNOWN if result is None else VERDICTS[result.code]

    async def write_denial(self, dialer: Dialer) -> str:
        """Send an empty write, and return why it is denied, or "" if no server denies it."""
        result = await self._first_result(dialer, "kv.write", b"")
        return result.rejection.text if result and result.code is Code.DENIED else ""

    async def _first_result(self, dialer: Dialer, method: str, request: bytes) -> CallResult | None:
        waves = self._waves()
        attempts: set[asyncio.Task[CallResult]] = set()
        try:
            for wave in waves:
                for address in wave:
                    call = call_once(dialer, address, method, request, CALL_SECONDS)
                    attempts.add(asyncio.create_task(call))
                if result := await self._await_verdict(attempts, HEDGE_SECONDS):
                    return result
            return await self._await_verdict(attempts, None)
        finally:
            cancel(*attempts)

    def _waves(self) -> list[Sequence[str]]:
        """The servers to ask together, in order. The controllers are first, as they have the latest users."""
        # A controller that is cut off keeps replying, with outdated users. The map comes from a current one.
        current = "" if self._map.source is None else self._map.source.last_address
        controllers = sorted(
            self._controllers.with_fallbacks(), key=lambda each: (each != current, each != self._last_replier)
        )
        groups = () if self._map.config is None else self._map.config.groups.values()
        replicas = [address for group in groups for address in group.addresses]
        self._rng.shuffle(replicas)
        # While no controller replies, each login would otherwise wait for two waves.
        stand_in = [self._last_replier] if self._last_replier in replicas else []
        waves = (
            controllers[:1] + stand_in,
            controllers[1:],
            replicas[:FIRST_REPLICAS],
            replicas[FIRST_REPLICAS:MAX_REPLICAS],
        )
        return [wave for wave in waves if wave]

    async def _await_verdict(
        self, attempts: set[asyncio.Task[CallResult]], timeout: float | None
    ) -> CallResult | None:
        """Remove attempts as they end, until one has a verdict, or none ends for `timeout` seconds."""
        while attempts:
            done, _ = await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if not done:
                break
            attempt = done.pop()
            attempts.remove(attempt)
            result = attempt.result()
            if result.code in VERDICTS:
                self._last_replier = result.address
                return result
            self.failure = result.reason
        return None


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
