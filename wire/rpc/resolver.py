"""DNS resolution that survives a slow or failing name server, by serving stale addresses (RFC 8767).

Each dial looks its host up again, so it follows a changed address at once. Only if that lookup fails or is slow
does the dial use the *last known* addresses. A slow lookup continues, and its result serves the next dial.
Unlike in the RFC, the last known addresses do not expire while the name server is down.

`getaddrinfo` blocks and cannot be cancelled, so lookups run on daemon threads (`wire/util/daemon_calls.py`).
All event loops of a process share one `Resolver`, and a forked child inherits its addresses. It has no lock,
which a fork or a signal handler could find held. Each step on shared state is one atomic operation instead.
"""

import asyncio
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from ipaddress import ip_address
from queue import Empty, SimpleQueue
from typing import NamedTuple

from shardkv.wire.util import tasks
from shardkv.wire.util.daemon_calls import start_daemon, unpatched
from shardkv.wire.util.fork_guard import no_fork


@dataclass(frozen=True)
class ResolverOptions:
    """The limits of a `Resolver`."""

    # A dial with last known addresses waits this long for a lookup. A working name server replies sooner.
    stale_after_seconds: float = 0.1
    # For this long, a result stands for the name server's reply, even if the next lookup is slow.
    recent_seconds: float = 30.0
    # `prefetch` looks a known name up again after this long, so that an outage finds no very old addresses.
    prefetch_seconds: float = 300.0
    # A name that does not exist keeps its addresses this long, because some systems report an outage that way.
    missing_seconds: float = 60.0
    # A fork waits for a lookup until that is this old. One that waits for the name server holds no lock.
    fork_wait_seconds: float = 0.25
    max_threads: int = 128  # Further lookups wait for a thread.
    max_names: int = 10_000  # This limits the results, the failures and the lookups in progress, each alone.


OPTIONS = ResolverOptions()
NO_REPLY = "no reply from the name server"
# These errors say that a name has no address. All others leave that open. Not all systems have the second.
_MISSING = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))

LookupResult = list[str] | Exception
StartLookup = Callable[[str, Callable[[LookupResult], None]], None]
"""Starts the lookup of a host. The callback gets its IP addresses or its error, on any thread."""


class LookupFailure(NamedTuple):
    """Why a host name has no current addresses."""

    text: str
    is_missing: bool = False  # The name server has replied that the name does not exist.


class _Known(NamedTuple):
    ips: list[str]
    resolved_at: float


class _Failed(NamedTuple):
    failure: LookupFailure
    first_at: float  # Since this time, all lookups have failed in this way.
    last_at: float


@dataclass(slots=True)
class _Lookup:
    started_at: float
    is_done: bool = False
    waiters: set[asyncio.Future[None]] = field(default_factory=set)  # They may belong to different loops.


