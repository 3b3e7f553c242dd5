"""The health verdict and the load history of the web page, without a browser."""

import asyncio
import colorsys
import re
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.nodes_pb2 import NodeList, NodeStatus
from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.status import NodeReport
from shardkv_addons.web import server
from shardkv_addons.web.assets import bundle
from shardkv_ops.observe.collecting.group_load import LoadTracker
from shardkv_ops.observe.collecting.overview import Overview, fetch_overview
from shardkv_ops.observe.diagnosing.node_summary import node_rows
from shardkv_ops.observe.diagnosing.verdict import is_map_known
from shardkv_ops.observe.exporting.metrics import problem_metrics
from shardkv_ops.observe.live import view
from shardkv_ops.observe.live.document import page_json
from shardkv_ops.observe.live.history import History, HistoryOptions
from shardkv_ops.observe.live.view import LiveView
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind
from tests.helpers.runners import on_a_real_loop
from tests.ops.observe.statuses import CONFIG, FOLLOWER, cluster, leader, overview_of
from tests.ops.observe.user_views import filter_for_user
from tests.sim.world import in_world

PULLING = leader({2: {"state": "PULLING", "peer": 1}})
STUCK = leader({2: {"state": "PULLING", "peer": 1, "stuck_seconds": 30.0, "why": "no reply"}})
LENDING, FROZEN = (leader({1: {}, 2: {"state": state, "peer": 2}}) for state in ("LENDING", "FROZEN"))


@pytest.mark.parametrize(
    ("replicas", "verdict", "unavailable"),
    [
        pytest.param({}, "healthy", [], id="all up"),
        pytest.param({"a1": LENDING, "b1": PULLING}, "healthy", [], id="a move"),
        pytest.param({"a1": FROZEN, "b1": PULLING}, "healthy", [], id="the end of a move"),
        pytest.param({"a2": None}, "degraded", [], id="a follower down"),
        pytest.param({"a1": LENDING, "b1": STUCK}, "degraded", [], id="stuck and served"),
        pytest.param({"a1": FROZEN, "b1": STUCK}, "critical", [2], id="stuck and frozen"),
        pytest.param({"a1": None, "a2": None, "b1": PULLING}, "critical", [1, 2], id="the source down"),
        pytest.param({"a2": None, "b1": None}, "critical", [2], id="a group down"),
        pytest.param({"b1": leader({2: {}}) | {"read_only": True}}, "critical", [], id="read-only"),
        pytest.param({"b1": leader({2: {}}) | {"knows_users": False}}, "critical", [2], id="no users"),
    ],
)
def test_the_verdict_follows_from_the_problems(
    replicas: dict[str, Any], verdict: str, unavailable: list[int]
) -> None:
    document = page_json("name", cluster(**replicas), 0.0, {})
    health = document["health"]
    assert (health["verdict"], health["unavailable_shards"]) == (verdict, unavailable)
    assert sorted(problem["text"] for problem in health["problems"]) == sorted(document["problems"])
    assert bool(health["problems"]) == (verdict != "healthy")
    critical = [problem["critical"] for problem in health["problems"]]
    assert critical == sorted(critical, reverse=True)
    assert (health["replicas"], health["replicas_up"]) == (4, 4 - list(replicas.values()).count(None))
    exported = {family.name: family.samples for family in problem_metrics(health)}
    assert sum(sample.value for sample in exported["shardkv_problems"]) == len(document["problems"])
    assert exported["shardkv_unavailable"][0].value == (verdict == "critical")


@pytest.mark.parametrize(("ages_ms", "age"), [([], None), ([8000, 2000], 2)])
def test_the_page_has_the_age_of_the_newest_backup_that_any_controller_knows(ages_ms, age):
    backups = [{}, *({"backup": {"age_ms": each, "has_succeeded": True}} for each in ages_ms)]
    controllers = {f"c:{n}": FOLLOWER | {"backups": each} for n, each in enumerate(backups)}
    overview = overview_of(CONFIG, controllers | {"dead:1": None}, {})
    assert page_json("name", overview, 0.0, {})["backup_age_seconds"] == age


