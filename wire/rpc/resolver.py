"""DNS resolution that an unresponsive name server cannot block.

`getaddrinfo` blocks and cannot be cancelled. Event loops run it in a small thread pool, and wait for that pool
when they close or when the process exits. Here each lookup has a daemon thread instead, which nothing waits
for. Concurrent lookups of one name on one loop share a thread, so retries during a DNS outage do not pile up
threads. Results are not cached.
"""

from __future__ import annotations

import _thread
import asyncio
import socket
import sys
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from shardkv.wire.util.address import host_of
from shardkv.wire.util.shield import shielded

# The lookups in progress, by event loop and host name.
_lookups: dict[tuple[asyncio.AbstractEventLoop, str], asyncio.Future[list[str]]] = {}


def timeout_text(address: str) -> str:
    """The error text for an unreachable `host:port`. It blames the name server during a lookup."""
    is_resolving = (asyncio.get_running_loop(), host_of(address)) in _lookups
    return "no reply from the name server" if is_resolving else "no reply"


async def resolve(host: str) -> list[str]:
    """The IP addresses of `host`. Cancelling the call returns at once. Raises OSError."""
    with suppress(ValueError):
        ip_address(host)
        return [host]
    loop = asyncio.get_running_loop()
    lookup = _lookups.get((loop, host))
    if lookup is None:
        for key in [key for key in list(_lookups) if key[0].is_closed()]:
            _lookups.pop(key, None)
        lookup = loop.create_future()
        try:
            unpatched("_thread", "start_new_thread", _thread.start_new_thread)(_look_up, (loop, host))
        except RuntimeError:  # Python 3.12 starts no thread while `atexit` functions run.
            _look_up(loop, host)
        _lookups[loop, host] = lookup
    return await shielded(lookup)


def _look_up(loop: asyncio.AbstractEventLoop, host: str) -> None:
    """Blocks until the name server replies, and passes the result to the loop."""
    result: list[str] | Exception
    try:
        getaddrinfo = unpatched("socket", "getaddrinfo", socket.getaddrinfo)
        found = getaddrinfo(host, None, 0, socket.SOCK_STREAM)
        # An IPv6 socket address ends with its zone, if it is link-local.
        result = [
            f"{sockaddr[0]}%{sockaddr[3]}" if len(sockaddr) == 4 and sockaddr[3] else sockaddr[0]
            for *_, sockaddr in found
        ]
    except Exception as error:
        result = error
    with suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(_finish, loop, host, result)


def _finish(loop: asyncio.AbstractEventLoop, host: str, result: list[str] | Exception) -> None:
    lookup = _lookups.pop((loop, host))
    if isinstance(result, Exception):
        lookup.set_exception(result)
    else:
        lookup.set_result(list(dict.fromkeys(result)))  # A hosts file may repeat an address.


def unpatched(module: str, name: str, current: object) -> Any:
    """A function of the standard library. gevent's replacements do not work on the clerks' native thread."""
    gevent = sys.modules.get("gevent.monkey")
    return current if gevent is None else gevent.get_original(module, name)


def is_loopback(host: str) -> bool:
    try:
        address = ip_address(host.strip("[]"))
        return (getattr(address, "ipv4_mapped", None) or address).is_loopback
    except ValueError:
        return host == "localhost"
