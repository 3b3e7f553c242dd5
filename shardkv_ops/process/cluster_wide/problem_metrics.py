"""Exports the problems that `shardkv status` lists, so that alerts follow the same rule as the command.

An overview may wait seconds for dead machines, which a scrape must not. So a scrape gets the latest diagnosis
and requests the next, as in HTTP's stale-while-revalidate. Only the controllers' leader diagnoses, and only
while it is scraped.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from prometheus_client.core import Metric

from shardkv.raft import Replica
from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.wire.util.steps import run_in_steps
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import problem_steps
from shardkv_ops.observe.diagnosing.verdict import health_steps
from shardkv_ops.observe.exporting.metrics import problem_metrics

log = logging.getLogger("shardkv.process.cluster_wide.problem_metrics")

MIN_INTERVAL_SECONDS = 3.0
# A diagnosis costs the leader about half a millisecond for each replica. This bounds it to 5% of a core.
SECONDS_PER_REPLICA = 0.01


class ProblemExporter:
    """Register `gather` with the metrics, and run `diagnose_on_demand` in the background."""

    def __init__(self, replica: Replica, fetch_overview: Callable[[], Awaitable[Overview]]) -> None:
        self._replica, self._fetch_overview = replica, fetch_overview
        self._is_wanted = asyncio.Event()
        self._health: dict[str, Any] | None = None  # The latest diagnosis, or None if that has failed.
        self._term = 0  # The term in which `_health` was requested.

    def gather(self) -> Iterable[Metric]:
        if not self._replica.is_leader:
            return ()
        self._is_wanted.set()
        if self._health is None or self._term != self._replica.term:
            return ()
        return problem_metrics(self._health)

    async def diagnose_on_demand(self) -> None:
        while True:
            await self._is_wanted.wait()
            self._is_wanted.clear()
            term = self._replica.term
            health = None
            try:
                overview = await self._fetch_overview()
                problems = await run_in_steps(problem_steps(overview))
                health = await run_in_steps(health_steps(overview, problems))
            except (ControllerUnavailable, AccessDenied) as error:
                log.debug("the metrics lack the cluster's problems: %s", error)
            except Exception:
                log.exception("cannot diagnose the cluster for the metrics")
            self._term, self._health = term, health
            replicas = health["replicas"] if health else 0
            await asyncio.sleep(max(MIN_INTERVAL_SECONDS, SECONDS_PER_REPLICA * replicas))
