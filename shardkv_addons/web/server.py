"""The HTTP server of the read-only web page and its JSON data, on a separate port (`--web`).

The data is cached, so the cluster gets at most two rounds of status requests per second, however many browsers
show the page. With access control, the browser must send a user name and a token (HTTP Basic authentication,
any role). With TLS, the page uses HTTPS, but browsers need no certificate. Without access control, browsers on
other machines are rejected (`other_machines.py`), unless an operator allows them (`--web-open`).

Cross-site requests and DNS rebinding are rejected.
"""

import asyncio
import base64
import logging
import ssl
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerUnavailable
from shardkv.shardctrler.queries.visibility import ALL_KEYS, KeyVisibility
from shardkv.wire.rpc.acceptor import Acceptor, Inbound
from shardkv.wire.rpc.handshake import UsersNotLoaded
from shardkv.wire.security.auth import Audit, AuthState, Login, UnvalidatedLogin
from shardkv.wire.security.secret_rotation import RETRY_SECONDS
from shardkv.wire.util.host_header import is_our_host
from shardkv.wire.util.steps import Steps, run_in_steps
from shardkv_addons.web.assets import bundle
from shardkv_ops.observe.collecting.controller_view import ShardCounters
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.exporting.log_output import TracebackToWarning
from shardkv_ops.observe.live.document import encode_steps, filter_steps, key_text, page_steps, shard_rows
from shardkv_ops.observe.live.history import History, HistoryOptions

log = logging.getLogger("shardkv.web.server")

# An overview is cached for this long.
CACHE_SECONDS = 0.5
# That time suits this many replicas or listed shards. With more, it grows in proportion, as the cost does.
CACHE_REPLICAS, CACHE_SHARDS = 50, 2000
# A rejected login is retried for this long, because it may only need a new connection.
LOGIN_RETRY_SECONDS = 3.0
HISTORY = HistoryOptions()
# These limits keep browsers from using up the process's file descriptors.
MAX_CONNECTIONS = 64
IDLE_SECONDS = 60.0
SECURITY_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}

# The argument says whether the overview needs the sizes of the shards.
FetchOverview = Callable[[bool], Awaitable[Overview]]
# This takes a login and an address, and returns the reason to reject them, or "". It may raise UsersNotLoaded.
Authorize = Callable[[Login | None, str], Awaitable[str]]


@dataclass
class _Sample:
    """An overview, and the page's JSON for each visibility that has requested it."""

    overview: Overview
    taken_at: float
    counters: ShardCounters | None = None
    bodies: dict[KeyVisibility, bytes] = field(default_factory=dict)

    def is_expired(self, now: float) -> bool:
        replicas = self.overview.replica_count
        shards = len(self.overview.config.by_id) if self.counters else 0
        return now - self.taken_at >= CACHE_SECONDS * max(1, replicas / CACHE_REPLICAS, shards / CACHE_SHARDS)


