"""The sections "Limits" and "Run the proxy" of docs/addons/http.md, and a proxy whose cluster is down."""

import gc
import json
import resource
import socket
import time
import tracemalloc
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from http.client import HTTPResponse, parse_headers

import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

from shardkv.gateway import open_calls
from shardkv.testing import ThrowawayCluster
from shardkv_addons.http import exchange
from tests.addons.http import clients
from tests.addons.http.clients import CONNECT, Client, Reply, http_proxy
from tests.addons.http.stepped_proxy import SteppedProxy
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

KIB, MIB = 1 << 10, 1 << 20
ULIMIT = 128  # The `ulimit -n` of the fixture `small`.
HERE, ELSEWHERE = "127.0.0.1", "127.0.0.2"  # Without a login, the proxy tells callers apart by their address.
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
UNREAD_RESPONSES = 20  # This many copies of the OpenAPI document fill a connection's buffers.
TURNED_AWAY = "shardkv_http_connections_turned_away_total"


class Caller:
    """One connection, on which a test sends and reads each part of a request when it wants to."""

    def __init__(self, port, source=HERE, login="", receive_buffer_bytes=0):
        self.socket = socket.socket()
        self.socket.settimeout(60)
        if receive_buffer_bytes:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer_bytes)
        self.socket.bind((source, 0))
        self.socket.connect((HERE, port))
        self._login = f"Authorization: Bearer {login}\r\n" if login else ""

    def send(self, line, headers=""):
        self.socket.sendall(f"{line} HTTP/1.1\r\nHost: localhost\r\n{self._login}{headers}\r\n".encode())
        return self

    def reply(self):
        with HTTPResponse(self.socket) as reply:
            reply.begin()
            return Reply(reply.status, reply.headers, reply.read())

    def status_of(self, target="/v1/kv/absent"):
        """The status of a GET. This does not wait for the end of a watch."""
        self.send(f"GET {target}")
        with HTTPResponse(self.socket) as reply:
            reply.begin()
            if not reply.chunked:
                reply.read()
            return reply.status

    def begin(self, line="PUT /v1/kv/open", body_bytes=1, headers=""):
        """Send the head of a request, and return once the proxy waits for its body."""
        self.send(line, f"{headers}Content-Length: {body_bytes}\r\nExpect: 100-continue\r\n")
        assert self.socket.recv(len(CONTINUE)) == CONTINUE
        return self

    def begin_invalid_call(self):
        """Like `begin`, but `finish` gets the status 400, for which the proxy does not need its cluster."""
        return self.begin(f"POST {CONNECT}Get", headers="Content-Type: application/json\r\n")

    def log_in(self):
        """Make a request, after which the connection counts as logged in, even without access control."""
        assert self.status_of() == 404
        return self

    def finish(self, body=b"v"):
        self.socket.sendall(body)
        return self.reply()

    @property
    def is_closed(self):
        """Whether the proxy has closed or reset the connection, even if there is unread data."""
        state = self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)
        return state != b"\x01"  # TCP_ESTABLISHED


@pytest.fixture
def callers():
    """Opens connections, and closes them after the test. Name it after the proxy, which would wait for them."""
    with ExitStack() as stack:

        def connect(proxy, *arguments, **options):
            caller = Caller(proxy.port, *arguments, **options)
            stack.enter_context(caller.socket)
            return caller

        yield connect


@pytest.fixture
def stepped(cluster):
    with SteppedProxy(cluster.controllers) as proxy:
        yield proxy


@pytest.fixture
def small(cluster, monkeypatch):
    """A proxy process with few file descriptors."""
    monkeypatch.setattr(
        clients, "SHARDKV", ["sh", "-c", f'ulimit -n {ULIMIT}; exec "$@"', "sh", *clients.SHARDKV]
    )
    with http_proxy(cluster) as (_, client):
        yield client


def metric(http, name, **labels):
    families = text_string_to_metric_families(http("GET", "/metrics").body.decode())
    samples = [sample for family in families for sample in family.samples]
    return sum(each.value for each in samples if each.name == name and labels.items() <= each.labels.items())


def b64(data):
    return b64encode(data).decode()


# ---- Sizes


