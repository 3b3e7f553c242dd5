"""The controller's web page in a real browser: its contents, and live updates during a join."""

import asyncio
import base64
import contextlib
import json
import logging
import os
import socket
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from selenium import webdriver
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.support.ui import WebDriverWait

from bench.live import SHARDKV, LiveCluster, free_port_base, in_background
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.heat import HeatMap
from shardkv.shardctrler.balance.loads import ShardLoad
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.status import NodeReport
from shardkv_addons.web import server
from shardkv_addons.web.assets import bundle
from shardkv_addons.web.server import MAX_CONNECTIONS, heat_routes
from shardkv_ops.observe.collecting.group_load import LoadTracker
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.live.document import page_json
from shardkv_ops.observe.live.history import Point
from shardkv_ops.observe.live.view import HeatView
from tests.addons.web.browser import in_a_browser, open_browser, text_of
from tests.helpers.waiting import until
from tests.ops.observe.large_cluster import LargeCluster
from tests.ops.observe.statuses import overview_of, parsed
from tests.sim import loop as simulated

pytestmark = [pytest.mark.costly, pytest.mark.timeout(180)]  # The file needs selenium.
DASH = "\N{EN DASH}"


def replica(role: str, **facts: object) -> dict[str, Any]:
    status: dict[str, Any] = {"role": role, "term": 3, "commit_index": 50, "applied_index": 50, "config_num": 2}
    return status | {"shards": {}} | facts


@pytest.mark.parametrize("header", ["Basic \xe9", "Basic !", "Basic /w==", "Bearer x", ""])
def test_a_malformed_authorization_header_counts_as_no_login(header: str) -> None:
    """It must not cause a status 500."""
    assert server._parse_login(header) is None


@pytest.mark.parametrize(("second", "name"), [("basic YTpi", "a"), ("Basic Yzpk", None), ("Bearer x", None)])
def test_two_authorization_headers_give_a_login_only_if_they_agree(second, name):
    headers = [("Authorization", "Basic YTpi"), ("Authorization", second)]
    login = server._login_of(make_mocked_request("GET", "/", headers))
    assert (login and login.name) == name


@pytest.mark.versions
def test_the_page_data_names_owners_moves_and_problems() -> None:
    shards = [Shard(1, b"", b"m", 1, 1, 1), Shard(2, b"m", b"", 2, 2, 2)]
    config = Config.of(2, shards, [Group(1, ("a:1", "a:2")), Group(2, ("b:1",))])
    rows_1 = {
        "1": {"state": "SERVING", "epoch": 1, "waiting": 0, "bytes": 10, "writes": 5, "reads": 6},
        "2": {"state": "LENDING", "epoch": 2, "waiting": 0},
    }
    stuck = {"state": "PULLING", "epoch": 2, "waiting": 0, "stuck_seconds": 12.0, "why": "nobody answers"}
    act = {"at_ms": 9, "num": 2, "kind": "move", "shard": 2, "reason": "W"}
    auto = {"done": [act], "would": "", "notes": ["a hot key"]}
    overview = overview_of(
        config,
        {"c:1": replica("leader", auto=auto, wall_ms=10)},
        {
            1: {"a:1": replica("leader", shards=rows_1, commit_index=99_999), "a:2": replica("follower")},
            2: {
                "b:1": replica("leader", shards={"2": stuck}, read_only=True, space="LOW", free_bytes=5_000_000)
            },
        },
    )
    document = page_json("name", overview, 7.0, LoadTracker().update(overview, 7.0))
    assert document["serving"] == 1 and document["total"] == 2
    assert document["shards"][0] == {
        "id": 1, "start": "", "end": "m", "gid": 1, "state": "SERVING", "bytes": 10, "writes": 5, "reads": 6,
    }  # fmt: skip
    assert {(move["shard"], move["gid"], move["state"]) for move in document["moves"]} == {
        (2, 1, "LENDING"),
        (2, 2, "PULLING"),
    }
    assert document["automatic"] == ["configuration 2: move of shard 2: W", "a hot key"]
    text = " | ".join(problems(overview))
    for part in (
        "a:2 is 99,949 entries behind",
        "READ-ONLY",
        "5 MB left",
        "stuck at group 2",
        "nobody answers",
    ):
        assert part in text, text
    overview.groups[1] = parsed({"a:1": None, "a:2": replica("follower")})
    text = " | ".join(problems(overview))
    assert "group 1 has no leader that replies" in text and "a:1 does not answer" in text


