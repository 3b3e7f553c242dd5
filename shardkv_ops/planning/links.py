"""Probes the links between the voters that stay when a node stops, for `admin node can-stop`.

A group's report shows only the links of its leader. Followers exchange no messages, so a broken link between
them would go unnoticed until they must elect a new leader.
"""

import asyncio
from collections.abc import Sequence
from itertools import combinations

from shardkv.wire.calls import Code
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.relayed_calls import FORWARD, PROBE, RelayedCall
from shardkv.wire.rpc.retries import call_once


async def find_missing_link(
    dialer: Dialer, voters: Sequence[str], quorum: int, timeout: float
) -> tuple[str, str] | None:
    """Return two voters that cannot reach each other, unless some voter reaches a quorum all the same.

    `voters` has the addresses of at least `quorum` replicas of one group.
    """
    links = list(combinations(voters, 2))
    results = await asyncio.gather(*(_is_link_working(dialer, *link, timeout) for link in links))
    broken = [link for link, is_working in zip(links, results, strict=True) if not is_working]
    for candidate in voters:
        unreachable = sum(candidate in link for link in broken)
        if len(voters) - unreachable >= quorum:
            return None
    return broken[0]


async def _is_link_working(dialer: Dialer, one: str, other: str, timeout: float) -> bool:
    """Have each replica call the other, because each sends its Raft messages on a connection that it opens."""

    async def probe(source: str, target: str) -> Code:
        call = RelayedCall(target, PROBE, b"", timeout)
        # The source needs all of `timeout` to find that its packets are dropped.
        result = await call_once(dialer, source, FORWARD, call.pack(), 2 * timeout)
        return result.code

    codes = set(await asyncio.gather(probe(one, other), probe(other, one)))
    # RETRY is a source's report that its call has failed. STOPPED means that the source itself has not replied,
    # so the other direction must do.
    return Code.RETRY not in codes and codes != {Code.STOPPED}