def test_the_history_is_bounded_and_rounded_for_a_user_with_prefixes() -> None:
    history, tenant = History(HistoryOptions()), KeyVisibility((b"app/",))
    for half_second in range(1000):
        overview = cluster(b1=leader({2: {"writes": 617 * half_second, "keys": half_second}}))
        history.record(overview, half_second / 2)
    points = history.points(ALL_KEYS)
    assert len(points) == 151 and points[-1].seconds - points[0].seconds == 300
    assert {point.writes for point in points} == {1234}
    assert {point.writes for point in history.points(tenant)} == {2000}
    loads = history.loads(overview)
    assert (loads[0].keys, loads[0].writes) == (999, 1234)
    assert filter_for_user(overview, loads, tenant)[1][0].writes == 2000


@in_world(groups=(1, 2), controllers=1, shards=2, auto="off")
async def test_the_rates_count_every_operation_of_a_shard_whose_move_ends_between_two_samples(world):
    async def sample(now):
        addresses = [process.address for process in world.of(0)]
        return tracker.update(await fetch_overview(world.controller, world._dialer, addresses, 5.0), now)[0]

    async def use_key():
        for _ in range(10):
            await clerk.put("key", "value")
            await clerk.get("key", consistency="any")

    clerk, tracker = world.clerk(), LoadTracker()
    await use_key()
    await sample(0.0)
    await use_key()
    shard = (await world.config()).lookup(b"key")
    await world.move(shard.id, 3 - shard.gid)
    await world.settle()
    await use_key()
    await asyncio.sleep(30)
    load = await sample(1.0)
    assert (load.reads, load.writes) == (20, 20)


@pytest.mark.parametrize("has_group_2", [(True, True, False, False), (False, False, True, True)])
def test_the_rate_has_no_dip_when_a_group_leaves_or_joins(has_group_2):
    """Group 2 serves 100 reads a second while it is there, and group 1 serves the others."""
    tracker, reads, rates = LoadTracker(), {1: 0, 2: 0}, []
    for now, is_there in enumerate(has_group_2):
        reads[2] += 100 * is_there
        reads[1] += [0, 150, 38, 200][now] - 100 * (is_there and now in (1, 3))
        overview = cluster(a1=leader({1: {"reads": reads[1]}}), b1=leader({2: {"reads": reads[2]}}))
        if not is_there:
            del overview.groups[2]
        rates.append(tracker.update(overview, now)[0].reads)
    assert rates == [None, 150, 150, 200]


def test_a_shard_has_the_reads_of_all_replicas_and_the_figures_of_the_group_that_serves_it():
    def shard(**replicas):
        return page_json("name", cluster(**replicas), 0.0, {})["shards"][1]

    figures = {"reads": 40, "writes": 5, "keys": 7, "bytes": 70}
    source = leader({1: {}, 2: {"state": "LENDING", "peer": 2} | figures})
    follower = FOLLOWER | {"shards": {"2": {"state": "LENDING", "reads": 90, "writes": 5}}}
    expected = figures | {"reads": 130, "gid": 2, "served_by": 1, "state": "PULLING"}
    assert shard(a1=source, a2=follower, b1=PULLING).items() >= expected.items()
    arrived = shard(a1=FROZEN, b1=leader({2: figures}))
    assert arrived.items() >= figures.items() and "served_by" not in arrived


def test_the_first_request_gets_the_history_from_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view, "HISTORY", HistoryOptions(300.0, 0.001, 0.002))
    sizes_requested, sampled = list[bool](), asyncio.Event()

    async def fetch(with_sizes: bool) -> Overview:
        sizes_requested.append(with_sizes)
        if len(sizes_requested) == 2:
            raise ControllerUnavailable("no leader")
        if len(sizes_requested) == 5:
            sampled.set()
        return cluster()

    async def admit(login: object, address: str) -> str:
        return ""

    async def open_later() -> Any:
        page = server.Page(LiveView("name", fetch), admit)
        sampling = asyncio.create_task(page.view.sample_forever())
        await sampled.wait()
        sampling.cancel()
        assert not any(sizes_requested), "no shard is measured while the page is closed"
        async with TestClient(TestServer(page.application())) as browser:
            return await (await browser.get("/api/cluster")).json()

    history = asyncio.run(open_later())["history"]
    assert len(history) >= 4 and all(len(point) == 5 for point in history)


@pytest.mark.parametrize(("gap", "rate"), [(15.0, 100), (15.1, None)])
def test_no_rate_is_averaged_over_a_long_gap(gap, rate):
    history = History(HistoryOptions())
    history.record(cluster(), 0.0)
    history.record(cluster(b1=leader({2: {"writes": 1500}})), gap)
    assert history.points(ALL_KEYS)[-1].writes == rate