def test_a_move_that_the_groups_have_not_learned_of_is_shown_as_a_move() -> None:
    """The page must not show the target as unreachable in the meantime."""
    shards = [Shard(1, b"", b"m", 1, 1, 1), Shard(2, b"m", b"", 2, 2, 2)]
    config = Config.of(2, shards, [Group(1, ("a:1",)), Group(2, ("b:1",))])
    serving = {"state": "SERVING", "epoch": 1, "waiting": 0}
    source = replica("leader", shards={"1": serving, "2": serving}, config_num=1)
    for target, state in ((replica("leader"), "AWAITED"), (None, "UNKNOWN")):
        overview = overview_of(config, {}, {1: {"a:1": source}, 2: {"b:1": target}})
        document = page_json("name", overview, 7.0, LoadTracker().update(overview, 7.0))
        assert [shard["state"] for shard in document["shards"]] == ["SERVING", state]
        assert [(move["shard"], move["gid"], move["state"]) for move in document["moves"]] == [
            (2, 1, "SERVING")
        ]


def test_a_split_or_merge_that_one_side_has_not_learned_of_is_no_move() -> None:
    """The group reports a shard that the page's configuration does not have: a new one, or one that was
    merged.
    """
    config = Config.of(2, [Shard(1, b"", b"", 1, 1, 1)], [Group(1, ("a:1",))])
    serving = {"state": "SERVING", "epoch": 1, "waiting": 0}
    group = replica("leader", shards={"1": serving, "2": serving}, config_num=1)
    overview = overview_of(config, {}, {1: {"a:1": group}})
    assert page_json("name", overview, 7.0, LoadTracker().update(overview, 7.0))["moves"] == []


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    with LiveCluster(groups=2, controllers=1, replicas=3, shards=6, web_port=free_port_base() + 25) as cluster:
        yield cluster


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[webdriver.Chrome]:
    with open_browser(tmp_path) as driver:
        yield driver


def page_of(live: LiveCluster) -> str:
    return next(process.web for process in live.cluster().processes if process.web)


def bars(browser: webdriver.Chrome) -> list[tuple[int, int, str, bool]]:
    """(shard, group, state, whether it is drawn as moving) for each bar at one moment, in key order."""
    script = """return [...document.querySelectorAll('#bar div')].map(
        bar => [+bar.dataset.shard, +bar.dataset.gid, bar.dataset.state, bar.classList.contains('moving')])"""
    return [tuple(bar) for bar in browser.execute_script(script)]


