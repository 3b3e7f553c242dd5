"""What an operator reads on the web page, in a real browser. The page is a file, and the tests draw it."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise

import pytest
from selenium.webdriver import Keys
from selenium.webdriver.common.by import By
from selenium.webdriver.support.select import Select

from shardkv.observe.collecting.group_load import LoadTracker
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.web.assets import bundle
from shardkv.web.document import page_json
from shardkv.web.history import Point
from tests.helpers.waiting import until
from tests.observe.browser import in_a_browser, open_browser, shard_table, text_of
from tests.observe.large_cluster import LargeCluster
from tests.observe.statuses import FOLLOWER, cluster, leader, overview_of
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


def with_odd_boundaries():
    shards = [Shard(n, *ends, 1, n, 1) for n, ends in enumerate(pairwise([b"", *BOUNDARIES, b""]), 1)]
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
