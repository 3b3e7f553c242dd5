"""The HTTP proxy in front of two real groups."""

import asyncio
import json
import re
import socket
from base64 import b64encode
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from http.client import IncompleteRead
from itertools import takewhile
from urllib.parse import quote

import psutil
import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.testing import ThrowawayCluster
from shardkv.wire.calls import GRPC_PERMISSIONS
from shardkv.wire.kv.transactions import MAX_KEYS
from shardkv_addons.http import connection, exchange
from shardkv_addons.http.proxy import HttpProxy
from tests.access.call_matrix import ADMIN, ALLOWED, READER, WRITER
from tests.addons.http.clients import CONNECT, ENVELOPE, METHODS, Client, ConnectClient, curl, http_proxy
from tests.helpers.waiting import eventually, until

pytestmark = pytest.mark.processes
MIB = 1 << 20


def b64(text):
    return b64encode(text.encode()).decode()


def test_status_lists_the_proxy(cluster, http):
    assert json.loads(cluster.run("status", "-o", "json"))["http"] == [f"http://127.0.0.1:{http.port}"]


# ---- Keys


def test_values_are_raw_and_never_served_as_a_page(http):
    value = b"<script>alert(1)</script>\xff"
    assert http("PUT", "/v1/kv/page.html", value, Content_Type="text/html").status == 204
    reply = http("GET", "/v1/kv/page.html", Accept="text/html")
    assert (reply.body, reply.headers["Content-Type"]) == (value, "application/octet-stream")
    assert reply.headers["X-Content-Type-Options"] == "nosniff"
    head = http("HEAD", "/v1/kv/page.html")
    assert (head.body, head.headers["Content-Length"]) == (b"", str(len(value)))
    assert [http("DELETE", "/v1/kv/page.html").status for _ in range(2)] == [204, 204]
    assert http("GET", "/v1/kv/page.html").failure == (404, "not-found")


def test_keys_are_decoded_once_and_never_normalized(cluster, http):
    keys = {"a//b/": b"a//b/", "/a": b"/a", "a/../b": b"a/../b", "..": b"..", "a%2Fc": b"a/c", "a+b": b"a+b"}
    keys |= {"a%252Fc": b"a%2Fc", "%ff%00": b"\xff\0", "x%0D%0AEvil:%201": b"x\r\nEvil: 1", "a;b": b"a;b"}
    with cluster.clerk() as clerk:
        for path, key in keys.items():
            assert http("PUT", f"/v1/kv/{path}", path).status == 204
            assert clerk.get(key) == path.encode()
            assert "Evil" not in http("GET", f"/v1/kv/{path}").headers


def test_if_match_and_if_none_match_compare_the_version_of_a_key(http):
    first = http("PUT", "/v1/kv/cond", "1", If_None_Match="*").headers["ETag"]
    assert http("GET", "/v1/kv/cond").headers["ETag"] == first
    assert http("PUT", "/v1/kv/cond", "x", If_None_Match="*").failure == (412, "refused")
    for tags in (first, f'"1", W/{first}', "*"):
        assert http("GET", "/v1/kv/cond", If_None_Match=tags).status == 304
    second = http("PUT", "/v1/kv/cond", "2", If_Match=first).headers["ETag"]
    for method in ("GET", "PUT", "DELETE"):
        for tag in (first, '"0"', f'"{2**64 - 1}"', f'"{2**64}"'):
            assert http(method, "/v1/kv/cond", If_Match=tag).failure == (412, "refused")
    assert http("GET", "/v1/kv/cond", If_None_Match=first, If_Match=second).body == b"2"
    assert http("DELETE", "/v1/kv/cond", If_Match=second).status == 204
    assert http("PUT", "/v1/kv/cond", If_Match='"0"').failure == (412, "refused")


def test_a_write_can_require_that_its_key_exists(http):
    for method in "PUT", "DELETE":
        assert http(method, "/v1/kv/star", If_Match="*").failure == (412, "refused")
    assert http("PUT", "/v1/kv/star", "1").status == 204
    replies = [
        http("PUT", "/v1/kv/star?ttl_ms=600000", "2", If_Match="*", Idempotency_Key="star") for _ in range(2)
    ]
    stored = http("GET", "/v1/kv/star")
    assert stored.body == b"2" and {each.headers["ETag"] for each in replies} == {stored.headers["ETag"]}
    assert int(http.post("Ttl", {"key": b64("star")}).json["ttlMs"]) > 0
    assert [http("DELETE", "/v1/kv/star", If_Match="*").status for _ in range(2)] == [204, 412]


