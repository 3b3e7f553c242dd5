"""The task with which the controllers' leader finishes an upgrade, by raising all feature levels.

`observe/diagnosing/levels.py` has the rule. The task keeps no state: each round raises whatever is still below
the newest level. So any leader finishes a rise that was interrupted, and also raises a group that joins late.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from shardkv.raft import RaftError
from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.shardctrler.nodes.state import name_of
from shardkv.shardctrler.server import ControllerServer
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import Code
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import CallResult, call_once
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.levels import add_bystanders, lagging_groups, newest_level
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing import levels

log = logging.getLogger("shardkv.process.cluster_wide.level_raiser")

POLL_SECONDS = 30.0  # The time between two rounds.
IDLE_SECONDS = 600.0  # The time until the next round, after one has found nothing to raise.
CALL_SECONDS = 10.0  # The timeout of a group's rise, before which it polls its members once more.


class LevelRaiser:
    """Each controller has one, which acts only while it leads."""

    def __init__(
        self, server: ControllerServer, dialer: Dialer, fetch_overview: Callable[[], Awaitable[Overview]]
    ) -> None:
        self._server, self._dialer, self._fetch_overview = server, dialer, fetch_overview

    async def run(self) -> None:
        await asyncio.sleep(levels.PROBATION_SECONDS)  # Until then, this process itself is too young.
        while True:
            is_done = False
            try:
                is_done = self._server.replica.is_leader and await self._raise_if_due()
            except (RaftError, ControllerUnavailable, AccessDenied) as error:
                log.info("cannot check the feature levels now: %s", error)
            await asyncio.sleep(IDLE_SECONDS if is_done else POLL_SECONDS)

    async def _raise_if_due(self) -> bool:
        """Run one round. Returns whether it has found nothing to raise."""
        overview = await self._fetch_overview()
        lagging = lagging_groups(overview)
        if not lagging:
            return True
        await add_bystanders(overview, self._dialer)
        if not levels.assess_rise(overview).is_due:
            return False
        # A hold may have been committed during the polls, possibly by another leader.
        await self._server.replica.read_barrier()
        if self._server.level_hold_seconds:
            return False
        # The controllers go first, because a new group begins at the level that corresponds to theirs.
        if 0 not in lagging or await self._raise_controllers():
            fan_out = FanOut(self._dialer)
            await asyncio.gather(*(self._raise_group(overview, gid, fan_out) for gid in lagging if gid))
        return False

    async def _raise_controllers(self) -> bool:
        result = CallResult.of("", await self._server.handle("ctl.raise_level", b"%d" % newest_level(0)))
        _log_result(0, result)
        return result.code is Code.OK

    async def _raise_group(self, overview: Overview, gid: Gid, fan_out: FanOut) -> None:
        status = overview.leader(gid)
        assert status is not None, "a group without a leader blocks the rise"
        async with fan_out.admit([status.leader]):
            level = b"%d" % newest_level(gid)
            result = await call_once(self._dialer, status.leader, "kv.raise_level", level, CALL_SECONDS)
        _log_result(gid, result)


def _log_result(gid: Gid, result: CallResult) -> None:
    if result.code is Code.OK:
        log.info("%s has risen to feature level %d", name_of(gid), newest_level(gid))
    else:
        log.warning("%s has not confirmed its rise, which will be repeated: %s", name_of(gid), result.detail)
