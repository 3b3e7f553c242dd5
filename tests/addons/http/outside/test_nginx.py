"""The proxy behind a real nginx, which is configured as docs/addons/http.md advises."""

import json
import re
import shutil
import socket
import subprocess
from contextlib import contextmanager
from http.client import IncompleteRead
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from shardkv_ops.local.ports import free_port_base
from tests.addons.http.clients import Client, http_proxy
from tests.check.sources import ROOT
from tests.helpers.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not shutil.which("nginx"), reason="needs nginx, which .ci/run installs"),
]

READ_TIMEOUT_MS = 2000
HEARTBEAT_MS = 200
ADVICE = "proxy_http_version 1.1; proxy_set_header Host $host;"
# nginx runs as one process in the foreground, and writes only to its own directory. Buffering stays on.
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    {site}
}}
"""
SITE = """
server {{
    listen 127.0.0.1:{port};
    location / {{
        proxy_pass http://127.0.0.1:{upstream_port};
        proxy_read_timeout {read_timeout_ms}ms;
        {advice}
    }}
}}
"""


def nginx_before(upstream, directory, read_timeout_ms=600_000, advice=ADVICE):
    """Run nginx in front of the proxy of the client `upstream`, and yield a client of nginx."""
    port = free_port_base(1)
    site = SITE.format(port=port, upstream_port=upstream.port, read_timeout_ms=read_timeout_ms, advice=advice)
    return running_nginx(site, port, directory)


def site_of_the_manual(port, upstream_ports):
    """The configuration in docs/addons/http.md, on the loopback interface and without TLS."""
    page = (ROOT / "docs/addons/http.md").read_text()
    site = re.search(r"```nginx\n(.*?)```", page, re.S)[1]
    site = re.sub(r"(?m)^ *(proxy_)?ssl_.*$", "", site).replace("https://", "http://")
    ports = iter(upstream_ports)
    site = re.sub(r"server [\d.]+:7480", lambda _: f"server 127.0.0.1:{next(ports)}", site)
    site, listeners = re.subn(r"listen .*;", f"listen 127.0.0.1:{port};", site)
    assert listeners == 1 and set(re.findall(r"server (\S+):\d", site)) == {"127.0.0.1"}
    return site


@contextmanager
def dying_proxy(http):
    """Yield a port that passes one request to the proxy and drops the response, and a list for its status."""
    statuses = []

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            names = [name for name in self.headers if name.startswith(("If-", "Idempotency-"))]
            headers = {name.replace("-", "_"): self.headers[name] for name in names}
            statuses.append(http(self.command, self.path, body, **headers).status)

        do_DELETE = do_PUT

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.timeout = 30
        thread = Thread(target=server.handle_request)
        thread.start()
        try:
            yield server.server_port, statuses
        finally:
            thread.join()


@contextmanager
def running_nginx(site, port, directory):

    def is_listening():
        assert process.poll() is None, "nginx has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    (directory / "nginx.conf").write_text(CONFIGURATION.format(site=site))
    with subprocess.Popen(["nginx", "-p", directory, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            until(is_listening)
            yield Client(port)
        finally:
            process.kill()


@contextmanager
def watch(client, query):
    """Yield the response of a watch, after its initial reset."""
    with client.connect() as connection, client.send(connection, "GET", f"/v1/watch?{query}") as response:
        assert "reset" in next_event(response)
        yield response


def next_event(response):
    """The next line of a watch that is not a heartbeat."""
    while (event := json.loads(response.readline())).keys() == {"token"}:
        pass
    return event


# With HTTP/1.0, only the proxy's header X-Accel-Buffering keeps nginx from holding events back.
@pytest.mark.parametrize("advice", [ADVICE, "proxy_http_version 1.0;"], ids=["advised", "http-1.0"])
def test_each_event_arrives_before_the_next_write(http, tmp_path, advice):
    key = tmp_path.name  # The cases share a cluster.
    with nginx_before(http, tmp_path, advice=advice) as nginx, watch(nginx, f"prefix={key}") as events:
        for value in ("1", "2", "3"):
            assert nginx("PUT", f"/v1/kv/{key}", value).status == 204
            assert next_event(events)["value"] == value


def test_only_a_watch_with_heartbeats_outlasts_the_read_timeout(http, tmp_path):
    with (
        nginx_before(http, tmp_path, READ_TIMEOUT_MS) as nginx,
        watch(nginx, f"prefix=idle/&heartbeat_ms={HEARTBEAT_MS}") as with_heartbeats,
        watch(nginx, "prefix=idle/") as without_heartbeats,
    ):
        # This watch began later, so the other one has been idle for longer when nginx ends it.
        with pytest.raises(IncompleteRead):
            without_heartbeats.read()
        assert http("PUT", "/v1/kv/idle/key", "late").status == 204
        assert next_event(with_heartbeats)["value"] == "late"


def test_keys_with_slashes_and_escapes_pass_through_nginx_unchanged(cluster, http, tmp_path):
    keys = {"a//b": "a//b", "a/b/": "a/b/", "a/../b": "a/../b", "a/./b": "a/./b", "a+b": "a+b"}
    keys |= {"a%2Fc": "a/c", "a%252Fc": "a%2Fc", "a%2F..%2Fc": "a/../c", "a%3Fb%23c%20d": "a?b#c d"}
    with (
        nginx_before(http, tmp_path) as nginx,
        watch(nginx, "prefix=odd%2F%2F") as events,
        cluster.clerk() as clerk,
    ):
        for path, key in keys.items():
            assert nginx("PUT", f"/v1/kv/odd//{path}", path).status == 204
            assert clerk.get(f"odd//{key}") == path.encode()
            assert nginx("GET", f"/v1/kv/odd//{path}").body == path.encode()
            assert next_event(events)["key"] == f"odd//{key}"


def test_a_watch_that_fails_stays_incomplete(cluster, tmp_path):
    with (
        http_proxy(cluster) as (process, http),
        nginx_before(http, tmp_path) as nginx,
        watch(nginx, "prefix=failing/") as events,
    ):
        process.terminate()
        assert next_event(events)["error"]["reason"] == "not-reachable"
        with pytest.raises(IncompleteRead):
            events.read()


@pytest.mark.parametrize(
    ("method", "size", "headers"),
    [
        ("PUT", 1, {"If_None_Match": "*"}),
        ("PUT", 1 << 20, {"If_None_Match": "*"}),
        ("PUT", 1, {"If_None_Match": "*", "Idempotency_Key": "through nginx"}),
        ("DELETE", 0, {"If_Match": "*"}),
    ],
)
def test_the_recipe_of_the_manual_applies_a_write_once_if_a_proxy_dies(http, tmp_path, method, size, headers):
    path, port = f"/v1/kv/{tmp_path.name}", free_port_base(1)
    if method == "DELETE":
        http("PUT", path, "1")
    with (
        dying_proxy(http) as (dying_port, statuses),
        running_nginx(site_of_the_manual(port, [dying_port, http.port]), port, tmp_path) as nginx,
    ):
        assert nginx(method, path, bytes(size), **headers).status == 204
        assert statuses == [204], "the first attempt must have been applied"
        # A new request fails its condition, unless it has the client's own key.
        assert nginx(method, path, bytes(size), **headers).status == (204 if len(headers) > 1 else 412)


def test_a_foreign_host_name_is_rejected(http, tmp_path):
    with nginx_before(http, tmp_path) as nginx:
        assert nginx("GET", "/v1/scan?prefix=none/", Host="rebound.test").status == 403
