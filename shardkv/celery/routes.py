"""The routing table: exchanges and bindings, stored in the cluster so that every producer knows them.

Celery's default routing names the queue directly, and does not read this table.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from math import inf

from shardkv.celery.store import Store

Route = tuple[str, str | None, str]  # kombu's row: the routing key, a topic's regular expression, the queue.


class Routes:
    def __init__(self, store: Store) -> None:
        self._store = store
        self._clerk = store.clerk

    def set_type(self, exchange: str, kind: str) -> None:
        self._clerk.put(self._store.key("exchanges", exchange), kind)

    def type_of(self, exchange: str) -> str:
        return self._clerk.get(self._store.key("exchanges", exchange), b"direct").decode()

    def delete_exchange(self, exchange: str) -> None:
        self._clerk.delete_prefix(self._store.folder("bindings", exchange))
        self._clerk.delete(self._store.key("exchanges", exchange))

    def bind(self, exchange: str, route: Route, ttl: float | None = None) -> None:
        self._clerk.put(self._key(exchange, route), json.dumps(route), ttl=ttl)
        if ttl is not None:
            self._record_ttl(route, ttl)

    def renew(self, exchange: str, route: Route, ttl: float) -> bool:
        """Give a binding a new TTL, and return whether it exists."""
        self._record_ttl(route, ttl)
        return self._clerk.expire(self._key(exchange, route), ttl)

    def _record_ttl(self, route: Route, ttl: float) -> None:
        _, _, queue = route
        self._clerk.put(self._store.key("temporary", queue), str(ttl), ttl=ttl)

    def ttl_of(self, queue: str) -> float | None:
        """The full TTL of the queue's bindings. It is None if they have none, or if 0.12 has made them."""
        recorded = self._clerk.get(self._store.key("temporary", queue))
        return None if recorded is None else float(recorded)

    def renew_queue(self, queue: str, ttl: float) -> None:
        """Make the queue's temporary bindings last for at least `ttl`."""
        for key, route in self._bindings_of(queue):
            remaining = self._clerk.ttl(key)
            if remaining is not None and remaining < inf:
                self._record_ttl(route, max(ttl, remaining))
                self._clerk.expire(key, max(ttl, remaining))

    def _key(self, exchange: str, route: Route) -> str:
        routing_key, _, queue = route
        return self._store.key("bindings", exchange, queue, routing_key or "")

    def unbind(self, exchange: str, queue: str, routing_key: str) -> None:
        self._clerk.delete(self._store.key("bindings", exchange, queue, routing_key or ""))

    def unbind_queue(self, queue: str) -> None:
        for key, _ in self._bindings_of(queue):
            self._clerk.delete(key)

    def _bindings_of(self, queue: str) -> Iterator[tuple[bytes, Route]]:
        """Yield the queue's bindings to all exchanges with their keys, whichever process has made them."""
        for key, value in self._clerk.scan(prefix=self._store.folder("bindings")):
            routing_key, pattern, bound_queue = json.loads(value)
            if bound_queue == queue:
                yield key, (routing_key, pattern, queue)

    def table(self, exchange: str) -> list[Route]:
        rows = self._clerk.scan(prefix=self._store.folder("bindings", exchange))
        return [tuple(json.loads(value)) for _, value in rows]