class Resolver:
    """Looks up host names, at most once at a time each, and remembers the outcomes. It is thread-safe."""

    def __init__(self, start_lookup: StartLookup, clock: Callable[[], float]) -> None:
        self._start_lookup = start_lookup
        self._clock = clock
        # These two are separate, so that any number of wrong names cannot displace the right ones.
        self._known: dict[str, _Known] = {}  # The last result of each name.
        self._failed: dict[str, _Failed] = {}  # The names whose last lookup has failed.
        self._lookups = _PerProcess[dict[str, _Lookup]](dict)  # The lookups in progress.

    async def resolve(self, host: str) -> list[str]:
        """The current IP addresses of `host`, or else its last known ones. Raises OSError.

        Cancelling the call returns at once.
        """
        if is_ip_address(host):
            return [host]
        lookup = self._start(host)
        await self._wait(lookup, OPTIONS.stale_after_seconds if host in self._known else None)
        known = self._known.get(host)
        if known is None:
            failure = self.failure(host)
            raise OSError(failure.text if failure else f"{NO_REPLY} for {host}")
        return list(known.ips)

    def prefetch(self, hosts: Iterable[str]) -> None:
        """Look up hosts that may be dialled later. They then have addresses during an outage, and their slow
        lookups overlap.
        """
        for host in hosts:
            if self._is_prefetch_due(host):
                self._start(host)

    def _is_prefetch_due(self, host: str) -> bool:
        failed, known = self._failed.get(host), self._known.get(host)
        if failed is not None:
            return self._clock() - failed.last_at >= OPTIONS.recent_seconds
        if known is not None:
            return self._clock() - known.resolved_at >= OPTIONS.prefetch_seconds
        return not is_ip_address(host)

    async def wait_for_first_lookup(self, host: str, max_age_seconds: float) -> bool:
        """Wait until the first lookup of `host` has ended or is this old. Returns whether it has ended."""
        if host in self._known or host in self._failed or is_ip_address(host):
            return True
        lookup = self._start(host)
        await self._wait(lookup, max_age_seconds)
        return lookup.is_done

    def has_addresses(self, host: str) -> bool:
        """Whether a name has last known addresses."""
        return host in self._known

    def failure(self, host: str) -> LookupFailure | None:
        """Why `host` has no addresses, or only stale ones. None if the name server is not to blame."""
        failed, known = self._failed.get(host), self._known.get(host)
        if failed is not None:
            return failed.failure
        lookup = self._lookups.get().get(host)
        if lookup is None:
            return None
        if known is not None:
            now = self._clock()
            is_recent = now - known.resolved_at < OPTIONS.recent_seconds
            is_slow = now - lookup.started_at >= OPTIONS.stale_after_seconds
            if is_recent or not is_slow:
                return None
        return LookupFailure(f"{NO_REPLY} for {host}")

    def _start(self, host: str) -> _Lookup:
        """Start a lookup, unless one is in progress. So retries during an outage do not pile up threads."""
        lookups = self._lookups.get()
        new = _Lookup(self._clock())
        lookup = lookups.setdefault(host, new)
        if lookup is new:
            finish = partial(self._finish, lookups, host)
            if len(lookups) > OPTIONS.max_names:
                finish(OSError("too many lookups are in progress"))
            else:
                self._start_lookup(host, finish)
        return lookup

    async def _wait(self, lookup: _Lookup, max_age_seconds: float | None) -> None:
        """Wait until the lookup has ended, or is this old."""
        seconds = None if max_age_seconds is None else lookup.started_at + max_age_seconds - self._clock()
        if seconds is not None and seconds <= 0:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # `_finish` sets `is_done` before it reads the waiters, and this does the reverse. So no end is missed.
        lookup.waiters.add(waiter)
        try:
            if not lookup.is_done:
                await asyncio.wait([waiter], timeout=seconds)
        finally:
            lookup.waiters.discard(waiter)

    def _finish(self, lookups: dict[str, _Lookup], host: str, result: LookupResult) -> None:
        """Record the outcome of a lookup, and wake its waiters."""
        if isinstance(result, Exception):
            self._record_failure(host, result)
        else:
            _store(self._known, host, _Known(result, self._clock()))
            self._failed.pop(host, None)
        lookup = lookups.pop(host)
        lookup.is_done = True
        for waiter in list(lookup.waiters):
            with suppress(RuntimeError):  # The loop is closed.
                waiter.get_loop().call_soon_threadsafe(tasks.resolve, waiter)

    def _record_failure(self, host: str, error: Exception) -> None:
        now = self._clock()
        is_missing = is_missing_name(error)
        # Unlike `str(error)`, `strerror` leaves out the errno.
        reason = error.strerror if isinstance(error, OSError) and error.strerror else error
        failure = LookupFailure(f"the name server did not resolve {host} ({reason})", is_missing)
        previous = self._failed.get(host)
        first_at = previous.first_at if previous and previous.failure.is_missing == is_missing else now
        _store(self._failed, host, _Failed(failure, first_at, now))
        if is_missing and now - first_at >= OPTIONS.missing_seconds:
            self._known.pop(host, None)


