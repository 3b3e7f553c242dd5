"""The dialer with which a replica or a node calls a group. It finds and uses routes around broken links.

A call takes a route only while there is no stream to its callee, and only after a probe has come back on that
route. So a healthy cluster sends no probes, and a call to a process that is down fails as it does without this
dialer. The direct link is still dialled for each call, and takes over as soon as it works.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Sequence
from itertools import product
from typing import Any

from shardkv.raft.replica import Replica
from shardkv.wire.calls import Code, HandshakeFailed, Unreachable
from shardkv.wire.rpc.candidates import Candidate
from shardkv.wire.rpc.dialer import CONNECT_SECONDS
from shardkv.wire.rpc.interface import Dialer, ForwardingDialer
from shardkv.wire.rpc.relayed_calls import PROBE, RelayedCall, Route
from shardkv.wire.util.tasks import cancel_and_wait

log = logging.getLogger(__name__)

# The direct link gets this long to connect before routes are probed. Most status calls wait twice as long.
GRACE_SECONDS = 0.5
# After a search without a result, the next one for that address waits this long. The callee is probably down.
PAUSE_SECONDS = 2.0

_REDIRECT = bytes([Code.NOT_LEADER])


class _Search:
    """The state of a search for a route to one address."""

    def __init__(self) -> None:
        self.has_found = asyncio.Event()
        # The callee has been reached directly. If either end has rejected the other, no route may bypass that.
        self.has_link = False


class RelayingDialer(ForwardingDialer):
    """Wraps a process's dialer, and sends calls on a route if their direct link is broken."""

    def __init__(
        self,
        replica: Replica | None,
        dialer: Dialer,
        methods: Collection[str],
        replicas_with: Callable[[str], Sequence[str]] = lambda address: (),
    ) -> None:
        """Only `methods` take routes. `replicas_with` returns the known replicas of an address's group.

        A node's supervisor has no `replica`.
        """
        super().__init__(dialer)
        self._replica = replica
        self._methods = methods
        self._replicas_with = replicas_with
        self._routes: dict[str, Route] = {}
        self._redirected_by: dict[str, str] = {}  # The replica that has last named each address as its leader.
        self._searches: dict[str, _Search] = {}
        self._own_tasks: set[asyncio.Task[None]] = set()  # The searches of a process without a replica.

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        """See `Dialer`. A direct call that waits for a stream may be withdrawn, and sent again on a route."""
        if method not in self._methods or isinstance(address, Candidate):
            return await self.wrapped.call(address, method, payload, timeout)
        call = RelayedCall(address, method, payload, timeout)
        if self.wrapped.is_connected(address) or address in self._own_group():
            self._routes.pop(address, None)
            reply = await self.wrapped.call(*call)
        elif address in self._routes:
            reply = await self._call_on_route(call)
        else:
            reply = await self._call_while_searching(call)
        if reply.startswith(_REDIRECT):
            self._redirected_by[reply[1:].decode(errors="replace")] = address
        return reply

    async def _call_on_route(self, call: RelayedCall) -> bytes:
        """A route is kept only while it brings replies. A caller may cancel before a failure shows."""
        route = self._routes[call.address]
        try:
            return await route.send(self.wrapped, call)
        except Unreachable, asyncio.CancelledError:
            if self._routes.get(call.address) is route:
                del self._routes[call.address]
            raise

    async def _call_while_searching(self, call: RelayedCall) -> bytes:
        """Call directly, but change to a route if one is found before there is a stream."""
        address, loop = call.address, asyncio.get_running_loop()
        deadline = loop.time() + call.timeout
        if address not in self._searches:
            self._searches[address] = _Search()
            self._spawn(self._search(address, self._searches[address]))
        search = self._searches[address]
        direct = loop.create_task(self._call_directly(call, search))
        found = loop.create_task(search.has_found.wait())
        try:
            await asyncio.wait([direct, found], return_when=asyncio.FIRST_COMPLETED)
            if direct.done() or address not in self._routes or self.wrapped.is_connected(address):
                return await direct
            direct.cancel()
            return await self._call_on_route(call._replace(timeout=max(0.0, deadline - loop.time())))
        finally:
            await cancel_and_wait(direct, found)

    async def _call_directly(self, call: RelayedCall, search: _Search) -> bytes:
        try:
            reply = await self.wrapped.call(*call)
        except HandshakeFailed:
            search.has_link = True
            raise
        search.has_link = True  # A rejected login has a reply, but leaves no stream.
        return reply

    async def _search(self, address: str, search: _Search) -> None:
        """Probe all routes to `address` at once, and keep the first on which it replies."""
        try:
            await asyncio.sleep(GRACE_SECONDS)
            if search.has_link or self.wrapped.is_connected(address):
                return
            route = await self._first_working_route(address)
            if route is None or search.has_link:
                await asyncio.sleep(PAUSE_SECONDS)
                return
            log.info("there is no connection to %s, so calls to it go through %s", address, route)
            self._routes[address] = route
            search.has_found.set()
        finally:
            del self._searches[address]

    async def _first_working_route(self, address: str) -> Route | None:
        async def probe(route: Route) -> Route | None:
            try:
                await route.send(self.wrapped, RelayedCall(address, PROBE, b"", CONNECT_SECONDS))
            except Unreachable:
                return None
            return route

        probes = [asyncio.create_task(probe(route)) for route in self._possible_routes(address)]
        try:
            for result in asyncio.as_completed(probes):
                if (route := await result) is not None:
                    return route
            return None
        finally:
            await cancel_and_wait(*probes)

    def _possible_routes(self, address: str) -> list[Route]:
        relays = self._relays()
        known = dict.fromkeys([self._redirected_by.get(address, ""), *self._replicas_with(address)])
        forwarders = [each for each in known if each not in ("", address) and not isinstance(each, Candidate)]
        routes = [Route(relay, forwarder) for forwarder, relay in product(["", *forwarders], ["", *relays])]
        return [route for route in routes if route.first_hop]

    # ---- The caller's own replica, if it has one

    def _own_group(self) -> Sequence[str]:
        return () if self._replica is None else self._replica.all_addresses()

    def _relays(self) -> list[str]:
        if self._replica is None:
            return []
        own_address = self._replica.core.membership.addresses.get(self._replica.id)
        return [each for each in self._own_group() if each != own_address]

    def _spawn(self, search: Coroutine[Any, Any, None]) -> None:
        if self._replica is not None:
            self._replica.spawn(search)
            return
        task = asyncio.create_task(search)
        self._own_tasks.add(task)
        task.add_done_callback(self._own_tasks.discard)

    # ---- The state of the stream that a call to an address would use

    def _first_hop(self, address: str) -> str:
        route = self._routes.get(address)
        return address if route is None else route.first_hop

    def is_connected(self, address: str) -> bool:
        """A route counts as a stream, so that its callee is not skipped as absent."""
        return self.wrapped.is_connected(address) or address in self._routes

    def seconds_since_transfer(self, address: str) -> float:
        return self.wrapped.seconds_since_transfer(self._first_hop(address))

    def rtt(self, address: str) -> float:
        return self.wrapped.rtt(self._first_hop(address))

    def adopt_founding(self, address: str) -> None:
        self.wrapped.adopt_founding(address)

    async def disconnect_if_idle(self, address: str) -> None:
        await self.wrapped.disconnect_if_idle(address)

    async def close(self) -> None:
        """The wrapped dialer belongs to the process, and a replica ends its searches itself."""
        await cancel_and_wait(*self._own_tasks)
