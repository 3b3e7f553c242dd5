"""Decides for each call of a server whether its caller may make it, by the table of calls (`wire/calls.py`).

Calls that only processes of the cluster may make require a login, if this process has a secret or TLS certificates to
check one. Once access control is on, all other calls depend on the user's role. The controllers have the users, and
each replica of a group has a copy (`AccountsFollower`).

The authorizer reads a payload only if it must: for users with key prefixes, and for calls that a process may make
only for its own group.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import lru_cache
from hashlib import blake2b
from typing import Any

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.raft.checked_file import pack_file, unpack_file
from shardkv.raft.transport import MAIL
from shardkv.server.audit import CHANGES, asks_for_the_time, describe, describe_admin
from shardkv.server.quotas import Enforcer
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.accounts import Accounts, Role, User
from shardkv.shardctrler.client import (
    AccessDenied,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
    DataIsLost,
)
from shardkv.shardctrler.visibility import LOOKS, Sight
from shardkv.wire import frames
from shardkv.wire.auth import WRONG_LOGIN, Audit, Caller, Login, Member, NoAudit, SentLogin, Standing
from shardkv.wire.calls import CALLS, NOT_KNOWN_YET, UNARY, WITHOUT_SIZES, Code, Right, refuse
from shardkv.wire.frames import (
    DELETE_RANGE,
    FIRST_VERSION,
    FRAME,
    MAGIC,
    NO_SESSION,
    RANGE,
    RANGE_BACK,
    READ,
    SCAN_OP,
    SECTION,
    SETTLE,
    VERSION,
    WRITE,
    Limits,
    MalformedFrame,
    forbid,
    only_touches,
    unpack_look,
)
from shardkv.wire.handshake import NotKnownYet
from shardkv.wire.secrets import Secrets, Verifier
from shardkv.wire.transactions import NAMES_KEYS, Verb, share_in, unpack
from shardkv.wire.watches import Poll, pack_poll, unpack_poll

log = logging.getLogger(__name__)

NOT_CONFIRMED = "this server is still asking the controllers whether its group is in the cluster: try again"
# The name of a gRPC method in the audit log: that of the corresponding call on a stream.
AS_STREAM = {Right.READ: "kv.read", Right.WRITE: "kv.write", Right.ADMIN: "ctl.admin", Right.USER: "ctl.query"}
RANGES = (
    pb.ScanRequest,
    pb.CountRequest,
    pb.DeleteRangeRequest,
    pb.WatchRequest,
)  # for a range of keys; others are for one
DECISIONS = (bytes([Verb.COMMIT]), bytes([Verb.ABORT]))  # about a part of a transaction
CONTROLLERS = 0  # their group's number
# Calls that may name the caller's group and its last join. The controllers act on that (`shardctrler/foreign_groups.py`).
WITH_MEMBER = {"ctl.changes": ctl.ChangesRequest, "ctl.accounts": ctl.AccountsRequest}
SIGNED = {"ctl.admin": ctl.AdminRequest, "ctl.rebuild": ctl.RebuildRequest}  # the history names who asked
FRAME_KINDS = {"kv.write": WRITE, "kv.read": READ, "kv.any": READ, "kv.stale": READ}


async def _nothing_newer() -> None: ...


class Access:
    """See `wire.auth.Authorizer`."""

    def __init__(
        self,
        accounts: Callable[[], Accounts | None],
        member: Member,
        secrets: Secrets,
        tls: bool,
        limits: Limits,
        audit: Audit | None = None,
    ) -> None:
        """`accounts`: returns the current users, or None while they are unknown. `member`: identifies this process."""
        self._accounts, self._member, self._secrets, self._tls = accounts, member, secrets, tls
        self._limits = limits
        self._audit: Audit = audit or NoAudit()
        self.quotas = Enforcer(accounts, self._audit)
        self.refresh: Callable[[], Awaitable[None]] = _nothing_newer
        """Gets the users as they are now, unless no controller answers. For logins that fail: the user may be new."""
        self.why_lost: Callable[[], str] = str
        """Says why this process has lost the users that its cluster has; empty if it has them."""
        self.lets_clients_in = True  # a group asks the controllers first; `process/listeners.py`
        self.taker_of: Callable[[pb.PullRequest], int | None] = lambda request: None
        """Returns the group that gets the shard of a hand-over, or None if this process is not its giver."""

    @property
    def knows_processes(self) -> bool:
        """Whether this process can check which callers belong to the cluster, and prove that it does."""
        return self._tls or bool(self._secrets)

    @property
    def is_open(self) -> bool:
        """Whether access control is known to be off."""
        accounts = self._accounts()
        return accounts is not None and not accounts.enabled

    @property
    def knows_users(self) -> bool:
        return self._accounts() is not None

    def user_verifier(self, name: str) -> Verifier | None:
        """See `Greeter`. Raises NotKnownYet."""
        accounts = self._accounts()
        if accounts is None:
            raise NotKnownYet(NOT_KNOWN_YET)
        if why := self.why_lost():
            raise NotKnownYet(why)
        user = accounts.users.get(name)
        return user.verifier if user is not None else None

    def is_still(self, caller: Caller) -> bool:
        if caller.key and not self._secrets.accepts(caller.key):
            return False
        accounts = self._accounts()
        if accounts is None or not caller.user:
            return True
        if caller.verifier is None:  # by certificate: its name has no meaning until access control is on
            return not accounts.enabled or caller.user in accounts.users
        return self._user(accounts, caller) is not None

    def standing(self, caller: Caller) -> tuple[Standing, str]:
        if self._is_node(caller):
            return Standing.NODE, "node"
        if self._is_operator(caller):
            return Standing.KNOWN, caller.name
        accounts = self._accounts()
        if accounts is None:
            return Standing.STRANGER, ""
        if not accounts.enabled:
            return Standing.KNOWN, ""
        user = self._user(accounts, caller)
        return (Standing.KNOWN, user.name) if user is not None else (Standing.STRANGER, "")

    def refusal(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
        if why := self._why_not_said(caller, method, payload):
            return refuse(Code.DENIED, self._deny(caller, describe(method, payload), why))
        call = CALLS.get(method)
        right = call.right if call is not None else Right.USER
        if not self.lets_clients_in and right in (Right.READ, Right.WRITE):
            return refuse(Code.RETRY, NOT_CONFIRMED)
        accounts = self._accounts()
        is_open = accounts is not None and not accounts.enabled
        if right is Right.NODE or right is Right.OPERATOR:
            if not self.knows_processes and is_open:
                return None
        elif is_open:
            return None
        if self._is_operator(caller):
            why = "only processes of the cluster may make this call" if right is Right.NODE else ""
        elif self._is_node(caller):
            why = self._why_not_node(caller, method, payload)
        elif right is Right.NODE:
            why = "only processes of the cluster may make this call"
        elif accounts is None:
            return refuse(Code.RETRY, NOT_KNOWN_YET)
        else:
            why = self._why_not(accounts, caller, right, "main")
        return None if not why else refuse(Code.DENIED, self._deny(caller, describe(method, payload), why))

    def _is_node(self, caller: Caller) -> bool:
        return caller.member is not None and (not caller.key or self._secrets.accepts(caller.key))

    def _is_operator(self, caller: Caller) -> bool:
        return caller.operator and self._secrets.accepts(caller.key)

    def _why_not_node(self, caller: Caller, method: str, payload: bytes) -> str:
        """A process may only do what its own group needs, so that one stolen key does not open the whole cluster."""
        call, member = CALLS.get(method), caller.member
        assert member is not None
        if call is None or not (call.nodes_too or call.right is Right.NODE):
            return "processes of the cluster may not make this call"
        if method == MAIL and member.group != self._member.group:
            return f"{member} may send mail to its own group only, not to {self._member}"
        if method == "shard.waiters" and member.group != self._member.group:
            return f"{member} may only report blocked reads to its own group"
        if method == "node.secret" and member.group != CONTROLLERS:
            return f"{member} is not a controller, and only controllers renew the secret"
        if method in ("kv.holdings", "ctl.rebuild") and member.group != CONTROLLERS:
            return f"{member} is not a controller, and only controllers make the map again"
        if method == "shard.pull" and self._taker(payload) not in (None, member.group):
            return f"{member} may only copy shards that its own group gets"
        if method == "ctl.claim" and _group_in(ctl.Claim, payload) != member.group:
            return f"{member} may only claim joins of its own group"
        if method == "ctl.report" and _group_in(ctl.LoadReport, payload) != member.group:
            return f"{member} may only report the load of its own group"
        if method == "ctl.admin" and _readdressed_group(payload) != member.group:
            return f"{member} may only change the addresses of its own group"
        return ""

    def _taker(self, payload: bytes) -> int | None:
        try:
            return self.taker_of(pb.PullRequest.FromString(payload))
        except DecodeError:
            return None

    def _why_not_said(self, caller: Caller, method: str, payload: bytes) -> str:
        """Refuse what a request says, whatever rights its caller has, and also while access control is off."""
        if method == "ctl.admin":
            return self._why_not_enable(caller, payload)
        if method in WITH_MEMBER and self.knows_processes:
            gid = _member_in(WITH_MEMBER[method], payload)
            ours = caller.member.group if caller.member is not None and self._is_node(caller) else None
            if gid not in (None, ours):
                return f"only processes of group {gid} may ask in its name"
        return ""

    def _why_not_enable(self, caller: Caller, request: Any) -> str:
        """Refuse to enable access control unless an admin can log in afterwards: with a token, or as this caller does now."""
        if isinstance(request, bytes):
            try:
                request = ctl.AdminRequest.FromString(request)
            except DecodeError:
                return ""
        if request.WhichOneof("op") != "access_control" or not request.access_control.enabled:
            return ""
        accounts = self._accounts()
        if accounts is None or accounts.enabled:
            return ""
        admins = [user for user in accounts.users.values() if user.role is Role.ADMIN]
        if not admins or any(user.verifier is not None or user.name == caller.user for user in admins):
            return ""  # if there is no admin at all, the controller refuses
        names = ", ".join(user.name for user in admins)
        return (
            f"no admin could log in: {names} has no token. Create a token (`admin user token`), "
            "or repeat the command with that user's certificate"
        )

    @staticmethod
    def _user(accounts: Accounts, caller: Caller) -> User | None:
        """The user that the caller has proven to be, if that proof is still valid."""
        user = accounts.users.get(caller.user) if caller.user else None
        if user is None or (caller.verifier is not None and caller.verifier != user.verifier):
            return None
        return user

    def _why_not(self, accounts: Accounts, caller: Caller, right: Right, listener: str) -> str:
        user = self._user(accounts, caller)
        if user is None:
            return login_advice(caller, right, listener)
        if user.role is Role.ADMIN or right is Right.USER:
            return ""
        if right is Right.ADMIN or right is Right.OPERATOR:
            return "only an admin may make this call"
        if right is Right.WRITE and not user.may_write():
            return f"user {user.name} may only read"
        return ""

    def admitted(self, caller: Caller, method: str, payload: bytes) -> bytes:
        """Replace a frame's sessions by the user's own, and mark the operations outside the user's prefixes.

        Only the marked operations are refused later.
        """
        if caller.user and method == "kv.write":
            payload = own_frame(payload, caller.user)
        if method in SIGNED:
            payload = self._signed(caller, SIGNED[method], payload)
        if method == "ctl.changes" and not self._sees_users(caller):
            payload = _within(self._sight(caller), payload)
        if method in LOOKS:
            if self._is_node(caller):
                return payload
            wish = WITHOUT_SIZES if (method, payload) == ("kv.status", WITHOUT_SIZES) else b""
            return wish + self._sight(caller).pack()
        if method == "kv.watch":
            return self._watched(caller, payload)
        if method not in FRAME_KINDS:
            if (method in CHANGES and not asks_for_the_time(method, payload)) or _reads_all(method, payload):
                self._note_change(caller, method, payload)
            return payload
        user = self._bounded(caller)
        if user is not None and only_touches(payload, user.prefixes):
            user = None
        if user is None and not self.quotas.of_prefixes:
            return payload
        try:
            frames.check_frame(payload, FRAME_KINDS[method], self._limits)
        except MalformedFrame:
            return payload  # the server will refuse the malformed frame
        if user is not None:
            payload = self._inside(user, caller, method, payload)
        return self.quotas.marked(caller.name, caller.address, method, payload)

    def _bounded(self, caller: Caller) -> User | None:
        """The user whose prefixes limit what the caller may read and write."""
        accounts = self._accounts()
        user = self._user(accounts, caller) if accounts is not None and accounts.enabled else None
        return user if user is not None and user.role is not Role.ADMIN and user.prefixes else None

    def _watched(self, caller: Caller, payload: bytes) -> bytes:
        """Mark the parts of a watcher's question that the caller may not read completely."""
        user = self._bounded(caller)
        if user is None:
            return payload
        try:
            poll = unpack_poll(payload)
        except MalformedFrame:
            return payload  # the server will refuse it
        denied = [not all(user.may_scan(start, end) for start, end in part.ranges) for part in poll.parts]
        if any(denied):
            self._deny(caller, "kv.watch", f"user {user.name} may not read the whole range")
        elif not any(part.is_denied for part in poll.parts):
            return payload
        marked = [replace(part, is_denied=no) for part, no in zip(poll.parts, denied, strict=True)]
        return pack_poll(Poll(poll.watcher, poll.wait_ms, marked, poll.queued_ms))

    def _sight(self, caller: Caller) -> Sight:
        """What the caller may see of the data in statuses."""
        accounts = self._accounts()
        user = self._user(accounts, caller) if accounts is not None and accounts.enabled else None
        return Sight(user.prefixes) if user is not None and user.role is not Role.ADMIN else Sight()

    def page_sight(self, login: Login | None) -> Sight:
        """What a browser with this login may see, once `page_refusal` has admitted it."""
        return self._sight(self._sent(self._accounts(), "?", login))

    def signature(self, caller: Caller) -> str:
        """The name of an admitted caller for the history of changes. Empty while access control is off."""
        accounts = self._accounts()
        return caller.name if accounts is not None and accounts.enabled else ""

    def _signed(
        self, caller: Caller, kind: type[ctl.AdminRequest | ctl.RebuildRequest], payload: bytes
    ) -> bytes:
        """A request with the caller's name, whatever name the client wrote into it."""
        try:
            request = kind.FromString(payload)
        except DecodeError:
            return payload  # the server will refuse the malformed request
        request.user = self.signature(caller)
        return request.SerializeToString()

    def _sees_users(self, caller: Caller) -> bool:
        """Whether the caller may know who has changed the map. The right is the same as for the list of users."""
        accounts = self._accounts()
        if self._is_operator(caller):
            return True
        if accounts is None:
            return False
        return not accounts.enabled or not self._why_not(accounts, caller, Right.ADMIN, "main")

    def _inside(self, user: User, caller: Caller, method: str, payload: bytes) -> bytes:
        marked = forbid(payload, lambda kind, key, value: self._forbids(user, kind, key, value))
        if marked is not payload:
            self._deny(caller, method, f"user {user.name} may not use that key")
        return marked

    def busy(self, caller: Caller, method: str, payload: bytes) -> str:  # hot: runs per frame
        """See `wire.auth.Authorizer`. Refuses frames of a caller whose quota is used up."""
        if method not in FRAME_KINDS:
            return ""
        return self.quotas.frame(caller.user, caller.address, method, payload)

    def answered(self, caller: Caller, size: int) -> None:
        self.quotas.answered(caller.user, size)

    def is_settled(self, caller: Caller, method: str) -> bool:
        """See `wire.auth.Authorizer`. `admitted` gives a user's writes the user's own sessions, so it must see them."""
        if method == MAIL:
            return True
        is_unchanged = method in FRAME_KINDS and not (caller.user and method == "kv.write")
        return is_unchanged and self._bounded(caller) is None and not self.quotas.concern(caller.user)

    def _forbids(self, user: User, kind: int, key: bytes, value: bytes) -> bool:
        try:
            if kind == SCAN_OP:
                return not user.may_scan(key, frames.unpack_scan(value)[0])
            if kind in (RANGE, DELETE_RANGE):
                return not user.may_scan(key, unpack_look(value)[0])
            if kind == RANGE_BACK:
                return not user.may_scan(unpack_look(value)[0], key)
            if kind == SETTLE and value[:1] in DECISIONS:
                return False  # the user was allowed to write these keys before, and they must not stay held
            if kind in NAMES_KEYS:
                body = unpack(share_in(kind, value))
                scans = all(user.may_scan(start, end) for start, end, _ in body.ranges)
                return not (scans and user.may_touch([key, *body.keys]))
        except MalformedFrame:
            return True  # the server refuses malformed operations anyway
        return not user.may_touch([key])

    def _note_change(self, caller: Caller, method: str, payload: bytes) -> None:
        kind = "admin" if method in CHANGES else "read-all"
        what = describe(method, payload)
        self._audit.note(
            kind, who=caller.name, address=caller.address, listener="main", what=what, allowed=True
        )

    def _deny(self, caller: Caller, what: str, why: str, listener: str = "main") -> str:
        self._audit.note(
            "denied",
            who=caller.name,
            address=caller.address,
            listener=listener,
            what=what,
            allowed=False,
            why=why,
        )
        return why

    def login_refusal(self, login: Login | None, address: str = "?") -> str:
        """Why a browser with this login, or without one, may not see the cluster. Empty if it may. Raises NotKnownYet."""
        accounts = self._accounts()
        if accounts is None:
            raise NotKnownYet(NOT_KNOWN_YET)
        if not accounts.enabled:
            return ""
        caller = self._sent(accounts, address, login)
        why = self._why_not(accounts, caller, Right.USER, "page")
        # Do not log requests without a login, because a browser's first request never has one.
        return self._deny(caller, "kv.status", why, "page") if why and login is not None else why

    async def page_refusal(self, login: Login | None, address: str) -> str:
        """Like `login_refusal`, but asks for news of the users before it refuses a login."""
        if login is not None and not self.is_open and self._sent(self._accounts(), address, login).wrong_login:
            await self.refresh()
        return self.login_refusal(login, address)

    @staticmethod
    def _sent(accounts: Accounts | None, address: str, login: Login | None) -> Caller:
        """The caller of a request with a name and a token, from a browser or through gRPC."""
        user = accounts.users.get(login.name) if accounts is not None and login is not None else None
        if user is None or login is None or user.verifier is None or not user.verifier.knows(login.token):
            return Caller(address, wrong_login=login is not None)
        return Caller(address, user=user.name, verifier=user.verifier)

    # ---- gRPC

    def grpc_caller(self, metadata: Any, address: str, certified: str = "") -> Caller:
        """The caller by the header `authorization: Bearer NAME:TOKEN`; without it, by the name in the certificate."""
        login = login_in(metadata)
        if login is None and certified:
            return Caller(address, user=certified)
        return self._sent(self._accounts(), address, login)

    def grpc_refusal(self, caller: Caller, path: str, request: Any) -> str:
        """Why a unary call is refused; empty if it is allowed. `request` is None before it was read."""
        accounts = self._accounts()
        right = UNARY[path]
        assert right is not None
        what = describe_admin(request) if isinstance(request, ctl.AdminRequest) else AS_STREAM[right]
        if accounts is None:
            return NOT_KNOWN_YET
        if isinstance(request, ctl.AdminRequest) and not accounts.enabled:
            why = self._why_not_enable(caller, request)
        else:
            why = self._why_not_unary(accounts, caller, right, request) if accounts.enabled else ""
        if why:
            return self._deny(caller, what, why, "grpc")
        if right is Right.ADMIN and request is not None:
            self._audit.note(
                "admin", who=caller.name, address=caller.address, listener="grpc", what=what, allowed=True
            )
        return ""

    def unary_wait(self, caller: Caller, path: str, request: Any) -> float:
        """If a quota is used up, the seconds until the operation may be retried. 0: it is allowed, and was counted."""
        right = UNARY[path]
        if right is not Right.READ and right is not Right.WRITE:
            return 0.0
        return self.quotas.unary(
            caller.user, caller.address, AS_STREAM[right], _keys_of(request), request.ByteSize()
        )

    def _why_not_unary(self, accounts: Accounts, caller: Caller, right: Right, request: Any) -> str:
        user = self._user(accounts, caller)
        if user is not None and user.prefixes and request is not None and right in (Right.READ, Right.WRITE):
            scans = isinstance(request, RANGES)
            inside = user.may_scan(request.start, request.end) if scans else user.may_touch(_keys_of(request))
            if not inside:
                return f"user {user.name} may not use {'the whole range' if scans else 'that key'}"
        return self._why_not(accounts, caller, right, "grpc")