@pytest.mark.parametrize(("survivor", "rate"), [(FOLLOWER, None), (leader({2: {"writes": 500}}), 0)])
def test_an_outage_has_current_rates_the_nodes_and_no_invented_shard(monkeypatch, survivor, rate):
    monkeypatch.setattr(view, "HISTORY", HistoryOptions(min_interval_seconds=0.0))
    monkeypatch.setattr(view, "CACHE_SECONDS", 0.0)
    outage = overview_of(Config(), {"c:1": FOLLOWER}, {2: {"b:1": survivor}})
    outage.failure = ControllerUnavailable("no leader")
    outage.reports = {"m:1": None, "n:1": NodeReport(address="n:1", is_member=True)}
    overviews = [cluster(), cluster(b1=leader({2: {"writes": 500}})), outage]

    async def fetch(with_sizes):
        return overviews.pop(0)

    async def admit(login, address):
        return ""

    async def poll():
        async with TestClient(TestServer(server.Page(LiveView("name", fetch), admit).application())) as browser:
            return [await (await browser.get("/api/cluster")).json() for _ in range(3)]

    _, before, during = asyncio.run(poll())
    assert before["loads"]["0"]["writes"] > 0
    assert during["loads"]["0"]["writes"] == during["history"][-1][2] == rate
    assert during["shards"] == during["health"]["unavailable_shards"] == []
    assert during["total"] is during["serving"] is during["config_num"] is None
    assert during["health"]["verdict"] == "critical"
    assert {node["address"]: node["is_reachable"] for node in during["nodes"]} == {"m:1": False, "n:1": True}
    assert during["nodes"][0].keys() == node_rows(NodeList(nodes=[NodeStatus()]))[0].keys()


@pytest.mark.parametrize(("strangers", "total"), [([], 1), ([{"gid": 1}], None)])
def test_an_empty_map_is_drawn_only_if_no_other_was_lost(strangers, total):
    overview = overview_of(Config(), {"c:1": leader({}) | {"strangers": strangers}})
    assert page_json("name", overview, 0.0, {})["total"] == total


def test_a_map_with_groups_is_known_while_the_controllers_wait_for_a_rebuild():
    assert is_map_known(cluster(), [Problem(ProblemKind.LOST_MAP, "run `rebuild-map`")])


def test_the_size_is_unknown_if_no_group_is_found_during_an_outage():
    outage = Overview(Config(), failure=ControllerUnavailable("no leader"))
    assert LoadTracker().update(outage, 0.0)[0].unknown


@on_a_real_loop
async def test_an_open_port_samples_the_load_without_a_browser_until_it_is_closed() -> None:
    sampled = asyncio.Event()

    async def fetch(with_sizes: bool) -> Overview:
        sampled.set()
        return cluster()

    async def admit(login: object, address: str) -> str:
        return ""

    stop = await server.open_page(server.Page(LiveView("name", fetch), admit), "127.0.0.1", 0, None)
    try:
        await asyncio.wait_for(sampled.wait(), 60)
    finally:
        await stop()
    assert not [task for task in asyncio.all_tasks() if "sample_forever" in repr(task.get_coro())]


@pytest.mark.parametrize("name", ["page.html", "heat.html"])
def test_a_page_loads_nothing_else_and_never_parses_text_as_html(name: str) -> None:
    html = bundle(name).decode()
    assert set(re.findall(r'(?:src|href)="([^"]*)"', html)) == {"./", "heat", "data:,"}
    assert not re.search(r"url\(|@import|innerHTML|outerHTML|insertAdjacentHTML", html)


def test_no_group_has_a_colour_of_health() -> None:
    (line,) = re.findall(r"const GROUP_COLOURS = .*", bundle("page.html").decode())
    colours = [bytes.fromhex(colour) for colour in re.findall(r"#(\w{6})", line)]
    hues = [colorsys.rgb_to_hsv(*colour)[0] * 360 for colour in colours]
    assert hues and all(190 <= hue <= 300 for hue in hues), "the hues lie between blue and purple"


def test_a_user_with_prefixes_does_not_see_who_holds_snapshots() -> None:
    overview = cluster(a1=leader({1: {}}) | {"read_snapshots": {"open": 1, "holders": ["payroll"]}})
    visible, _ = filter_for_user(overview, {}, KeyVisibility((b"blog/",)))
    assert "payroll" in repr(overview.leader(1).as_json())
    assert visible.leader(1).read_snapshots.as_json() == {"open": 1, "holders": []}
