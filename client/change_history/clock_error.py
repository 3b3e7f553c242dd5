"""Measures this machine's clock against the cluster time, so that "15 minutes ago" needs no correct clock."""

import time
from contextlib import closing

from shardkv.client.change_history.pager import HistoryPager
from shardkv.client.change_history.plan import Plan
from shardkv.client.change_history.survey import Survey
from shardkv.client.snapshots.calls import GroupCalls
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.kv.history import HistoryRequest
from shardkv.wire.kv.watches import Span


class ClockProbe(HistoryPager):
    """An empty listing. It finds the groups that serve the keys as any listing does, and reads their time."""

    def __init__(self, span: Span) -> None:
        super().__init__(span, since=0, allows_gaps=True)
        self.behind_seconds = 0.0  # How far this machine's clock is behind. It is set by the first page.

    async def _plan_with(self, config: Config, min_num: int, calls: GroupCalls, deadline: float) -> Plan:
        request = HistoryRequest(self._span, 0, min_num, [])
        with closing(Survey(calls, config, request, deadline)) as survey:
            now_ms = await survey.present_ms()
        self.behind_seconds = now_ms / 1000 - time.time()
        return Plan({}, {})
