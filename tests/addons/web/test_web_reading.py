"""What an operator reads on the web page, in a real browser. The page is a file, and the tests draw it."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise

import pytest
from selenium.webdriver import Keys
from selenium.webdriver.common.by import By
from selenium.webdriver.support.select import Select

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.status import BalancerStatus
from shardkv.wire.util.key_text import unescape_key
from shardkv_addons.web.assets import bundle
from shardkv_ops.observe.collecting.group_load import Load, LoadTracker
from shardkv_ops.observe.live.document import page_json
from shardkv_ops.observe.live.history import Point
from shardkv_ops.observe.live.view import heat_json
from tests.addons.web.browser import in_a_browser, open_browser, shard_table, text_of
from tests.helpers.waiting import until
from tests.ops.observe.large_cluster import LargeCluster
from tests.ops.observe.statuses import FOLLOWER, cluster, leader, overview_of
from tests.ops.observe.user_views import filter_for_user
from tests.sim import loop

pytestmark = [pytest.mark.costly, pytest.mark.processes, in_a_browser]
DASH = "\N{EN DASH}"
BOUNDARIES = [b" ", b"5", b"\\xff", b"api/1", b"api/2", b"k" * 500, b"z", b"\xff", b"\xff\xfe\x80"]


@pytest.fixture(scope="module")
def chromium(tmp_path_factory):
    with open_browser(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


@pytest.fixture
def browser(chromium, tmp_path):
    html = bundle("page.html").replace(b'poll("api/summary"', b"void (0")  # Only the test draws.
    (tmp_path / "page.html").write_bytes(html)
    chromium.get((tmp_path / "page.html").as_uri())
    return chromium


@pytest.fixture
def phone(browser):
    screen = {"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": True}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
    yield browser
    browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def document_of(overview, seconds=1.0, history=()):
    return json.dumps(page_json("name", overview, seconds, LoadTracker().update(overview, seconds), history))


def draw(browser, *arguments):
    browser.execute_script("draw(JSON.parse(arguments[0]))", document_of(*arguments))


def with_odd_boundaries(boundaries=BOUNDARIES):
    shards = [Shard(n, *ends, 1, n, 1) for n, ends in enumerate(pairwise([b"", *boundaries, b""]), 1)]
    group = {"a:1": leader({shard.id: {} for shard in shards})}
    return overview_of(Config.of(2, shards, [Group(1, ("a:1",))]), {"c:1": leader({})}, {1: group})


def listed(browser):
    return [int(row[0]) for row in shard_table(browser)]


def find(browser, text):
    script = "byId('key').value = arguments[0]; byId('key').dispatchEvent(new Event('input', {bubbles: true}))"
    browser.execute_script(script, text)
    return listed(browser)


def test_a_key_finds_its_one_owner(browser):
    overview = with_odd_boundaries()
    draw(browser, overview)
    for key in ("7", "api", "api/1", "moving", "shard 99", "group 9", "я", "😀", " ", "\\xff", "\\xfe", "\\"):
        assert find(browser, key) == [overview.config.lookup(key.encode()).id], key
    browser.find_element(By.ID, "escaped").click()
    for text, key in {"\\xFF": b"\xff", "\\xff\\xfe\\x80": BOUNDARIES[-1], "\\\\xff": b"\\xff"}.items():
        assert find(browser, text) == [overview.config.lookup(key).id], text


def test_an_escaped_key_is_read_as_the_command_line_reads_it(browser):
    tag = "\U000e0001".encode()
    overview = with_odd_boundaries([b"\n", b"A", tag, tag + b"t", tag + b"u", b"\xff\xfe"])
    draw(browser, overview)
    assert find(browser, "\\xff\\xfe") == [3] and "Tick “escaped”" in text_of(browser, "#key-hint")
    for text in ("plain", "C:\\Users"):
        assert find(browser, text) == [3] and not text_of(browser, "#key-hint")
    browser.find_element(By.ID, "escaped").click()
    for text in ("\\xff\\xfe", "\\U000E0001t", "\\U000e0001t", "\\u00E9", "\\n", "\\\\n"):
        assert find(browser, text) == [overview.config.lookup(unescape_key(text.encode())).id], text
        assert not text_of(browser, "#key-hint")
    for text in ("\\xf", "a\\", "\\q", "\\XFF", "\\u12", "\\ud800", "\\U00110000"):
        assert find(browser, text) == [] and "invalid escape" in text_of(browser, "#key-hint"), text


def test_the_two_boundaries_of_a_shard_look_different_however_long_they_are(browser):
    middles = [b"k" * 100 + letter + b"k" * 100 for letter in (b"a", b"b")]
    draw(browser, with_odd_boundaries([*middles, b"k" * 500, b"k" * 501, b"k" * 900]))
    _, starts, ends, *_ = zip(*shard_table(browser), strict=True)
    assert starts[1:] == ends[:-1], "a boundary has one label"
    assert all(low != high and len(high) < 100 for low, high in pairwise(starts))
    start, end = browser.execute_script(
        "return describeRange(...arguments)", *map(bytes.decode, middles)
    ).split(" to ")
    assert "kak" in start and "kbk" in end


@pytest.mark.parametrize(
    ("visibility", "totals", "foreign_shard"),
    [
        (ALL_KEYS, ["102", "0", "~148", "~14.8 kB"], ["~148", "~14.8 kB", "102", "0"]),
        (KeyVisibility((b"app/",)), ["≤200", "0", "≤200", "≤20.0 kB"], ["≤200", "≤20.0 kB", "~100", "~0"]),
    ],
)
def test_the_page_says_what_it_counts_and_what_it_rounds(browser, visibility, totals, foreign_shard):
    config = with_odd_boundaries([b"app/", b"app0"]).config
    load = Load(2, 148, 14_800, 102.0, 0.0, estimated=True)
    for seconds in (0, 2):
        row = {"keys": 148, "bytes": 14_800, "estimated": True, "reads": 102 * seconds, "writes": 0}
        overview = overview_of(config, {"c:1": leader({})}, {1: {"a:1": leader({1: row, 2: row})}})
        overview, loads = filter_for_user(overview, {0: load, 1: load}, visibility)
        history = [Point(seconds, loads[0].reads, 0.0, 1.0, None)]
        browser.execute_script(
            "draw(JSON.parse(arguments[0]))",
            json.dumps(page_json("name", overview, seconds, loads, history, visibility)),
        )
    assert [each.text for each in browser.find_elements(By.CSS_SELECTOR, "#totals dd")[:4]] == totals
    assert [row[5:] for row in shard_table(browser)[:2]] == [foreign_shard, ["~148", "~14.8 kB", "102", "0"]]
    assert f"{totals[0]} reads/s" in text_of(browser, "[data-group='1']")
    assert text_of(browser, "#load-legend b") == totals[0] and text_of(browser, "#latency-legend b") == "1.0 ms"
    assert "operations on shards, not calls" in text_of(browser, "#counting")
    assert ("are rounded" in text_of(browser, "#counting")) == bool(visibility.prefixes)


def test_the_count_of_shards_agrees_with_the_verdict(browser):
    voters = {"members": {"voters": {"1": "a:1", "2": "d:1"}}, "replica": 1}
    for overview, verdict, shards in [
        (cluster(), "Healthy", "2 of 2 shards available"),
        (
            cluster(a1=leader({1: {}}) | voters | {"disconnected_followers": [2]}, a2=None),
            "Critical",
            "1 of 2 shards unavailable",
        ),
        (
            cluster(a1=None, a2=leader({1: {}}) | FOLLOWER | {"leader": "a:1"}),
            "Critical",
            "1 of 2 shards without a reachable leader",
        ),
        (cluster(b1=leader({2: {}}) | {"read_only": True}), "Critical", "2 shards"),
    ]:
        draw(browser, overview)
        assert text_of(browser, "#verdict").startswith(verdict)
        assert text_of(browser, "#summary").startswith(f"{shards} · ")
        assert "member replace" not in text_of(browser, "#problems")


def test_the_page_says_that_balancing_is_off_and_formats_commands(browser):
    overview = cluster()
    for mode, text in {"on": "no changes", "dry-run": "This is a dry run", "off": "Balancing is off"}.items():
        overview.leader(0).auto = BalancerStatus(mode=mode)
        draw(browser, overview)
        assert text_of(browser, "#automatic").startswith(text)
    assert text_of(browser, "#automatic code") == "shardkv admin auto on"
    overview.leader(0).auto.notes = ["the key 'a`b`c' is hot"]
    draw(browser, overview)
    assert "'a`b`c'" in text_of(browser, "#automatic")
    browser.execute_script("drawFailure(new Error('wrong token: run `shardkv admin user token`'))")
    assert text_of(browser, "#summary code") == "shardkv admin user token" and "`" not in text_of(
        browser, "#summary"
    )


def test_the_heat_map_tells_an_unknown_load_from_none(chromium, tmp_path):
    (tmp_path / "heat.html").write_bytes(bundle("heat.html").replace(b'poll("api/heat"', b"void (0"))
    chromium.get((tmp_path / "heat.html").as_uri())
    heat = pb.HeatReply(rows=[b"", b"b", b"c"], columns=[pb.HeatColumn(work=[0, 0, 9], unknown_rows=[1, 2])])
    chromium.execute_script("draw(arguments[0])", heat_json(heat))
    script = """const pen = byId("heat").getContext("2d");
        return [5, 4, 3, 2, 1, 0].map(y => new Set(pen.getImageData(0, y, 1, 1).data.slice(0, 3)).size === 1)"""
    assert chromium.execute_script(script) == [False, False, True, True, False, True], "these pixels are grey"
    for row, text in enumerate([": 0 units", ": unknown, because", ": at least 9 units"]):
        chromium.execute_script("pointed = {x: 0, y: arguments[0]}; showPointed()", row)
        assert text in text_of(chromium, "#caption")
    chromium.execute_script("setFailure('run `shardkv admin user token`')")
    assert text_of(chromium, "#caption code") == "shardkv admin user token"


def test_filters_list_only_what_they_name_and_do_not_hide_a_key(browser):
    draw(browser, cluster(b1=None))
    choice = Select(browser.find_element(By.ID, "filter"))
    for name, shards in {"moving": [], "unavailable": [2], "all shards": [1, 2], "group 1": [1]}.items():
        choice.select_by_visible_text(name)
        draw(browser, cluster(b1=None))
        assert listed(browser) == shards, name
    assert find(browser, "z") == [2] and find(browser, "") == [1]
    browser.find_element(By.ID, "number").send_keys("1")
    assert listed(browser) == [1]
    browser.find_element(By.ID, "number").send_keys("9")
    assert listed(browser) == []


def test_on_a_phone_keys_are_short_and_distinct_and_reads_are_visible(phone):
    draw(phone, with_odd_boundaries())
    starts = [row[1] for row in shard_table(phone)]
    assert [starts[n] for n in (1, 3, 8)] == ["\\x20", "\\\\xff", "\\xff"]
    assert max(row.size["height"] for row in phone.find_elements(By.CSS_SELECTOR, "#shards tr")) < 120
    for cell in phone.find_elements(By.CSS_SELECTOR, "#shards tr:first-child td")[-2:]:
        assert cell.is_displayed() and cell.rect["x"] + cell.rect["width"] <= 390


def test_the_timestamp_of_old_charts_covers_no_other_label(phone):
    draw(phone, cluster(), 300.0, [Point(seconds, 1.0, 1.0, 1.0, 1.0) for seconds in (5.0, 300.0)])
    phone.execute_script("drawFailure(new Error('no reply'))")
    labels = [each.rect for each in phone.find_elements(By.CSS_SELECTOR, "#load text[y='157']")]
    assert len(labels) > 1 and all(left["x"] + left["width"] < right["x"] for right, left in pairwise(labels))


def test_a_moving_shard_has_its_rate_and_the_age_of_its_copy(browser):
    def moving(reads, has_follower=True):
        row = {"state": "LENDING", "peer": 2, "reads": reads, "writes": 0, "keys": 7, "bytes": 70}
        copy = {"state": "PULLING", "peer": 1, "copying": "changes since", "copied_seconds": 95.0}
        follower = FOLLOWER | {"shards": {"2": row}} if has_follower else None
        return cluster(a1=leader({1: {}, 2: row}), a2=follower, b1=leader({2: copy}))

    draw(browser, moving(1000, has_follower=False), 0.0)
    assert "shard 2: moving to group 2 for 95 s, catching up on recent writes" in text_of(browser, "#moves")
    draw(browser, moving(1150), 2.0)
    assert shard_table(browser)[1][7] == DASH, "the earlier reads of a replica that is back are no burst"
    draw(browser, moving(1300), 4.0)
    assert shard_table(browser)[1][4:] == ["moving from group 1", "7", "70 B", "150", "0"]


def test_an_old_list_of_many_shards_has_the_states_of_the_latest_summary(browser):
    large = LargeCluster(2, 1200)

    def fetch_list():
        script = "list = JSON.parse(arguments[0]); listRequestedAt = Infinity"
        browser.execute_script(script, document_of(loop.run(large.full_overview())))

    fetch_list()
    large.dead.update(large.members[2])
    draw(browser, large.overview(), 2.0)
    assert {row[4] for row in shard_table(browser)} == {"unavailable"}
    fetch_list()
    large.dead.clear()
    draw(browser, large.overview(), 3.0)
    assert {row[4] for row in shard_table(browser)} == {"serving"}


def test_enter_on_the_tile_of_a_group_keeps_the_focus(browser):
    draw(browser, loop.run(LargeCluster(10, 10).full_overview()))
    browser.find_element(By.CSS_SELECTOR, "#tiles [data-gid='7']").send_keys(Keys.ENTER)
    focused = browser.switch_to.active_element
    assert [focused.get_attribute(name) for name in ("data-gid", "aria-pressed")] == ["7", "true"]


def test_a_slow_diagnosis_is_awaited_but_a_hanging_controller_is_not(chromium):
    probed, ended, hangs = threading.Event(), threading.Event(), threading.Event()

    class Controller(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.reply(b"")
            probed.set()

        def do_GET(self):
            if self.path == "/api/summary":
                probed.wait()
            self.reply(bundle("page.html") if self.path == "/" else document_of(cluster()).encode())

        def reply(self, body):
            if hangs.is_set():
                ended.wait()
                return
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Controller) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            chromium.get(f"http://127.0.0.1:{server.server_port}/")
            until(lambda: text_of(chromium, "#verdict") == "Healthy")
            hangs.set()
            until(lambda: text_of(chromium, "#verdict") == "Unknown")
            assert "the controller that serves this page does not reply" in text_of(chromium, "#summary")
        finally:
            chromium.get("about:blank")
            probed.set()
            ended.set()
            server.shutdown()