def login_in(metadata: Any) -> Login | None:
    """The login in the metadata of a gRPC call. It is not checked yet."""
    for key, value in metadata or ():
        if key == "authorization" and isinstance(value, str) and value.startswith("Bearer "):
            name, colon, token = value.removeprefix("Bearer ").partition(":")
            return SentLogin(name, token) if colon else None
    return None


def _keys_of(request: Any) -> list[bytes]:
    """The keys in a unary call; for a range, its start."""
    if isinstance(request, pb.TxnRequest):
        return [each.key for each in (*request.expect, *request.write)]
    return [request.start if isinstance(request, RANGES) else request.key]


def _reads_all(method: str, payload: bytes) -> bool:
    """Whether the call exports the users, or begins to read all data of a replica, rather than to ask for the next page."""
    if method != "kv.view":
        return method == "ctl.export"
    try:
        request = pb.ViewRequest.FromString(payload)
    except DecodeError:
        return False
    return not request.id and not request.close


def _group_in(kind: type[ctl.Claim | ctl.LoadReport], payload: bytes) -> int:
    """The group of a claim or a report; 0 if the payload is something else."""
    try:
        return int(kind.FromString(payload).gid)
    except DecodeError:
        return 0


def _member_in(kind: type[ctl.ChangesRequest | ctl.AccountsRequest], payload: bytes) -> int | None:
    """The group in whose name the request asks, if in any."""
    try:
        request = kind.FromString(payload)
    except DecodeError:
        return None  # the server will refuse the malformed request
    return int(request.member.gid) if request.HasField("member") else None


