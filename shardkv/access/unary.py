"""Describes a gRPC call in the terms of frames, so that the same rules authorize and charge both."""

from typing import Any

from shardkv import shardkv_pb2 as pb
from shardkv.wire.calls import GRPC_MAY_ONLY_READ, GRPC_PERMISSIONS, Permission
from shardkv.wire.kv.frames import GET, NO_SESSION, RANGE, RELEASE, RENEW, after_prefix, pack_range
from shardkv.wire.security.auth import Login, UnvalidatedLogin

# A gRPC call is authorized and audited as the stream call that needs the same permission.
STREAM_METHODS = {
    Permission.READ: "kv.read",
    Permission.WRITE: "kv.write",
    Permission.ADMIN: "ctl.admin",
    Permission.USER: "ctl.query",
}
# The requests that no quota counts, because their stream calls have no frames either.
UNCHARGED_REQUESTS = (pb.WatchRequest, pb.HistoryRequest, pb.CloseSnapshotRequest)
# The operations of a batch that only read. Each is named after its call.
BATCH_READS = frozenset(
    name
    for name in pb.BatchRequest.Operation.DESCRIPTOR.fields_by_name
    if GRPC_PERMISSIONS[f"/shardkv.shardkv.KV/{name.title().replace('_', '')}"] is Permission.READ
)
# gRPC sends a binary value only under the second key. It is never a valid login, but is meant as one.
AUTHORIZATION_KEYS = ("authorization", "authorization-bin")
# This stands for metadata `authorization` that does not contain exactly one login.
UNREADABLE_LOGIN = UnvalidatedLogin("", "")


def is_condition(write: pb.TxnRequest.Write) -> bool:
    """Whether a write of a transaction only states a condition on a version."""
    return write.HasField("expect_version")


def login_in(metadata: Any) -> Login | None:
    """The login in the metadata of a gRPC call, which is not verified yet.

    The result is None only if the call has no `authorization`, because it then runs as the user of its
    certificate. A caller that meant to log in as somebody else must never get those permissions.
    """
    logins = [_parse_authorization(value) for key, value in metadata or () if key in AUTHORIZATION_KEYS]
    if not logins:
        return None
    is_unambiguous = all(login == logins[0] for login in logins)
    return logins[0] if is_unambiguous else UNREADABLE_LOGIN


def _parse_authorization(value: str | bytes) -> Login:
    if isinstance(value, bytes):
        return UNREADABLE_LOGIN
    scheme, _, credentials = value.partition(" ")
    name, _, token = credentials.lstrip(" ").partition(":")
    if scheme.lower() != "bearer" or not name or not token:  # Schemes are case-insensitive (RFC 9110, 11.1).
        return UNREADABLE_LOGIN
    return UnvalidatedLogin(name, token)


def has_identity(request: Any) -> bool:
    """Whether a request of the service `KV` has an identity, under which its writes are deduplicated."""
    return hasattr(request, "identity") and request.identity.session not in (b"", NO_SESSION)


def permission_for(path: str, request: Any) -> Permission | None:
    """The permission that a call needs. While `request` is None, that is the least that it may need."""
    if path not in GRPC_MAY_ONLY_READ:
        return GRPC_PERMISSIONS[path]
    if isinstance(request, pb.BatchRequest):
        names = {each.WhichOneof("what") for each in request.operations}
        only_reads = bool(names) and names <= BATCH_READS
    elif request is None:
        only_reads = True
    else:  # It is a transaction.
        only_reads = bool(request.read) and all(map(is_condition, request.write))
    return Permission.READ if only_reads else Permission.WRITE


def operations_of(request: Any) -> list[tuple[int, bytes, bytes]]:
    """The kind, key and argument of each operation in a request.

    The rules tell only ranges and renewals from other operations, so GET stands for all of those.
    """
    match request:
        case pb.TxnRequest():
            keys = [*request.read, *(each.key for each in (*request.expect, *request.write))]
        case pb.BatchRequest():
            keys = []
            for operation in request.operations:
                name = operation.WhichOneof("what")
                if name:
                    keys.append(getattr(operation, name).key)
        case (
            pb.ScanRequest()
            | pb.CountRequest()
            | pb.DeleteRangeRequest()
            | pb.WatchRequest()
            | pb.HistoryRequest()
        ):
            return [(RANGE, request.start, pack_range(request.end, 0))]
        case pb.ListRequest():
            return [(RANGE, request.prefix, pack_range(after_prefix(request.prefix), 0))]
        case pb.RenewRequest():
            return [(RENEW, request.key, b"")]
        case pb.ReleaseRequest():
            return [(RELEASE, request.key, b"")]
        case pb.OpenSnapshotRequest():
            keys = []  # The gateway makes stream calls for a snapshot, and those are authorized by their keys.
        case _:
            keys = [] if hasattr(request, "snapshot") else [request.key]
    return [(GET, key, b"") for key in keys]
