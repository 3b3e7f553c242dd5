"""Leases for the bindings of temporary queues: those with `auto_delete`, `exclusive` or `expires`.

An AMQP broker deletes such a queue when its users are gone. Here its bindings have a TTL instead, which each
connection renews while it uses the queue. Declaring and polling are single uses. A consumer uses the queue
until it is cancelled, and a connection uses its exclusive queues until it is closed. A consumer also
renews the bindings that other connections have made, but it cannot restore those.
Only the bindings expire: the tasks that are already in the queue stay until it is purged or deleted.
"""

import logging
import threading
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from functools import partial

from shardkv import ClerkClosed, ShardKVError
from shardkv.wire.util.platform import boot_time
from shardkv_addons.celery.options import MAX_TTL_SECONDS, TUNING
from shardkv_addons.celery.routes import Route, Routes

# A binding is renewed after this share of its TTL. The rest is the time for which it outlasts any use.
RENEWAL_SHARE = 1 / 3
MIN_TTL_SECONDS = 3.0  # A shorter TTL could pass between two renewals.
# Queues for replies are declared under ever new names, and are never bound. Only this many are remembered.
MAX_UNBOUND_QUEUES = 1000

log = logging.getLogger("shardkv.celery.temporary_queues")


@dataclass(slots=True)
class _Lease:
    """One connection's use of a temporary queue."""

    ttl: float
    is_exclusive: bool
    # For each exchange and route, the `boot_time` at which its last write began.
    renewed_at: dict[tuple[str, Route], float] = field(default_factory=dict)


def _binding_ttl(expires: float | None) -> float:
    ttl = (expires or TUNING.temporary_queue_seconds) / (1 - RENEWAL_SHARE)
    return min(max(ttl, MIN_TTL_SECONDS), MAX_TTL_SECONDS)


class TemporaryQueues:
    """The temporary queues of one connection. The methods also accept the names of other queues."""

    def __init__(self, routes: Routes) -> None:
        self._routes = routes
        self._unbound: dict[str, _Lease] = {}  # The oldest comes first.
        self._bound: dict[str, _Lease] = {}
        self._consumers: dict[object, str] = {}  # The queue of each consumer that may need renewals.
        self._stored_due_at: dict[str, float] = {}  # When `renew_stored` is next due. The oldest comes first.
        self._closed: threading.Event | None = None  # It stops the renewing thread, if there is one.

    def declare(self, queue: str, expires: float | None, is_exclusive: bool) -> None:
        """Note that the queue is temporary, and may be unused for `expires` seconds."""
        if queue in self._bound or queue in self._unbound:
            return
        self._unbound[queue] = _Lease(_binding_ttl(expires), is_exclusive)
        if len(self._unbound) > MAX_UNBOUND_QUEUES:
            del self._unbound[next(iter(self._unbound))]

    def bind(self, exchange: str, route: Route) -> None:
        """Store a binding, with a TTL if its queue is temporary."""
        _, _, queue = route
        if queue in self._unbound:
            self._bound[queue] = self._unbound.pop(queue)
        lease = self._bound.get(queue)
        if lease is None:
            self._routes.bind(exchange, route)
            return
        now = boot_time()
        self._routes.bind(exchange, route, lease.ttl)
        lease.renewed_at[exchange, route] = now
        if lease.is_exclusive or queue in self._consumers.values():
            self._start_renewing()

    def unbind(self, exchange: str, queue: str, routing_key: str) -> None:
        renewed_at = self._bound[queue].renewed_at if queue in self._bound else {}
        for bound_exchange, route in list(renewed_at):
            bound_key, _, _ = route
            if (bound_exchange, bound_key) == (exchange, routing_key):
                renewed_at.pop((exchange, route), None)
        self._routes.unbind(exchange, queue, routing_key)

    def forget(self, queue: str) -> None:
        self._bound.pop(queue, None)
        self._unbound.pop(queue, None)

    def hold(self, queue: str, has_own_bindings: bool) -> Callable[[], object]:
        """Keep renewing the queue's bindings for a consumer. Return a function that stops."""
        consumer = object()
        if queue in self._bound or queue in self._unbound or not has_own_bindings:
            self._consumers[consumer] = queue
        if queue in self._bound or not has_own_bindings:
            self._start_renewing()
        return partial(self._consumers.pop, consumer, None)

    def renew_stored(self, queue: str) -> None:
        """Renew the queue's bindings, whoever has made them, if that is due. Raises the clerk's errors."""
        now, due_at = boot_time(), self._stored_due_at.get(queue)
        if due_at is not None and now < due_at:
            return
        is_unknown = due_at is None and queue not in self._bound
        ttls = self._routes.renew_queue(queue, unrecorded_ttl=_binding_ttl(None) if is_unknown else None)
        self._stored_due_at[queue] = now + RENEWAL_SHARE * min(ttls, default=MIN_TTL_SECONDS)
        if len(self._stored_due_at) > MAX_UNBOUND_QUEUES:
            self._stored_due_at.pop(next(iter(self._stored_due_at.copy())), None)

    def renew(self, queue: str) -> None:
        """Renew those of the queue's bindings that are due. Raises the clerk's errors."""
        lease = self._bound.get(queue)
        if lease is None:
            return
        for (exchange, route), renewed_at in lease.renewed_at.copy().items():
            now = boot_time()
            if now < renewed_at + RENEWAL_SHARE * lease.ttl:
                continue
            if not self._routes.renew(exchange, route, lease.ttl):
                if boot_time() < renewed_at + lease.ttl:  # It has not expired, so it was deleted.
                    lease.renewed_at.pop((exchange, route), None)
                    continue
                self._routes.bind(exchange, route, lease.ttl)
            lease.renewed_at[exchange, route] = now

    def renew_routes_to(self, exchange: str, lookup: Callable[[list[Route]], Container[str]]) -> None:
        """Count a publication as a use, because kombu skips a producer's repeated declarations.

        `lookup` returns the queues that the publication reaches by the given routes.
        """
        for queue, lease in self._bound.copy().items():
            routes = [route for bound_exchange, route in lease.renewed_at.copy() if bound_exchange == exchange]
            if queue in lookup(routes):
                self.renew(queue)

    def close(self) -> None:
        if self._closed is not None:
            self._closed.set()
            self._closed = None

    def _start_renewing(self) -> None:
        if self._closed is None:
            self._closed = threading.Event()
            work = partial(self._renew_until, self._closed)
            threading.Thread(target=work, name="shardkv-celery-bindings", daemon=True).start()

    def _renew_until(self, closed: threading.Event) -> None:
        while not closed.wait(TUNING.binding_check_seconds):
            consumed = set(self._consumers.copy().values())
            exclusive = {queue for queue, lease in self._bound.copy().items() if lease.is_exclusive}
            for queue in consumed | exclusive:
                try:
                    self.renew(queue)
                    if queue in consumed:
                        self.renew_stored(queue)
                except ClerkClosed:
                    return
                except ShardKVError as error:
                    log.warning("cannot renew the bindings of queue %r, and will try again: %s", queue, error)