@pytest.mark.processes
@in_a_browser
def test_a_join_is_watched_as_it_happens(live: LiveCluster, browser: webdriver.Chrome) -> None:
    with live.clerk() as clerk:
        for n in range(6):
            for start in range(0, 40):
                clerk.put(bytes([0x21 + 15 * n]) + b"/%03d" % start, bytes(200_000))
        clerk.put("<img src=x onerror=document.title='broken'>", "a key is text, whatever is in it")
    browser.get(f"http://{page_of(live)}/")
    wait = WebDriverWait(browser, 30, poll_frequency=0.05)
    wait.until(lambda _: len(bars(browser)) == 6)
    assert {gid for _, gid, _, _ in bars(browser)} == {1, 2}
    assert text_of(browser, "#verdict") == "Healthy"
    assert text_of(browser, "#bar div").split()[::2] == ["group", "shard"]
    assert text_of(browser, "#boundaries span") == "first key"
    assert {"0", "now"} <= set(browser.find_element(By.ID, "latency").text.split()), "the axes have labels"
    assert "6 of 6 shards serve" in text_of(browser, "#caption")
    assert text_of(browser, "[data-group='1']").count("follower") == 2
    assert "leader" in text_of(browser, "[data-group='0']")
    wait.until(lambda _: "MB" in text_of(browser, "#shards"))

    # The new group has no quorum at first, so its migrations last until the page has drawn them.
    addresses = live.start_group(3)
    cluster = live.cluster()
    late = [process for process in cluster.processes if process.address in addresses[1:]]
    cluster.stop(late)
    joined = in_background(
        lambda: live.run("admin", "join", "3", ",".join(addresses), "--wait", "--timeout", "60")
    )
    seen: list[list[tuple[int, int, str, bool]]] = []

    def all_serve_with_group_3(_: object) -> bool:
        now = bars(browser)
        if not seen or seen[-1] != now:
            seen.append(now)
        return {gid for _, gid, _, _ in now} == {1, 2, 3} and all(state == "SERVING" for _, _, state, _ in now)

    wait.until(lambda _: all_serve_with_group_3(_) or any(gid == 3 for _, gid, _, _ in seen[-1]))
    for process in late:
        cluster.start(process)
    wait.until(all_serve_with_group_3)
    joined()
    moved = [bar for now in seen for bar in now if bar[1] == 3 and bar[2] != "SERVING"]
    assert moved and all(moving for _, _, _, moving in moved), "migrating shards were drawn as migrating"
    wait.until(lambda _: "none" in text_of(browser, "#moves"))
    assert text_of(browser, "[data-group='3']").count("leader") == 1

    # The page shows that a replica has died, and that it is back.
    cluster = live.cluster()
    victim = next(p for p in cluster.processes if p.role == "group" and p.gid == 1)
    cluster.kill(victim)
    wait.until(lambda _: f"{victim.address} does not answer" in text_of(browser, "#problems"))
    wait.until(lambda _: text_of(browser, "#verdict").startswith("Degraded"))
    cluster.start(victim)
    wait.until(lambda _: not browser.find_element(By.ID, "problems").is_displayed())
    wrong = [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE"]
    assert not wrong, wrong
    assert browser.title == "shardkv"


@pytest.mark.processes
@in_a_browser
def test_keys_are_shown_as_text(live: LiveCluster, browser: webdriver.Chrome) -> None:
    # The key includes a right-to-left override character.
    key = "\u202e<img src=x onerror=document.title='broken'>"
    config = live.json("admin", "query")
    shard = next(s for s in config["shards"] if s["start"] <= key and (not s["end"] or key < s["end"]))
    live.run("admin", "split", str(shard["id"]), key, "--wait")
    browser.get(f"http://{page_of(live)}/")
    WebDriverWait(browser, 30).until(lambda _: f"\\u202e{key[1:]}" in text_of(browser, "#shards"))
    assert f"\\u202e{key[1:]}" in text_of(browser, "#boundaries")
    assert browser.title == "shardkv" and not browser.find_elements(By.TAG_NAME, "img")


@pytest.mark.processes
@in_a_browser
def test_the_page_draws_an_outage_its_history_and_a_lost_controller(
    browser: webdriver.Chrome, tmp_path: Path
) -> None:
    """The page is opened as a file, so its requests fail, and the test passes it a document itself."""
    (tmp_path / "page.html").write_bytes(bundle("page.html"))
    browser.get((tmp_path / "page.html").as_uri())
    WebDriverWait(browser, 30).until(lambda _: text_of(browser, "#verdict") == "Unknown")

    shards = [Shard(1, b"", b"m", 1, 1, 1), Shard(2, b"m", b"", 2, 2, 2)]
    config = Config.of(2, shards, [Group(1, ("a:1",)), Group(2, ("b:1",))])
    serving = replica("leader", shards={"1": {"state": "SERVING", "epoch": 1, "waiting": 0}})
    overview = overview_of(config, {"c:1": replica("leader")}, {1: {"a:1": serving}, 2: {"b:1": None}})
    history = [Point(seconds, 1200.0, 300.0, 1.5, 8.0) for seconds in (90.0, 95.0, 100.0)]
    document = page_json("name", overview, 100.0, LoadTracker().update(overview, 100.0), history)
    # One script draws and reads, so that no failed request comes in between.
    script = """draw(JSON.parse(arguments[0]));
        const texts = selector => [...document.querySelectorAll(selector)].map(node => node.textContent);
        return arguments[1].map(texts)"""
    expected = {
        "#summary": ["1 of 2 shards unavailable · 2 of 3 replicas up"],
        "#bar .dead b": ["group 2"],
        "#groups td:has(.light.bad)": ["b:1"],
        "#load-legend li": ["reads 1,200", "writes 300"],
        "#latency-legend li": ["reads 1.5 ms", "writes 8.0 ms"],
    }
    assert browser.execute_script(script, json.dumps(document), list(expected)) == list(expected.values())

    # After a failed request, no old rate passes for current.
    document["loads"]["0"]["writes"] = 300.0
    failing = script.replace(";", "; drawFailure(new Error('no reply'));", 1)
    totals, legend = browser.execute_script(failing, json.dumps(document), ["#totals dd", "#load-legend b"])
    assert totals[:2] == legend == [DASH, DASH]

    outage = Overview(Config(), reports={"m:1": NodeReport(address="m:1", is_member=True), "n:1": None})
    outage.failure = ControllerUnavailable("no leader")
    document = page_json("name", outage, 100.0, LoadTracker().update(outage, 100.0))
    expected = {
        "#bar div, #legend li, #shards tr": [],
        "#totals dd": [*[DASH] * 6, "none known"],
        "#nodes td": ["m:1", "running", *[DASH] * 4, "n:1", "no answer", *[DASH] * 4],
        "#moves, #automatic, #caption": ["unknown"] * 3,
    }
    assert browser.execute_script(script, json.dumps(document), list(expected)) == list(expected.values())


@pytest.mark.processes
@in_a_browser
def test_the_page_of_a_large_cluster_stays_short(browser: webdriver.Chrome, tmp_path: Path) -> None:
    cluster = LargeCluster(10, 1001)
    cluster.dead.add(cluster.hosts[2])
    cluster.start_move(2, 1)
    summary, full = (
        json.dumps(page_json("name", overview, 1.0, LoadTracker().update(overview, 1.0)))
        for overview in (cluster.overview(), simulated.run(cluster.full_overview()))
    )
    (tmp_path / "page.html").write_bytes(bundle("page.html"))
    browser.get((tmp_path / "page.html").as_uri())
    script = """const [summary, full] = arguments;
        fetchJson = async path => JSON.parse(path === "api/cluster" ? full : summary)"""
    browser.execute_script(script, summary, full)
    WebDriverWait(browser, 30).until(lambda _: len(bars(browser)) == 400)
    assert [shard for shard, _, _, is_moving in bars(browser) if is_moving] == [2]
    assert text_of(browser, "#verdict") == "Degraded: 1 problem"
    browser.find_element(By.CSS_SELECTOR, "#tiles [data-gid='7']").click()
    assert "no answer" in text_of(browser, "[data-group='7']")
    assert len(browser.find_elements(By.CSS_SELECTOR, ".group")) == 2


@contextlib.contextmanager
def page_of_heat(heat: HeatMap, shards: list[Shard]) -> Iterator[str]:
    """The page of the load, as a controller serves it."""

    async def ask() -> pb.HeatReply:
        rows, works = heat.grid(shards)
        reply = pb.HeatReply(rows=rows)
        for column, work in zip(heat.columns, works, strict=True):
            reply.columns.add(at_ms=column.at_ms, work=work)
        return reply

    async def begin() -> tuple[web.AppRunner, int]:
        app = web.Application()
        app.add_routes(heat_routes(HeatView(ask)))
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return runner, runner.addresses[0][1]

    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    runner, port = asyncio.run_coroutine_threadsafe(begin(), loop).result(30)
    try:
        yield f"http://127.0.0.1:{port}/heat"
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result(30)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def test_a_malformed_request_is_rejected_with_one_line_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    with page_of_heat(HeatMap(), []) as url:
        port = int(url.split(":")[2].split("/")[0])
        for data in (
            b"GET /\xff HTTP/1.1",
            b"GET / HTTP/9.9",
            b"GET / HTTP/1.1\r\nContent-Length: -5",
            b"\x16\x03\x01",
        ):
            with socket.create_connection(("127.0.0.1", port), 30) as line:
                line.sendall(data + b"\r\n\r\n")
                assert b" 400 " in line.recv(100)
    records = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(records) >= 3 and all(
        "request from 127.0.0.1: 400, message" in record.getMessage() for record in records
    )
    assert not any(record.exc_info or "\n" in record.getMessage() for record in records)


@pytest.mark.processes
@in_a_browser
def test_the_heat_map_names_each_range_of_keys(browser: webdriver.Chrome) -> None:
    """The prefix that all keys share is shown once, and unprintable bytes are escaped."""
    starts = [b"", *(b"https://example.com/%c/<i>" % n for n in (1, 2, 3))]
    shards = [Shard(n, at, end) for n, (at, end) in enumerate(zip(starts, [*starts[1:], b""], strict=True), 1)]
    heat = HeatMap()
    with page_of_heat(heat, shards) as url:
        browser.get(url)
        WebDriverWait(browser, 30).until(lambda _: "No load has been measured" in text_of(browser, "#caption"))
        assert not browser.find_element(By.ID, "heat").is_displayed()
        for now_ms in (0, 10_000):
            list(heat.record(now_ms, shards, lambda shard: ShardLoad(100.0 * shard.id, 0), 1000.0))
        browser.refresh()
        WebDriverWait(browser, 30).until(lambda _: browser.find_element(By.ID, "heat").is_displayed())
        assert text_of(browser, "#keys").split() == [*(f"…\\x0{n}/<i>" for n in (3, 2, 1)), "first", "key"]
        assert text_of(browser, "#prefix") == "… stands for https://example.com/"
        picture = browser.find_element(By.ID, "heat")
        # The offset is relative to the middle of the element.
        ActionChains(browser).move_to_element_with_offset(picture, 9, 9).perform()
        assert "from https://example.com/\\x01/<i> to https://example.com/\\x02/<i>: 200 units" in text_of(
            browser, "#caption"
        )
        assert "This history begins at 1970-01-01T00:00:00Z. Only the controllers' leader" in text_of(
            browser, "main"
        )
        labels = browser.find_elements(By.CSS_SELECTOR, "#keys span")
        assert {label.value_of_css_property("overflow-y") for label in labels} == {"visible"}
        assert not [entry for entry in browser.get_log("browser") if entry["level"] == "SEVERE"]

    # Without its controller, the map turns grey, and the pointer does not replace the error.
    WebDriverWait(browser, 30).until(lambda _: "Cannot get the load" in text_of(browser, "#caption"))
    ActionChains(browser).move_to_element_with_offset(picture, -9, -9).perform()
    assert "the controller that serves this page does not reply" in text_of(browser, "#caption")
    assert browser.find_element(By.ID, "picture").value_of_css_property("filter") == "grayscale(1)"


@pytest.mark.processes
@pytest.mark.versions
def test_the_page_is_read_only_and_needs_a_login_under_access_control(live: LiveCluster) -> None:
    url = f"http://{page_of(live)}"
    assert json.loads(urllib.request.urlopen(f"{url}/api/cluster", timeout=10).read())["total"] >= 6
    heat = json.loads(urllib.request.urlopen(f"{url}/api/heat", timeout=10).read())
    assert heat["rows"][0] == "" and all(len(column["work"]) == len(heat["rows"]) for column in heat["columns"])
    assert b"Load by keys and time" in urllib.request.urlopen(f"{url}/heat", timeout=10).read()
    for request, status in (
        (urllib.request.Request(f"{url}/", method="POST", data=b"x"), 405),
        (urllib.request.Request(f"{url}/api/cluster", method="DELETE"), 405),
        (urllib.request.Request(f"{url}/../../etc/passwd"), 404),
    ):
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(request, timeout=10)
        assert refused.value.code == status
        refused.value.close()

    token = live.run("admin", "user", "add", "root", "--role", "admin").strip()
    live.run("admin", "access", "enable")
    try:
        for login, status in ((None, 401), (f"root:{token}x", 401), (f"root:{token}", 200)):
            assert status_of(f"{url}/api/cluster", login) == status
            assert status_of(f"{url}/", login) == status
        with pytest.raises(urllib.error.HTTPError) as refused:
            urllib.request.urlopen(f"{url}/api/cluster", timeout=10)
        assert "this cluster needs a login" in json.loads(refused.value.read())["error"], (
            "the page shows this text"
        )
    finally:
        subprocess.run(
            [*SHARDKV, "admin", "access", "disable", "--controllers", ",".join(live.controllers)],
            env=os.environ | {"SHARDKV_USER": "root", "SHARDKV_TOKEN": token},
            check=True,
            capture_output=True,
        )


@pytest.mark.processes
def test_idle_connections_do_not_pile_up(live: LiveCluster) -> None:
    host, _, port = page_of(live).partition(":")
    with contextlib.ExitStack() as held:
        silent = [
            held.enter_context(socket.create_connection((host, int(port)), 10))
            for _ in range(MAX_CONNECTIONS + 50)
        ]
        for connection in silent[:50]:
            connection.settimeout(30)
            with contextlib.suppress(ConnectionResetError):
                assert connection.recv(1) == b"", "the oldest connections are closed"
        assert urllib.request.urlopen(f"http://{host}:{port}/api/cluster", timeout=10).status == 200
        silent[-1].setblocking(False)
        with pytest.raises(BlockingIOError):
            silent[-1].recv(1)


@pytest.mark.processes
def test_a_local_cluster_without_a_majority_of_its_controllers_is_critical() -> None:
    with LiveCluster(groups=1, controllers=2, replicas=1, shards=1, web_port=free_port_base(2)) as live:
        cluster = live.cluster()
        survivor, other = (process for process in cluster.processes if process.web)
        cluster.kill(other)
        with pytest.raises(urllib.error.HTTPError) as outage:
            until(lambda: not urllib.request.urlopen(f"http://{survivor.web}/api/cluster", timeout=30).read())
        with outage.value as reply:
            health = json.load(reply)["health"]
    assert health["verdict"] == "critical" and other.address in str(health["problems"])


def status_of(url: str, login: str | None) -> int:
    request = urllib.request.Request(url)
    if login is not None:
        request.add_header("Authorization", "Basic " + base64.b64encode(login.encode()).decode())
    try:
        return urllib.request.urlopen(request, timeout=10).status
    except urllib.error.HTTPError as refused:
        refused.close()
        return refused.code
