"""DNS resolution that an unresponsive name server cannot block.

`getaddrinfo` blocks and cannot be cancelled, so each lookup has a daemon thread (`wire/util/daemon_calls.py`).
Results are not cached.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from functools import partial
from ipaddress import ip_address

from shardkv.wire.util.address import host_of
from shardkv.wire.util.daemon_calls import DaemonCalls, unpatched
from shardkv.wire.util.shield import shielded

_lookups = DaemonCalls[list[str]]()  # The lookups in progress, by host name.


def timeout_text(address: str) -> str:
    """The error text for an unreachable `host:port`. It blames the name server during a lookup."""
    is_resolving = _lookups.running(host_of(address)) is not None
    return "no reply from the name server" if is_resolving else "no reply"


async def resolve(host: str) -> list[str]:
    """The IP addresses of `host`. Cancelling the call returns at once. Raises OSError."""
    with suppress(ValueError):
        ip_address(host)  # This raises ValueError for a name.
        return [host]
    lookup = _lookups.start(partial(_look_up, host), key=host)
    return await shielded(lookup)  # Other callers may share the lookup, so it must not be cancelled.


def _look_up(host: str) -> list[str]:
    """Blocks until the name server replies."""
    getaddrinfo = unpatched("socket", "getaddrinfo", socket.getaddrinfo)
    found = getaddrinfo(host, None, 0, socket.SOCK_STREAM)
    ips: list[str] = []
    for *_, sockaddr in found:
        ip = sockaddr[0]
        # An IPv6 socket address has four fields. The last is its zone if it is link-local, and otherwise 0.
        zone = sockaddr[3] if len(sockaddr) == 4 else 0
        ips.append(f"{ip}%{zone}" if zone else ip)
    return list(dict.fromkeys(ips))  # A hosts file may repeat an address.


def is_loopback(host: str) -> bool:
    try:
        address = ip_address(host.strip("[]"))
        mapped = getattr(address, "ipv4_mapped", None)  # This is the IPv4 address in ::ffff:127.0.0.1.
        return (mapped or address).is_loopback
    except ValueError:
        return host == "localhost"
