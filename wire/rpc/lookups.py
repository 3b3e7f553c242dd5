"""What the callers of a `Dialer` need of its `Resolver`: early lookups, waits for them, and their failures.

With a dialer that looks up no names, these functions do nothing.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from math import inf

from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.candidates import Candidate
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.resolver import NO_REPLY, LookupFailure, Resolver, is_ip_address
from shardkv.wire.util.address import host_of


def prefetch(dialer: Dialer, addresses: Iterable[str]) -> None:
    """See `Resolver.prefetch`."""
    resolver = dialer.resolver
    if resolver is not None:
        resolver.prefetch(dict.fromkeys(map(host_of, addresses)))


def needs_lookups(dialer: Dialer, addresses: Iterable[str]) -> bool:
    """Whether the dialer would look up the host of any of these addresses."""
    return dialer.resolver is not None and not all(map(is_ip_address, map(host_of, addresses)))


def lookup_failure(resolver: Resolver | None, address: str) -> LookupFailure | None:
    """See `Resolver.failure`. With such a failure, a call without a reply says nothing about its peer."""
    if resolver is None or isinstance(address, Candidate):
        return None
    return resolver.failure(host_of(address))


def unanswered_lookup(dialer: Dialer, addresses: Iterable[str]) -> str:
    """Describe a failed lookup that leaves open whether one of these hosts exists. Empty if there is none."""
    failures = (lookup_failure(dialer.resolver, address) for address in addresses)
    return next((failure.text for failure in failures if failure and not failure.is_missing), "")


def timeout_text(resolver: Resolver | None, address: str, seconds: float | None = None) -> str:
    """The error text for a timeout of `seconds`. It blames the name server if no address could be dialled.

    It then leaves the time out, because a lookup outlasts the attempts that wait for it.
    """
    is_unresolved = resolver is not None and not resolver.has_addresses(host_of(address))
    if is_unresolved and lookup_failure(resolver, address):
        return NO_REPLY
    return "no reply" if seconds is None else f"no reply within {seconds:.3g} s"


async def wait_for_lookup(dialer: Dialer, address: str, deadline: float) -> None:
    """Wait for the first lookup of a host, if the dialer has `lookup_seconds` for that. Raises Unreachable.

    A command calls many processes only once, with a short timeout that detects a dead one. A slow lookup must
    not use that time up. Servers and clerks do not wait, because they repeat their calls. `deadline` is a time
    of the event loop.
    """
    resolver, seconds = dialer.resolver, dialer.lookup_seconds
    if resolver is None or not seconds or isinstance(address, Candidate):
        return
    host = host_of(address)
    with suppress(TimeoutError):
        async with asyncio.timeout_at(deadline if deadline < inf else None):
            if await resolver.wait_for_first_lookup(host, seconds):
                return
    raise Unreachable(f"{address}: cannot connect: {NO_REPLY} for {host}", was_sent=False)
