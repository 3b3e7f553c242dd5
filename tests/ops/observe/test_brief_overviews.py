"""Brief statuses lead to the same conclusions as full ones, at a cost that does not grow with the shards."""

import asyncio
import json

import pytest
from aiohttp.test_utils import make_mocked_request

from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility
from shardkv.shardctrler.shard_map import Change, Split
from shardkv.wire.calls import BRIEF
from shardkv.wire.rpc.status import request_status
from shardkv.wire.status import BalancerStatus, ShardStatus
from shardkv.wire.util.steps import ITEMS_PER_STEP, run_at_once
from shardkv_addons.web.server import Page
from shardkv_ops.cli.operate.status_table import _shards_cell, _size_cell
from shardkv_ops.observe.collecting.group_load import LoadTracker
from shardkv_ops.observe.diagnosing.diagnosis import headline, notes, problems
from shardkv_ops.observe.diagnosing.verdict import health_json
from shardkv_ops.observe.live.document import encode_steps, page_json
from shardkv_ops.observe.live.history import History, HistoryOptions
from shardkv_ops.observe.live.view import LiveView
from tests.ops.observe.large_cluster import LargeCluster
from tests.ops.observe.user_views import filter_for_user
from tests.sim import loop
from tests.sim.environment.virtual_time import in_virtual_time


@pytest.fixture(autouse=True)
def few_listed_shards(monkeypatch):
    monkeypatch.setattr("shardkv_ops.observe.collecting.overview.MAX_LISTED_SHARDS", 20)


def change_shard(**fields):
    return lambda cluster: vars(cluster.rows[1][1]).update(fields)


def pin_large_shard(cluster):
    cluster.rows[1][13].bytes = 10**11
    cluster.extra[0] = {"auto": BalancerStatus(pinned=[13])}


def forget_sizes(cluster):
    cluster.rows[1] = dict.fromkeys(cluster.rows[1], ShardStatus(state="SERVING", epoch=1))


SITUATIONS = {
    "healthy": (lambda cluster: None, "30 of 30 shards serve"),
    "a move": (
        lambda cluster: cluster.start_move(1, 2),
        "29 of 30 shards serve at their assigned group; all available, 1 moving",
    ),
    "a dead machine": (lambda cluster: cluster.dead.add(cluster.hosts[1]), "30 of 30 shards serve"),
    "a dead group": (lambda cluster: cluster.dead.update(cluster.members[2]), "20 of 30 shards serve"),
    "a wiped group": (lambda cluster: cluster.rows[2].clear(), "20 of 30 shards serve"),
    "no users": (lambda cluster: cluster.extra.update({1: {"knows_users": False}}), "20 of 30 shards serve"),
    "an old map": (
        lambda cluster: cluster.extra.update({1: {"config_num": 4}}),
        "20 of 30 shards serve at their assigned group; all available",
    ),
    "a pending change": (
        change_shard(waiting=1),
        "29 of 30 shards serve at their assigned group; all available",
    ),
    "a source that has left": (
        change_shard(state="PULLING", peer=9),
        "29 of 30 shards serve at their assigned group; all available, 1 moving",
    ),
    "a stuck change": (change_shard(stuck_seconds=40), "30 of 30 shards serve"),
    "a restore": (change_shard(state="RESTORING"), "29 of 30 shards serve"),
    "a partial size": (change_shard(partial=True), "30 of 30 shards serve"),
    "an estimate": (change_shard(estimated=True), "30 of 30 shards serve"),
    "no sizes": (forget_sizes, "30 of 30 shards serve"),
    "a pin": (pin_large_shard, "30 of 30 shards serve"),
}


def conclusions(overview):
    health = health_json(overview, problems(overview))
    cells = [(_shards_cell(leader), _size_cell(leader)) for leader in overview.leaders().values()]
    return health, cells, notes(overview), overview.unserved(), LoadTracker().update(overview, 0.0)


@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_brief_overview_shows_what_a_full_one_does(situation):
    cause, first_line = SITUATIONS[situation]
    cluster = LargeCluster(3, 30)
    cause(cluster)
    brief, full = cluster.overview(), loop.run(cluster.full_overview())
    assert len(brief.shards(3)) == 3 and len(full.shards(3)) == 10
    assert conclusions(brief) == conclusions(full)
    assert headline(brief) == headline(full) == f"configuration 5: {first_line}"


@pytest.mark.parametrize(("shards", "is_brief"), [(20, False), (21, True)])
def test_only_many_shards_are_abbreviated(shards, is_brief):
    overview = LargeCluster(1, shards).overview()
    assert bool(overview.leader(1).brief) == is_brief
    assert (page_json("name", overview, 0.0, {})["shards"] is None) == is_brief