@pytest.mark.parametrize(("value_bytes", "connect_bytes"), [(MIB, 16 * MIB), (6 * MIB, 18 * MIB)])
def test_the_limits_of_bodies_follow_the_servers_limit_for_a_value(monkeypatch, value_bytes, connect_bytes):
    if value_bytes != MIB:
        monkeypatch.setenv("SHARDKV_GROUP_MAX_VALUE_BYTES", str(value_bytes))
    with ThrowawayCluster() as cluster, http_proxy(cluster) as (_, http):

        def rejection_of(line, size):
            head = f"{line} HTTP/1.1\r\nContent-Type: application/json\r\nHost: localhost\r\n"
            return http.raw(f"{head}Content-Length: {size}\r\n\r\n".encode()).failure

        assert http.post("Get", json.dumps({"key": b64(b"k")}).encode().ljust(connect_bytes)).status == 200
        assert rejection_of(f"POST {CONNECT}Get", connect_bytes + 1) == (413, "too-large")
        assert http("PUT", "/v1/kv/k", bytes(value_bytes)).status == 204
        assert rejection_of("PUT /v1/kv/k", value_bytes + 1) == (413, "too-large")
        assert http.post("Put", {"key": b64(b"k"), "value": b64(bytes(value_bytes))}).status == 200


def test_a_call_in_json_may_have_73728_fields_and_elements(http):
    def failure_with(elements):
        return http.post("Get", {"unknown": [0] * elements}).failure

    assert failure_with(73_728) == (400, "invalid")  # This one is parsed.
    assert failure_with(73_729) == (400, "too-large")


def test_a_request_line_may_have_64_kib(http):
    # aiohttp's parser in C counts only the target, and its parser in Python the whole line.
    longest = "/".ljust(64 * KIB - len("GET  HTTP/1.1"), "a")
    assert http("GET", longest).failure == (404, "unimplemented")
    assert http("GET", "/".ljust(64 * KIB + 1, "a")).failure == (400, "invalid")


def test_the_largest_connection_is_closed_when_all_buffers_are_full(stepped, callers):
    memory = stepped.proxy._acceptor._memory
    assert memory.max_bytes == 512 * MIB
    largest, other = callers(stepped).begin(body_bytes=MIB), callers(stepped).begin(body_bytes=MIB)
    memory.max_bytes = memory.total + MIB  # The real limit would take too much of the machine's memory.
    largest.socket.sendall(bytes(600 * KIB))
    other.socket.sendall(bytes(424 * KIB))
    until(lambda: memory.total == memory.max_bytes)
    assert not largest.is_closed and not other.is_closed
    other.socket.sendall(b"\0")
    until(lambda: largest.is_closed)
    assert other.finish(bytes(600 * KIB - 1)).status == 204
    until(lambda: memory.total == 0)
    assert metric(Client(stepped.port), TURNED_AWAY, reason="its buffers use too much memory") == 1


def shrink_send_buffers(stepped):
    for connection in list(stepped.proxy.connections):
        connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8 * KIB)


def connect_readers(stepped, callers, number):
    """With large buffers, the kernel would take further bytes at some later time, as if the caller had read."""
    readers = [callers(stepped, receive_buffer_bytes=8 * KIB).log_in() for _ in range(number)]
    shrink_send_buffers(stepped)
    return readers


def request_without_reading(caller):
    """The requests are sent in one write, because the proxy may close the connection after the first few."""
    caller.socket.sendall(b"GET /v1/openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n" * UNREAD_RESPONSES)


def is_blocked(connection):
    """Whether the proxy's buffers are full, and the caller's kernel has stopped accepting bytes.

    The kernels use the real clock. If the test advanced the proxy's clock sooner, a delayed ACK could seem to
    arrive after 30 s, as if the caller had read then. TCP's backoff reaches 2 only after a probe of the closed
    window has made no progress.
    """
    info = connection.transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 5)
    backoff = info[4]  # This is the field `tcpi_backoff`.
    return connection.writing_paused and backoff >= 2


def test_unread_responses_count_as_buffers(stepped, callers):
    (reader,) = connect_readers(stepped, callers, 1)
    stepped.proxy._acceptor._memory.max_bytes = 32 * KIB
    request_without_reading(reader)
    assert until(lambda: stepped.proxy._acceptor.turned_away) == {"its buffers use too much memory": 1}


