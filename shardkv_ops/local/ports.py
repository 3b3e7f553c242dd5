"""Chooses, checks and reserves the loopback ports of a local cluster."""

import errno
import itertools
import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress

from shardkv.wire.util.address import split_address
from shardkv_ops.local.errors import ClusterError

FIRST_PORT, LAST_PORT = 10_000, 30_000  # Linux uses higher ports for outgoing connections.


def unused_addresses(port: int, used: set[str]) -> Iterator[str]:
    """The loopback addresses from `port` upwards that are not in `used`."""
    addresses = (f"127.0.0.1:{number}" for number in itertools.count(port))
    return (address for address in addresses if address not in used)


def check_free(addresses: Iterable[str], advice: str = "", option: str = "--port") -> None:
    """Raise ClusterError if a program listens at one of these addresses. Empty ones are ignored.

    `option` is the option of `shardkv up` that chose the addresses.
    """
    for address in filter(None, addresses):
        host, port = split_address(address)
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise ClusterError(f"cannot listen at {address}: {error.strerror}") from None
                advice = advice or (
                    f"stop that program, or choose other ports with {option} "
                    f"{port + 1000 if port < 64000 else 7400} (`make up UP='{option} …'`)"
                )
                raise ClusterError(f"port {port} is in use by another program: {advice}") from None


def free_port_base(count: int = 40) -> int:
    """Find and reserve `count` consecutive free ports, and return the first.

    The search starts at an offset derived from the pid, so that concurrent searches find different ports.
    """
    base = FIRST_PORT + (os.getpid() * 101) % (LAST_PORT - FIRST_PORT - count)
    while not all(_is_free(port) for port in range(base, base + count)):
        base += count
        if base + count > LAST_PORT:
            base = FIRST_PORT
    reserve_ports(range(base, base + count))
    return base


def reserve_ports(ports: Iterable[int]) -> None:
    """Keep other searches away from these ports for about a minute, so that servers have time to bind them.

    A closed connection is left in the state TIME_WAIT on each port. That blocks a plain `bind`, as in
    `_is_free`, but not a server, which sets SO_REUSEADDR. If another program binds a port all the same, the
    cluster fails to start with a one-line error.
    """
    for port in ports:
        address = ("127.0.0.1", port)
        with suppress(OSError), socket.create_server(address) as server, socket.create_connection(address, 1.0):
            server.settimeout(1.0)
            server.accept()[0].close()  # The side that closes first enters TIME_WAIT.


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
