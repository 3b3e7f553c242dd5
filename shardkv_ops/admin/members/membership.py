"""The client side of Raft membership changes: add, promote, remove and replace replicas.

The group's leader does the work (`raft/membership/reconfigure.py`): new replicas first catch up as learners,
and then all voters change at once by joint consensus (Raft paper, section 6). A request states the desired
members, not a difference, so an interrupted change can be repeated. It also names the members from which it was
computed.
"""

import asyncio
import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from dataclasses import replace as replace_fields
from math import inf

from shardkv.raft import majority
from shardkv.wire.calls import QUERY_INCARNATION, Code, Rejection
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus, Statuses
from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.members.replicas import group_name, query_replicas, require_leader, rpc_name
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.symptoms.login_problems import (
    describe_rejection,
    has_invalid_certificate,
    login_advice,
)
from shardkv_ops.observe.symptoms.replica_problems import catch_up_obstacle

# The timeout of one request, slightly longer than the server allows for one attempt.
REQUEST_TIMEOUT_SECONDS = 35.0
# The delay between two attempts.
RETRY_SECONDS = 0.2
MAX_FAILED_TRANSFERS = 3  # Once a command has seen this many fail, further ones do not count as progress.


@dataclass(frozen=True)
class Members:
    """A group's members, as maps from replica number to address. The field names are part of the request."""

    voters: dict[str, str]
    learners: dict[str, str] = field(default_factory=dict)
    # The disk incarnations of some replicas, by replica number.
    disks: dict[str, str] = field(default_factory=dict)

    def all_replicas(self) -> dict[str, str]:
        return {**self.voters, **self.learners}

    def without(self, number: str) -> Members:
        return Members(
            {node: address for node, address in self.voters.items() if node != number},
            {node: address for node, address in self.learners.items() if node != number},
        )


def with_added(current: Members, number: str, address: str, learner: bool) -> Members:
    """Return the members after adding a replica. Raises Failed."""
    _check_new(current.all_replicas(), number, address)
    if number in current.voters:
        return current
    if learner:
        return Members(current.voters, {**current.learners, number: address})
    return Members({**current.voters, number: address}, current.without(number).learners)


def with_promoted(current: Members, gid: int, number: str) -> Members:
    """Return the members after promoting a learner to a voter. Raises Failed."""
    if number not in current.all_replicas():
        raise Failed(f"{group_name(gid)} has no replica {number}; it has {', '.join(current.all_replicas())}")
    return Members({**current.voters, number: current.all_replicas()[number]}, current.without(number).learners)


def with_removed(current: Members, gid: int, replica: str) -> Members:
    """Return the members after removing a replica. Raises Failed if it is the last voter."""
    remaining = current.without(replica)
    if not remaining.voters:
        instead = (
            f"remove the group instead, with `shardkv admin leave {gid}`" if gid else "add another one first"
        )
        raise Failed(f"replica {replica} is the last one of {group_name(gid)}: {instead}")
    return remaining


def with_replaced(current: Members, gid: int, replica: str, number: str, address: str) -> Members:
    """Return the members after replacing `replica` with replica `number` at `address`. Raises Failed."""
    present = current.all_replicas()
    # A replica that keeps its number may be missing: an interrupted attempt may have removed its old disk.
    if replica not in present and number not in present and number != replica:
        raise Failed(f"{group_name(gid)} has no replica {replica}; it has {', '.join(present)}")
    if number != replica and number in current.voters and replica in present:
        # Otherwise a typo would shrink the group and report success.
        raise Failed(
            f"replica {number} is a voter of group {gid} already, so it cannot replace replica {replica}. "
            f"To remove replica {replica}, run `shardkv admin member remove {gid} {replica}`"
        )
    remaining = current.without(replica)
    _check_new(remaining.all_replicas(), number, address)
    if replica in current.learners:
        return Members(remaining.voters, {**remaining.learners, number: address})
    return Members({**remaining.voters, number: address}, remaining.without(number).learners)


def _check_new(current: Mapping[str, str], number: str, address: str) -> None:
    """Raise Failed if the new replica's number or address belongs to a different member."""
    if current.get(number, address) != address:
        raise Failed(
            f"replica {number} is at {current[number]}: give the new replica a number that the group has "
            "never used"
        )
    if address in [at for node, at in current.items() if node != number]:
        raise Failed(f"another replica of the group is at {address}")


