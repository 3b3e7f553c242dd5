"""The Prometheus metrics of an HTTP proxy. Their labels come from fixed tables, and never from a request."""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sized
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from shardkv.wire.calls import BUCKETS


class ProxyMetrics(Collector):
    """Counts requests in plain containers, which costs less per request than prometheus_client's classes."""

    def __init__(self, connections: Sized, turned_away: Mapping[str, int]) -> None:
        """`turned_away` counts the connections that the listener has closed, by reason."""
        self._connections, self._turned_away = connections, turned_away
        self.watches = 0
        self._requests = Counter[tuple[str, int]]()
        self._buckets = defaultdict[str, list[int]](lambda: [0] * (len(BUCKETS) + 1))
        self._seconds = defaultdict[str, float](float)

    def record(self, route: str, status: int, seconds: float | None) -> None:
        """Count a request that has ended. A watch has no meaningful duration."""
        self._requests[route, status] += 1
        if seconds is not None:
            self._buckets[route][bisect_left(BUCKETS, seconds)] += 1
            self._seconds[route] += seconds

    def collect(self) -> Iterator[Metric]:
        requests = CounterMetricFamily(
            "shardkv_http_requests", "Finished requests, by route and HTTP status.", labels=["route", "status"]
        )
        for (route, status), count in self._requests.items():
            requests.add_metric([route, str(status)], count)
        yield requests
        seconds = HistogramMetricFamily(
            "shardkv_http_request_seconds", "Duration of requests other than streams.", labels=["route"]
        )
        bounds = [*map(str, BUCKETS), "+Inf"]
        for route, counts in self._buckets.items():
            seconds.add_metric(
                [route], list(zip(bounds, accumulate(counts), strict=True)), self._seconds[route]
            )
        yield seconds
        closed = CounterMetricFamily(
            "shardkv_http_connections_turned_away",
            "Connections that the proxy closed, for example at a limit.",
            labels=["reason"],
        )
        for reason, count in self._turned_away.items():
            closed.add_metric([reason], count)
        yield closed
        yield GaugeMetricFamily("shardkv_http_connections", "Open connections.", len(self._connections))
        yield GaugeMetricFamily("shardkv_http_watches", "Open watches and history streams.", self.watches)
