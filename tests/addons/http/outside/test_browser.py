"""A foreign page in a real Chromium can neither read nor write through the proxy.

A browser blocks some requests by itself. So each test checks in the proxy's metrics that they arrive.
"""

import json
import shutil
import socket
import threading
from base64 import b64decode
from collections import Counter
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from selenium import webdriver

from shardkv_ops.local.ports import free_port_base
from tests.addons.http.clients import http_proxy
from tests.helpers.waiting import until

BROWSER, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        not (BROWSER and DRIVER), reason="needs chromium and its driver, which .ci/run installs"
    ),
]

PAGE = Path(__file__).with_name("foreign_page.html")
STORED = {
    b"page/image.gif": b64decode("R0lGODlhAQABAIAAAAAAAP///yH5BAEAAAAALAAAAAABAAEAAAIBRAA7"),
    b"page/script.js": b"window.leaked = 'a script';",
    b"page/secret": b"a secret",
    b"page/stored.html": b"<!doctype html><title>rendered</title><h1>rendered</h1>",
}
# The attempts of the page, with the route that each one requests.
ATTEMPTS = {
    "cors_get": "kv",
    "cors_put": "kv",
    "cors_delete": "kv",
    "cors_call": "Put",
    "no_cors_get": "kv",
    "no_cors_call": "Put",
    "beacon": "Put",
    "form": "Put",
    "script": "kv",
    "image": "kv",
    "iframe": "scan",
}
# To a host name without TLS, a browser sends these with neither `Origin` nor `Sec-Fetch-Site`.
UNMARKED_ATTEMPTS = ("no_cors_get", "script", "image", "iframe")
ALLOWED_HOST = "allowed.test"


class PageHandler(BaseHTTPRequestHandler):
    def setup(self):
        super().setup()
        self.server.connections.append(self.connection)

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(PAGE.read_bytes())


def open_foreign_page(browser, host):
    """Load the page from a server on a free port. Return that port, which is free again."""
    port = free_port_base(1)
    with ThreadingHTTPServer(("127.0.0.1", port), PageHandler) as server:
        server.connections = []
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            browser.get(f"http://{host}:{port}/")
        finally:
            server.shutdown()
            for connection in server.connections:  # The browser opens spare ones, and would use them later.
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
    assert browser.title == "foreign"
    return port


@pytest.fixture(scope="module")
def downloads(tmp_path_factory):
    return tmp_path_factory.mktemp("downloads")


@pytest.fixture(scope="module")
def browser(tmp_path_factory, downloads):
    options = webdriver.ChromeOptions()
    options.binary_location = BROWSER
    for argument in (
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-background-networking",
        "--disable-dev-shm-usage",
        "--no-proxy-server",
        # The names of these tests lead to the loopback address, and no other name resolves.
        "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        f"--user-data-dir={tmp_path_factory.mktemp('profile')}",
    ):
        options.add_argument(argument)
    options.add_experimental_option("prefs", {"download.default_directory": str(downloads)})
    with webdriver.Chrome(options=options, service=webdriver.ChromeService(DRIVER)) as driver:
        yield driver


@pytest.fixture(scope="module")
def http(cluster):
    with http_proxy(cluster, "--allow-host", ALLOWED_HOST) as (_, client):
        yield client


@pytest.fixture(autouse=True)
def _keys_stay_unchanged(cluster):
    with cluster.clerk() as clerk:
        clerk.delete("page/written")
        for key, value in STORED.items():
            clerk.put(key, value)
        yield
        assert clerk.get("page/written") is None
        assert {key: clerk.get(key) for key in STORED} == STORED


def statuses_of(http, route):
    """How many requests for a route the proxy has finished with each status."""
    families = text_string_to_metric_families(http("GET", "/metrics").body.decode())
    (requests,) = (family for family in families if family.name == "shardkv_http_requests")
    samples = (sample for sample in requests.samples if sample.labels["route"] == route)
    return Counter({int(sample.labels["status"]): sample.value for sample in samples})


@contextmanager
def expect_request(http, route, status):
    """Check that the block makes a request arrive at the proxy, and that the proxy replies with `status`."""
    before = statuses_of(http, route)
    yield
    added = until(lambda: statuses_of(http, route) - before, describe=lambda: "no request reached the proxy")
    assert added.keys() == {status}


def attempt(browser, name, proxy_url):
    """Run one of the page's attempts, and return what the page has read."""
    return browser.execute_script("return attempts[arguments[0]](arguments[1])", name, proxy_url)


# The first page has the proxy's site but another port. The second one has another site.
@pytest.mark.parametrize("page_host", ["127.0.0.1", "foreign.test"])
def test_every_request_of_a_foreign_page_is_rejected(browser, http, page_host):
    open_foreign_page(browser, page_host)
    for name, route in ATTEMPTS.items():
        with expect_request(http, route, 403):
            assert attempt(browser, name, f"http://127.0.0.1:{http.port}") == "", name


def test_a_page_cannot_read_the_requests_that_the_proxy_cannot_recognize(browser, http):
    open_foreign_page(browser, "foreign.test")
    for name, route in ATTEMPTS.items():
        with expect_request(http, route, 200 if name in UNMARKED_ATTEMPTS else 403):
            assert attempt(browser, name, f"http://{ALLOWED_HOST}:{http.port}") == "", name


def test_a_page_whose_name_is_rebound_to_the_proxy_is_rejected(browser, cluster):
    """The proxy takes over the page's address, so both have one origin, as after DNS rebinding."""
    port = open_foreign_page(browser, "rebound.test")
    with http_proxy(cluster, "--port", str(port)) as (_, http):
        read = {}
        for name, route in ATTEMPTS.items():
            with expect_request(http, route, 403):
                read[name] = attempt(browser, name, "")
    # The page can read the error, so only the proxy's check has kept the value from it.
    assert "--allow-host" in json.loads(read["cors_get"])["message"]
    assert all(text == "" or json.loads(text)["reason"] == "denied" for text in read.values())


def test_a_stored_page_is_downloaded_and_not_rendered(browser, http, downloads):
    open_foreign_page(browser, "foreign.test")
    with expect_request(http, "kv", 200):
        browser.get(f"http://127.0.0.1:{http.port}/v1/kv/page/stored.html")
    until((downloads / "stored.html").exists)
    assert (downloads / "stored.html").read_bytes() == STORED[b"page/stored.html"]
    assert browser.title == "foreign"


def test_a_link_to_a_stored_page_is_rejected(browser, http):
    open_foreign_page(browser, "foreign.test")
    with expect_request(http, "kv", 403):
        browser.execute_script(
            "location = arguments[0]", f"http://127.0.0.1:{http.port}/v1/kv/page/stored.html"
        )
    until(lambda: "web pages may not use this proxy" in browser.page_source)