def _within(sight: Sight, payload: bytes) -> bytes:
    """The request for changes of the map, without the wish for the users' names, and for a caller with this sight."""
    try:
        request = ctl.ChangesRequest.FromString(payload)
    except DecodeError:
        return payload  # the server will refuse the malformed request
    request.with_users, request.sight[:] = False, sight.prefixes
    return request.SerializeToString()


def _readdressed_group(payload: bytes) -> int:
    try:
        request = ctl.AdminRequest.FromString(payload)
    except DecodeError:
        return 0
    return int(request.readdress.gid) if request.WhichOneof("op") == "readdress" else 0


# ---- the sessions of users
#
# Each user has separate sessions, so that no user can write in another user's session.
#
# A session's id is not secret: anyone who sees one frame knows it. If the id were enough, another user could use a
# sequence number first, or raise `acked_below`, and the owner's write would be answered but never done. So the log and
# the exactly-once records have a digest of the client's session id and the user's name instead. The leader computes it
# before it proposes the frame; the other code does not know about it.
#
# A user has the same name with any token or certificate, and also while access control is off. So a retry finds its record
# even if access control is switched meanwhile. For a caller without a proven name (no access control and no TLS, or the
# operator), the session id stays as it is.


SESSION_AT = 8  # its position in a section's header, after the shard
SESSION_BYTES = len(NO_SESSION)
KNOWN_SESSIONS = 16_384  # cached digests; a clerk has one session for each shard that it writes to
FIXED_BYTES = 17  # of each write: kind, number, two lengths


