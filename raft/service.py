"""RPC handling that groups and controllers share: Raft errors, membership changes and leadership transfer."""

import asyncio
from collections.abc import Callable, Container, Mapping, Set
from typing import Any

from shardkv.raft.errors import (
    Busy,
    EntryOverwritten,
    EntryTooLarge,
    NotLeader,
    OutcomeUnknown,
    OutOfSpace,
    RaftError,
    Stopped,
    Transferring,
)
from shardkv.raft.membership.reconfigure import reconfigure, transfer_leadership
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.message_checks import MAX_MEMBERS
from shardkv.raft.protocol.messages import MAX_NODE, NodeId
from shardkv.raft.replica import MAX_APPLY_LAG_ENTRIES, Replica
from shardkv.wire.calls import (
    QUERY_INCARNATION,
    Code,
    HandshakeFailed,
    Unreachable,
    ok_reply,
    reject,
)
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import (
    MEMBER_TIMEOUT_SECONDS,
    StatusRejected,
    fetch_member_status,
    request_status,
)
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.upgrades import UPGRADE_FIRST
from shardkv.wire.util.address import check_user_address, split_address
from shardkv.wire.util.bounded_json import parse_json

MAX_MEMBERS_BYTES = 1 << 20  # This limits the size of a membership change request.
MEMBER_KEYS = ("voters", "learners")
CHANGE_TIMEOUT_SECONDS = 30.0  # The timeout of one attempt to change the membership.


def reply_for_error(error: RaftError, replica: Replica) -> bytes:
    """Return the reply for a replica's error. The request was not executed, or its outcome is unknown."""
    match error:
        case NotLeader():
            return reject(Code.NOT_LEADER, replica.leader_address)
        case Busy():
            return reject(Code.BUSY, str(error))
        case OutOfSpace():
            return reject(Code.OUT_OF_SPACE, str(error))
        case EntryTooLarge():
            return reject(Code.BAD_REQUEST, str(error))
        case EntryOverwritten() | OutcomeUnknown() | Transferring():
            return reject(Code.RETRY, str(error))
        case Stopped():
            return reject(Code.STOPPED, str(error))
        case _:
            raise error


def _parse_members(fields: object, what: str = "addresses") -> dict[NodeId, str]:
    """Parse a map from replica IDs to strings. Raises ValueError for anything that no group could store."""
    if not isinstance(fields, dict) or not all(isinstance(value, str) for value in fields.values()):
        raise ValueError(f"members must map replica numbers to {what}")
    if len(fields) > MAX_MEMBERS:
        raise ValueError(f"{len(fields)} members: a group has at most {MAX_MEMBERS} replicas")
    members = {int(node): value for node, value in fields.items()}
    if any(not 0 < node <= MAX_NODE for node in members):
        raise ValueError(f"replica numbers are from 1 to {MAX_NODE}")
    return members


def _parse_group(fields: object) -> tuple[dict[NodeId, str], dict[NodeId, str], dict[NodeId, int]]:
    """Parse the voters and learners with their addresses, and any incarnations. Raises ValueError."""
    if not isinstance(fields, dict) or not isinstance(fields.get("voters"), dict):
        raise ValueError('the request must map the numbers of the "voters" to their addresses')
    voters = _parse_members(fields["voters"])
    learners = _parse_members(fields.get("learners", {}))
    if voters.keys() & learners.keys():
        raise ValueError("a replica cannot be both a voter and a learner")
    hex_disks = _parse_members(fields.get("disks", {}), "disks")
    disks = {node: int(disk, 16) for node, disk in hex_disks.items()}
    if not all(0 < disk < 1 << 64 for disk in disks.values()):
        raise ValueError("a disk's number has 64 bits")
    if not disks.keys() <= voters.keys() | learners.keys():
        raise ValueError('"disks" must only name members')
    return voters, learners, disks


class IncarnationUnavailable(Exception):
    """A replica's incarnation could not be queried. The message gives the reason."""


async def _resolve_incarnations(payload: bytes, dialer: Dialer, gid: int) -> Any:
    """Parse the request, and fill in the incarnations that its caller could not query (`QUERY_INCARNATION`).

    A new controller has no users yet, so it rejects an admin's status request. But it authenticates this
    process by its certificate or secret. Raises IncarnationUnavailable.
    """
    fields = parse_json(payload, MAX_MEMBERS_BYTES)
    disks = fields.get("disks") if isinstance(fields, dict) else None
    if not isinstance(disks, dict):
        return fields
    unknown = [node for node, disk in disks.items() if disk == QUERY_INCARNATION]
    for node in unknown:
        disks[node] = await _query_incarnation(dialer, gid, node, _address_in(fields, node))
    return fields


def _address_in(fields: Mapping[str, Any], node: str) -> str:
    """Return the address of a voter or learner in a request that has not been validated yet, or ""."""
    for key in MEMBER_KEYS:
        members = fields.get(key)
        if isinstance(members, dict) and members.get(node):
            return str(members[node])
    return ""


