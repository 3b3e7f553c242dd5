"""The optional members of a `Dialer`, and the accessors that fall back if a dialer lacks one.

A dialer needs only `call` and `close`, because programs may pass their own to `AsyncShardClerk`. `TcpDialer`
has all other members too, and only this module tests whether a dialer has one.

    member                   without it
    start_call               each call needs a task
    start_bulk_call          large and small calls share one connection
    withdraw_unsent          a call that waits for a connection counts as sent
    rtt                      the RTT is 0, so timeouts and the choice of a replica ignore distance
    is_connected             no replica is skipped as absent; it needs `seconds_since_transfer` too
    seconds_since_transfer   a stall timeout is a fixed one
    candidates               a host name stands for one machine
    resolver                 no name is prefetched, and no error blames a lookup
    lookup_seconds           a slow first lookup uses up the call's timeout; it needs `resolver` too
    confirm_group            a stream stays open although another group has taken over its IP address
    adopt_founding           the dialer accepts any cluster of the same name
    cluster                  a clerk does not make the dialer check the cluster's id
    open_blocking            blocking callers have no direct path; it needs `may_open_blocking` too
    disconnect_if_idle       a round of calls to all processes keeps every connection
    has_real_time            a clerk does not compare the groups' clocks with its own

So a wrapper that omits a member silently turns a feature off. `tests/wire/test_dialer_wrappers.py` requires
each of our wrappers to forward each member of this table, or to say why it does not.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import inf
from typing import Protocol, runtime_checkable

from shardkv.wire.calls import Dialer, ReplyCallback, StartCall, Unreachable
from shardkv.wire.rpc.resolver import Resolver


@runtime_checkable
class CallbackDialer(Protocol):
    """A `Dialer` that can pass replies to a callback.

    `hasattr` would also accept a user's wrapper with `__getattr__`, and the calls would bypass its `call`.
    """

    def start_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None: ...


@runtime_checkable
class WithdrawingDialer(Protocol):
    """A `Dialer` that can withdraw calls that were not sent yet."""

    def withdraw_unsent(self, address: str) -> None: ...


RttLookup = Callable[[str], float]
"""Returns the network RTT to an address in seconds, without the server's processing time, or 0 if it is
unknown.
"""


def rtt_lookup_of(dialer: Dialer) -> RttLookup:
    """Return the dialer's RTT lookup, or one that always returns 0."""
    return dialer.rtt if hasattr(dialer, "rtt") else lambda address: 0.0


def adopt_founding_of(dialer: Dialer) -> Callable[[str], None]:
    """Return the dialer's `adopt_founding`, or a function that does nothing."""
    return getattr(dialer, "adopt_founding", lambda address: None)


def withdraw_unsent_of(dialer: Dialer) -> Callable[[str], None]:
    """Return the dialer's `withdraw_unsent`, or a function that does nothing."""
    return dialer.withdraw_unsent if isinstance(dialer, WithdrawingDialer) else lambda address: None


def start_bulk_call_of(dialer: Dialer) -> StartCall:
    """Return the dialer's `start_bulk_call`, or else the same as `start_call_of`."""
    return getattr(dialer, "start_bulk_call", None) or start_call_of(dialer)


def start_call_of(dialer: Dialer) -> StartCall:
    """Return a function that calls through `dialer` with a callback.

    If the dialer supports callbacks, this avoids a task per call, which costs a lone caller two loop
    iterations.
    """
    if isinstance(dialer, CallbackDialer):
        return dialer.start_call
    # The event loop has only weak references to tasks, so keep strong ones.
    tasks: set[asyncio.Task[bytes]] = set()

    def start_call(address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback) -> None:
        def on_done(task: asyncio.Task[bytes]) -> None:
            tasks.discard(task)
            if task.cancelled():
                done(Unreachable(f"{address}: the call's task was cancelled", was_sent=True))
                return
            error = task.exception()
            if error is not None and not isinstance(error, Unreachable):
                raise error
            done(error if error is not None else task.result())

        task = asyncio.ensure_future(dialer.call(address, method, payload, timeout))
        tasks.add(task)
        task.add_done_callback(on_done)

    return start_call


class ObservingDialer(Protocol):
    """A `Dialer` that reports the state of its streams. With any other, a stall timeout is a fixed one."""

    def is_connected(self, address: str) -> bool:
        """Whether a stream to `address` has completed its handshake. If there is none, one is dialled."""

    def seconds_since_transfer(self, address: str) -> float:
        """How long ago a large record was last in transit to or from `address`. It may be infinite."""


def is_connected(dialer: Dialer, address: str) -> bool:
    """See `ObservingDialer`."""
    # Hot path: on Python 3.11, `isinstance` with a protocol lists its members anew each time.
    if not (hasattr(dialer, "is_connected") and hasattr(dialer, "seconds_since_transfer")):
        return True  # So no replica ever counts as absent.
    return bool(dialer.is_connected(address))


def seconds_since_transfer(dialer: Dialer, address: str) -> float:
    """See `ObservingDialer`."""
    return dialer.seconds_since_transfer(address) if hasattr(dialer, "seconds_since_transfer") else inf


class Candidate(str):
    """A `host:port` that is dialled only at one of its IP addresses. The certificate must be for the host.

    No text is ever parsed into one. A redirect could otherwise send the login for one server through a relay.
    """

    address: str
    ip: str

    def __new__(cls, address: str, ip: str) -> Candidate:
        candidate = super().__new__(cls, f"{address} ({ip})")
        candidate.address = address
        candidate.ip = ip
        return candidate


def candidates_of(dialer: Dialer, address: str) -> Sequence[Candidate]:
    """The candidates of an address that the dialer has called. There are none unless it has several."""
    return dialer.candidates(address) if hasattr(dialer, "candidates") else ()


def resolver_of(dialer: object) -> Resolver | None:
    """Return the resolver with which the dialer looks up names, if it does that."""
    resolver = getattr(dialer, "resolver", None)
    return resolver if isinstance(resolver, Resolver) else None


def lookup_seconds_of(dialer: object) -> float:
    """Return how long a call may wait for the first lookup of a host (`lookups.wait_for_lookup`)."""
    return getattr(dialer, "lookup_seconds", 0.0)


def confirm_group(dialer: object, addresses: Iterable[str], group: int) -> None:
    """Look up each name again at which another group has answered, and close its stream if it has moved."""
    confirm = getattr(dialer, "confirm_group", None)
    if confirm is not None:
        for address in addresses:
            confirm(address, group)


def set_cluster(dialer: Dialer, cluster: str) -> None:
    """Make the dialer reject the servers of other clusters from now on."""
    if hasattr(dialer, "cluster"):
        dialer.cluster = cluster


def can_open_blocking(dialer: Dialer) -> bool:
    """Whether the dialer has `open_blocking`. A simulated network has no sockets for that."""
    return hasattr(dialer, "open_blocking")


def disconnect_if_idle_of(dialer: Dialer) -> Callable[[str], Awaitable[None]] | None:
    """Return the dialer's `disconnect_if_idle`, or None."""
    return getattr(dialer, "disconnect_if_idle", None)


def has_real_time(dialer: Dialer) -> bool:
    """Whether the dialer's servers are known to follow the wall clock. A simulated network has its own time."""
    # Only the class counts, so that a user's wrapper with `__getattr__` keeps the fallback.
    return getattr(type(dialer), "has_real_time", False)
