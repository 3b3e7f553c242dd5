"""A differential test: after each fault, no task has started more often than on Redis, or ended worse.

The exceptions are limits that `docs/queue.md` names. A row's first pool runs in the slow tier if the row says
so. `make celery-faults` runs all cases.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest

from bench.live import LiveCluster
from tests.celery import scenarios
from tests.celery.brokers import Redis, ShardKV
from tests.celery.scenarios import Fate, Run
from tests.celery.site import Site
from tests.check.sources import ROOT

ONCE = Fate(1, "SUCCESS")
TWICE = Fate(2, "SUCCESS")
LOST = Fate(1, "PENDING")
FAILED = Fate(1, "FAILURE")
PAUSE_LIMIT = "Its worker is paused"
GIL_LIMIT = "**A C call keeps the GIL**"


@dataclass(frozen=True)
class Row:
    scenario: Callable[[Run], None]
    fates: dict[str, Fate] = field(default_factory=dict)  # On shardkv. Every other task succeeds once.
    limit: str = ""  # The words with which the manual admits that these fates are worse than on Redis.
    pools: tuple[str, ...] = ("prefork", "threads", "gevent")
    is_in_slow_tier: bool = False


TABLE = [
    Row(scenarios.broker_stalls, is_in_slow_tier=True),
    Row(scenarios.broker_is_killed),
    Row(scenarios.tasks_end_during_a_stall),
    Row(scenarios.tasks_end_during_an_outage),
    Row(scenarios.worker_is_paused, {"running-late": TWICE}, PAUSE_LIMIT, is_in_slow_tier=True),
    Row(scenarios.lone_worker_is_paused),
    Row(scenarios.worker_is_killed, {"running-early": LOST, "running-late": TWICE}, is_in_slow_tier=True),
    Row(scenarios.pool_processes_are_killed, dict.fromkeys(scenarios.RUNNING, FAILED), pools=("prefork",)),
    Row(scenarios.early_task_keeps_the_gil, pools=("solo", "prefork", "threads", "gevent")),
    Row(scenarios.late_task_keeps_the_gil, pools=("prefork",)),
    Row(scenarios.late_task_keeps_the_gil, {"running-late": TWICE}, GIL_LIMIT, ("solo", "threads", "gevent")),
]


def case(row, pool):
    is_in_slow_tier = row.is_in_slow_tier and pool == row.pools[0]
    mark = pytest.mark.processes if is_in_slow_tier else pytest.mark.soak
    return pytest.param(row, pool, marks=mark, id=f"{row.scenario.__name__}-{pool}")


@pytest.fixture(scope="module")
def cluster():
    with LiveCluster(groups=1, shards=1, controllers=1, replicas=1) as cluster:
        yield cluster


def fates_on(broker, scenario, pool, directory):
    directory.mkdir()
    with Site(broker.url, directory, **broker.settings) as site:
        run = Run(site, broker, pool)
        scenario(run)
        return run.finish()


def is_worse(ours, theirs):
    # If Redis has lost a task, one start is not too many.
    return ours.starts > max(theirs.starts, 1) or ours.state not in ("SUCCESS", theirs.state)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("row", "pool"), [case(row, pool) for row in TABLE for pool in row.pools])
def test_no_task_fares_worse_than_on_redis(row, pool, cluster, tmp_path):
    with ShardKV(cluster) as shardkv, Redis(tmp_path) as redis, ThreadPoolExecutor() as threads:
        on_redis = threads.submit(fates_on, redis, row.scenario, pool, tmp_path / "redis")
        ours = fates_on(shardkv, row.scenario, pool, tmp_path / "shardkv")
        theirs = on_redis.result()
    for tag in ours:
        print(f"{row.scenario.__name__}, {pool}, {tag}: {ours[tag]} on shardkv, {theirs[tag]} on Redis")
    assert ours == dict.fromkeys(ours, ONCE) | row.fates
    worse = {tag for tag in ours if is_worse(ours[tag], theirs[tag])}
    assert worse == (set(row.fates) if row.limit else set())


def test_the_manual_names_each_limit():
    manual = " ".join((ROOT / "docs/queue.md").read_text().split())
    assert [row.limit for row in TABLE if row.limit not in manual] == []