def test_a_controller_fetches_no_more_for_ten_times_the_shards():
    small, large = LargeCluster(3, 100), LargeCluster(3, 1000)
    small.overview()
    large.overview()
    assert large.sent_bytes.total() < 1.05 * small.sent_bytes.total()


def test_a_brief_overview_still_gives_the_rates_of_reads_and_writes():
    cluster, tracker = LargeCluster(3, 30), LoadTracker()
    tracker.update(cluster.overview(), 0.0)
    cluster.rows[1][1].reads += 10
    cluster.rows[1][28].writes += 100
    load = tracker.update(cluster.overview(), 2.0)[0]
    assert (load.reads, load.writes) == (3 * 5, 50)


@pytest.mark.parametrize("has_changes", [True, False])
def test_a_lagging_controller_shows_the_latest_map_and_leaves_its_own_alone(has_changes):
    cluster = LargeCluster(3, 300)
    local = cluster.config.copy()
    change = Change(6, split=Split(1, b"a", 301, 1))
    cluster.config.apply(change)
    cluster.changes = [change] if has_changes else []
    assert cluster.overview(local).config == cluster.config and local.num == 5
    assert (cluster.sent_bytes["ctl.query"] < 1000) == has_changes


@in_virtual_time
async def test_replies_that_arrive_together_are_parsed_in_separate_loop_iterations():
    cluster = LargeCluster(3, 30)
    calls = [asyncio.create_task(request_status(cluster, at, "kv.status", 1, BRIEF)) for at in cluster.gid_at]
    done = [0]
    while done[-1] < len(calls):
        await asyncio.sleep(0)
        done.append(sum(call.done() for call in calls))
    assert set(done) == set(range(len(calls) + 1))


def browser_of(cluster, visibility=ALL_KEYS):
    view = cluster.view()
    page = Page(LiveView("name", view.overview, lambda _: visibility, view.shard_counters), None)
    router = page.application().router

    async def get(path):
        request = make_mocked_request("GET", path)
        route = await router.resolve(request)
        return json.loads((await route.handler(request)).body)

    return get


@pytest.mark.parametrize("visibility", [ALL_KEYS, KeyVisibility((b"user/00001",))])
@in_virtual_time
async def test_the_json_of_the_page_stays_complete(visibility):
    cluster = LargeCluster(3, 30)
    cluster.start_move(1, 2)
    cluster.dead.update(cluster.members[3])
    full = await cluster.full_overview()
    shown, loads = filter_for_user(full, LoadTracker().update(full, 0.0), visibility)
    get = browser_of(cluster, visibility)
    times = {"seconds": 0, "history": []}
    expected = page_json("name", shown, 0, loads, visibility=visibility)
    assert await get("/api/cluster") | times == expected
    assert await get("/api/summary") | times == expected | {"shards": None}


@in_virtual_time
async def test_the_reads_of_a_shard_are_unknown_if_a_replica_stops_replying_after_the_overview():
    cluster = LargeCluster(2, 30)
    view = cluster.view()
    overview = await view.overview()
    cluster.dead.add(cluster.members[2][2])
    counters = await view.shard_counters(overview)
    assert (counters[1][1]["reads"], counters[2][2].get("reads"), counters[2][2]["writes"]) == (3, None, 2)


@pytest.mark.parametrize(("path", "seconds"), [("/api/summary", 1.5), ("/api/cluster", 5.0)])
@in_virtual_time
async def test_a_costly_document_is_cached_for_longer(monkeypatch, path, seconds):
    monkeypatch.setattr("shardkv_ops.observe.live.view.CACHE_REPLICAS", 3)
    monkeypatch.setattr("shardkv_ops.observe.live.view.CACHE_SHARDS", 3)

    get = browser_of(LargeCluster(3, 30))
    first = await get(path)
    await asyncio.sleep(seconds - 0.1)
    assert await get(path) == first
    await asyncio.sleep(0.2)
    assert await get(path) != first


def test_many_replicas_are_sampled_less_often_and_still_have_rates():
    history, overview = History(HistoryOptions(replicas=3)), LargeCluster(3, 30).overview()
    history.record(overview, 0.0)
    assert history.seconds_until_sample(0.0) == 15
    history.record(overview, 45.0)
    history.record(overview, 91.0)
    assert [point.reads for point in history.points(ALL_KEYS)] == [None, 0, None]


@pytest.mark.parametrize("length", [0, 1, ITEMS_PER_STEP, ITEMS_PER_STEP + 1])
def test_encoding_in_steps_gives_the_same_json(length):
    document = {"rows": [[n] for n in range(length)], "text": "é", "none": None}
    assert run_at_once(encode_steps(document)) == json.dumps(document).encode()
