"""Rate limits and connection limits of users and key prefixes, as the controllers store them. Pure.

    operations    Operations per second.
    bytes         Bytes per second of requests and, for users, also of replies.
    connections   Concurrent connections. Only a user's quota can limit them.

Every process enforces the limits separately (`shardkv/access/quotas.py`). Admins cannot have a quota, so
that they can always change quotas.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.wire.util.key_text import escape_key

MAX_PREFIX_QUOTAS = 64
MAX_PREFIX_BYTES = 1024
MAX_RATE = 1 << 40
MAX_CONNECTIONS = 1_000_000


@dataclass(frozen=True, slots=True)
class Quota:
    """The limits of one quota. A limit of 0 means unlimited."""

    operations: int = 0
    bytes: int = 0
    connections: int = 0


@dataclass(frozen=True, slots=True)
class Quotas:
    """All quotas, by user and by key prefix."""

    users: dict[str, Quota] = field(default_factory=dict)
    prefixes: dict[bytes, Quota] = field(default_factory=dict)

    def with_quota(self, request: pb.Quota) -> Quotas:
        """Add or replace a quota. Raises AdminRejection."""
        quota = _validated_quota(request)
        if request.WhichOneof("whose") == "user":
            return Quotas({**self.users, request.user: quota}, self.prefixes)
        if request.prefix not in self.prefixes and len(self.prefixes) >= MAX_PREFIX_QUOTAS:
            raise AdminRejection(
                RejectionCode.TOO_MANY_QUOTAS,
                f"there are already {MAX_PREFIX_QUOTAS} prefixes with quotas, which is the limit",
            )
        return Quotas(self.users, {**self.prefixes, request.prefix: quota})

    def without_quota(self, request: pb.Quota) -> Quotas:
        """Remove a quota. Raises AdminRejection if there is none."""
        name = request.WhichOneof("whose")
        if (name == "user" and request.user in self.users) or request.prefix in self.prefixes:
            users = {
                user: quota for user, quota in self.users.items() if name != "user" or user != request.user
            }
            prefixes = {
                prefix: quota
                for prefix, quota in self.prefixes.items()
                if name != "prefix" or prefix != request.prefix
            }
            return Quotas(users, prefixes)
        raise AdminRejection(RejectionCode.UNKNOWN_QUOTA, "this user or prefix has no quota")

    def without_user(self, name: str) -> Quotas:
        return Quotas({user: quota for user, quota in self.users.items() if user != name}, self.prefixes)

    # ---- Encoding

    def encode(self) -> list[pb.Quota]:
        found = [_quota_to_pb(quota, user=name) for name, quota in sorted(self.users.items())]
        return found + [_quota_to_pb(quota, prefix=prefix) for prefix, quota in sorted(self.prefixes.items())]

    @classmethod
    def decode(cls, messages: Iterable[pb.Quota]) -> Quotas:
        users, prefixes = dict[str, Quota](), dict[bytes, Quota]()
        for message in messages:
            quota = Quota(message.operations, message.bytes, message.connections)
            if message.WhichOneof("whose") == "user":
                users[message.user] = quota
            elif message.prefix:
                prefixes[message.prefix] = quota
        return cls(users, prefixes)

    def list_quotas(self) -> Sequence[dict[str, object]]:
        """The quotas, for `admin quota list`."""
        return list(map(_list_entry, self.encode()))


def _list_entry(message: pb.Quota) -> dict[str, object]:
    """`prefix` may be ambiguous, so the entry also has `escaped_prefix` if that differs."""
    shown, exact = message.prefix.decode(errors="backslashreplace"), escape_key(message.prefix)
    return {
        "user": message.user or None,
        "prefix": shown or None,
        **({} if exact == shown else {"escaped_prefix": exact}),
        "operations": message.operations,
        "bytes": message.bytes,
        "connections": message.connections,
    }


def _validated_quota(request: pb.Quota) -> Quota:
    """Validate a request, and return its quota. Raises AdminRejection."""
    name = request.WhichOneof("whose")
    if name is None or not (request.user or request.prefix):
        raise AdminRejection(RejectionCode.BAD_QUOTA, "a quota needs a user or a non-empty prefix")
    if len(request.prefix) > MAX_PREFIX_BYTES:
        raise AdminRejection(RejectionCode.BAD_QUOTA, f"a prefix may have at most {MAX_PREFIX_BYTES} bytes")
    if not (request.operations or request.bytes or request.connections):
        raise AdminRejection(
            RejectionCode.BAD_QUOTA,
            "a quota needs a limit. To remove the quota, use `shardkv admin quota remove`",
        )
    if max(request.operations, request.bytes) > MAX_RATE:
        raise AdminRejection(RejectionCode.BAD_QUOTA, f"a rate may be at most {MAX_RATE:,} per second")
    if request.connections > MAX_CONNECTIONS:
        raise AdminRejection(
            RejectionCode.BAD_QUOTA, f"a quota may allow at most {MAX_CONNECTIONS:,} connections"
        )
    if request.connections and name != "user":
        raise AdminRejection(
            RejectionCode.BAD_QUOTA, "a prefix cannot limit connections: only a user's quota can"
        )
    return Quota(request.operations, request.bytes, request.connections)


def _quota_to_pb(quota: Quota, user: str = "", prefix: bytes = b"") -> pb.Quota:
    message = pb.Quota(operations=quota.operations, bytes=quota.bytes, connections=quota.connections)
    if user:
        message.user = user
    else:
        message.prefix = prefix
    return message