class Page:
    """The request handlers of the web page, with their authorization and cache."""

    def __init__(
        self,
        cluster: str,
        fetch_overview: FetchOverview,
        authorize: Authorize,
        host_names: Collection[str] = (),
        check_address: Callable[[str], str] = lambda address: "",
        heat: FetchHeat | None = None,
        visibility_of: Callable[[Login | None], KeyVisibility] = lambda login: ALL_KEYS,
        fetch_counters: Callable[[Overview], Awaitable[ShardCounters]] | None = None,
    ) -> None:
        """`host_names` are accepted in the Host header, in addition to IP addresses and localhost.
        `check_address` returns the reason to reject a client address, or "". `fetch_counters` gets the shards
        that a brief overview omits.
        """
        self._cluster, self._fetch_overview, self._authorize = cluster, fetch_overview, authorize
        self._host_names, self._check_address = frozenset(host_names), check_address
        self._heat = heat
        self._visibility_of = visibility_of  # This returns the keys that a user may see.
        self._history = History(HISTORY)
        self._fetch_counters = fetch_counters
        self._latest: _Sample | None = None
        self._with_counters: _Sample | None = None  # Only a cluster with many shards needs this second sample.
        self._fetch_lock = asyncio.Lock()
        # The key is `with_shards`. A summary does not wait while all shards are being listed.
        self._route_locks = {False: asyncio.Lock(), True: asyncio.Lock()}
        self.inbounds: dict[Any, Inbound] = {}  # The inbound connections, by aiohttp's protocol object.
        self._html = bundle("page.html")

    def application(self) -> Any:
        application = web.Application(client_max_size=1024, middlewares=[self._guard])
        application.router.add_get("/", self._serve_page)
        application.router.add_get("/api/cluster", partial(self._serve_data, True))
        application.router.add_get("/api/summary", partial(self._serve_data, False))
        if self._heat is not None:
            application.router.add_routes(heat_routes(self._heat, self._visibility))
        return application

    @property
    def _guard(self) -> Any:
        """The middleware that authorizes each request and adds the security headers."""

        async def guard(request: Any, handler: Any) -> Any:
            inbound = self.inbounds.get(request.protocol)
            if inbound is not None:
                inbound.touched = True
                # The request arrived in time, so the browser may send more.
                inbound.set_auth_state(AuthState.KNOWN)
            address = inbound.address if inbound is not None else "?"
            response = await self._reject(request, address)
            if response is None:  # In aiohttp 3.11, a response object may be falsy.
                response = await handler(request)
            response.headers.update(SECURITY_HEADERS)
            return response

        return web.middleware(guard)

    async def _reject(self, request: Any, address: str) -> Any:
        """The response that rejects a request for its origin, its address or its login, or else None."""
        rejection = check_origin(request.method, request.headers, self._host_names)
        if rejection is not None:
            return _error_response(request, rejection.status, rejection.text)
        address_problem = self._check_address(address)
        if address_problem:
            return _error_response(request, 403, address_problem)
        return await self._reject_login(request, _login_of(request), address)

    async def _reject_login(self, request: Any, login: Login | None, address: str) -> Any:
        """The response for a missing or wrong login, or None if the browser may see the page."""
        try:
            reason = await self._authorize(login, address)
        except UsersNotLoaded as error:
            # Status 401 would make the browser discard a valid login.
            return _error_response(request, 503, str(error))
        if not reason:
            return None
        response = _error_response(request, 401, reason)
        response.headers["WWW-Authenticate"] = 'Basic realm="shardkv"'
        return response

    async def _serve_page(self, request: Any) -> Any:
        return web.Response(body=self._html, content_type="text/html", charset="utf-8")

    async def _serve_data(self, with_shards: bool, request: Any) -> Any:
        # Look this up before waiting, so that a user who is removed meanwhile does not see more.
        visibility = self._visibility(request)
        async with self._route_locks[with_shards]:  # Requests that arrive meanwhile share the result.
            try:
                sample = await (self._sample_with_shards() if with_shards else self._sample())
            except (ControllerUnavailable, AccessDenied) as error:
                return web.json_response({"error": str(error)}, status=503)
            if visibility not in sample.bodies:
                sample.bodies[visibility] = await run_in_steps(self._encode(sample, visibility))
        status = 503 if sample.overview.failure else 200
        return web.Response(body=sample.bodies[visibility], status=status, content_type="application/json")

    async def _sample(self) -> _Sample:
        """The cached sample, or a new one. Raises ControllerUnavailable, AccessDenied."""
        clock = asyncio.get_running_loop().time
        async with self._fetch_lock:
            if self._latest is None or self._latest.is_expired(clock()):
                self._latest = _Sample(await self._fetch_with_retry(), clock())
                await run_in_steps(self._history.record_steps(self._latest.overview, clock()))
            return self._latest

    async def _sample_with_shards(self) -> _Sample:
        """Like `_sample`, but adds the counters of all shards if the overview lacks them."""
        clock = asyncio.get_running_loop().time
        if self._with_counters is None or self._with_counters.is_expired(clock()):
            self._with_counters = None
            sample = await self._sample()
            if not sample.overview.is_brief or self._fetch_counters is None or sample.overview.failure:
                return sample
            counters = await self._fetch_counters(sample.overview)
            self._with_counters = _Sample(sample.overview, clock(), counters)
        return self._with_counters

    def _encode(self, sample: _Sample, visibility: KeyVisibility) -> Steps[bytes]:
        loads = yield from self._history.load_steps(sample.overview)
        overview, loads = yield from filter_steps(sample.overview, loads, visibility)
        history = self._history.points(visibility)
        document = yield from page_steps(self._cluster, overview, sample.taken_at, loads, history, visibility)
        if sample.counters is not None:
            document["shards"] = shard_rows(overview.config, sample.counters, document["moves"], visibility)
        if overview.failure:
            document["error"] = str(overview.failure)
        return (yield from encode_steps(document))

    def _visibility(self, request: Any) -> KeyVisibility:
        return self._visibility_of(_login_of(request))

    async def _fetch_with_retry(self) -> Overview:
        """Fetch an overview, retrying a rejected login briefly. Raises ControllerUnavailable, AccessDenied."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LOGIN_RETRY_SECONDS
        while True:
            try:
                return await self._fetch_overview(True)
            except AccessDenied:
                # After a rotation of the cluster secret, old connections are rejected until they are replaced.
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    async def sample_forever(self) -> None:
        """Record the load while no browser does, so that the charts have a history when the page opens."""
        loop = asyncio.get_running_loop()
        while True:
            delay = self._history.seconds_until_sample(loop.time())
            if delay > 0:
                await asyncio.sleep(delay)
                continue
            try:
                async with self._fetch_lock:
                    self._latest = self._with_counters = None  # No browser needs them, and they may be large.
                    overview = await self._fetch_overview(False)
                    await run_in_steps(self._history.record_steps(overview, loop.time()))
                continue
            except (ControllerUnavailable, AccessDenied) as error:
                log.debug("the history of the web page has a gap: %s", error)
            except Exception:
                log.exception("cannot sample the load for the web page")
            await asyncio.sleep(HISTORY.idle_interval_seconds)


def _error_response(request: Any, status: int, reason: str) -> Any:
    """An error response: JSON for the page's script, and plain text otherwise."""
    if request.path.startswith("/api/"):
        return web.json_response({"error": reason}, status=status)
    return web.Response(status=status, text=f"{reason}\n")


