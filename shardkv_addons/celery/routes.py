"""The routing table: exchanges and bindings, stored in the cluster so that every producer knows them.

Celery's default routing names the queue directly, and does not read this table.
"""

import json
from collections.abc import Iterator
from math import inf

from shardkv_addons.celery.store import Store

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
        if ttl is not None:  # This comes first, because `renew_queue` guesses the TTL of an unrecorded binding.
            self._record_ttl(route[2], self._key(exchange, route), ttl)
        self._clerk.put(self._key(exchange, route), json.dumps(route), ttl=ttl)

    def renew(self, exchange: str, route: Route, ttl: float) -> bool:
        """Give a binding a new TTL, and return whether it exists."""
        self._record_ttl(route[2], self._key(exchange, route), ttl)
        return self._clerk.expire(self._key(exchange, route), ttl)

    def _record_ttl(self, queue: str, binding: str, ttl: float) -> None:
        self._clerk.put(self._store.folder("temporary", queue) + binding, str(ttl), ttl=ttl)

    def renew_queue(self, queue: str, unrecorded_ttl: float | None) -> list[float]:
        """Renew the queue's temporary bindings, and return their full TTLs.

        Version 0.12 does not record those. With `unrecorded_ttl`, the whole table is searched for its bindings.
        """
        ttls = dict.fromkeys(self._bindings_of(queue), unrecorded_ttl) if unrecorded_ttl else {}
        folder = self._store.folder("temporary", queue)
        for record, recorded in self._clerk.scan(prefix=folder):
            ttls[record.decode().removeprefix(folder)] = float(recorded)
        renewed = []
        for binding, ttl in ttls.items():
            remaining = self._clerk.ttl(binding)
            if remaining is not None and remaining < inf:
                self._record_ttl(queue, binding, max(ttl, remaining))
                self._clerk.expire(binding, max(ttl, remaining))
                renewed.append(ttl)
        return renewed

    def _key(self, exchange: str, route: Route) -> str:
        routing_key, _, queue = route
        return self._store.key("bindings", exchange, queue, routing_key or "")

    def unbind(self, exchange: str, queue: str, routing_key: str) -> None:
        self._clerk.delete(self._store.key("bindings", exchange, queue, routing_key or ""))

    def unbind_queue(self, queue: str) -> None:
        for key in self._bindings_of(queue):
            self._clerk.delete(key)

    def _bindings_of(self, queue: str) -> Iterator[str]:
        """Yield the keys of the queue's bindings to all exchanges, whichever process has made them."""
        for key, value in self._clerk.scan(prefix=self._store.folder("bindings")):
            _, _, bound_queue = json.loads(value)
            if bound_queue == queue:
                yield key.decode()

    def table(self, exchange: str) -> list[Route]:
        rows = self._clerk.scan(prefix=self._store.folder("bindings", exchange))
        return [tuple(json.loads(value)) for _, value in rows]
