"""Asks whether the cluster accepts a caller, with a hedged request that any one server can answer.

The request is the one for the controllers' addresses. Every server authorizes a call before it looks for a
handler, so even a node's redirect or a group's "not a controller" shows that the caller is accepted. A probe
therefore needs no leader and no particular group. If it has no login, its denial is not audited.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from random import Random

from shardkv.shardctrler.addresses import ControllerAddresses
from shardkv.shardctrler.client import AccessDenied, ControllerClient, addresses_request
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.wire.calls import Code
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import CallResult, call_once
from shardkv.wire.util.tasks import cancel

CALL_SECONDS = 3.0  # The time for one server's reply, including the handshake.
HEDGE_SECONDS = 0.25  # After this time without a verdict, further servers are asked.
FIRST_REPLICAS = 3  # This many replicas of groups are asked if no controller replies.
MAX_REPLICAS = 16  # One probe asks at most this many.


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
    """Probes the controllers, and then the replicas in the shard map, on behalf of a proxy."""

    def __init__(self, controllers: Sequence[str]) -> None:
        # The clerks of all logins share both, and keep them current. Every user may see all that routing needs.
        self.controllers = ControllerAddresses(controllers)
        self.shard_map = SharedMap()
        self._rng = Random()
        self._last_replier = ""
        self.failure = ""  # The reason of the last attempt that has failed.

    async def follow_controllers(self, dialer: Dialer) -> None:
        """Keep the controllers' addresses up to date, until the cluster denies the dialer's login."""
        with suppress(AccessDenied):
            await ControllerClient(self.controllers, dialer, Random()).follow_addresses(retry_denied=False)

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
        current = "" if self.shard_map.source is None else self.shard_map.source.last_address
        controllers = sorted(
            self.controllers.with_fallbacks(), key=lambda each: (each != current, each != self._last_replier)
        )
        groups = () if self.shard_map.config is None else self.shard_map.config.groups.values()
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