@lru_cache(KNOWN_SESSIONS)
def owned(session: bytes, user: str) -> bytes:
    """The session id in the log for a user's session. "No session" stays as it is."""
    if session == NO_SESSION or not user:
        return session
    return blake2b(session + user.encode(), digest_size=SESSION_BYTES, person=b"shardkv session").digest()


def own_frame(frame: bytes, user: str) -> bytes:  # hot: runs per frame and section
    """Replace the sessions in a write frame by the user's. Malformed bytes are returned unchanged, and refused later."""
    if not user or len(frame) < FRAME.size:
        return frame
    magic, version, kind, sections, *_ = FRAME.unpack_from(frame)
    if magic != MAGIC or not FIRST_VERSION <= version <= VERSION or kind != WRITE:
        return frame
    view, copied, offset = memoryview(frame), 0, FRAME.size
    parts: list[bytes | memoryview] = []
    for _ in range(sections):
        if offset + SECTION.size > len(frame):
            return frame
        _, session, _, count, blob_bytes = SECTION.unpack_from(frame, offset)
        start = offset + SESSION_AT
        parts += (view[copied:start], owned(session, user))
        copied = start + SESSION_BYTES
        offset += SECTION.size + count * FIXED_BYTES + blob_bytes
    return b"".join((*parts, view[copied:]))


