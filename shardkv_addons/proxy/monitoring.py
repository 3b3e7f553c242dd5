"""The metrics that both proxies have, and the port that serves them without a login (`--metrics`)."""

from collections.abc import Awaitable, Callable, Iterator, Sized

from prometheus_client import CollectorRegistry
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from shardkv.wire.security.proxy_tls import ProxyTlsFiles
from shardkv_addons.proxy.readiness import Readiness
from shardkv_ops.observe.exporting.certificates import certificate_metrics
from shardkv_ops.observe.exporting.http import http_response, serve_http

MAX_CONNECTIONS = 64  # The port has as many as that of a replica's metrics.
# This text goes to callers without a login, so it names no server.
NOT_READY = "this proxy reaches no server of the cluster, or they reject its certificate: see its log"
STOPPING = "this proxy is stopping: use another one"


class Monitoring(Collector):
    """Reports a proxy's state to Prometheus and to load balancers."""

    def __init__(self, readiness: Readiness, logins: Sized, certificates: ProxyTlsFiles | None) -> None:
        self._readiness = readiness
        self._logins = logins
        self._certificates = certificates
        self._close_port: Callable[[], Awaitable[None]] | None = None
        self.is_stopping = False
        self.registry = CollectorRegistry()
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "shardkv_proxy_ready", "1 if a server of the cluster accepts the proxy.", self._readiness.is_ready
        )
        yield GaugeMetricFamily(
            "shardkv_proxy_logins", "Logins for which the proxy keeps a clerk.", len(self._logins)
        )
        if self._certificates is not None:
            yield from certificate_metrics(self._certificates)

    async def render(self, accept: str) -> tuple[bytes, str]:
        """The metrics and their content type, for a request with this Accept header."""
        await self._readiness.check()
        encode, content_type = choose_encoder(accept)
        return encode(self.registry), content_type

    async def unready_reason(self) -> str:
        """Why a load balancer should avoid this proxy, or "" if it is ready."""
        if self.is_stopping:
            return STOPPING
        return "" if await self._readiness.check() else NOT_READY

    async def open(self, host: str, port: int) -> None:
        """Raises OSError if the address cannot be used."""
        pages = {"/ready": self._serve_ready, "/health": self._serve_health}
        self._close_port = await serve_http(self._serve_metrics, host, port, MAX_CONNECTIONS, pages=pages)

    async def close(self) -> None:
        if self._close_port is not None:
            await self._close_port()

    async def _serve_metrics(self, accept: str) -> bytes:
        return http_response("200 OK", *await self.render(accept))

    async def _serve_ready(self, accept: str) -> bytes:
        return _check_response(await self.unready_reason())

    async def _serve_health(self, accept: str) -> bytes:
        return _check_response(STOPPING if self.is_stopping else "")


def _check_response(problem: str) -> bytes:
    status = "503 Service Unavailable" if problem else "200 OK"
    return http_response(status, f"{problem or 'ok'}\n".encode(), "text/plain")
