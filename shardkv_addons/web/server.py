"""The HTTP server of the read-only web page and its JSON data, on a separate port (`--web`).

With access control, the browser must send a user name and a token (HTTP Basic authentication, any role). With
TLS, the page uses HTTPS, but browsers need no certificate. Without access control, browsers on other machines
are rejected (`other_machines.py`), unless an operator allows them (`--web-open`).

Cross-site requests and DNS rebinding are rejected.
"""

import asyncio
import base64
import logging
import ssl
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from shardkv import Login
from shardkv.wire.rpc.acceptor import Acceptor, Inbound
from shardkv.wire.rpc.handshake import UsersNotLoaded
from shardkv.wire.security.auth import Audit, AuthState, UnvalidatedLogin
from shardkv.wire.util.host_header import is_our_host
from shardkv_addons.web.assets import bundle
from shardkv_ops.observe.exporting.log_output import TracebackToWarning
from shardkv_ops.observe.live.view import HeatView, LiveView, NoView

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

# This takes a login and an address, and returns the reason to reject them, or "". It may raise UsersNotLoaded.
Authorize = Callable[[Login | None, str], Awaitable[str]]


class Page:
    """The request handlers of the web page, with their authorization."""

    def __init__(
        self,
        view: LiveView,
        authorize: Authorize,
        host_names: Collection[str] = (),
        check_address: Callable[[str], str] = lambda address: "",
        heat: HeatView | None = None,
    ) -> None:
        """`host_names` are accepted in the Host header, in addition to IP addresses and localhost.
        `check_address` returns the reason to reject a client address, or "".
        """
        self.view, self._heat, self._authorize = view, heat, authorize
        self._host_names, self._check_address = frozenset(host_names), check_address
        self.inbounds: dict[Any, Inbound] = {}  # The inbound connections, by aiohttp's protocol object.
        self._html = bundle("page.html")

    def application(self) -> Any:
        application = web.Application(client_max_size=1024, middlewares=[self._guard])
        application.router.add_get("/", self._serve_page)
        application.router.add_get("/api/cluster", partial(self._serve_data, True))
        application.router.add_get("/api/summary", partial(self._serve_data, False))
        if self._heat is not None:
            application.router.add_routes(heat_routes(self._heat))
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
            if response is None:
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
        try:
            body, is_outage = await self.view.encode(_login_of(request), with_shards)
        except NoView as error:
            return web.json_response({"error": str(error)}, status=503)
        return web.Response(body=body, status=503 if is_outage else 200, content_type="application/json")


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
    sampling = asyncio.create_task(page.view.sample_forever())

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


def heat_routes(heat: HeatView) -> list[Any]:
    page = bundle("heat.html")

    async def show(request: Any) -> Any:
        return web.Response(body=page, content_type="text/html", charset="utf-8")

    async def data(request: Any) -> Any:
        try:
            return web.json_response(await heat.document(_login_of(request)))
        except NoView as error:
            return web.json_response({"error": str(error)}, status=503)

    return [web.get("/heat", show), web.get("/api/heat", data)]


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
