"""A differential test: after each fault, no task has started more often than on Redis, or ended worse.

No task is lost, and healthy tasks wait about as long as on Redis.

The exceptions are limits that `docs/addons/celery.md` names. A row's first pool runs in the slow tier if the
row says so. `make celery-faults` runs all cases.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

import pytest

from bench.live import LiveCluster
from tests.addons.celery import scenarios
from tests.addons.celery.brokers import Redis, ShardKV
from tests.addons.celery.scenarios import Fate, Run
from tests.addons.celery.site import CLAIM_TTL, WAIT, Site
from tests.check.sources import ROOT
from tests.helpers.waiting import until

ONCE = Fate(1, "SUCCESS")
TWICE = Fate(2, "SUCCESS")
FAILED = Fate(1, "FAILURE")
PAUSE_LIMIT = "Its worker is paused"
GIL_LIMIT = "**A C call keeps the GIL**"
PREFORK = ("prefork",)
LONG_TASK_FAILS = {"running-early": FAILED}  # SIGKILL hits it while it runs. On Redis, it stays PENDING.

# A healthy task may wait this much longer than on Redis. That is far more than the noise of a busy machine, and
# far less than a stall, which lasts for `scenarios.BLOCKED_SECONDS` or a row's `claim_ttl`.
WAIT_MARGIN_SECONDS = 6
# A task of a backlog may be overtaken by two workers' prefetched tasks. Redis is no yardstick for this, because
# a warm shutdown there can send a task to the back.
MAX_OVERTAKES = 32


@dataclass(frozen=True)
class Row:
    scenario: Callable[[Run], None]
    fates: dict[str, Fate] = field(default_factory=dict)  # On shardkv. Every other task succeeds once.
    limit: str = ""  # The words with which the manual admits that these fates are worse than on Redis.
    pools: tuple[str, ...] = ("prefork", "threads", "gevent")
    is_in_slow_tier: bool = False
    claim_ttl: float = CLAIM_TTL


TABLE = [
    Row(scenarios.broker_stalls, is_in_slow_tier=True),
    Row(scenarios.broker_is_killed),
    Row(scenarios.tasks_end_during_a_stall),
    Row(scenarios.tasks_end_during_an_outage),
    Row(scenarios.worker_is_paused, {"running-late": TWICE}, PAUSE_LIMIT, is_in_slow_tier=True),
    Row(scenarios.worker_is_paused_until_its_task_is_buried, {"running-late": TWICE}, PAUSE_LIMIT),
    Row(scenarios.lone_worker_is_paused),
    Row(scenarios.worker_is_killed, {"running-early": FAILED, "running-late": TWICE}, is_in_slow_tier=True),
    Row(scenarios.pool_processes_are_killed, dict.fromkeys(scenarios.RUNNING, FAILED), pools=PREFORK),
    Row(scenarios.early_task_keeps_the_gil, pools=("solo", "prefork", "threads", "gevent")),
    Row(scenarios.late_task_keeps_the_gil, pools=PREFORK),
    Row(scenarios.late_task_keeps_the_gil, {"running-late": TWICE}, GIL_LIMIT, ("solo", "threads", "gevent")),
    Row(scenarios.deploy_ends_in_time),
    Row(scenarios.deploy_kills_running_tasks, {"running-early": FAILED, "running-late": TWICE}),
    Row(scenarios.deploy_while_children_are_recycled, LONG_TASK_FAILS, pools=PREFORK),
    Row(scenarios.deploy_while_children_start, LONG_TASK_FAILS, pools=PREFORK, is_in_slow_tier=True),
    Row(scenarios.deploy_ends_before_children_start, LONG_TASK_FAILS, pools=PREFORK),
    Row(scenarios.deploys_during_a_backlog),
    Row(scenarios.worker_is_killed_while_children_start, LONG_TASK_FAILS, pools=PREFORK),
    Row(scenarios.children_are_recycled, pools=PREFORK),
    Row(scenarios.children_start_slowly, pools=PREFORK),
    Row(scenarios.one_task_keeps_killing_its_child, pools=PREFORK, claim_ttl=15),
    Row(scenarios.idle_workers_get_a_burst),
    Row(scenarios.idle_workers_get_tasks_with_one_eta),
]


def case(row, pool):
    is_in_slow_tier = row.is_in_slow_tier and pool == row.pools[0]
    mark = pytest.mark.processes if is_in_slow_tier else pytest.mark.soak
    return pytest.param(row, pool, marks=mark, id=f"{row.scenario.__name__}-{pool}")


@pytest.fixture(scope="module")
def cluster():
    with LiveCluster(groups=1, shards=1, controllers=1, replicas=1) as cluster:
        yield cluster


def report_on(broker, scenario, pool, directory):
    directory.mkdir()
    with Site(broker.url, directory, worker_proc_alive_timeout=WAIT, **broker.settings) as site:
        run = Run(site, broker, pool)
        scenario(run)
        return run.finish()


def is_worse(ours, theirs):
    # If Redis has lost a task, one start is not too many, and a failure is better than no outcome.
    has_worse_state = theirs.state != "PENDING" and ours.state not in ("SUCCESS", theirs.state)
    return ours.starts > max(theirs.starts, 1) or has_worse_state


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("row", "pool"), [case(row, pool) for row in TABLE for pool in row.pools])
def test_no_task_fares_worse_than_on_redis(row, pool, cluster, tmp_path):
    with ShardKV(cluster, row.claim_ttl) as shardkv, Redis(tmp_path) as redis, ThreadPoolExecutor() as threads:
        on_redis = threads.submit(report_on, redis, row.scenario, pool, tmp_path / "redis")
        ours = report_on(shardkv, row.scenario, pool, tmp_path / "shardkv")
        theirs = on_redis.result()
    print(f"{row.scenario.__name__}, {pool}, on shardkv: {ours}")
    print(f"{row.scenario.__name__}, {pool}, on Redis: {theirs}")
    assert not ours.lost
    assert ours.fates == dict.fromkeys(ours.fates, ONCE) | row.fates
    worse = {tag for tag, fate in ours.fates.items() if is_worse(fate, theirs.fates[tag])}
    assert worse == (set(row.fates) if row.limit else set())
    assert ours.longest_wait <= theirs.longest_wait + WAIT_MARGIN_SECONDS
    assert ours.most_overtakes <= MAX_OVERTAKES


def test_the_manual_names_each_limit():
    manual = " ".join((ROOT / "docs/addons/celery.md").read_text().split())
    assert [row.limit for row in TABLE if row.limit not in manual] == []


def on_both(observe, cluster, directory, **settings):
    """Return what `observe(run)` sees on shardkv and on Redis."""

    def observe_on(broker, name):
        (directory / name).mkdir()
        with Site(broker.url, directory / name, **broker.settings, **settings) as site:
            return observe(Run(site, broker, "solo"))

    with ShardKV(cluster) as shardkv, Redis(directory) as redis, ThreadPoolExecutor() as threads:
        on_redis = threads.submit(observe_on, redis, "redis")
        return observe_on(shardkv, "shardkv"), on_redis.result()


@pytest.mark.processes
def test_a_delayed_task_waits_behind_later_tasks_unless_it_has_a_separate_queue(cluster, tmp_path):
    def observe(run):
        site = run.site
        eta = datetime.now(UTC) + timedelta(seconds=2)
        site.task("note", "shared", eta=eta).delay()
        site.task("note", "separate", eta=eta, queue="worker").delay()
        run.send_backlog(40, seconds=0.05)
        until(lambda: datetime.now(UTC) > eta)
        run.start_worker("worker", "-c1")
        until(lambda: run.started() == 40 and site.runs("shared") and site.runs("separate"))
        return {tag for tag in ("shared", "separate") if site.runs(tag) > site.runs("backlog-39")}

    assert on_both(observe, cluster, tmp_path) == ({"shared"}, set())


@pytest.mark.soak
def test_a_delayed_task_can_expire_behind_later_tasks(cluster, tmp_path):
    def observe(run):
        run.start_worker("worker", "-c1")
        delayed = run.site.task("note", "delayed", countdown=2, expires=8).delay()
        run.send_backlog(50, seconds=0.2)
        until(delayed.ready, poll_seconds=0.1)
        return delayed.state

    assert on_both(observe, cluster, tmp_path) == ("REVOKED", "SUCCESS")


@pytest.mark.soak
def test_polling_the_backend_rpc_shows_the_same_states_as_on_redis(cluster, tmp_path):
    def observe(run):
        site = run.site
        worker = run.start_worker("worker")
        assert site.task("echo", "first").delay().get(WAIT) == "first"
        # On Redis, `get()` leaves a request open for up to a second, which would take the next reply.
        time.sleep(2)
        gated = site.task("gated", "gated").delay()
        until(lambda: site.runs("gated"))
        seen = [gated.state for _ in range(10)]
        results = [gated, site.task("add", 1, 2).delay(), site.task("add", 1, "a").delay()]
        site.open_gate("gated")
        until(lambda: "raised unexpected" in worker.log)
        seen += [(result.state, result.ready(), result.successful()) for result in results]
        return [*seen, *(result.get(WAIT) for result in results[:2])]

    ours, theirs = on_both(observe, cluster, tmp_path, result_backend="rpc://", task_track_started=True)
    succeeded, failed = ("SUCCESS", True, True), ("FAILURE", True, False)
    assert ours == theirs == [*["STARTED"] * 10, succeeded, succeeded, failed, "gated", 3]
