"""What the authorizer needs to know about the payload of a stream call. The payload may be malformed."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import User
from shardkv.shardctrler.queries.visibility import KeyVisibility
from shardkv.wire.kv import frames, wait_queue
from shardkv.wire.kv.frames import (
    DELETE_RANGE,
    RANGE,
    RANGE_BACK,
    SCAN_OP,
    SETTLE,
    MalformedFrame,
    after_prefix,
    unpack_range,
)
from shardkv.wire.kv.history import Detail, HistoryRequest
from shardkv.wire.kv.snapshots import SnapshotRequest
from shardkv.wire.kv.transactions import KINDS_WITH_BODY, ResolveAction, pack, packed_body_of, unpack

# The resolve actions that decide a transaction's participant.
DECISIONS = (bytes([ResolveAction.COMMIT]), bytes([ResolveAction.ABORT]))


def parse(kind: type[Any], payload: bytes) -> Any:
    """Decode a protobuf message, or return None if it is malformed."""
    try:
        return kind.FromString(payload)
    except DecodeError:
        return None


def snapshot_request(payload: bytes) -> SnapshotRequest | None:
    """Decode a request for a read snapshot, or return None if it is malformed: the server will reject it."""
    try:
        return SnapshotRequest.unpack(payload)
    except MalformedFrame:
        return None


def reads_all(method: str, payload: bytes) -> bool:
    """Whether the call exports the users or opens a view of all data of a replica. Requests for further pages
    do not count.
    """
    if method != "kv.view":
        return method == "ctl.export"
    request = parse(pb.ViewRequest, payload)
    return request is not None and not request.id and not request.close


def member_in(kind: type[ctl.ChangesRequest | ctl.AccountsRequest], payload: bytes) -> int | None:
    """The group on whose behalf the request is made, if any."""
    request = parse(kind, payload) or kind()
    return int(request.member.gid) if request.HasField("member") else None


def restrict_changes_request(visibility: KeyVisibility, payload: bytes) -> bytes:
    """Restrict a request for shard map changes: no user names, and only keys that the caller may see."""
    request = parse(ctl.ChangesRequest, payload)
    if request is None:
        return payload  # The server will reject the malformed request.
    request.with_users = False
    request.sight[:] = visibility.prefixes
    return request.SerializeToString()


def restrict_query(visibility: KeyVisibility, payload: bytes) -> bytes:
    """Restrict a request for the shard map to the retained prefixes that the caller may see."""
    request = parse(ctl.QueryRequest, payload)
    if request is None:
        return payload  # The server will reject the malformed request.
    request.sight[:] = visibility.prefixes
    return request.SerializeToString()


def restrict_history(payload: bytes) -> bytes:
    """Restrict a request for the history, so that its reply names no key outside the requested range."""
    try:
        request = HistoryRequest.unpack(payload)
    except MalformedFrame:
        return payload  # The server will reject the malformed request.
    return request._replace(detail=min(request.detail, Detail.WITHIN_SPAN)).pack()


def _forbids_body(user: User, packed: bytes) -> bool:
    body = unpack(packed)
    may_scan_all = all(user.may_scan(start, end) for start, end, _ in body.ranges)
    return not (may_scan_all and user.may_access(body.keys))


def restrict_footprint(user: User, payload: bytes) -> bytes:
    """Cut the covers of a wide transaction down to the user's prefixes, which its clerk does not know."""
    try:
        request = wait_queue.unpack_request(payload)
        body = unpack(request.footprint)
    except MalformedFrame:
        return payload
    # A cover is a range with a tag (`wire/kv/wait_queue.py`).
    covers = [(start, end, tag) for start, end, tag in body.ranges if tag]
    if not covers:
        return payload
    ranges: list[tuple[bytes, bytes, bytes]] = [(start, end, tag) for start, end, tag in body.ranges if not tag]
    for prefix in _outermost(user.prefixes):
        above_prefix = after_prefix(prefix)
        for start, end, tag in covers:
            # Intersect the cover with the prefix. An empty end means that there is no upper bound.
            common_start = max(start, prefix)
            common_end = min(end, above_prefix) if end and above_prefix else end or above_prefix
            if common_start < common_end or not common_end:
                ranges.append((common_start, common_end, tag))
    footprint = pack(replace(body, ranges=tuple(ranges)))
    return wait_queue.pack_request(request._replace(footprint=footprint))


def _outermost(prefixes: Iterable[bytes]) -> list[bytes]:
    """The sorted prefixes, without those that another one includes."""
    outermost: list[bytes] = []
    for prefix in sorted(prefixes):
        if not outermost or not prefix.startswith(outermost[-1]):
            outermost.append(prefix)
    return outermost


def forbids_footprint(user: User, payload: bytes) -> bool:
    """Whether a request would reserve a key outside the user's prefixes."""
    try:
        request = wait_queue.unpack_request(restrict_footprint(user, payload))
        return _forbids_body(user, request.footprint)
    except MalformedFrame:
        return False  # It reserves nothing: it has no footprint, or the server will reject it.


def range_of(kind: int, key: bytes, value: bytes) -> tuple[bytes, bytes] | None:
    """The start and the end of a scan, a count or a range delete, or else None. Raises MalformedFrame."""
    if kind == SCAN_OP:
        return key, frames.unpack_scan(value)[0]
    if kind in (RANGE, DELETE_RANGE):
        return key, unpack_range(value)[0]
    if kind == RANGE_BACK:
        return unpack_range(value)[0], key
    return None


def forbids(user: User, kind: int, key: bytes, value: bytes) -> bool:
    """Whether an operation touches a key outside the user's prefixes."""
    try:
        if (span := range_of(kind, key, value)) is not None:
            return not user.may_scan(*span)
        if kind == SETTLE and value[:1] in DECISIONS:
            # The user was allowed to prepare these writes, and their keys must not stay locked.
            return False
        if kind in KINDS_WITH_BODY:
            return _forbids_body(user, packed_body_of(kind, value)) or not user.may_access([key])
    except MalformedFrame:
        return True  # The server rejects malformed operations anyway.
    return not user.may_access([key])
