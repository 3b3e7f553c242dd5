"""Judges a node's --address and --listen by what they resolve to, and notices when that changes.

A node advertises the host of --address to the others. It listens on --listen, or without that on the same host.
--join names nodes of the cluster that it is to join.

A name tells nothing by itself: Debian and Ubuntu resolve a machine's own name to 127.0.1.1.
"""

import asyncio
import socket
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address

from shardkv.wire.rpc.resolver import is_loopback, resolve
from shardkv.wire.util.address import split_address
from shardkv_ops.node.options import SupervisorOptions
from shardkv_ops.process.directory.identity import RENUMBERING_ADVICE, CannotStart

LOOKUP_SECONDS = 5.0  # The interval at which a running node resolves the name on which it listens.


async def look_up(host: str) -> list[str]:
    """The IP addresses of a host. There are none if the lookup fails."""
    try:
        return sorted(await resolve(host))
    except OSError, UnicodeError:
        return []


def are_loopback(ips: Collection[str]) -> bool:
    return bool(ips) and all(map(is_loopback, ips))


def bind(ip: str, port: int) -> None:
    """Raise OSError unless this process could listen there."""
    family, *_, address = socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM)[0]
    socket.create_server(address, family=family).close()


def _is_own(ip: str) -> bool:
    """Whether the IP address belongs to this machine, judged by whether a socket can be bound to it."""
    with suppress(OSError):
        bind(ip, 0)
        return True
    return False


def _is_wildcard(ip: str) -> bool:
    return ip_address(ip).is_unspecified


async def check_addresses(options: SupervisorOptions) -> tuple[list[str], bool]:
    """Return the IP addresses to listen on, and whether other machines can reach them. Raises CannotStart."""
    host = options.host
    advertised = await look_up(host)
    listening = await look_up(options.listen) if options.listen else advertised
    if any(map(_is_wildcard, advertised)):
        raise CannotStart(
            f"--address {host} is every interface: give the address at which others reach this node, and "
            f"add --listen {host}"
        )
    given = f"--listen {options.listen}" if options.listen else f"--address {host}"
    if not listening:
        raise CannotStart(f"{given} does not resolve to an IP address: correct the name, or the name server")
    if are_loopback(advertised):
        await _check_loopback(options, advertised, listening)
    is_exposed = not (are_loopback(advertised) and are_loopback(listening))
    if is_exposed and options.tls is None and options.secret_file is None:
        raise CannotStart(
            f"other machines can reach {host if are_loopback(listening) else options.listen_host}, so the node "
            "needs TLS (`shardkv certs --node`) or a --secret-file"
        )
    foreign = [ip for ip in listening if not _is_own(ip)]
    if foreign:
        what = "is" if foreign == [options.listen_host] else f"resolves to {foreign[0]}, which is"
        advice = "" if options.listen else ". Behind NAT or in a container, add --listen 0.0.0.0"
        raise CannotStart(f"{given} {what} not an address of this machine{advice}. {RENUMBERING_ADVICE}")
    return listening, is_exposed


async def _check_loopback(options: SupervisorOptions, advertised: list[str], listening: list[str]) -> None:
    """Reject an --address that resolves to loopback here, if it cannot serve the nodes of --join.

    --address             the node listens on  accepted
    loopback everywhere   anything             if all hosts of --join resolve to loopback
    loopback only here    every interface      always
    loopback only here    a network address    never
    loopback only here    loopback             if all hosts of --join are this machine
    """
    host = options.host
    joined = sorted({split_address(address)[0] for address in options.join})
    if is_loopback(host):  # It is loopback on every machine, so the whole cluster must be on this one.
        ips_by_host = await asyncio.gather(*map(look_up, joined))
        if not all(map(are_loopback, ips_by_host)):
            raise CannotStart(
                f"the nodes of --join cannot reach {host}: give this machine's address in --address"
            )
        return
    if any(map(_is_wildcard, listening)):
        return  # Other machines may resolve the name to a network address, on which the node listens too.
    cause = f"--address {host} resolves to the loopback address {advertised[0]} on this machine"
    advice = f"Give {host} the machine's network address in /etc/hosts, or use --listen 0.0.0.0"
    if not are_loopback(listening):
        raise CannotStart(f"{cause}, where the node's own processes would not reach each other. {advice}")
    ips_by_host = await asyncio.gather(*map(look_up, joined))
    for name, ips in zip(joined, ips_by_host, strict=True):
        if not all(map(_is_own, ips)):
            raise CannotStart(f"{cause}, so {name} could not reach the node. {advice}")


async def wait_for_new_ips(host: str, listening: list[str]) -> list[str]:
    """Return the IP addresses of `host` once they differ from `listening`, and the node can move to them."""
    while True:
        await asyncio.sleep(LOOKUP_SECONDS)
        ips = await look_up(host)
        are_own = bool(ips) and all(map(_is_own, ips))
        would_hide_node = are_loopback(ips) and not are_loopback(listening)
        if are_own and not would_hide_node and ips != listening:
            return ips
