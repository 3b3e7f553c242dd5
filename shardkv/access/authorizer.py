"""Authorization: role-based access control for every call to a server, driven by the table of calls (`CALLS`).

Calls that are reserved for the cluster's own processes require a login, if this process has a secret or TLS
certificates with which to check one. Once access control is on, all other calls depend on the user's role and
key prefixes. The controllers store the users, and each replica of a group keeps a copy (`accounts.py`).

The authorizer parses a payload only if it must: for users with key prefixes, and for calls that a process may
make only for its own group.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

from shardkv import shardkv_pb2 as pb
from shardkv.access.audit import ADMIN_CALLS, describe, describe_admin, is_access_probe, is_time_probe
from shardkv.access.callers import authenticate_token, user_of
from shardkv.access.forwarding import admit_forwarded, forwarding_denial
from shardkv.access.lockout import lockout_denial
from shardkv.access.login_advice import login_advice
from shardkv.access.nodes import node_denial
from shardkv.access.payloads import (
    forbids,
    member_in,
    parse,
    reads_all,
    restrict_changes_request,
    restrict_footprint,
    restrict_history,
    restrict_query,
    snapshot_request,
)
from shardkv.access.prefix_checks import CALLS_WITH_PREFIX_CHECKS, prefix_denial
from shardkv.access.quotas import QuotaEnforcer
from shardkv.access.request_logins import RequestLogins
from shardkv.access.unary import (
    STREAM_METHODS,
    UNCHARGED_REQUESTS,
    UNREADABLE_LOGIN,
    operations_of,
    permission_for,
)
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.shardctrler.nodes_pb2 import NodeAdminRequest
from shardkv.shardctrler.queries.visibility import REDACTED_CALLS, KeyVisibility
from shardkv.wire.calls import (
    BRIEF,
    CALLS,
    GRPC_PERMISSIONS,
    NOT_CONFIRMED,
    RAFT_METHOD,
    RETRYABLE_DENIALS,
    USERS_NOT_LOADED,
    WITHOUT_SIZES,
    Code,
    Permission,
    reject,
)
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import (
    READ,
    WRITE,
    Limits,
    MalformedFrame,
    forbid,
    only_touches,
)
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import Action
from shardkv.wire.kv.user_sessions import with_user_sessions
from shardkv.wire.kv.watches import pack_poll, unpack_poll
from shardkv.wire.rpc.handshake import UsersNotLoaded
from shardkv.wire.rpc.relayed_calls import FORWARD
from shardkv.wire.security.auth import (
    Audit,
    AuthState,
    Caller,
    FastPath,
    Login,
    Member,
    NoAudit,
)
from shardkv.wire.security.secrets import Secrets, Verifier

# Calls that may name the caller's group and its last join. The controllers act on that
# (`shardctrler/recovery/foreign_groups.py`).
CALLS_WITH_MEMBER = {"ctl.changes": ctl.ChangesRequest, "ctl.accounts": ctl.AccountsRequest}
# Calls that the history of changes attributes to their caller.
ATTRIBUTED_CALLS = {
    "ctl.admin": ctl.AdminRequest,
    "ctl.rebuild": ctl.RebuildRequest,
    "ctl.node_admin": NodeAdminRequest,
}
FRAME_KINDS = {"kv.write": WRITE, "kv.read": READ, "kv.any": READ, "kv.stale": READ, "kv.snapshot_read": READ}


async def _no_refresh() -> None: ...


class AccessControl:
    """Authorizes the calls to one process, on streams, over gRPC and on the web page. Implements
    `wire.security.auth.Authorizer`.
    """

    def __init__(
        self,
        accounts: Callable[[], Accounts | None],
        member: Member,
        secrets: Secrets,
        tls: bool,
        limits: Limits,
        audit: Audit | None = None,
        *,
        refresh: Callable[[], Awaitable[None]] = _no_refresh,
        users_lost_reason: Callable[[], str] = lambda: "",
        outdated_reason: Callable[[], str] = str,
        migration_target: Callable[[pb.PullRequest], int | None] = lambda request: None,
        admits_clients: bool = True,
    ) -> None:
        """`accounts` returns the current users, or None while they are unknown. `member` is this process."""
        self._accounts, self._member, self._secrets, self._tls = accounts, member, secrets, tls
        self._limits = limits
        self._audit: Audit = audit or NoAudit()
        self._grpc_logins = RequestLogins(self._audit, "grpc")
        self._page_logins = RequestLogins(self._audit, "page")
        self.quotas = QuotaEnforcer(accounts, self._audit)
        self.refresh = refresh  # It fetches the latest users after a failed login, whose user may be new.
        self.users_lost_reason = users_lost_reason  # It says why a controller has lost the users, if it has.
        # It returns one of `RETRYABLE_DENIALS` while the users are known to be outdated. Without logins for the
        # processes there is no access control, and they could not be told from clients.
        self.outdated_reason = outdated_reason if tls or secrets else str
        self.migration_target = migration_target  # It returns a pull's target group, if this is its source.
        # A group first confirms with the controllers that it belongs to the cluster
        # (`process/serving/user_sources.py`).
        self.admits_clients = admits_clients

    @property
    def authenticates_processes(self) -> bool:
        """Whether this process can authenticate the cluster's other processes, and itself to them."""
        return self._tls or bool(self._secrets)

    @property
    def is_open(self) -> bool:
        """Whether access control is known to be off."""
        accounts = self._accounts()
        return accounts is not None and not accounts.enabled

    @property
    def accounts(self) -> Accounts | None:
        """The current users. Each change replaces the object."""
        return self._accounts()

    @property
    def has_users(self) -> bool:
        return self._accounts() is not None

    def user_verifier(self, name: str) -> Verifier | None:
        """The token verifier of a user, for the handshake. Raises UsersNotLoaded."""
        accounts = self._accounts()
        if accounts is None:
            raise UsersNotLoaded(USERS_NOT_LOADED)
        if reason := self.users_lost_reason() or self.outdated_reason():
            raise UsersNotLoaded(reason)
        user = accounts.find_user(name)  # A disabled user logs in only to be told that it is disabled.
        return user.verifier if user is not None else None

    def is_login_valid(self, caller: Caller) -> bool:
        """Whether the credentials with which the caller authenticated are still valid."""
        if caller.key and not self._secrets.accepts(caller.key):
            return False
        accounts = self._accounts()
        if accounts is None or not caller.user:
            return True
        if caller.asserted_certificate in accounts.revoked:
            return False
        # The name in a certificate has no meaning until access control is on.
        return (caller.verifier is None and not accounts.enabled) or user_of(accounts, caller) is not None

    def auth_state(self, caller: Caller) -> tuple[AuthState, str]:
        """The caller's authentication state, and the name under which its connections are counted."""
        if self._is_node(caller):
            return AuthState.NODE, "node"
        if self._is_operator(caller):
            return AuthState.KNOWN, caller.name
        accounts = self._accounts()
        if accounts is None:
            return AuthState.UNAUTHENTICATED, ""
        if not accounts.enabled:
            return AuthState.KNOWN, ""
        user = user_of(accounts, caller)
        return (AuthState.KNOWN, user.name) if user is not None else (AuthState.UNAUTHENTICATED, "")

    def rejection(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
        """The reply that rejects a call, or None if the caller may make it."""
        call = CALLS.get(method)
        permission = call.permission if call is not None else Permission.USER
        if not self.admits_clients and permission in (Permission.READ, Permission.WRITE):
            return reject(Code.RETRY, NOT_CONFIRMED)
        reason = self._denial(caller, method, permission, payload, "main")
        if not reason:
            return None
        if reason in RETRYABLE_DENIALS:
            return reject(Code.RETRY, reason)
        if not is_access_probe(caller, method, payload):
            self._deny(caller, describe(method, payload), reason)
        return reject(Code.DENIED, reason)

    def _denial(
        self, caller: Caller, method: str, permission: Permission, payload: bytes, listener: str
    ) -> str:
        """Why the caller may not make a call, on a stream or over gRPC, or an empty string if it may."""
        reason = self._content_denial(caller, method, payload)
        if reason:
            return reason
        accounts = self._accounts()
        if accounts is not None and caller.asserted_certificate in accounts.revoked:
            return f"the certificate of user {caller.user} is revoked: ask an admin for a new one"
        is_open = accounts is not None and not accounts.enabled
        # Calls for processes and operators need a login even with access control off, if one can be checked.
        is_reserved = permission is Permission.NODE or permission is Permission.OPERATOR
        if is_open and not (is_reserved and self.authenticates_processes):
            reason = self.outdated_reason()  # Access control may be on by now.
            if not reason or self._is_operator(caller):
                return ""
            # A process reads and writes keys only on behalf of a caller without a login.
            return "" if self._is_node(caller) and method not in FRAME_KINDS else reason

        is_operator = self._is_operator(caller)
        if not is_operator and self._is_node(caller):
            assert caller.member is not None
            if method == FORWARD and caller.member.group != self._member.group:
                direct_denial = partial(self._denial, caller, listener=listener)
                return forwarding_denial(payload, self.migration_target, direct_denial)
            return node_denial(caller.member, self._member, method, payload, self.migration_target)
        if permission is Permission.NODE:
            return "only processes of the cluster may make this call"
        if is_operator:
            return ""

        if accounts is None:
            return USERS_NOT_LOADED
        reason = self.outdated_reason() or self._role_denial(accounts, caller, permission, listener)
        if reason or method not in CALLS_WITH_PREFIX_CHECKS:
            return reason
        user = self._restricted_user(caller)
        return prefix_denial(user, method, payload, self._limits) if user is not None else ""

    def _is_node(self, caller: Caller) -> bool:
        return caller.member is not None and (not caller.key or self._secrets.accepts(caller.key))

    def _is_operator(self, caller: Caller) -> bool:
        return caller.operator and self._secrets.accepts(caller.key)

    def _content_denial(self, caller: Caller, method: str, payload: bytes) -> str:
        """Why the request's content is rejected, or an empty string. This applies to every caller, even while
        access control is off.
        """
        if method == "ctl.admin":
            return lockout_denial(self._accounts(), caller, payload)
        if method in CALLS_WITH_MEMBER and self.authenticates_processes:
            gid = member_in(CALLS_WITH_MEMBER[method], payload)
            caller_gid = caller.member.group if caller.member is not None and self._is_node(caller) else None
            if gid not in (None, caller_gid):
                return f"only processes of group {gid} may make requests on its behalf"
        return ""

    def _role_denial(self, accounts: Accounts, caller: Caller, permission: Permission, listener: str) -> str:
        """Why the caller's role lacks a permission, or an empty string if it has it."""
        user = user_of(accounts, caller)
        if user is None:
            return login_advice(accounts, caller, permission, listener)
        if user.role is Role.ADMIN or permission is Permission.USER:
            return ""
        if permission is Permission.ADMIN or permission is Permission.OPERATOR:
            return "only an admin may make this call"
        if permission is Permission.WRITE and not user.may_write():
            return f"user {user.name} may only read"
        return ""

    def admit(self, caller: Caller, method: str, payload: bytes) -> bytes:
        """Rewrite the payload of an authorized call for its caller.

        A frame gets the user's own session ids. Its operations outside the user's prefixes or quotas are
        *marked*: their kind is overwritten, and `Admission` later rejects only those. An admin request
        gets the caller's name, and a request for a status gets the caller's visibility.
        """
        if method not in FRAME_KINDS:
            return self._admit_other_call(caller, method, payload)
        if caller.user and method == "kv.write":
            payload = with_user_sessions(payload, caller.user)
        user = self._restricted_user(caller)
        if user is not None and only_touches(payload, user.prefixes):
            user = None  # No operation of this frame is forbidden.
        if user is None and not self.quotas.has_prefix_quotas:
            return payload
        try:
            frames.check_frame(payload, FRAME_KINDS[method], self._limits)
        except MalformedFrame:
            return payload  # The server will reject the malformed frame.
        if user is not None:
            payload = self._mark_forbidden(user, caller, method, payload)
        return self.quotas.mark_over_quota(caller.name, caller.address, method, payload)

    def _admit_other_call(self, caller: Caller, method: str, payload: bytes) -> bytes:
        """Like `admit`, for a call whose payload is not a frame."""
        if method == FORWARD:
            return admit_forwarded(payload, partial(self._admit_other_call, caller))
        if method in ATTRIBUTED_CALLS:
            payload = self._with_caller_name(caller, ATTRIBUTED_CALLS[method], payload)
        if method == "ctl.changes" and not self._sees_users(caller):
            payload = restrict_changes_request(self.visibility(caller), payload)
        # A process that forwards a user's query has restricted it already.
        if method == "ctl.query" and self._restricted_user(caller) is not None:
            payload = restrict_query(self.visibility(caller), payload)
        if method == "kv.history" and self._restricted_user(caller) is not None:
            return restrict_history(payload)
        if method in REDACTED_CALLS:
            return self._with_visibility(caller, method, payload)
        if method == "kv.reserve":
            user = self._restricted_user(caller)
            return restrict_footprint(user, payload) if user is not None else payload
        if method == "kv.watch":
            return self._mark_denied_watches(caller, payload)
        if method == "kv.snapshot":
            return self._with_snapshot_caller(caller, payload)
        changes_cluster = method in ADMIN_CALLS and not is_time_probe(method, payload)
        if changes_cluster or reads_all(method, payload):
            self._audit_call(caller, method, payload)
        return payload

    def _with_visibility(self, caller: Caller, method: str, payload: bytes) -> bytes:
        """The request for a status, with the caller's visibility in place of any that the client supplied."""
        if self._is_node(caller):
            return payload
        has_flags = method == "kv.status" and payload in (WITHOUT_SIZES, BRIEF, WITHOUT_SIZES + BRIEF)
        flags = payload if has_flags else b""
        if self._sees_users(caller) and self.quotas.throttling.status():
            return flags + KeyVisibility(sees_throttling=True).pack()
        return flags + self.visibility(caller).pack()

    def _restricted_user(self, caller: Caller) -> User | None:
        """The caller's user, if key prefixes restrict what it may read and write."""
        accounts = self._accounts()
        user = user_of(accounts, caller) if accounts is not None and accounts.enabled else None
        return user if user is not None and user.role is not Role.ADMIN and user.prefixes else None

    def _mark_denied_watches(self, caller: Caller, payload: bytes) -> bytes:
        """Mark the segments of a watch poll whose ranges the caller may not read completely."""
        user = self._restricted_user(caller)
        if user is None:
            return payload
        try:
            poll = unpack_poll(payload)
        except MalformedFrame:
            return payload  # The server will reject the malformed poll.
        denied = [
            not all(user.may_scan(*span) for span in (*segment.ranges, segment.scope) if span is not None)
            for segment in poll.segments
        ]
        if any(denied):
            self._deny(caller, "kv.watch", f"user {user.name} may not read the whole range")
        elif not any(segment.is_denied for segment in poll.segments):
            return payload
        marked = [
            replace(segment, is_denied=is_denied)
            for segment, is_denied in zip(poll.segments, denied, strict=True)
        ]
        return pack_poll(poll._replace(segments=marked))

    def _with_snapshot_caller(self, caller: Caller, payload: bytes) -> bytes:
        """Put the caller's name into an OPEN or a CLOSE, and its prefixes into a SCOPE."""
        request = snapshot_request(payload)
        if request is None:
            return payload
        if request.action in (Action.OPEN, Action.CLOSE):
            return request.by_user(self._snapshot_user(caller, request.action)).pack()
        user = self._restricted_user(caller)
        if user is None or request.action is not Action.SCOPE:
            return payload
        ranges = KeyRanges.of((prefix, frames.after_prefix(prefix)) for prefix in user.prefixes)
        return replace(request, ranges=ranges).pack()

    def _snapshot_user(self, caller: Caller, action: Action) -> str:
        """The name under which a snapshot is opened or closed. A CLOSE without a name may close anyone's."""
        accounts = self._accounts()
        if accounts is None or not accounts.enabled:
            return ""
        user = user_of(accounts, caller)
        is_admin = self._is_operator(caller) or (user is not None and user.role is Role.ADMIN)
        return "" if is_admin and action is Action.CLOSE else caller.name

    def visibility(self, caller: Caller) -> KeyVisibility:
        """The caller's visibility: which data it may see in statuses."""
        user = self._restricted_user(caller)
        return KeyVisibility(user.prefixes) if user is not None else KeyVisibility()

    def page_visibility(self, login: Login | None) -> KeyVisibility:
        """The visibility of a browser with this login, once the web page has admitted it."""
        return self.visibility(authenticate_token(self._accounts(), "?", login))

    def history_name(self, caller: Caller) -> str:
        """The name of an admitted caller for the history of changes. Empty while access control is off."""
        accounts = self._accounts()
        return caller.name if accounts is not None and accounts.enabled else ""

    def _with_caller_name(self, caller: Caller, kind: type[Any], payload: bytes) -> bytes:
        """The request with the caller's authenticated name in place of any name that the client supplied."""
        request = parse(kind, payload)
        if request is None:
            return payload  # The server will reject the malformed request.
        request.user = self.history_name(caller)
        return request.SerializeToString()

    def _sees_users(self, caller: Caller) -> bool:
        """Whether the caller may list users, and so may see who changed the shard map or is throttled."""
        accounts = self._accounts()
        if self._is_operator(caller):
            return True
        if accounts is None:
            return False
        return not accounts.enabled or not self._role_denial(accounts, caller, Permission.ADMIN, "main")

    def _mark_forbidden(self, user: User, caller: Caller, method: str, payload: bytes) -> bytes:
        """Mark the operations of a frame that lie outside the user's prefixes."""
        marked = forbid(payload, partial(forbids, user))
        if marked is not payload:
            self._deny(caller, method, f"user {user.name} may not use that key")
        return marked

    def charge_request(self, caller: Caller, method: str, payload: bytes) -> str:  # Hot path: runs per frame.
        """Charge a frame to its caller's quota. Returns the rejection if that is used up, and otherwise ""."""
        if method == "kv.snapshot" and payload[:1] == bytes([Action.PROBE]):
            # Each attempt begins with a probe, which counts as one operation. A release is never delayed.
            return self.quotas.charge_frame(caller.user, caller.address, method, b"")
        if method == "kv.read_fence":
            return self.quotas.charge_read_fence(caller.user, caller.address, payload)
        if method not in FRAME_KINDS:
            return ""
        return self.quotas.charge_frame(caller.user, caller.address, method, payload)

    def charge_reply(self, caller: Caller, size: int) -> None:
        self.quotas.charge_reply(caller.user, size)

    def fast_path(self, caller: Caller, method: str) -> FastPath | None:
        """A cheaper check for the caller's further calls of this method, or None if each needs the full one.

        There is one if only the keys of a call can change the result. See `wire.security.auth.Authorizer`.
        """
        if method == RAFT_METHOD:
            return bytes  # This returns its argument.
        if method not in FRAME_KINDS or self.quotas.may_limit(caller.user):
            return None
        user = self._restricted_user(caller)
        session_owner = caller.user if method == "kv.write" else ""
        if user is None and not session_owner:
            return bytes
        return partial(_admit_within, () if user is None else user.prefixes, session_owner)

    def _audit_call(self, caller: Caller, method: str, payload: bytes) -> None:
        kind = "admin" if method in ADMIN_CALLS else "read-all"
        what = describe(method, payload)
        self._audit.record(
            kind,
            who=caller.name,
            address=caller.address,
            listener="main",
            what=what,
            allowed=True,
            serial=caller.serial,
            origin=caller.origin,
        )

    def _deny(self, caller: Caller, what: str, reason: str, listener: str = "main") -> str:
        """Write a denial to the audit log, and return its reason."""
        self._audit.record(
            "denied",
            who=caller.name,
            address=caller.address,
            listener=listener,
            what=what,
            allowed=False,
            why=reason,
            serial=caller.serial,
        )
        return reason

    def login_rejection(self, login: Login | None, address: str = "?") -> str:
        """Why a browser with this login may not see the cluster, or "" if it may. Raises UsersNotLoaded."""
        accounts = self._accounts()
        if accounts is None:
            raise UsersNotLoaded(USERS_NOT_LOADED)
        if reason := self.outdated_reason():
            raise UsersNotLoaded(reason)
        if not accounts.enabled:
            return ""
        caller = authenticate_token(accounts, address, login)
        reason = self._role_denial(accounts, caller, Permission.USER, "page")
        if not reason:
            self._page_logins.record(accounts, address, caller, login)
        elif login is not None:  # A browser's first request never has a login, so that one is not logged.
            self._deny(caller, "kv.status", reason, "page")
        return reason

    async def page_rejection(self, login: Login | None, address: str) -> str:
        """Like `login_rejection`, but refreshes the users before it rejects a login."""
        if (
            login is not None
            and not self.is_open
            and authenticate_token(self._accounts(), address, login).wrong_login
        ):
            await self.refresh()
        return self.login_rejection(login, address)

    # ---- gRPC

    def grpc_caller(
        self, login: Login | None, address: str, certified: str = "", serial: str = "", certified_ms: int = 0
    ) -> Caller:
        """Identify the caller by the login in its metadata, or else by `certified`, its certificate's user."""
        if login is UNREADABLE_LOGIN:
            # The certificate still names the caller in the audit log, and while access control is off.
            return Caller(address, user=certified, unreadable_login=True, serial=serial)
        if login is None and certified:
            return Caller(address, user=certified, serial=serial, certified_ms=certified_ms)
        return authenticate_token(self._accounts(), address, login, serial)

    def audit_grpc_login(self, connection: str, caller: Caller, login: Login | None) -> bool:
        """Write a call's login to the audit log, once per connection. Returns False if the call has none, or
        if it cannot be checked yet.
        """
        accounts = self._accounts()
        return accounts is not None and self._grpc_logins.record(accounts, connection, caller, login)

    def grpc_rejection(self, caller: Caller, path: str, request: Any) -> str:
        """Why a gRPC call is rejected, or "" if it is allowed. `request` is None until it is received.

        One forbidden operation rejects the whole call, whereas a frame's other operations are executed.
        """
        # With access control off, it is not worth checking whether a request only reads.
        permission = GRPC_PERMISSIONS[path] if self.is_open else permission_for(path, request)
        assert permission is not None
        is_admin = isinstance(request, ctl.AdminRequest)
        method = STREAM_METHODS[permission]
        payload = request.SerializeToString() if is_admin else b""
        reason = self._denial(caller, method, permission, payload, "grpc")
        if not reason and request is not None and method in FRAME_KINDS:
            user = self._restricted_user(caller)
            if user is not None:
                reason = _operations_denial(user, request)
        what = describe_admin(request) if is_admin else method
        if reason:
            return reason if reason in RETRYABLE_DENIALS else self._deny(caller, what, reason, "grpc")
        if is_admin:
            self._audit.record(
                "admin",
                who=caller.name,
                address=caller.address,
                listener="grpc",
                what=what,
                allowed=True,
                serial=caller.serial,
            )
        return ""

    def charge_grpc_request(self, caller: Caller, path: str, request: Any) -> float:
        """Charge a gRPC call to the quotas. Returns 0 if it is allowed, or else the seconds until it may be."""
        method = STREAM_METHODS[GRPC_PERMISSIONS[path] or Permission.USER]
        if method not in FRAME_KINDS or not self.quotas.may_limit(caller.user):
            return 0.0
        if isinstance(request, UNCHARGED_REQUESTS):
            return 0.0
        keys_of = self.quotas.keys_of
        operations = [(kind, keys_of(kind, key, value)) for kind, key, value in operations_of(request)]
        if len(operations) != 1 and not isinstance(request, pb.BatchRequest):  # As in a frame, it counts once.
            operations = [(frames.TRANSACT, [keys[0] for _, keys in operations])]
        return self.quotas.charge_call(caller.user, caller.address, method, operations, request.ByteSize())


def _operations_denial(user: User, request: Any) -> str:
    """Why the user may not make all operations of a gRPC request, or an empty string if it may."""
    for kind, key, value in operations_of(request):
        if forbids(user, kind, key, value):
            return f"user {user.name} may not use {'the whole range' if value else 'that key'}"
    return ""


def _admit_within(prefixes: tuple[bytes, ...], session_owner: str, frame: bytes) -> bytes | None:
    """Admit a frame whose keys all have one of `prefixes`, if any are given. Return None for any other."""
    # Hot path: runs per frame.
    if prefixes and not only_touches(frame, prefixes):
        return None
    return with_user_sessions(frame, session_owner)
