"""`Dialer`, the interface through which clerks, servers and commands make their calls.

`TcpDialer` (`dialer.py`) implements all of it. Another dialer needs only `call`, and inherits defaults that
suit a network without connections or names. A wrapper inherits from `ForwardingDialer`.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from math import inf
from typing import Protocol

from shardkv.wire.calls import ReplyCallback, Unreachable
from shardkv.wire.rpc.candidates import Candidate
from shardkv.wire.rpc.resolver import Resolver

RttLookup = Callable[[str], float]
"""See `Dialer.rtt`."""
ON_PARTIAL_REPLY: ContextVar[Callable[[bytes], None] | None] = ContextVar("ON_PARTIAL_REPLY", default=None)
"""The callback for the partial replies to the current task's long poll (`partial_replies.py`)."""

_running_calls: set[asyncio.Task[bytes]] = set()  # The event loop has only weak references to tasks.


class Dialer:
    """An RPC client that can call any address."""

    cluster = ""  # Once this id is set, the dialer rejects the servers of other clusters.
    lookup_seconds = 0.0  # How long a call may wait for the first lookup of a host (`lookups.wait_for_lookup`).
    has_real_time = False  # Whether its servers follow the wall clock. A simulated network has its own time.
    has_blocking_streams = False  # Whether it has `TcpDialer.open_blocking`, for the direct path.

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        """Send a call, and return the peer's reply. Raises Unreachable within `timeout` seconds.

        Delivery is at-most-once. So if the reply is a rejection, no other copy of the call was executed.
        """
        raise NotImplementedError

    def start_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None:
        """See `wire.calls.StartCall`. This default needs a task, which costs two loop iterations."""
        task = asyncio.ensure_future(self.call(address, method, payload, timeout))
        _running_calls.add(task)
        task.add_done_callback(partial(_report_outcome, address, done))

    def start_bulk_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None:
        """Like `start_call`, for a large request or reply, behind which no small call should wait."""
        self.start_call(address, method, payload, timeout, done)

    def has_unsent(self, address: str) -> bool:
        """Whether any calls still wait for a connection to `address`. This does not dial."""
        return False

    def withdraw_unsent(self, address: str) -> None:
        """Fail the calls that still wait for a connection to `address`, so that they count as not sent."""

    async def close(self) -> None:
        """End all connections."""

    # ---- The state of the streams

    def rtt(self, address: str) -> float:
        """The network's RTT in seconds, without the server's processing time, or 0 if it is unknown."""
        return 0.0

    def is_connected(self, address: str) -> bool:
        """Whether a stream to `address` has completed its handshake. If there is none, one is dialled."""
        return True

    def seconds_since_transfer(self, address: str) -> float:
        """How long ago a large record was last in transit to or from `address`."""
        return inf

    async def disconnect_if_idle(self, address: str) -> None:
        """Free the file descriptors for `address`, unless a call is using them. The next call dials again."""

    # ---- Names and identities

    @property
    def resolver(self) -> Resolver | None:
        """The resolver with which the dialer looks up names, if it does that."""
        return None

    def candidates(self, address: str) -> Sequence[Candidate]:
        """The candidates of an address that the dialer has called. There are none unless it has several."""
        return ()

    def confirm_group(self, address: str, group: int) -> None:
        """If another group has replied at `address`, look the name up again, and follow it if it has moved."""

    def adopt_founding(self, address: str) -> None:
        """From now on, use only the cluster of the server that has just replied at `address`."""


def _report_outcome(address: str, done: ReplyCallback, task: asyncio.Task[bytes]) -> None:
    _running_calls.discard(task)
    if task.cancelled():
        done(Unreachable(f"{address}: the call's task was cancelled", was_sent=True))
    elif isinstance(error := task.exception(), Unreachable):
        done(error)
    else:
        done(task.result())


class ForwardingDialer(Dialer):
    """The base of a wrapper. It forwards `call`, and what the wrapped dialer knows about its streams and names.

    All calls pass through `call`, so a subclass sees them all. Whatever affects the other users of the wrapped
    dialer, such as `close` and `withdraw_unsent`, is not forwarded.
    """

    def __init__(self, dialer: Dialer) -> None:
        self.wrapped = dialer

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        return await self.wrapped.call(address, method, payload, timeout)

    def has_unsent(self, address: str) -> bool:
        return self.wrapped.has_unsent(address)

    def rtt(self, address: str) -> float:
        return self.wrapped.rtt(address)

    def is_connected(self, address: str) -> bool:
        return self.wrapped.is_connected(address)

    def seconds_since_transfer(self, address: str) -> float:
        return self.wrapped.seconds_since_transfer(address)

    @property
    def resolver(self) -> Resolver | None:
        return self.wrapped.resolver

    def candidates(self, address: str) -> Sequence[Candidate]:
        return self.wrapped.candidates(address)

    def confirm_group(self, address: str, group: int) -> None:
        self.wrapped.confirm_group(address, group)


class PlainDialer(Protocol):
    """All that a program's own dialer must have, if it gives one to `AsyncShardClerk`."""

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes: ...

    async def close(self) -> None: ...


class _Adapter(Dialer):
    def __init__(self, plain: PlainDialer) -> None:
        self._plain = plain

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        return await self._plain.call(address, method, payload, timeout)

    async def close(self) -> None:
        await self._plain.close()


def as_dialer(plain: PlainDialer) -> Dialer:
    return plain if isinstance(plain, Dialer) else _Adapter(plain)