async def _query_incarnation(dialer: Dialer, gid: int, node: str, address: str) -> str:
    """Query a replica's incarnation. Raises IncarnationUnavailable, or ValueError for a malformed address."""
    advice = f"start replica {node} there first: on an empty directory, if its disk is lost or its log corrupt"
    try:
        split_address(address)
        status = await request_status(
            dialer, address, "kv.status" if gid else "ctl.status", MEMBER_TIMEOUT_SECONDS
        )
    except (HandshakeFailed, StatusRejected) as error:
        raise IncarnationUnavailable(f"{address} rejected the request for its disk ID: {error}") from None
    except Unreachable as error:
        raise IncarnationUnavailable(f"no process replies at {address} ({error}): {advice}") from None
    if (status.gid, str(status.replica)) != (gid, node):
        raise IncarnationUnavailable(f"the process at {address} is not replica {node} of this group: {advice}")
    return status.disks.incarnation


async def _check_levels(
    dialer: Dialer, gid: int, level: int, members: Mapping[NodeId, str], may_be_silent: Container[NodeId] = ()
) -> list[ReplicaStatus]:
    """Return the members' statuses. Raises ValueError if one does not know `level`, or Busy if it is silent."""
    statuses = await asyncio.gather(
        *(fetch_member_status(dialer, gid, address) for address in members.values())
    )
    for (node, address), status in zip(members.items(), statuses, strict=True):
        if status is None and node not in may_be_silent:
            raise Busy(f"the leader gets no reply from {address}, and must check its version first")
        if status is not None and status.knows_level < level:
            reason = f"{address} runs a version that does not know level {level} of this group's state"
            raise ValueError(f"{reason}: {UPGRADE_FIRST}")
    return [status for status in statuses if status is not None]


def _check_applied(learner: ReplicaStatus) -> None:
    """Raise Busy if a learner has received far more of the log than it has applied.

    After a long snapshot, it receives the writes of that time within seconds. As a voter it could become the
    leader, and the group would then serve nobody until it has applied them.
    """
    unapplied = learner.commit_index - learner.applied_index
    if unapplied > MAX_APPLY_LAG_ENTRIES:
        raise Busy(f"replica {learner.replica} must apply {unapplied:,} more entries before it may vote")


async def change_members(
    replica: Replica, payload: bytes, dialer: Dialer, gid: int, level: Callable[[], int]
) -> bytes:
    """Change the members. `payload` is JSON with "voters" and "learners", each mapping IDs to addresses.

    The optional "disks" holds the hexadecimal incarnations that some members should have. The optional
    "made_for" is the membership that the caller has seen, with the same three fields. If the change does not
    finish in time, repeat the request to continue it. Raises RaftError, or ValueError, also if another change
    came first.

    `level` returns the feature level of the state. A replica of an older version is neither added nor promoted.
    One that does not reply is not promoted, and is added only if the request names no disk for it, because such
    a caller may start it afterwards.
    """
    try:
        fields = await _resolve_incarnations(payload, dialer, gid)
    except IncarnationUnavailable as error:
        return reject(Code.BAD_REQUEST, str(error))
    voters, learners, disks = _parse_group(fields)
    members = voters | learners
    current = replica.core.membership
    new_addresses = set(members.values()) - set(current.addresses.values())
    for address in new_addresses:
        check_user_address(address)
    # The versions of these replicas must be checked: those that are new to the group, and those to be promoted.
    arriving = {}
    for node, address in members.items():
        has_new_disk = node in disks and disks[node] != current.incarnations.get(node)
        if node not in current.addresses or has_new_disk:
            arriving[node] = address
    promoted = {node: voters[node] for node in voters.keys() & current.learners}

    async def check_promotion(nodes: Set[NodeId]) -> None:
        if level():
            addresses = {node: voters[node] for node in sorted(nodes)}
            for status in await _check_levels(dialer, gid, level(), addresses):
                _check_applied(status)

    made_for = None
    if fields.get("made_for") is not None:
        seen_voters, seen_learners, seen_disks = _parse_group(fields["made_for"])
        made_for = Membership(
            voters=frozenset(seen_voters),
            learners=frozenset(seen_learners),
            addresses=seen_voters | seen_learners,
            incarnations=seen_disks,
        )
    try:
        async with asyncio.timeout(CHANGE_TIMEOUT_SECONDS):
            if level() and replica.is_leader:
                # A learner need not reply yet, because `check_promotion` asks it again before it may vote.
                may_be_silent = (arriving.keys() - disks.keys()) | promoted.keys()
                await _check_levels(dialer, gid, level(), arriving | promoted, may_be_silent)
            await reconfigure(replica, voters, learners, disks, made_for, check_promotion)
    except ValueError as error:
        return reject(Code.BAD_REQUEST, str(error))
    except TimeoutError:
        return reject(Code.BUSY, "the change of the members is still in progress: try again to continue it")
    return ok_reply(replica.core.membership.encode())


def transfer_leader(replica: Replica, payload: bytes) -> bytes:
    """Start a leadership transfer to the replica whose ID is in `payload`, or else to the most up-to-date one.

    Raises RaftError, or ValueError if `payload` is not a number.
    """
    to = int(payload or b"0")
    try:
        transfer_leadership(replica, to)
    except ValueError as error:
        return reject(Code.BAD_REQUEST, str(error))
    return ok_reply(b"")
