"""Where the body of a request or a response ends. This differs between the versions of aiohttp."""

import gzip
import json
import socket

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.versions]


def put(key, headers, body):
    return f"PUT /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n".encode() + body


def chunked(body):
    return b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)


def read_until_closed(http, request):
    with socket.create_connection(("127.0.0.1", http.port), 60) as connection:
        connection.sendall(request)
        with connection.makefile("rb") as responses:
            return responses.read()


@pytest.mark.parametrize("protocol", ["websocket", "WebSocket", "tcp", "h2c"])
@pytest.mark.parametrize(
    ("framing", "body"), [("Content-Length: 3", b"new"), ("Transfer-Encoding: chunked", chunked(b"new"))]
)
def test_a_put_with_an_upgrade_stores_its_body_or_nothing(http, protocol, framing, body):
    assert http("PUT", "/v1/kv/up", "old").status == 204
    reply = http.raw(put("up", f"Connection: Upgrade\r\nUpgrade: {protocol}\r\n{framing}", body))
    assert (reply.status, http("GET", "/v1/kv/up").body) in [(204, b"new"), (400, b"old")]
    if protocol == "h2c":  # Java's client sends this by default.
        assert (reply.status, reply.headers["Connection"]) == (204, None)


def test_the_body_of_an_upgrade_is_never_taken_for_a_request(http):
    inner = put("inner", "Content-Length: 1", b"v")
    outer = put("outer", f"Connection: Upgrade\r\nUpgrade: websocket\r\nContent-Length: {len(inner)}", inner)
    assert read_until_closed(http, outer).count(b"HTTP/1.1 ") == 1
    assert http("GET", "/v1/kv/inner").status == 404


def test_a_value_may_be_empty(http):
    assert http.raw(put("empty", "Transfer-Encoding: Chunked", b"0\r\n\r\n")).status == 204
    assert http("PUT", "/v1/kv/empty", b"", Connection="Upgrade", Upgrade="websocket").status == 204


@pytest.mark.parametrize(
    "headers",
    [
        "Transfer-Encoding: gzip, chunked",
        "Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: gzip",
        "Transfer-Encoding: chunked, chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 3",
        "Transfer-Encoding: chunked\r\nContent-Encoding: identity\r\nContent-Encoding: gzip",
    ],
)
def test_an_encoded_body_is_rejected(http, headers):
    assert http.raw(put("encoded", headers, chunked(gzip.compress(b"v")))).status in (400, 501)
    assert http("GET", "/v1/kv/encoded").status == 404


@pytest.mark.parametrize("route", ["scan", "ls", "watch"])
def test_a_stream_ends_in_http_1_0(http, route):
    """A listing of one page has a length instead, so these need several pages."""
    limit = 1 if route == "watch" else 600
    for number in range(limit):
        assert http("PUT", f"/v1/kv/old/{number:04000}", "v").status == 204
    request = f"GET /v1/{route}?prefix=old/&limit={limit} HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"
    assert json.loads(read_until_closed(http, request.encode()).partition(b"\r\n\r\n")[2])


@pytest.mark.parametrize(
    ("target", "status"),
    [("scan", 200), ("ls", 200), ("scan?prefix=a&after=z", 200), ("ls?limit=0", 400), ("kv/large", 200)],
)
def test_head_has_no_body_and_keeps_the_connection(http, target, status):
    assert http("PUT", "/v1/kv/large", bytes(200_000)).status == 204
    requests = f"HEAD /v1/{target} HTTP/1.1\r\nHost: localhost\r\n\r\nGET /health HTTP/1.0\r\n\r\n"
    head, _, following = read_until_closed(http, requests.encode()).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 %d" % status) and following.startswith(b"HTTP/1.0 200")
