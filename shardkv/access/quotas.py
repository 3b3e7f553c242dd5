"""Quota enforcement at one replica: token-bucket rate limits per user and per key prefix, with a retry-after.

If a user's quota is used up, the whole frame is rejected before it is parsed. If a prefix's quota is used up,
only the operations with that prefix are rejected, by overwriting their kinds (see `frames.busy_kind`). All
operations on one key in a frame are rejected or accepted together, so that no write overtakes another. A
transaction counts for each prefix that it touches, and a range for each that it overlaps. Lock renewals count,
but are never rejected. Rejected operations do not count. Without quotas, a frame costs almost nothing here.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence

from shardkv.access.payloads import range_of
from shardkv.access.throttling import RecentThrottling
from shardkv.shardctrler.access.accounts import Accounts, Role
from shardkv.shardctrler.access.quotas import Quota
from shardkv.wire.calls import busy_text
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import overwrite_kinds
from shardkv.wire.kv.read_fences import CLOSES, FenceRequest
from shardkv.wire.kv.read_fences import METHOD as READ_FENCE
from shardkv.wire.kv.request_tags import is_tag
from shardkv.wire.kv.transactions import KINDS_WITH_BODY, keys_in_body
from shardkv.wire.security.auth import Audit
from shardkv.wire.util.limits import TokenBucket

BURST_SECONDS = 1.0  # A bucket holds the allowance of this much time.
RENEWAL_KINDS = (frames.RENEW, frames.RELEASE)
PREFIX_USED_UP = "the quota of a key prefix is used up"


class QuotaBuckets:
    """The token buckets of one quota."""

    def __init__(self, quota: Quota, now: float) -> None:
        self.quota = quota
        self._operations = _bucket(quota.operations, now)
        self._bytes = _bucket(quota.bytes, now)

    def wait(self, now: float) -> float:
        """The seconds until the next operation is allowed, or 0 if it is allowed now."""
        return max((bucket.wait(now) for bucket in (self._operations, self._bytes) if bucket), default=0.0)

    def take(self, operations: int, size: int, now: float) -> None:
        if self._operations is not None and operations:
            self._operations.take(operations, now)
        if self._bytes is not None:
            self._bytes.take(size, now)


def _bucket(rate: int, now: float) -> TokenBucket | None:
    return TokenBucket(rate, rate * BURST_SECONDS, now) if rate else None


def _used_up(user: str) -> str:
    return f"user {user} has used up its quota"


class _PrefixCharges:
    """What one request costs the quotas of prefixes. Each operation sees the buckets as they were before."""

    def __init__(self, limits: dict[bytes, QuotaBuckets], now: float) -> None:
        self._limits, self._now = limits, now
        # These map each prefix to its wait at the start, and to the operations and bytes to be charged.
        self._waits = {prefix: limit.wait(now) for prefix, limit in limits.items()}
        self._charges: dict[bytes, tuple[int, int]] = {}
        self.used_up: set[bytes] = set()  # The prefixes whose quotas have rejected an operation.

    def add(self, kind: int, keys: Sequence[bytes], size: int, min_wait: float = 0.0) -> float:
        """Count an operation. Returns 0, or if it is rejected, the seconds to wait."""
        matching = [prefix for prefix in self._waits if any(key.startswith(prefix) for key in keys)]
        wait = max([min_wait, *(self._waits[prefix] for prefix in matching)])
        if wait and kind not in RENEWAL_KINDS:
            self.used_up.update(prefix for prefix in matching if self._waits[prefix])
            return wait
        for prefix in matching:
            count, total = self._charges.get(prefix, (0, 0))
            self._charges[prefix] = count + 1, total + size
        return 0.0

    def commit(self) -> None:
        for prefix, (count, size) in self._charges.items():
            self._limits[prefix].take(count, size, self._now)


class QuotaEnforcer:
    """Charges requests to the quotas of users and prefixes. Admins are exempt from user quotas."""

    def __init__(
        self,
        accounts: Callable[[], Accounts | None],
        audit: Audit,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._accounts, self._audit, self._clock = accounts, audit, clock
        self._seen: Accounts | None = None  # The accounts from which the next three fields were built.
        self._users: dict[str, QuotaBuckets] = {}
        self._prefixes: dict[bytes, QuotaBuckets] = {}
        self._any_prefix: tuple[bytes, ...] = ()  # All these prefixes, for one call of `startswith`.
        self.throttling = RecentThrottling(clock)
        self.rejected: Counter[str] = Counter()
        """The number of rejected operations, by the kind of quota: `user` or `prefix`."""

    def _refresh(self) -> None:
        """Follow changes of the quotas. Buckets whose quota has not changed stay as they are."""
        accounts = self._accounts()
        # While the accounts are briefly unknown, the last quotas stay in force.
        if accounts is self._seen or accounts is None:
            return
        self._seen = accounts
        now = self._clock()
        users = {
            name: quota
            for name, quota in accounts.quotas.users.items()
            if name in accounts.users and accounts.users[name].role is not Role.ADMIN
        }
        self._users = {name: _buckets_for(self._users.get(name), quota, now) for name, quota in users.items()}
        self._prefixes = {
            prefix: _buckets_for(self._prefixes.get(prefix), quota, now)
            for prefix, quota in accounts.quotas.prefixes.items()
        }
        self._any_prefix = tuple(self._prefixes)

    @property
    def has_prefix_quotas(self) -> bool:
        """Whether any prefix has a quota."""
        self._refresh()
        return bool(self._any_prefix)

    def may_limit(self, user: str) -> bool:
        """Whether any quota may limit the frames of `user`."""
        return self.has_prefix_quotas or user in self._users

    def max_connections(self, user: str) -> int:
        """How many connections `user` may have here at a time, or 0 if there is no limit."""
        self._refresh()
        limit = self._users.get(user)
        return limit.quota.connections if limit is not None else 0

    def charge_frame(
        self, user: str, address: str, method: str, payload: bytes
    ) -> str:  # Hot path: runs per frame.
        """Charge a frame to `user`. Returns the text of the rejection, or an empty string."""
        self._refresh()
        if user not in self._users:
            return ""
        count = frames.count_operations(payload)
        is_renewal = frames.only_renews(payload)
        wait = self._charge_user(user, address, method, count, len(payload), is_renewal)
        return busy_text(_used_up(user), wait) if wait else ""

    def _charge_user(
        self, user: str, address: str, method: str, count: int, size: int, is_renewal: bool
    ) -> float:
        """Charge a request to its user's quota. Returns 0, or if it is rejected, the seconds to wait."""
        limit = self._users.get(user)
        if limit is None:
            return 0.0
        now = self._clock()
        wait = limit.wait(now)
        if wait and not is_renewal:
            self._record_rejection("user", count, user, address, method, _used_up(user))
            self.throttling.record(user, "user")
            return wait
        limit.take(count, size, now)
        return 0.0

    def charge_reply(self, user: str, size: int) -> None:  # Hot path: runs per frame.
        """Charge the bytes of a reply to `user`."""
        if not self._users:
            return
        limit = self._users.get(user)
        if limit is not None:
            limit.take(0, size, self._clock())

    def keys_of(self, kind: int, key: bytes, value: bytes) -> list[bytes]:  # Hot path: runs per operation.
        """The keys by whose prefixes an operation without a body is charged."""
        try:
            span = range_of(kind, key, value)
        except frames.MalformedFrame:
            return [key]  # The server will reject it.
        return [key] if span is None else self._keys_of_range(*span)

    def _keys_of_range(self, start: bytes, end: bytes) -> list[bytes]:
        """A range's start, and the prefixes with quotas that begin inside it. An empty `end` is unbounded."""
        return [start, *[prefix for prefix in self._any_prefix if start < prefix and (prefix < end or not end)]]

    def mark_over_quota(
        self, user: str, address: str, method: str, payload: bytes
    ) -> bytes:  # Hot path: runs per frame.
        """Mark the operations of a well-formed frame that a prefix's quota rejects, and charge the others."""
        if not self.has_prefix_quotas:
            return payload
        any_prefix = self._any_prefix
        charges = _PrefixCharges(self._prefixes, self._clock())
        # For each key of an earlier rejected transaction, that transaction's wait.
        blocked_keys: dict[bytes, float] = {}
        rejected = 0

        def marked_kind(kind: int, key: bytes, value: bytes) -> int:
            nonlocal rejected
            if is_tag(kind, value):
                return kind  # It is a part of the request before it.
            if kind == frames.SETTLE:
                # The transaction was charged before, and its keys stay locked until it is resolved.
                return kind
            keys = keys_in_body(kind, value) if kind in KINDS_WITH_BODY else self.keys_of(kind, key, value)
            if kind >= frames.FIRST_BUSY:
                return kind  # The operation is marked already.
            if not blocked_keys and not any(each.startswith(any_prefix) for each in keys):
                return kind  # No quota concerns it.
            min_wait = max((blocked_keys.get(each, 0.0) for each in keys), default=0.0)
            wait = charges.add(kind, keys, len(key) + len(value), min_wait)
            if not wait:
                return kind
            rejected += 1
            if kind in frames.TRANSACTIONS or kind == frames.DELETE_RANGE:
                # Its keys may have other prefixes too, and no later write to one of them may overtake it.
                blocked_keys.update(dict.fromkeys(keys, wait))
            return frames.busy_kind(wait)

        marked = overwrite_kinds(payload, marked_kind)
        charges.commit()
        if rejected:
            self._record_prefix_rejection(charges, rejected, user, address, method)
        return marked

    def charge_call(
        self, user: str, address: str, method: str, operations: Sequence[tuple[int, list[bytes]]], size: int
    ) -> float:
        """Charge a gRPC call, given the kind and the keys of each operation. It is accepted or rejected as a
        whole. Returns 0, or if it is rejected, the seconds to wait.
        """
        self._refresh()
        charges = _PrefixCharges(self._prefixes, self._clock())
        count = len(operations)
        # The operations share the request's size equally.
        waits = [charges.add(kind, keys, size // count) for kind, keys in operations]
        wait = max(waits, default=0.0)
        if wait:
            self._record_prefix_rejection(charges, count, user, address, method)
            return wait
        is_renewal = all(kind in RENEWAL_KINDS for kind, _ in operations)
        wait = self._charge_user(user, address, method, count, size, is_renewal)
        if not wait:
            charges.commit()
        return wait

    def charge_read_fence(self, user: str, address: str, payload: bytes) -> str:
        """Charge an opening as a get of each key and range. Returns the text of the rejection, or "".

        A close is free, because writers may be waiting for it.
        """
        if not self.may_limit(user):
            return ""
        try:
            request = FenceRequest.unpack(payload)
        except frames.MalformedFrame:
            return ""  # The server will reject it.
        if request.action in CLOSES:
            return ""
        gets = [(frames.GET, [key]) for key in request.keys]
        gets += [(frames.GET, self._keys_of_range(*span)) for span in request.spans]
        wait = self.charge_call(user, address, READ_FENCE, gets, len(payload))
        return busy_text("a quota is used up", wait) if wait else ""

    def _record_prefix_rejection(
        self, charges: _PrefixCharges, count: int, user: str, address: str, method: str
    ) -> None:
        self._record_rejection("prefix", count, user, address, method, PREFIX_USED_UP)
        for prefix in sorted(charges.used_up):
            self.throttling.record(user, "prefix", prefix)

    def _record_rejection(
        self, kind: str, count: int, user: str, address: str, method: str, reason: str
    ) -> None:
        self.rejected[kind] += count
        self._audit.record(
            "busy", who=user, address=address, listener="main", what=method, allowed=False, why=reason
        )


def _buckets_for(limit: QuotaBuckets | None, quota: Quota, now: float) -> QuotaBuckets:
    """Keep the existing buckets if their quota is unchanged, and otherwise create new ones."""
    return limit if limit is not None and limit.quota == quota else QuotaBuckets(quota, now)
