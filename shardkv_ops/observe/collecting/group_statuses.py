"""Scatter-gather of the statuses of one group's replicas, with the group's leader as the failure detector.

A machine that hangs, or has no power, refuses no connection, so a call to it lasts until a timeout. That
timeout is long, so that a distant or busy replica is not reported as dead. But the leader's status names the
followers that have stopped replying to it. Such a follower gets only a short wait: it may be cut off from the
leader alone, and then it replies about as fast as the others.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from shardkv.wire.calls import Rejection
from shardkv.wire.status import ReplicaStatus, Statuses, leader_among, reachable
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


async def gather_members(
    addresses: Iterable[str], fetch: FetchStatus, rejections: dict[str, Rejection]
) -> Statuses:
    """Like `gather_statuses`, but corrects the addresses by the group's own list of its voters.

    The controllers learn of a replacement only after the group has committed it. The addresses stay as they are
    if no replica knows a leader, because the list of such a replica may be outdated.
    """
    replicas = await gather_statuses(addresses, fetch)
    statuses = reachable(replicas).values()
    informed = leader_among(statuses) or next((status for status in statuses if status.leader), None)
    if informed is None:
        return replicas
    numbers = {str(status.replica) for status in statuses}  # A replica may have two host names.
    missing = [
        address
        for number, address in informed.members.voters.items()
        if address and address not in replicas and number not in numbers
    ]
    newest = max(statuses, key=lambda status: (status.term, bool(status.leader)))
    named = replicas.get(newest.leader)
    if named and not leader_among(statuses):
        missing.append(newest.leader)  # It has replied just before its election, as during a handover.
    replicas |= await gather_statuses(missing, fetch, statuses)
    if leader_among(replicas.values()):
        drop_non_members(replicas, rejections)
    return replicas


def drop_non_members(replicas: Statuses, rejections: dict[str, Rejection]) -> None:
    """Drop the addresses that belong to no current member, as in a user's list from before `member replace`."""
    statuses = reachable(replicas).values()
    newest = leader_among(statuses) or max(statuses, key=lambda status: status.log_position, default=None)
    members = dict(newest.members.everyone()) if newest else {}
    if not members or not all(members.values()):
        return  # Without the address of every member, any address may be that of one.
    for address, status in list(replicas.items()):
        is_member_by_number = status and str(status.replica) in members  # It may have two host names.
        if address not in members.values() and not is_member_by_number:
            del replicas[address]
            rejections.pop(address, None)


def silent_addresses(leader: ReplicaStatus) -> set[str]:
    """The addresses of the followers that have stopped replying to this leader."""
    return {address for number, address in leader.members.everyone() if int(number) in leader.silent_followers}
