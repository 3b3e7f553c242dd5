"""Runs `shardkv init`: repeats the steps of `node/founding.py` while nodes start, and waits for the result."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from math import inf
from random import Random

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.wire.calls import HandshakeFailed
from shardkv.wire.rpc.interface import Dialer, ForwardingDialer
from shardkv_ops.admin.errors import Failed, convert_errors
from shardkv_ops.admin.retrying import POLL_SECONDS, retry
from shardkv_ops.admin.session import Session
from shardkv_ops.node.founding import (
    CannotFound,
    NodeUnreachable,
    found_cluster,
    reaches_controllers,
    recover_cluster,
)
from shardkv_ops.observe.collecting.overview import AwaitedShards
from shardkv_ops.planning.client import list_nodes

FOUNDING_ADVICE = "Start it, and repeat the command"
RECOVERY_ADVICE = (
    "Start it, and repeat the command. Or leave it out of --controllers, and then never start it on a disk "
    "that still has a controller"
)


class _LimitedDialer(ForwardingDialer):
    """Limits each call to `--timeout`. Cancelling a whole attempt would not name the node that is silent."""

    def __init__(self, dialer: Dialer, max_seconds: float) -> None:
        super().__init__(dialer)
        self._max_seconds = max_seconds

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        return await self.wrapped.call(address, method, payload, min(timeout, self._max_seconds))


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundingRequest:
    """The arguments of `found_cluster` that come from the operator."""

    cluster: str
    admin: str  # This is empty for a cluster without access control.
    make_verifier: Callable[[], bytes]  # Only a new founding calls this.
    replace_after_seconds: float
    on_exposed: Callable[[], None]  # This is called if other machines can reach the nodes.


class FoundingRun:
    """One run, whose steps share a deadline. Each raises Failed if a node rejects it, or stays silent."""

    def __init__(self, session: Session, timeout: float, call_timeout: float = inf) -> None:
        self._session = session
        self._dialer = _LimitedDialer(session.dialer, min(timeout, call_timeout))
        self._deadline = asyncio.get_running_loop().time() + timeout

    async def found(
        self, request: FoundingRequest, rng: Random, on_progress: Callable[[str], None]
    ) -> tuple[pb.Founding, bool]:
        """Found the cluster unless it exists. Returns its founding, and whether this run has begun that."""
        make_verifier = cache(request.make_verifier)
        attempt = partial(
            found_cluster,
            self._dialer,
            self._session.addresses,
            cluster=request.cluster,
            rng=rng,
            admin=request.admin,
            make_verifier=make_verifier,
            replace_after=request.replace_after_seconds,
            on_exposed=request.on_exposed,
        )
        founding, is_new = await retry_while_starting(attempt, self._deadline, FOUNDING_ADVICE, on_progress)
        has_made_verifier = make_verifier.cache_info().currsize > 0
        if has_made_verifier and founding.verifier == make_verifier():
            is_new = True  # An earlier attempt of this run has begun the founding.
        return founding, is_new

    async def recover(self, on_progress: Callable[[str], None]) -> tuple[pb.Founding, bool]:
        """Start empty controllers for a cluster that has lost all of theirs."""
        attempt = partial(recover_cluster, self._dialer, self._session.addresses)
        return await retry_while_starting(attempt, self._deadline, RECOVERY_ADVICE, on_progress)

    async def wait_until_ready(self, is_recovery: bool) -> bool:
        """Wait until all replicas admit clients or, after a recovery, until the controllers serve a node."""
        awaited = AwaitedShards()
        while (left := self._deadline - asyncio.get_running_loop().time()) > 0:
            with suppress(ControllerUnavailable, CannotFound):
                if is_recovery:
                    await list_nodes(self._session.controller, left)
                    if await reaches_controllers(self._dialer, self._session.addresses):
                        return True
                else:
                    overview = await self._session.overview(left, with_sizes=False)
                    awaited.update(overview)
                    if overview.config.groups and not awaited.ids and overview.replicas_know_users():
                        return True
            await asyncio.sleep(POLL_SECONDS)
        return False


async def retry_while_starting(
    attempt: Callable[[], Awaitable[tuple[pb.Founding, bool]]],
    deadline: float,
    advice: str,
    on_progress: Callable[[str], None],
) -> tuple[pb.Founding, bool]:
    """Repeat an attempt while a node may still be starting, and report which one is missing. Raises Failed."""
    seconds = deadline - asyncio.get_running_loop().time()
    with convert_errors(CannotFound, Failed):
        return await retry(attempt, _may_be_starting, seconds, on_progress, advice)


def _may_be_starting(error: Exception) -> bool:
    return isinstance(error, NodeUnreachable) and not isinstance(error.__cause__, HandshakeFailed)