@pytest.mark.parametrize(
    ("target", "min_mib"), [("kv/held/0", 1), ("scan?prefix=held/", 1), ("watch?prefix=held/&limit=4", 3)]
)
def test_what_waits_for_a_slow_reader_counts_until_it_is_read(http, stepped, callers, target, min_mib):
    for number in range(3):
        assert http("PUT", f"/v1/kv/held/{number}", b"x" * MIB).status == 204
    memory = stepped.proxy._acceptor._memory
    (reader,) = connect_readers(stepped, callers, 1)
    reader.send(f"GET /v1/{target}")
    until(lambda: min_mib * MIB <= memory.total < (min_mib + 1.5) * MIB)
    assert b"x" * MIB in reader.reply().body
    assert reader.status_of() == 404
    until(lambda: memory.total == 0)


@pytest.fixture
def allocated_bytes():
    """Measures what this process has allocated since the test began, while only reference counts free it."""
    gc.disable()
    tracemalloc.start()
    yield lambda: tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    gc.enable()


@pytest.mark.parametrize("target", ["kv/freed", "scan?prefix=freed", "watch?prefix=freed"])
def test_a_closed_connection_frees_its_response_at_once(http, stepped, callers, allocated_bytes, target):
    assert http("PUT", "/v1/kv/freed", b"x" * MIB).status == 204
    for reader in connect_readers(stepped, callers, 10):
        reader.send(f"GET /v1/{target}")
        until(lambda: stepped.proxy._acceptor._memory.total > MIB)
        reader.socket.close()
        until(lambda: stepped.proxy._acceptor._memory.total == 0)
    until(lambda: allocated_bytes() < 6 * MIB)


@pytest.mark.versions
def test_pipelined_requests_count_until_they_are_served(http, stepped, callers):
    memory = stepped.proxy._acceptor._memory
    caller = callers(stepped).log_in()
    head = b"GET %b HTTP/1.1\r\nHost: localhost\r\n\r\n"
    targets = [b"/health", b"/v1/watch?prefix=pipelined&limit=2", *[b"/".ljust(2 * KIB, b"a")] * 10]
    caller.socket.sendall(b"".join(head % target for target in targets))
    with caller.socket.makefile("rb") as lines:
        assert any(b"token" in line for line in lines)
    assert 20 * KIB < memory.total < 40 * KIB
    assert http("PUT", "/v1/kv/pipelined", "v").status == 204
    until(lambda: memory.total == 0)