async def change_members(
    session: Session,
    gid: int,
    target: Callable[[Members], Members],
    number: str | None,
    address: str | None,
    force: bool,
    timeout: float,
    replacing: bool,
    on_request: Callable[[Members], None],
    waits_for_progress: bool = False,
) -> tuple[Members, bool]:
    """Change the members of a group to `target(current members)`. Returns them, and whether anything changed.

    The target is computed once. It is then sent to the current leader until that confirms it or `timeout`
    expires; `on_request` is called before each attempt. `number` and `address` identify the replica that is
    added or promoted, if any. Only with `replacing` may it have another disk than the one that is registered
    for its number. `force` skips the checks. With `waits_for_progress`, the timeout starts again for as
    long as that replica is catching up. Raises Failed.
    """
    changed = False
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    before = wanted = None
    reason, obstacle, min_lag, failures = "no leader replied", "", inf, 0
    max_failures = min_apply_lag = inf
    while loop.time() < deadline:
        rejections: dict[str, Rejection] = {}
        try:
            replicas = await query_replicas(session, gid, min(10.0, timeout), rejections)
            leader = require_leader(gid, replicas)
        except Failed as error:
            if error.status != UNREACHABLE:
                raise
            reason = str(error)
            await asyncio.sleep(RETRY_SECONDS)
            continue
        if before is None or wanted is None:
            before = Members(leader.members.voters, leader.members.learners)
            disks = {n: disk for n, disk in leader.disks.members.items() if n in before.all_replicas()}
            wanted = target(before)
            if address is not None and number is not None:
                disk = await _query_incarnation(session, gid, number, address, leader, rejections)
                known = leader.disks.members.get(number, "")
                if not replacing and number in before.all_replicas() and disk not in (known, QUERY_INCARNATION):
                    raise Failed(
                        f"replica {number} is a member with disk {known or '(not known yet)'}, and {address} "
                        f"has {disk}: `admin member replace {gid} {number} {number}={address}`"
                    )
                changed = disk != known
                wanted = replace_fields(wanted, disks={number: disk})
            if replace_fields(wanted, disks={}) == before and not changed:
                return wanted, False
            if not force:
                _check_quorum(gid, wanted.voters, replicas, number, rejections)
            before = replace_fields(before, disks=disks)
        progress = leader.catching_up.get(number or "")
        if progress and waits_for_progress:
            # A transfer that makes no progress fails within seconds, and the lag shrinks only after it.
            is_same_transfer = progress.is_sending and progress.failed_snapshots <= failures
            is_closer = not progress.failed_snapshots and progress.lag_entries < min_lag
            max_failures = min(max_failures, progress.failed_snapshots + MAX_FAILED_TRANSFERS)
            is_hopeless = progress.reason or progress.failed_snapshots >= max_failures
            if (is_same_transfer or is_closer) and not is_hopeless:
                deadline = loop.time() + timeout
            min_lag = inf if progress.is_sending else min(min_lag, progress.lag_entries)
            failures = progress.failed_snapshots if progress.is_sending else -1
        newcomer = replicas.get(address or "")
        if newcomer and not progress and waits_for_progress:
            # It has received the log, but may vote only once it has applied nearly all of it.
            apply_lag = leader.commit_index - newcomer.applied_index
            if apply_lag < min_apply_lag:
                min_apply_lag = apply_lag
                deadline = loop.time() + timeout
        obstacle = catch_up_obstacle(progress, newcomer)
        on_request(wanted)
        request = {**asdict(wanted), "made_for": asdict(before)}
        done, reason = await _request_change(session, leader.leader, request, deadline - loop.time())
        if done:
            return wanted, True
        await asyncio.sleep(RETRY_SECONDS)
    if obstacle:
        reason = f"replica {number} cannot catch up: {obstacle}"
    raise Failed(
        f"the change was not confirmed within {timeout:.0f} s, and may still happen: {reason}. Run the command "
        "again",
        UNREACHABLE,
    )


async def _query_incarnation(
    session: Session,
    gid: int,
    number: str,
    address: str,
    leader: ReplicaStatus,
    rejections: dict[str, Rejection],
) -> str:
    """Return the disk incarnation of the replica at `address`, or `QUERY_INCARNATION` if it does not reply.

    Raises Failed if the process there is another replica, or belongs to another cluster than `leader`.
    A rejection is added to `rejections`.
    """
    status = await fetch_status(session.dialer, address, rpc_name(gid, "status"), rejections=rejections)
    if status is None:
        # It may only be rejecting this login, because it has not received the users yet.
        return QUERY_INCARNATION
    if (status.gid, str(status.replica)) != (gid, number):
        raise Failed(
            f"the process at {address} is replica {status.replica} of group {status.gid}, not replica "
            f"{number} of group {gid}"
        )
    cluster, own = status.cluster, leader.cluster
    # Processes of different clusters never communicate, so the group would wait for the new replica forever.
    if cluster != own and cluster and own:
        raise Failed(
            f"the process at {address} belongs to cluster {cluster!r}: start it on an empty directory with "
            f"--cluster {own}"
        )
    return status.disks.incarnation


def _check_quorum(
    gid: int,
    wanted: Mapping[str, str],
    replicas: Statuses,
    number: str | None,
    rejections: Mapping[str, Rejection],
) -> None:
    """Raise Failed unless a majority of `wanted` is reachable. The new replica `number` counts as such.

    A replica with an invalid certificate never counts, because a new leader could not connect to it.
    """
    closed = [address for address in wanted.values() if has_invalid_certificate(rejections.get(address))]
    replying = [
        address for node, address in wanted.items() if replicas.get(address) is not None or node == number
    ]
    up = sum(address not in closed for address in replying)
    if up < majority(len(wanted)):
        remedy = "Start more of them first"
        if closed:
            rejection = rejections[closed[0]]
            remedy = f"{closed[0]} {describe_rejection(rejection)}. {login_advice(rejection)}"
        raise Failed(
            f"{group_name(gid)} would have {plural(len(wanted), 'replica')}, of which "
            f"{plural(up, 'replies', 'reply')}: too few for a majority. {remedy}. With "
            "--force the command goes on, and the group stops serving until they run"
        )


async def _request_change(
    session: Session, leader: str, request: Mapping[str, object], seconds: float
) -> tuple[bool, str]:
    """Send one membership request. Returns whether the change is done, and the reason if not."""
    timeout = min(REQUEST_TIMEOUT_SECONDS, max(1.0, seconds))
    result = await call_once(session.dialer, leader, "raft.members", json.dumps(request).encode(), timeout)
    if result.code is Code.DENIED:
        raise Failed(result.text, kind="PermissionDenied")
    if result.code is Code.BAD_REQUEST:
        raise Failed(f"refused: {result.text}")
    return result.code is Code.OK, result.detail
