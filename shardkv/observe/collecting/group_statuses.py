"""Scatter-gather of the statuses of one group's replicas, with the group's leader as the failure detector.

A machine that hangs, or has no power, refuses no connection, so a call to it lasts until a timeout. That
timeout is long, so that a distant or busy replica is not reported as dead. But the leader's status names the
followers that have stopped replying to it. Such a follower gets only a short wait: it may be cut off from the
leader alone, and then it replies about as fast as the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from shardkv.wire.status import ReplicaStatus, Statuses, leader_among
from shardkv.wire.util.tasks import cancel

# A silent follower gets as long again as the other replicas have taken, and this much more.
GRACE_SECONDS = 0.25

FetchStatus = Callable[[str], Awaitable[ReplicaStatus | None]]


async def gather_statuses(
    addresses: Iterable[str], fetch: FetchStatus, known: Iterable[ReplicaStatus | None] = ()
) -> Statuses:
    """Call `fetch` for these replicas concurrently. `known` has earlier replies from the same group."""
    clock = asyncio.get_running_loop().time
    began = clock()
    earlier = list(known)
    calls = {address: asyncio.ensure_future(fetch(address)) for address in dict.fromkeys(addresses)}

    def replies() -> Statuses:
        return {address: call.result() if call.done() else None for address, call in calls.items()}

    try:
        while pending := {address: call for address, call in calls.items() if not call.done()}:
            leader = leader_among([*earlier, *replies().values()])
            if leader and pending.keys() <= silent_addresses(leader):
                await asyncio.wait(pending.values(), timeout=clock() - began + GRACE_SECONDS)
                break
            await asyncio.wait(pending.values(), return_when=asyncio.FIRST_COMPLETED)
        return replies()
    finally:
        cancel(*calls.values())


def silent_addresses(leader: ReplicaStatus) -> set[str]:
    """The addresses of the followers that have stopped replying to this leader."""
    return {address for number, address in leader.members.everyone() if int(number) in leader.silent_followers}