def test_a_write_that_waits_counts_with_its_copies(cluster, stepped, callers):
    memory = stepped.proxy._acceptor._memory
    plain, connect = (callers(stepped).log_in() for _ in range(2))
    batch = json.dumps({"operations": [{"delete": {"key": b64(b"none")}}] * 1000}).encode()
    with paused(cluster):
        plain.begin("PUT /v1/kv/copied?ttl_ms=1000", MIB).socket.sendall(bytes(MIB))
        until(lambda: memory.total // KIB == 5 * KIB)
        connect.begin(f"POST {CONNECT}Batch", len(batch), "Content-Type: application/json\r\n")
        connect.socket.sendall(batch)
        until(lambda: (memory.total - 5 * MIB - 5 * len(batch)) // 1000 == 400)
    assert (plain.reply().status, connect.reply().status) == (204, 200)
    until(lambda: memory.total == 0)


# ---- Times


def test_a_malformed_chunk_fails_after_30_seconds(http, stepped, callers):
    caller = callers(stepped).log_in()
    with stepped.stopped_clock():
        caller.send("PUT /v1/kv/malformed", "Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n")
        assert caller.socket.recv(len(CONTINUE)) == CONTINUE
        caller.socket.sendall(b"1\r\nv\r\nnonsense\r\n")
        stepped.advance(30.1)
        assert caller.reply().failure == (504, "not-reachable")
    assert http("GET", "/v1/kv/malformed").status == 404


def test_a_body_has_30_seconds_even_if_it_keeps_arriving(http, stepped, callers):
    in_time, late = (callers(stepped).log_in() for _ in range(2))
    with stepped.stopped_clock():
        in_time.begin_invalid_call()
        late.begin("PUT /v1/kv/late", body_bytes=2)
        stepped.advance(29.9)
        late.socket.sendall(b"v")
        assert in_time.finish().failure == (400, "invalid")
        stepped.advance(0.2)
        assert late.reply().failure == (504, "not-reachable")
    assert http("GET", "/v1/kv/late").status == 404


def test_an_idle_connection_is_closed_after_10_minutes_but_a_quiet_watch_is_not(stepped, callers):
    idle, used, watch = (callers(stepped).log_in() for _ in range(3))
    assert watch.status_of("/v1/watch?prefix=quiet/") == 200
    with stepped.stopped_clock():
        assert (idle.status_of("/health"), used.status_of("/health")) == (200, 200)
        stepped.advance(599)
        assert not idle.is_closed and used.status_of("/health") == 200
        stepped.advance(2)
        until(lambda: idle.is_closed)
        stepped.advance(20)  # The listener checks the connections every 6 s.
        assert not watch.is_closed and used.status_of("/health") == 200


def test_a_client_that_reads_nothing_is_disconnected_after_30_to_60_seconds(http, stepped, callers):
    document = http("GET", "/v1/openapi.json").body
    stalled, resumed = connect_readers(stepped, callers, 2)
    connections = list(stepped.proxy.connections)
    with stepped.stopped_clock():
        request_without_reading(stalled)
        request_without_reading(resumed)
        until(lambda: all(map(is_blocked, connections)))
        stepped.advance(29.9)
        assert len(stepped.proxy.connections) == 2
        with resumed.socket.makefile("rb") as responses:
            for _ in range(UNREAD_RESPONSES):
                assert b"200 OK" in responses.readline()
                assert responses.read(int(parse_headers(responses)["Content-Length"])) == document
        stepped.advance(30.3)
        until(lambda: len(stepped.proxy.connections) == 1)
        assert resumed.status_of("/health") == 200


def test_a_client_that_reads_slowly_stays_connected(http, stepped, callers):
    assert http("PUT", "/v1/kv/slow", bytes(MIB)).status == 204
    (reader,) = connect_readers(stepped, callers, 1)
    with HTTPResponse(reader.send("GET /v1/kv/slow").socket) as reply:
        reply.begin()
        with stepped.stopped_clock():
            for _ in range(8):
                stepped.advance(25)
                assert len(reply.read(MIB // 8)) == MIB // 8


# ---- Watches, requests and connections


def test_an_address_may_have_a_quarter_of_the_ulimit_as_watches_and_then_an_even_share(small, callers):
    def watch_from(source):
        caller = callers(small, source)
        return caller, caller.status_of("/v1/watch?prefix=quiet/")

    share = ULIMIT // 4 // 2
    first, statuses = zip(*(watch_from(HERE) for _ in range(ULIMIT // 4)), strict=True)
    assert set(statuses) == {200}
    rejection = small("GET", "/v1/watch?prefix=quiet/")
    assert rejection.failure == (429, "busy") and int(rejection.headers["Retry-After"]) > 0
    assert small("GET", "/v1/kv/absent").status == 404
    assert [watch_from(ELSEWHERE)[1] for _ in range(share + 1)] == [200] * share + [429]
    for caller in first[share - 1 :]:
        caller.socket.close()
    until(lambda: metric(small, "shardkv_http_watches") == 2 * share - 1)
    assert [watch_from(HERE)[1] for _ in range(2)] == [200, 429]


@pytest.fixture
def high_ulimit(monkeypatch):
    """The proxy sees a very high limit, and this process may open both ends of its connections."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(before[0], 9000), before[1]))
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1 << 20, 1 << 20))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.parametrize("is_watch", [False, True], ids=["requests", "watches"])
def test_an_address_may_have_4096_requests_and_as_many_watches(
    high_ulimit, stepped, callers, monkeypatch, is_watch
):
    # These wait for their bodies, so they cost the cluster nothing.
    monkeypatch.setattr(exchange, "LIMITS", replace(exchange.LIMITS, body_seconds=600))
    line = f"POST {CONNECT}Watch" if is_watch else "PUT /v1/kv/open"
    limited, unlimited = "/v1/watch?prefix=quiet/", "/v1/scan?prefix=quiet/"
    if not is_watch:
        limited, unlimited = unlimited, limited
    headers = "Content-Type: application/connect+json\r\n"
    opened = [callers(stepped).begin(line, headers=headers) for _ in range(4096)]
    assert Client(stepped.port)("GET", f"{limited}&limit=1").failure == (429, "busy")
    assert callers(stepped).status_of(unlimited) == 200
    assert callers(stepped).status_of("/health") == 200
    opened.pop().socket.close()
    until(lambda: Client(stepped.port)("GET", f"{limited}&limit=1").status == 200)
    callers(stepped).begin(line, headers=headers)
    assert callers(stepped, ELSEWHERE).status_of(limited) == 200


@pytest.mark.parametrize("line", ["GET /v1/kv/%01", "DELETE /v1/kv/%01", "GET /v1/scan?prefix=%01"])
def test_requests_that_wait_make_room_for_a_healthy_one_and_outlast_a_pause(monkeypatch, callers, line):
    monkeypatch.setattr(open_calls, "LIMITS", open_calls.CallLimits(calls_per_owner=1))
    with ThrowawayCluster(groups=2, shards=2) as cluster, SteppedProxy(cluster.controllers) as stepped:
        oldest, newer, healthy = (callers(stepped).log_in() for _ in range(3))
        calls, patient = stepped.proxy._calls, "Connect-Timeout-Ms: 500000\r\n"
        until(lambda: not calls._calls.used)
        with cluster.pause_leader(1), stepped.stopped_clock():
            oldest.send(line, patient)
            until(lambda: calls._calls.used == 1)
            stepped.advance(1)
            assert healthy.status_of() == 404
            until(lambda: not calls._calls.used)
            newer.send(line, patient)
            until(lambda: calls._calls.used == 1)
            stepped.advance(4)
            assert healthy.status_of() == 429
        assert {oldest.reply().status, newer.reply().status} <= {200, 204, 404}
        assert oldest.status_of() == 404


def test_the_address_with_the_most_connections_loses_one_beyond_half_of_the_ulimit(small, callers):
    few = [callers(small, ELSEWHERE).log_in()]
    many = [callers(small).log_in() for _ in range(ULIMIT // 2 - 1)]
    assert all(each.status_of() == 404 for each in few + many)
    few.append(callers(small, ELSEWHERE).log_in())
    until(lambda: any(each.is_closed for each in many))
    assert sum(each.is_closed for each in many) == 1
    assert all(each.status_of() == 404 for each in few + many if not each.is_closed)
    assert not any(each.is_closed for each in few)


def test_a_further_quarter_of_the_ulimit_is_for_connections_before_their_login(small, callers):
    known = [callers(small).log_in() for _ in range(ULIMIT // 2)]
    few = [callers(small, ELSEWHERE)]
    many = [callers(small) for _ in range(ULIMIT // 4 - 1)]
    assert all(each.status_of("/health") == 200 for each in few + many)  # This route involves no login.
    few.append(callers(small, ELSEWHERE))
    assert few[-1].status_of("/health") == 200
    until(lambda: any(each.is_closed for each in many))
    assert sum(each.is_closed for each in many) == 1
    assert not any(each.is_closed for each in few + known)


# ---- Logins


@pytest.fixture(scope="module")
def secured():
    """A cluster with access control, and the logins of its users."""
    with ThrowawayCluster() as cluster:
        logins = {
            name: f"{name}:{cluster.run('admin', 'user', 'add', name, '--role', role).strip()}"
            for name, role in (("root", "admin"), ("reader", "read-only"))
        }
        cluster.run("admin", "access", "enable")
        yield cluster, logins


def test_a_connection_has_10_seconds_for_a_valid_login(secured, callers):
    cluster, logins = secured
    with SteppedProxy(cluster.controllers) as proxy:
        until(lambda: Client(proxy.port)("GET", "/v1/kv/absent").status == 401)
        with proxy.stopped_clock():
            silent, unfinished, anonymous = (callers(proxy) for _ in range(3))
            in_time = callers(proxy, login=logins["reader"])
            unfinished.socket.sendall(b"GET /v1/kv/absent HTTP/1.1\r\n")
            assert in_time.status_of("/health") == 200  # All four have been accepted now.
            proxy.advance(9.8)
            assert anonymous.status_of("/health") == 200
            assert not silent.is_closed and not unfinished.is_closed
            in_time.send("GET /v1/kv/absent")
            proxy.advance(0.9)  # The deadlines are checked twice a second.
            until(lambda: silent.is_closed and unfinished.is_closed and anonymous.is_closed)
        assert in_time.reply().status == 404
        with proxy.stopped_clock():
            proxy.advance(20)
            assert in_time.status_of("/health") == 200
        assert proxy.proxy._acceptor.turned_away == {"it did not log in in time": 3}


def test_the_limits_of_a_user_cover_all_of_its_addresses(secured, callers, monkeypatch):
    cluster, logins = secured
    monkeypatch.setattr(resource, "getrlimit", lambda _: (16, 16))
    with SteppedProxy(cluster.controllers) as proxy:

        def watch_status(user, source):
            return callers(proxy, source, logins[user]).status_of("/v1/watch?prefix=quiet/")

        assert [watch_status("root", source) for source in (HERE, HERE, HERE, ELSEWHERE)] == [200] * 4
        assert [watch_status("root", source) for source in (HERE, ELSEWHERE)] == [429] * 2
        assert watch_status("reader", HERE) == 200


def test_metrics_need_the_login_of_any_user_and_health_needs_none(secured):
    cluster, logins = secured
    with http_proxy(cluster) as (_, http):
        assert http("GET", "/metrics").failure == (401, "denied")
        assert Client(http.port, logins["reader"])("GET", "/metrics").status == 200
        assert http("GET", "/health").status == 200


def test_a_known_user_is_served_in_time_while_the_controllers_are_silent(secured):
    cluster, logins = secured
    (controller,) = [psutil.Process(each.pid) for each in cluster.cluster().replicas("controller", 0)]
    with SteppedProxy(cluster.controllers) as proxy:
        reader = Client(proxy.port, logins["reader"])
        assert reader("GET", "/v1/kv/absent").status == 404
        controller.suspend()
        try:
            with proxy.stopped_clock():
                proxy.advance(2)  # The result of the login's check is no longer cached.
            assert reader("GET", "/v1/kv/absent", Connect_Timeout_Ms="900").status == 404
            assert reader("GET", "/metrics", Connect_Timeout_Ms="1").status == 503
            assert reader("GET", "/metrics").status == 200
        finally:
            controller.resume()


# ---- The process


@pytest.mark.parametrize(("options", "host"), [((), HERE), (("--host", ELSEWHERE), ELSEWHERE)])
def test_the_proxy_listens_only_on_its_host(cluster, options, host):
    with http_proxy(cluster, *options) as (process, http):
        sockets = psutil.Process(process.pid).net_connections()
        assert [each.laddr for each in sockets if each.status == psutil.CONN_LISTEN] == [(host, http.port)]


def test_metrics_count_requests_and_connections(stepped, callers):
    http, caller = Client(stepped.port), callers(stepped)
    assert [caller.status_of(), caller.status_of(), caller.status_of("/nothing")] == [404] * 3
    with stepped.stopped_clock():
        caller.begin_invalid_call()
        stepped.advance(2)
        assert caller.finish().status == 400
    assert metric(http, "shardkv_http_requests_total", route="kv", status="404") == 2
    assert metric(http, "shardkv_http_requests_total", route="unknown", status="404") == 1
    assert metric(http, "shardkv_http_request_seconds_count", route="kv") == 2
    assert metric(http, "shardkv_http_request_seconds_sum", route="Get") == pytest.approx(2)
    until(lambda: metric(http, "shardkv_http_connections") == 2)  # The second one requests the metrics.


def test_a_watch_is_counted_without_its_duration(stepped):
    http = Client(stepped.port)
    assert http("GET", "/v1/watch?prefix=quiet/&limit=1").status == 200
    until(lambda: metric(http, "shardkv_http_requests_total", route="watch", status="200") == 1)
    assert metric(http, "shardkv_http_request_seconds_count", route="watch") == 0


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HERE, port)) == 0


def test_a_proxy_that_stops_finishes_open_requests_for_4_seconds_and_closes_after_5(stepped, callers):
    in_time, late, monitor = (callers(stepped).log_in() for _ in range(3))
    unread = callers(stepped, receive_buffer_bytes=8 * KIB).log_in()
    shrink_send_buffers(stepped)
    with stepped.stopped_clock():
        in_time.begin_invalid_call()
        late.begin()
        request_without_reading(unread)
        until(lambda: any(each.writing_paused for each in list(stepped.proxy.connections)))
        closing = stepped.begin_close()
        until(lambda: not is_listening(stepped.port))
        assert monitor.status_of("/health") == 503
        stepped.advance(3.9)
        assert in_time.finish().failure == (400, "invalid")
        stepped.advance(0.2)
        assert late.reply().failure == (503, "not-reachable")
        stepped.advance(0.8)
        assert stepped.proxy.connections and not closing.done()
        stepped.advance(0.2)
        until(lambda: not stepped.proxy.connections)


def test_sigterm_ends_the_process_although_a_request_stays_open(cluster, callers):
    with http_proxy(cluster) as (process, http):
        stuck = callers(http).begin()
        process.terminate()
        until(lambda: not is_listening(http.port))
        assert process.wait(20) == 0  # The body's own time limit is 30 s.
        until(lambda: stuck.is_closed)


# ---- A cluster that is down

TIMEOUT_SECONDS = 1
MAX_SECONDS = TIMEOUT_SECONDS + 3  # The margin is for a busy machine.


@contextmanager
def killed(cluster):
    processes = cluster.cluster()
    for process in processes.processes:
        processes.kill(process)
    yield
    cluster.up()


@contextmanager
def paused(cluster):
    with ExitStack() as stack:
        for each in cluster.cluster().processes:
            process = psutil.Process(each.pid)
            process.suspend()
            stack.callback(process.resume)
        yield


def requests_for(http, prefix):
    """A request of each kind, by name. Each write creates the key that has its name after `prefix`."""

    def key_of(name):
        return b64(f"{prefix}{name}".encode())

    return {
        "get": lambda: http("GET", f"/v1/kv/{prefix}get"),
        "scan": lambda: http("GET", f"/v1/scan?prefix={prefix}"),
        "put": lambda: http("PUT", f"/v1/kv/{prefix}put", "1"),
        "put-if": lambda: http("PUT", f"/v1/kv/{prefix}put-if", "1", If_None_Match="*"),
        "incr": lambda: http.post("Incr", {"key": key_of("incr"), "by": 1}),
        "txn": lambda: http.post("Txn", {"write": [{"key": key_of("txn"), "add": 1}]}),
        "once": lambda: http.post("Incr", {"key": key_of("once"), "by": 1}, Idempotency_Key=prefix),
    }


def may_be_applied(request):
    """Send a request that must fail in time, and return what its error says."""
    started_at = time.monotonic()
    reply = request()
    assert time.monotonic() - started_at < MAX_SECONDS
    assert reply.status in (503, 504), reply.body
    return reply.json["may_be_applied"]


@pytest.mark.parametrize("outage", [killed, paused])
def test_requests_fail_in_time_and_truthfully_while_the_cluster_is_down(outage):
    options = "--timeout", str(TIMEOUT_SECONDS)
    with ThrowawayCluster(ephemeral=False) as cluster, ExitStack() as stack:
        _, old = stack.enter_context(http_proxy(cluster, *options))
        for request in requests_for(old, "before/").values():
            until(lambda request=request: request().status < 500)
        with outage(cluster):
            _, new = stack.enter_context(http_proxy(cluster, *options))  # It has never reached the cluster.
            proxies = {"old/": old, "new/": new}
            requests = {
                prefix + name: request
                for prefix, http in proxies.items()
                for name, request in requests_for(http, prefix).items()
            }
            with ThreadPoolExecutor(len(requests)) as pool:
                claims = dict(zip(requests, pool.map(may_be_applied, requests.values()), strict=True))
            assert [http("GET", "/health").status for http in proxies.values()] == [200, 200]
        for prefix, http in proxies.items():
            assert not claims[f"{prefix}get"] and not claims[f"{prefix}scan"]
            assert until(lambda prefix=prefix: requests[f"{prefix}once"]().json.get("value")) == "1"
            until(lambda http=http: http("PUT", "/v1/kv/after", "1").status == 204)
        with cluster.clerk() as clerk:
            applied = [key for key in claims if clerk.get(key) is not None and not key.endswith("once")]
        assert all(claims[key] for key in applied)
        assert not claims["new/put"], "a write that was never sent has no unknown outcome"


def test_a_body_that_is_too_large_is_rejected_in_time_while_the_groups_are_silent(cluster, stepped, callers):
    caller = callers(stepped).log_in()
    with paused(cluster):
        started_at = time.monotonic()
        caller.send("PUT /v1/kv/large", f"Content-Length: {2 * MIB}\r\nConnect-Timeout-Ms: 200\r\n")
        assert caller.reply().failure == (413, "too-large")
        assert time.monotonic() - started_at < MAX_SECONDS


def test_the_timeout_of_a_request_includes_the_check_of_its_login(cluster):
    with http_proxy(cluster) as (_, http), paused(cluster):
        assert not may_be_applied(lambda: http("PUT", "/v1/kv/unsent", "v", Connect_Timeout_Ms="500"))