def _login_of(request: Any) -> Login | None:
    """The login of a request, or None if its Authorization headers do not agree on one."""
    logins = {_parse_login(header) for header in request.headers.getall("Authorization", ())}
    return logins.pop() if len(logins) == 1 else None


def _parse_login(header: str) -> Login | None:
    """Parse an Authorization header with HTTP Basic credentials. Returns None for any other header."""
    kind, _, encoded = header.partition(" ")
    if kind.lower() != "basic":
        return None
    try:
        name, _, token = base64.b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:  # The value is not ASCII, not base64, or not UTF-8.
        return None
    return UnvalidatedLogin(name, token)


logging.getLogger("aiohttp.server").addFilter(TracebackToWarning(HttpProcessingError))


async def open_page(
    page: Page,
    host: str,
    port: int,
    context: Callable[[], ssl.SSLContext] | None,
    max_connections: int = MAX_CONNECTIONS,
    audit: Audit | None = None,
) -> Callable[[], Awaitable[None]]:
    """Serve the page and record its history. Returns a function that stops both.

    Raises OSError if the address cannot be used.
    """
    runner = web.AppRunner(page.application(), access_log=None, handle_signals=False, keepalive_timeout=15)
    await runner.setup()

    def factory(inbound: Inbound) -> asyncio.BaseProtocol:
        assert runner.server is not None, "the runner has been set up"
        return _BrowserProtocol(runner.server(), inbound, page.inbounds)

    half = max(1, max_connections // 2)
    acceptor = Acceptor(
        "page", factory, unauthenticated=half, clients=half, audit=audit, idle_seconds=IDLE_SECONDS
    )
    try:
        await acceptor.open(host, port, context)
    except BaseException:
        await runner.cleanup()
        raise
    sampling = asyncio.create_task(page.sample_forever())

    async def stop() -> None:
        sampling.cancel()
        await asyncio.wait([sampling])
        await acceptor.close()
        await runner.cleanup()

    return stop


class _BrowserProtocol(asyncio.Protocol):
    """Wraps aiohttp's protocol for one connection, and notifies the acceptor when the connection ends."""

    def __init__(self, inner: Any, inbound: Inbound, inbounds: dict[Any, Inbound]) -> None:
        self._inner, self._inbound, self._inbounds = inner, inbound, inbounds

    def data_received(self, data: bytes) -> None:
        self._inner.data_received(data)

    def eof_received(self) -> None:
        self._inner.eof_received()

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._inbound.transport = transport
        self._inbounds[self._inner] = self._inbound
        self._inner.connection_made(transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._inbounds.pop(self._inner, None)
        self._inbound.on_closed()
        self._inner.connection_lost(error)


# ---- The heat map of load by key range and time


FetchHeat = Callable[[], Awaitable[pb.HeatReply]]
HEAT_CACHE_SECONDS = 1.0  # The heat map is cached for this long, however many browsers show it.


def heat_routes(
    fetch_heat: FetchHeat, visibility_of: Callable[[Any], KeyVisibility] = lambda request: ALL_KEYS
) -> list[Any]:
    """The routes of the heat map. `visibility_of` returns what the sender of a request may see."""
    page = bundle("heat.html")

    async def show(request: Any) -> Any:
        return web.Response(body=page, content_type="text/html", charset="utf-8")

    lock = asyncio.Lock()  # Requests that arrive during a fetch share its result.
    cached = pb.HeatReply()
    cached_at = float("-inf")

    async def data(request: Any) -> Any:
        nonlocal cached, cached_at
        loop = asyncio.get_running_loop()
        visibility = visibility_of(request)
        async with lock:
            if loop.time() - cached_at >= HEAT_CACHE_SECONDS:
                try:
                    cached = await fetch_heat()
                except (ControllerUnavailable, AccessDenied, BadQuery) as error:
                    return web.json_response({"error": str(error)}, status=503)
                cached_at = loop.time()
        return web.json_response(heat_json(cached, visibility))

    return [web.get("/heat", show), web.get("/api/heat", data)]


def heat_json(heat: pb.HeatReply, visibility: KeyVisibility = ALL_KEYS) -> dict[str, Any]:
    """Build the JSON document of the heat map, reduced to what a user may see."""
    rows, works = visibility.redact_heat(heat.rows, [column.work for column in heat.columns], heat.public_rows)
    return {
        "rows": list(map(key_text, rows)),
        "columns": [
            {
                "at_ms": column.at_ms,
                "work": [round(item, 1) for item in work],
                "unknown_rows": sorted({bisect_right(rows, heat.rows[row]) - 1 for row in column.unknown_rows}),
            }
            for column, work in zip(heat.columns, works, strict=True)
        ],
    }


# ---- Protection against DNS rebinding and cross-site requests
#
# With DNS rebinding, a site points its own name at our address, so that the browser treats our page as part of
# that site. The name in `Host` must therefore be one of ours. An IP address is always accepted, because it
# cannot be rebound.
#
# A site can also make its visitors' browsers send requests here. These cannot change anything, because only GET
# and HEAD are allowed. Requests from another site's scripts are rejected by `Origin` and `Sec-Fetch-Site`.
# Links to the page still work.


class Rejection(NamedTuple):
    """An HTTP status and the reason for a rejection."""

    status: int
    text: str


def check_origin(method: str, headers: Mapping[str, str], host_names: Collection[str]) -> Rejection | None:
    """Check a request's method, host and origin. Returns None if it is allowed.

    `host_names` are accepted in addition to IP addresses and localhost.
    """
    if method not in ("GET", "HEAD"):
        return Rejection(405, "this page is read-only")
    host = headers.get("Host", "")
    if not is_our_host(host, host_names):
        return Rejection(
            421,
            f"this page is not served for the host {host[:100]!r}: use its address, or start the node or "
            "controller with --web-host",
        )
    origin = headers.get("Origin")
    if origin is not None and origin.partition("://")[2].lower() != host.lower():
        return Rejection(403, "cross-site requests are rejected")
    if headers.get("Sec-Fetch-Site") == "cross-site" and headers.get("Sec-Fetch-Mode") != "navigate":
        return Rejection(403, "cross-site requests are rejected")
    return None