def _store[T](table: dict[str, T], host: str, entry: T) -> None:
    """Set an entry. A new one displaces the first if the table is full."""
    table[host] = entry
    if len(table) > OPTIONS.max_names:
        first, *_ = list(table)  # Another thread may change the table, so this iterates over a copy.
        table.pop(first, None)


class _PerProcess[T]:
    """State that refers to threads, and so begins anew in a forked child, also if C code has made the fork."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._by_pid: dict[int, T] = {}

    def get(self) -> T:
        pid = os.getpid()
        if pid not in self._by_pid:
            self._by_pid.setdefault(pid, self._create())
            for ancestor in self._by_pid.copy().keys() - {pid}:  # A descendant may get the same process id.
                self._by_pid.pop(ancestor, None)
        return self._by_pid[pid]


# ---- The system's resolver


class _LookupThreads:
    """Runs `getaddrinfo` on a bounded number of threads, each of which ends when no lookup is queued."""

    def __init__(self) -> None:
        self._queue: deque[tuple[str, Callable[[LookupResult], None]]] = deque()
        self._permits = deque([None] * OPTIONS.max_threads)  # Each thread holds one of these.

    def start(self, host: str, done: Callable[[LookupResult], None]) -> None:
        self._queue.append((host, done))
        if self._take_permit():
            start_daemon(self._work)

    def _take_permit(self) -> bool:
        with suppress(IndexError):
            self._permits.pop()
            return True
        return False

    def _work(self) -> None:
        while True:
            try:
                host, done = self._queue.popleft()
            except IndexError:
                self._permits.append(None)
                # A lookup that was queued just now may have found no permit.
                if not (self._queue and self._take_permit()):
                    return
            else:
                done(_look_up(host))


def _look_up(host: str) -> LookupResult:
    """Blocks until the name server replies."""
    getaddrinfo = unpatched("socket", "getaddrinfo", socket.getaddrinfo)
    try:
        with no_fork(OPTIONS.fork_wait_seconds):
            found = getaddrinfo(host, None, 0, socket.SOCK_STREAM)
    except Exception as error:  # A name that IDNA cannot encode raises UnicodeError.
        return error
    ips: list[str] = []
    for *_, sockaddr in found:
        ip = sockaddr[0]
        # An IPv6 socket address has four fields. The last is its zone if it is link-local, and otherwise 0.
        zone = sockaddr[3] if len(sockaddr) == 4 else 0
        ips.append(f"{ip}%{zone}" if zone else ip)
    return list(dict.fromkeys(ips))  # A hosts file may repeat an address.


def system_resolver() -> Resolver:
    """A new resolver that uses `getaddrinfo`."""
    threads = _PerProcess(_LookupThreads)
    return Resolver(lambda host, done: threads.get().start(host, done), time.monotonic)


_shared = system_resolver()


def shared_resolver() -> Resolver:
    """The resolver of this process."""
    return _shared


async def resolve(host: str) -> list[str]:
    """See `Resolver.resolve`."""
    return await _shared.resolve(host)


def resolve_blocking(host: str, timeout: float) -> list[str]:
    """The IP addresses of a host, or none if the lookup fails or takes longer than `timeout` seconds."""
    results: SimpleQueue[LookupResult] = SimpleQueue()
    _LookupThreads().start(host, results.put)
    with suppress(Empty):
        result = results.get(timeout=timeout)
        return [] if isinstance(result, Exception) else result
    return []


def is_missing_name(error: Exception) -> bool:
    """Whether the error of a lookup says that the name does not exist, rather than that the lookup failed."""
    return isinstance(error, socket.gaierror) and error.errno in _MISSING


@lru_cache  # Each call to the controllers checks all their hosts, and parsing one is slow.
def is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    try:
        address = ip_address(host.strip("[]"))
        mapped = getattr(address, "ipv4_mapped", None)  # This is the IPv4 address in ::ffff:127.0.0.1.
        return (mapped or address).is_loopback
    except ValueError:
        return host == "localhost"