# ---- the copy of the users
#
# Each replica of a group has one, on its disk. So a replica that starts while no controller answers can still check logins. A
# replica that has never had a copy accepts only processes of the cluster.


POLL_SECONDS = 20.0
CALL_SECONDS = 2.0
RETRY_SECONDS = 1.0
REFRESH_SECONDS = 1.0
ACCOUNTS_MAGIC = b"SKVUSERS"  # the file's format: `raft/checked_file.py`, then protobuf
ACCOUNTS_VERSION = 2  # since version 2 the file has verifiers instead of tokens, with which nobody can log in


class AccountsFollower:
    """A replica's copy of the users: first from its disk, then from the controllers, by long poll."""

    def __init__(self, known: bytes | None, keep: Callable[[bytes], Awaitable[None]], secured: bool) -> None:
        """`known`: the file on disk, if there is one. `secured`: this process can prove that it belongs to the cluster.

        If it cannot, and there is no file, the cluster does not use access control. If the file is
        damaged, no login succeeds until a controller has sent the users again.
        """
        self.accounts: Accounts | None = None if secured else Accounts()
        if known is not None:
            try:
                self.accounts = Accounts.decode(unpack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, known))
            except (ValueError, DecodeError) as error:
                self.accounts = None
                log.error(
                    "the local copy of the users is damaged: %s; requesting a new one from the controllers",
                    error,
                )
        self._keep, self._stored = keep, self.accounts
        self._asking, self._rounds = asyncio.Lock(), 0
        self.on_change: Callable[[], None] = lambda: None

    async def follow(self, controller: ControllerClient) -> None:
        """Keep the copy up to date for as long as this process runs. Raises DataIsLost, and OSError of the disk."""
        was_refused = was_told = has_heard = False
        while True:
            since = self.accounts.version if self.accounts is not None else 0
            try:  # the first answer comes at once, so that the log soon tells of silence
                news = await controller.accounts(since, POLL_SECONDS if has_heard else 0.0, CALL_SECONDS)
            except AccessDenied as error:
                if was_refused:  # a single refusal is normal while the secret is renewed
                    log.error(
                        "the controllers refuse this process: %s; start it with the cluster's --secret-file, or with --tls-…",
                        error,
                    )
                was_refused = True
                await asyncio.sleep(RETRY_SECONDS)
                continue
            except DataIsLost:
                raise  # this process must end
            except (DecodeError, ValueError, BadQuery) as error:
                log.error("cannot get the users from the controllers: %s", error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            except ControllerUnavailable as error:
                if not was_told:
                    log.warning("cannot get the users from the controllers: %s", error)
                was_told, has_heard = True, False
                # Without users, this replica refuses every client. The call itself has paused between its attempts.
                await asyncio.sleep(RETRY_SECONDS if self.accounts is not None else 0)
                continue
            was_refused, was_told, has_heard = False, False, True
            await self._take(news)

    async def _take(self, news: Accounts) -> None:
        if self.accounts is None or news.version > self.accounts.version:
            self.accounts = news  # use them at once, then store them for the next start
            self.on_change()
        if self.accounts is not self._stored:
            storing = self.accounts
            await self._keep(pack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, storing.encode()))
            self._stored = storing

    async def refresh(self, controller: ControllerClient) -> None:
        """Get the users as they are now, unless no controller answers. All who wait share the next question."""
        wanted = self._rounds + 1
        async with self._asking:
            if self._rounds >= wanted:
                return  # that question was asked after this call
            self._rounds += 1
            try:
                await self._take(await controller.accounts(0, 0.0, REFRESH_SECONDS, latest=True))
            except (AccessDenied, BadQuery, ControllerUnavailable, DecodeError, ValueError) as error:
                log.debug("cannot get the current users from the controllers: %s", error)
            except OSError as error:
                # The caller only wants to log in. `follow` stores them again, and may fail.
                log.warning("cannot store the users yet: %s", error)


HOW = {  # by listener, as in the audit log
    "main": "use `--user` and `--token-file`, or `login=` in a program",
    "grpc": "send the metadata `authorization: Bearer NAME:TOKEN`",
    "page": "enter a user name and its token",
}


def login_advice(caller: Caller, right: Right, listener: str) -> str:
    """What the login of a caller lacks that is no known user, and how to log in at the listener that it used."""
    if caller.wrong_login or caller.verifier is not None:
        return WRONG_LOGIN
    if caller.user:
        return (
            f"this cluster has no user {caller.user!r}, which is the name in the certificate: log in with a token, "
            "or ask an admin to add the user (`shardkv admin user add`)"
        )
    if right is Right.OPERATOR:
        return "use the cluster's secret (`--secret-file`), or log in as an admin (`--user` and `--token-file`)"
    return f"this cluster needs a login: {HOW[listener]}"