def test_a_put_sets_a_ttl_with_and_without_a_condition(cluster, http):
    assert http("PUT", "/v1/kv/ttl/1?ttl_ms=600000", "v").status == 204
    assert http("PUT", "/v1/kv/ttl/2?ttl_ms=600000", "v", If_None_Match="*").status == 204
    for key in ("ttl/1", "ttl/2"):
        assert 0 < int(http.post("Ttl", {"key": b64(key)}).json["ttlMs"]) <= 600_000


@pytest.mark.parametrize(
    ("method", "target", "headers", "status"),
    [
        *(("PUT", f"/v1/kv/bad?{query}", {}, 400) for query in ("cas=1", "ttl_ms=0", "ttl_ms=1&ttl_ms=2")),
        *(("PUT", "/v1/kv/bad", {"If_Match": tag}, 400) for tag in ('*, "1"', "", '"1", "2"', 'W/"1"')),
        *(("PUT", f"/v1/kv/{key}", {}, 400) for key in ("", "bad%", "k" * 4097)),
        ("PUT", "/v1/kv/bad", {"If_None_Match": '"1"'}, 400),
        ("PUT", "/v1/kv/bad", {"Idempotency_Key": ""}, 400),
        ("PUT", "/v1/kv/bad", {"Content_Range": "bytes 0-0/2"}, 400),
        ("PUT", "/v1/kv/bad", {"Connect_Timeout_Ms": "0"}, 400),
        ("PUT", "/v1/kv/bad", {"Content_Encoding": "gzip"}, 501),
        ("DELETE", "/v1/kv/bad?recurse", {}, 400),
        ("POST", "/v1/kv/bad", {}, 405),
        ("PUT", "/v1/./kv/bad", {}, 404),
        *(
            ("GET", f"/v1/scan?{query}", {}, 400)
            for query in ("limit=x", "prefix=a&after=z&limit=x", "keys_only=no", "prefx=a")
        ),
        ("GET", "/v1/ls?delimiter=", {}, 400),
        ("GET", "/v1/watch?after=nonsense", {}, 400),
        ("GET", f"{CONNECT}Get", {}, 405),
        ("POST", f"{CONNECT}Nothing", {}, 501),
        ("POST", f"{CONNECT}Put", {"Content_Type": "text/plain"}, 415),
        ("POST", f"{CONNECT}Watch", {"Content_Type": "application/json"}, 415),
        ("POST", f"{CONNECT}Put", {"Content_Type": "application/proto"}, 400),
        # These are the requests of web pages.
        *((method, "/v1/kv/bad", {"Origin": "http://localhost"}, 403) for method in ("GET", "PUT", "OPTIONS")),
        ("PUT", "/v1/kv/bad", {"Origin": "null"}, 403),
        *(("GET", "/v1/scan", {"Sec_Fetch_Site": site}, 403) for site in ("cross-site", "same-site")),
        *(("GET", "/v1/scan", {"Host": host}, 403) for host in ("site.example", "localhost.example:80")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_bad_request_changes_nothing(http, method, target, headers, status):
    reply = http(method, target, "v", **headers)
    assert reply.failure[0] == status
    assert not any(name.lower().startswith("access-control") for name in reply.headers)
    assert http("GET", "/v1/kv/bad").status == 404


def test_a_request_that_is_not_http_gets_json(http):
    for request in (b"GET /a b c\r\n\r\n", b"GET /" + b"a" * (65 << 10) + b" HTTP/1.1\r\n\r\n"):
        assert http.raw(request).failure == (400, "invalid")


def test_a_parameter_that_is_not_encoded_gets_advice(http):
    reply = http.raw(b"GET /v1/scan?prefix=a b HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert reply.status == 400 and "percent-encode" in reply.json["message"]


def test_a_target_may_be_a_whole_url(http):
    assert http("PUT", "http://localhost/v1/kv/http://whole?ttl_ms=600000", "v").status == 204
    assert http("GET", "/v1/kv/http://whole").body == b"v"


def test_bodies_are_limited_before_they_are_sent(http, tmp_path):
    (tmp_path / "value").write_bytes(bytes(MIB))
    url = f"http://127.0.0.1:{http.port}/v1/kv/large"
    done = curl("-v", "-H", "Expect: 100-continue", "-T", str(tmp_path / "value"), url)
    assert "100 Continue" in done.stderr and "204 No Content" in done.stderr
    head = "{} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n"
    for line, size in (("PUT /v1/kv/large", MIB + 1), (f"POST {CONNECT}Put", 16 * MIB + 1)):
        assert http.raw(head.format(line, size).encode()).failure == (413, "too-large")
    assert http("PUT", "/v1/kv/large", iter([bytes(MIB), b"x"])).failure == (413, "too-large")
    assert len(http("GET", "/v1/kv/large").body) == MIB


# ---- Prefixes


def test_listings_are_those_of_the_command_line(cluster, http):
    with cluster.clerk() as clerk, clerk.batch() as batch:
        for key in (*(b"many/%04d" % number for number in range(2500)), b"many/\xff", "many/é/1", "many/é/2"):
            batch.put(key, b"\xfe" if key == b"many/\xff" else "text")
        batch.put('many/"\\\n', "\0\x7f\U0001f600", ttl=3600)
        for number in range(3):  # Each of these ends a page.
            batch.put(f"pages/{number}", "v" * MIB)
    for target, command in {
        "scan?prefix=many/": "scan --prefix many/",
        "scan?prefix=pages/": "scan --prefix pages/",
        "scan?prefix=many/&keys_only&limit=2400": "scan --prefix many/ --keys-only --limit 2400",
        "scan?prefix=many/&after=many/0001&limit=1": "scan many/0002 many/0003",
        "scan?prefix=many/&after=z": "scan --prefix nothing",
        "scan?keys_only=true": "scan --keys-only",
        "ls?prefix=many/": "ls many/",
    }.items():
        assert http("GET", f"/v1/{target}").body.decode() == cluster.run(*command.split(), "-o", "json")


def test_a_scan_continues_after_a_key_of_the_greatest_length(http):
    longest, last = "long/".ljust(4096, "a"), "%ff" * 4096
    for key in (longest, "long/b", last):
        assert http("PUT", f"/v1/kv/{key}", "v").status == 204
    assert http("GET", f"/v1/scan?prefix=long/&keys_only&after={longest}").json == ["long/b"]
    assert http("GET", f"/v1/scan?after={last}").json == []
    assert http("DELETE", f"/v1/kv/{last}").status == 204


def test_a_resumed_watch_begins_its_response_before_its_first_heartbeat(http):
    token = quote(http("GET", "/v1/watch?prefix=idle/&limit=1").json["token"])
    with http.connect() as opened:
        watch = http.send(opened, "GET", f"/v1/watch?prefix=idle/&after={token}&heartbeat_ms=600000")
        http("PUT", "/v1/kv/idle/a", "1")
        lines = takewhile(lambda line: "key" not in line, map(json.loads, watch))
        assert all("reset" in line for line in lines)  # None of them is a heartbeat.
    with (
        http.connect() as opened,
        http.send(opened, "GET", "/v1/watch?prefix=idle/&heartbeat_ms=1001") as watch,
    ):
        assert any(json.loads(line).keys() == {"token"} for line in watch)


def test_a_watch_prints_the_events_of_the_command_line_and_resumes(cluster, http):
    def without_tokens(lines):
        return [json.loads(line) | {"token": ""} for line in lines.splitlines()]

    http("PUT", "/v1/kv/seen/a", "1")
    listed = curl("-N", f"http://127.0.0.1:{http.port}/v1/watch?prefix=seen/&limit=2").stdout
    assert without_tokens(listed) == without_tokens(cluster.run("watch", "seen/", "--limit", "2", "-o", "json"))
    token = quote(json.loads(listed.splitlines()[-1])["token"])
    with http.connect() as opened, http.send(opened, "GET", f"/v1/watch?prefix=seen/&after={token}") as watch:
        http("DELETE", "/v1/kv/seen/a")
        events = map(json.loads, watch)
        assert next(event for event in events if event.get("value", "") is None)["key"] == "seen/a"
        assert b"shardkv_http_watches 1.0" in http("GET", "/metrics").body
    until(lambda: b"shardkv_http_watches 0.0" in http("GET", "/metrics").body)
    with http.connect() as opened, http.send(opened, "GET", "/v1/watch?prefix=seen/&heartbeat_ms=100") as watch:
        assert any(json.loads(line).keys() == {"token"} for line in watch)


# ---- Connect


@pytest.mark.parametrize("codec", ["json", "proto"])
def test_every_method_is_served(http, codec):
    key, far, called = f"all/{codec}".encode(), b"\xf0" + codec.encode(), set()
    span = {"start": key, "end": key + b"\0"}

    async def scenario():
        async with ConnectClient(http.port, codec) as client:

            def call(name, **fields):
                called.add(name)
                return client.call(name, getattr(pb, f"{name}Request")(**fields))

            await call("Put", key=key, value=b"1")
            await call("Append", key=key, value=b"0")
            assert (await call("Incr", key=key, by=-1)).value == 9
            assert (await call("Cas", key=key, expected=b"9", value=b"8")).swapped
            version = (await call("Get", key=key, want_version=True)).version
            assert (await call("PutIf", key=key, value=b"7", version=version)).done
            assert not (await call("DeleteIf", key=key, version=version)).done
            assert (await call("Expire", key=key, ttl_ms=600_000)).existed
            assert (await call("Ttl", key=key)).ttl_ms > 0
            writes = [{"key": b"\x01" + key, "put": b"a"}, {"key": far, "put": b"b"}]
            assert (await call("Txn", write=writes, read=[key])).read[0].value == b"7"
            assert (await call("Batch", operations=[{"get": {"key": far}}])).results[0].get.value == b"b"
            assert (await call("Scan", **span)).items[0].version > version
            assert (await call("Count", **span)).count == 1
            assert (await call("List", prefix=key)).keys == [key]
            assert (await call("Watch", **span)).HasField("reset")
            with pytest.raises(LookupError, match="changes-lost"):
                await call("History", **span)
            snapshot = (await call("OpenSnapshot")).snapshot
            assert (await call("Delete", key=key)).existed
            assert (await call("SnapshotGet", snapshot=snapshot, keys=[key])).values[0].value == b"7"
            assert (await call("SnapshotScan", snapshot=snapshot, **span)).items[0].key == key
            assert (await call("SnapshotCount", snapshot=snapshot, **span)).count == 1
            assert (await call("SnapshotList", snapshot=snapshot, list={"prefix": key})).keys == [key]
            await call("CloseSnapshot", snapshot=snapshot)
            fence = (await call("Hold", key=key, ttl_ms=60_000)).fence
            assert (await call("Renew", key=key, fence=fence, ttl_ms=60_000)).held
            assert (await call("Release", key=key, fence=fence)).released
            assert (await call("DeleteRange", start=far, end=far + b"\0")).deleted == 1

    asyncio.run(scenario())
    assert called == set(METHODS)


def test_json_has_false_and_rejects_what_is_not_base64(http):
    assert http.post("Cas", {"key": b64("absent"), "expected": b64("x")}).json == {"swapped": False}
    assert http.post("Put", {"key": "user:1:ab"}).failure == (400, "invalid")
    assert http.post("Put", {"key": b64("k"), "ttl": 5}).failure == (400, "invalid")


def test_the_largest_transaction_is_accepted_and_a_longer_list_is_not_even_read(http):
    unset = dict.fromkeys(("put", "append", "add", "expire", "expectVersion"))
    writes = [{"key": b64(f"most/{number}"), "delete": True, "ttlMs": 0} | unset for number in range(MAX_KEYS)]
    assert http.post("Txn", {"write": writes}, Connect_Timeout_Ms="60000").json["done"]
    for count, limit in ((MAX_KEYS + 1, "more than 8192 elements"), (1_000_000, "at most 73728 fields")):
        reply = http.post("Batch", {"operations": [{}] * count})
        assert reply.failure[1] == "too-large" and limit in reply.json["message"]


def test_a_stream_ends_with_its_error(http):
    request = json.dumps({"start": b64("quiet/"), "end": b64("quiet0")}).encode()
    for flags, code in ((0, "deadline_exceeded"), (1, "invalid_argument")):
        body = ENVELOPE.pack(flags, len(request)) + request
        reply = http.post("Watch", body, Content_Type="application/connect+json", Connect_Timeout_Ms="200")
        last = reply.body[reply.body.index(b'{"error"') - ENVELOPE.size :]
        assert (reply.status, ENVELOPE.unpack_from(last)) == (200, (2, len(last) - ENVELOPE.size))
        assert json.loads(last[ENVELOPE.size :])["error"]["code"] == code


def test_the_openapi_document_has_the_plain_routes(http):
    async def routes():
        return HttpProxy(["127.0.0.1:1"], 1).routes

    served = {path: {*route.methods} for path, route in asyncio.run(routes()).items() if CONNECT not in path}
    paths = http("GET", "/v1/openapi.json").json["paths"]
    assert served == {
        path.removesuffix("{key}"): {name.upper() for name in item} - {"PARAMETERS"}
        for path, item in paths.items()
    }


# ---- The process


def test_a_second_proxy_deduplicates_writes_and_drains(cluster, http):
    with http_proxy(cluster, "--allow-host", "Proxy.example") as (process, other):
        assert other("GET", "/health", Host="proxy.example:80").json == {"ok": True}
        incr = {"key": b64("once"), "by": 1}
        assert [each.post("Incr", incr, Idempotency_Key="a").json["value"] for each in (http, other)] == [
            "1"
        ] * 2
        assert other.post("Incr", incr | {"by": 2}, Idempotency_Key="a").failure == (400, "refused")
        assert other.post("Incr", incr, Idempotency_Key="b").json["value"] == "2"
        tag = http("PUT", "/v1/kv/new", "1", If_None_Match="*", Idempotency_Key="c").headers["ETag"]
        http("PUT", "/v1/kv/new", "2")
        assert other("PUT", "/v1/kv/new", "1", If_None_Match="*", Idempotency_Key="c").headers["ETag"] == tag
        assert http("GET", "/v1/kv/new").body == b"2"

        with other.connect() as watching, socket.create_connection(("127.0.0.1", other.port), 60) as slow:
            watch = other.send(watching, "GET", "/v1/watch?prefix=quiet/")
            slow.sendall(b"PUT /v1/kv/late HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n")
            slow.sendall(b"Expect: 100-continue\r\n\r\n")
            assert b"100 Continue" in slow.recv(1000)
            process.terminate()
            with pytest.raises(IncompleteRead) as ended:
                watch.read()
            assert json.loads(ended.value.partial.splitlines()[-1])["error"]["reason"] == "not-reachable"
            slow.sendall(b"v")
            assert re.search(rb"204 No Content.*Connection: close", slow.recv(1000), re.DOTALL)
        assert process.wait(60) == 0
    assert http("GET", "/v1/kv/late").body == b"v"


def test_watches_slow_senders_and_slow_readers_are_limited(cluster, http, monkeypatch):
    limits = replace(connection.LIMITS, body_seconds=0.1, unread_seconds=0.1)
    monkeypatch.setattr(connection, "LIMITS", limits)
    monkeypatch.setattr(exchange, "LIMITS", limits)
    monkeypatch.setattr("resource.getrlimit", lambda _: (16, 16))
    http("PUT", "/v1/kv/unread", bytes(MIB))

    async def scenario():
        proxy, writers = HttpProxy(cluster.controllers, 30), []
        await proxy.open("127.0.0.1", 0)

        async def status_of(line, more="", count=1):
            reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
            writers.append(writer)
            writer.write(f"{line} HTTP/1.1\r\nHost: localhost\r\n{more}\r\n".encode() * count)
            return int((await reader.readline()).split()[1])

        try:
            assert await status_of("GET /v1/kv/unread", count=30) == 200
            await eventually(lambda: not proxy.connections)
            assert [await status_of("GET /v1/watch?prefix=quiet/") for _ in range(5)] == [200] * 4 + [429]
            assert await status_of("PUT /v1/kv/slow", "Content-Length: 1\r\n") == 504
        finally:
            for writer in writers:
                writer.transport.abort()
            await proxy.close()

    asyncio.run(scenario())


async def check_call_matrix(callers):
    """Each kind of caller may call exactly the methods that gRPC's table gives it."""
    key = b"app/matrix"
    samples = {"key": key, "start": key, "end": b"app/matriy", "prefix": key, "version": 1, "ttl_ms": 5000}
    samples |= {"keys": [key], "write": [{"key": key, "put": b"1"}], "operations": [{"put": {"key": key}}]}
    for kind, caller in callers.items():
        async with ConnectClient(caller.port, "proto", caller.login) as client:
            for name, method in METHODS.items():
                fields = {
                    field: samples[field] for field in method.input_type.fields_by_name if field in samples
                }
                is_denied = False
                try:
                    reply = await client.call(name, getattr(pb, f"{name}Request")(**fields))
                    if name == "OpenSnapshot":
                        samples |= {"snapshot": reply.snapshot, "list": {"prefix": key}}
                except LookupError as error:
                    is_denied = error.args[0]["reason"] == "denied"
                assert is_denied == (kind not in ALLOWED[GRPC_PERMISSIONS[CONNECT + name]]), (kind, name)


def test_users_get_their_rights_and_quotas(cluster, http):
    def add_user(name, *options):
        return Client(
            http.port, f"{name}:{cluster.run('admin', 'user', 'add', name, '--role', *options).strip()}"
        )

    root, reader = add_user("root", "admin"), add_user("reader", "read-only")
    gone, app = add_user("gone", "read-write"), add_user("app", "read-write", "--prefix", "app/")
    cluster.run("admin", "access", "enable")
    try:
        until(lambda: http("GET", "/v1/kv/k").status == 401 and app("GET", "/v1/kv/k").status == 403)
        for stranger in (http, Client(http.port, "app:wrong"), Client(http.port, "app")):
            for target in ("/v1/kv/k", "/v1/scan", "/v1/watch", "/metrics"):
                assert stranger("GET", target).failure == (401, "denied")
            assert stranger("GET", "/health").status == 200
        for method, target in (
            ("PUT", "kv/k"),
            ("DELETE", "kv/k"),
            ("GET", "ls"),
            ("GET", "scan"),
            ("GET", "watch"),
        ):
            assert app(method, f"/v1/{target}").failure == (403, "denied")
        batch = [{"put": {"key": b64(key)}} for key in ("app/1", "app/2", "other")]
        assert app.post("Batch", {"operations": batch}).failure == (403, "denied")
        assert app.post("Batch", {"operations": [batch[0], {"put": {}}]}).failure == (400, "invalid")
        assert app("GET", "/v1/scan?prefix=app/").json == []
        assert app.post("Batch", {"operations": batch[:2]}).json["errors"] == 0

        asyncio.run(check_call_matrix({READER: reader, WRITER: app, ADMIN: root, "stranger": http}))
        assert reader("GET", "/v1/kv/app/1").status == 200
        for headers in ({}, {"If_Match": '"1"'}, {"Idempotency_Key": "a"}):
            for method in ("PUT", "DELETE"):
                assert reader(method, "/v1/kv/app/1", **headers).failure == (403, "denied")
        snapshot = root.post("OpenSnapshot", {}).json
        assert app.post("SnapshotGet", snapshot | {"keys": [b64("other")]}).failure == (403, "denied")

        with http.connect() as shared:

            def status_of(user, target):
                with user.send(shared, "GET", target) as reply:
                    reply.read()
                    return reply.status

            assert [status_of(user, "/v1/kv/absent") for user in (gone, app, http, gone)] == [
                404,
                403,
                401,
                404,
            ]
            cluster.run("admin", "user", "remove", "gone")
            until(lambda: status_of(gone, "/v1/kv/absent") == 401)
            assert status_of(gone, "/v1/scan") == 401
            until(lambda: status_of(gone, "/metrics") == 401)
        assert app("GET", "/v1/ls?prefix=app/&limit=2").json == ["app/1", "app/2"]

        incr, quick = {"key": b64("app/q/2"), "by": 1}, {"Connect_Timeout_Ms": "1000"}
        # A large write leaves a quota in debt for longer than any timeout.
        for quota in (("--prefix", "app/q/"), ("--for-user", "app")):
            cluster.run("admin", "quota", "set", *quota, "--bytes", "10")
            until(lambda: app("PUT", "/v1/kv/app/q/1", bytes(1000), Connect_Timeout_Ms="500").status == 429)
            for reply in (
                app("PUT", "/v1/kv/app/q/2", **quick),
                app("PUT", "/v1/kv/app/q/2", Idempotency_Key="quota", **quick),
                app("GET", "/v1/kv/app/q/2", **quick),
                app.post("Incr", incr, **quick),
                app.post("Batch", {"operations": [{"incr": incr}] * 2}, **quick),
                app.post("Txn", {"write": [{"key": incr["key"], "add": 1}]}, **quick),
            ):
                assert reply.failure == (429, "busy") and int(reply.headers["Retry-After"]) > 0
            cluster.run("admin", "quota", "remove", *quota)
            until(lambda: app("GET", "/v1/kv/app/q/2", **quick).status == 404)
    finally:
        cluster.run("admin", "access", "disable")
        until(lambda: http("GET", "/v1/kv/absent").status == 404)


@contextmanager
def frozen(cluster, role, gid=None):
    chosen = [each for each in cluster.cluster().processes if each.role == role and gid in (None, each.gid)]
    with ExitStack() as stack:
        for each in chosen:
            process = psutil.Process(each.pid)
            process.suspend()
            stack.callback(process.resume)
        yield


def test_a_login_that_cannot_be_checked_fails_in_the_time_of_its_request(cluster, http):
    with frozen(cluster, "controller"):
        for target in ("/metrics", "/v1/kv/k"):
            reply = Client(http.port, "nobody:token")("GET", target, Connect_Timeout_Ms="200")
            assert reply.failure == (503, "not-reachable") and "login" in reply.json["message"]


def test_a_write_that_outlasts_the_draining_gets_an_error(cluster, http):
    with http_proxy(cluster, "--timeout", "60") as (process, other), other.connect() as opened:
        other.send(opened, "PUT", "/v1/kv/drained", "1").read()
        with frozen(cluster, "group"):
            opened.request("PUT", "/v1/kv/drained", "2")
            process.terminate()
            reply = opened.getresponse()
            assert (reply.status, json.load(reply)["may_be_applied"]) == (503, True)
        assert process.wait(60) == 0


def test_a_listing_that_fails_ends_with_its_error_on_a_line_of_its_own():
    with (
        ThrowawayCluster(groups=2, shards=2) as cluster,
        http_proxy(cluster, "--timeout", "1") as (_, http),
    ):
        until(lambda: http("PUT", "/v1/kv/%01", "v").status == 204)
        last_gid = json.loads(cluster.run("admin", "query", "-o", "json"))["shards"][-1]["gid"]
        with frozen(cluster, "group", last_gid):
            done = curl(f"http://127.0.0.1:{http.port}/v1/scan?keys_only")
        listed, error = done.stdout.splitlines()
        assert (done.returncode, listed) == (18, '["\\u0001"')
        assert json.loads(error)["error"]["reason"] == "not-reachable"


def test_an_error_says_whether_a_write_may_be_applied(cluster, http):
    assert http("PUT", "/v1/kv/frozen", "1").status == 204
    with http.connect() as opened:
        http.send(opened, "GET", "/v1/kv/frozen").read()
        with frozen(cluster, "group"):
            for method, is_open in (("PUT", True), ("GET", False)):
                reply = http.send(opened, method, "/v1/kv/frozen", Connect_Timeout_Ms="500")
                assert (reply.status, json.load(reply)["may_be_applied"]) == (503, is_open)


def test_a_known_login_is_served_without_the_controllers(cluster, http):
    with http_proxy(cluster) as (_, other):
        assert other("PUT", "/v1/kv/alone", "1").status == 204
        with frozen(cluster, "controller"):
            assert other("GET", "/v1/ls?prefix=alone").json == ["alone"]
            assert other("GET", "/v1/watch?prefix=alone&limit=1").json["reset"]["start"] == "alone"
            writes = [{"key": b64(key), "put": ""} for key in ("\x01alone", "\xf0alone")]
            assert other.post("Txn", {"write": writes}).json["done"]
            # A check of the login takes longer than this request may.
            assert other("GET", "/v1/kv/alone", Connect_Timeout_Ms="900").body == b"1"
            assert other("PUT", "/v1/kv/alone", "2", Idempotency_Key="alone").status == 204
