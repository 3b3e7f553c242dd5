"""The audit log: records logins, denials and changes as JSON Lines.

docs/operations/audit-reference.md is generated from the next two tables. A line has these fields:

    time            The time of the event, in ISO 8601 and UTC, with milliseconds.
    kind            The kind of the event, which the next table explains.
    who             The name of the user or the certificate. It is `operator` for the cluster's secret, and like
                    `replica 4 of group 1` for a process of the cluster. In a line of the kind `login refused`,
                    it is only what the caller claims.
    address         The host and port from which the connection comes.
    listener        Where the event happened: `main` for the main port, `stream` or `grpc` for one of that
                    port's two protocols, `page` for the web page, `metrics`, or a proxy's `http` or `redis`.
    what            What was attempted. Its form depends on the kind.
    allowed         Whether the attempt was permitted, as `true` or `false`.
    why             The reason for a rejection, or for a step of the nodes' planner. It is present if there is
                    one.
    serial          The serial number of the connection's certificate, as `admin revoke` prints it. It is
                    present if the certificate is known.
    verified        It is present, and `false`, if that certificate could not be verified. Then `serial` and
                    `who` may be forged.
    origin_address  It is present only if another process forwards a gRPC call. It is the original caller's
                    address, as that process reports it.
    origin_serial   The serial number of that caller's certificate. It is present with `origin_address`.
    left_out        The number of earlier lines of this kind and user that were dropped, or of the repetitions
                    of this login that the line summarizes. It is present if there were any.

These are the kinds:

    connection      The process closed a connection, for example at a limit or after a revocation. `what` is
                    `stranger` if the caller had not logged in, `known` for a client, or `node` for a process of
                    the cluster.
    tls             A TLS handshake failed, or a connection with a valid certificate ended without a login, as
                    a health check does. `what` is `handshake`.
    login           A caller logged in. `what` is `login` for a token or the secret, `certificate login` for a
                    certificate alone, or `asserted login` if a process forwards for a gRPC caller that has only
                    a certificate.
    login refused   A login failed. `what` is as for `login`. A clerk or command with a wrong token closes the
                    connection itself, so its `why` is `it left without logging in`.
    denied          A caller lacked the permission for a call. `what` is the method, with the arguments of an
                    admin request. At a proxy, it is the HTTP method and the route, or `command` for Redis.
    busy            A quota rejected a call. `what` is the method.
    admin           A request to change the cluster was permitted, although it may then have failed. `what` has
                    its arguments. The controllers also record each event of the nodes, such as a step of the
                    planner, without an `address` or a `listener`.
    read-all        A caller began to read all data of a replica (`what` is `kv.view`) or exported the users
                    (`ctl.export`), as a backup does.
    certificate     The process read its changed TLS files. `allowed` says whether it could use them.
    left-out        Lines were dropped, and no later line has counted them. `what` is their kind, `who` their
                    user, and `left_out` their number.
    torn            At its start, the process removed the incomplete end that a power cut had left in the file.
                    `what` has the text of that end.

A login has one line for each connection and user. Callers with the same login share a forwarding connection, so
only the process that a caller has connected to records all of them. Logins that keep repeating are summarized
(`repetitions.py`).

To prevent log injection, untrusted text is escaped to ASCII without control characters, and truncated to
`MAX_TEXT` characters. The log never contains tokens, hashes of tokens, or values.

Lines are rate-limited for each kind and user, and the excess is only counted. So a flood of one kind, or from
one user, does not hide the others. All unauthenticated callers share one limit. A thief has the name and the
certificate of a legitimate client, whose traffic could use up their limit. So the *first use* of a login or a
verified certificate from a host has a second limit, which traffic from known hosts does not touch.

The file is in the data directory, is readable only by its owner, and is rotated by size, so its total size is
bounded. If it is moved or deleted, the next line starts a new one. A separate thread writes it, because its
disk may hang. If a line cannot be written, the replica continues, and the next line carries the count.
"""

import errno
import json
import logging
import os
import queue
import sys
import threading
import time
from collections import Counter, OrderedDict
from contextlib import suppress
from datetime import UTC, datetime
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError, Message
from google.protobuf.text_format import MessageToString

from shardkv.access.payloads import parse
from shardkv.access.repetitions import Line, Repetitions
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import is_addresses_request
from shardkv.shardctrler.nodes_pb2 import NodeAdminRequest
from shardkv.shardctrler.upgrades.hold import HOLD_SESSION, NO_SHARD
from shardkv.wire.security.auth import Caller, Origin
from shardkv.wire.util.log_throttle import LogThrottle
from shardkv.wire.util.streams import write_unbuffered
from shardkv.wire.util.text import printable

log = logging.getLogger(__name__)

AUDIT_FILE = "audit.log"
MAX_FILE_BYTES = 8 << 20
KEPT_FILES = 4  # The number of rotated files, in addition to the current one.
# The number of lines that may wait for the writer thread.
MAX_QUEUED_LINES = 10_000
MAX_TEXT = 256  # The number of characters to which each text field is truncated.
LINES_PER_SECOND, BURST = 20, 200  # The rate limit for each kind and user.
MAX_LIMITS = 1000  # The number of separate rate limits. Beyond it, new users share one limit per kind.
# In lines of these kinds, the name is unauthenticated.
UNAUTHENTICATED_KINDS = ("connection", "tls", "login refused")
# After this long, the count of dropped lines is written even if no other line follows.
DROP_REPORT_SECONDS = 10.0
# A use counts as a first use again after this long without a line. `MAX_KNOWN_USES` divided by this time is
# below `LINES_PER_SECOND`, so known hosts cannot exhaust the second limit.
KNOWN_USE_SECONDS = 600.0
MAX_KNOWN_USES = 10_000  # Beyond this number, the use with the oldest line is forgotten.


# The kind and the user whose lines share a rate limit.
_Limit = tuple[str, str]


class _Use(NamedTuple):
    """An event with authenticated credentials, without the details that vary between its repetitions."""

    kind: str
    allowed: bool
    user: str  # It is empty if the name is unauthenticated.
    serial: str
    host: str


class _FirstUses:
    """The second rate limit, for uses that have had no line recently."""

    def __init__(self) -> None:
        self._logged_at: OrderedDict[_Use, float] = OrderedDict()  # The oldest comes first.
        self._throttle = LogThrottle(1 / LINES_PER_SECOND, BURST)

    def allows(self, use: _Use, now: float) -> bool:
        """Whether the use may have a line although the limit of its kind and user is used up."""
        if now - self._logged_at.get(use, -inf) < KNOWN_USE_SECONDS:
            return False
        limit = use.kind, use.user, use.serial
        if not self._throttle.has_room_for(limit, MAX_LIMITS, now):
            limit = use.kind, "", ""
        return self._throttle.allows(now, limit)

    def on_logged(self, use: _Use, now: float) -> None:
        self._logged_at[use] = now
        self._logged_at.move_to_end(use)
        if len(self._logged_at) > MAX_KNOWN_USES:
            self._logged_at.popitem(last=False)


class AuditLog:
    """Writes the audit log. Implements the `Audit` protocol. Call `close` at the end."""

    def __init__(self, path: Path | None, max_file_bytes: int = MAX_FILE_BYTES) -> None:
        """If `path` is None, lines go to standard error. Raises OSError if the file cannot be opened."""
        self._path, self._max_file_bytes = path, max_file_bytes
        self._descriptor = _open(path) if path is not None else -1
        torn_end = _cut_torn_end(self._descriptor) if path is not None else None
        self._size = os.fstat(self._descriptor).st_size if path is not None else 0
        self._lines: queue.Queue[Line | None] = queue.Queue(MAX_QUEUED_LINES)  # None ends the thread.
        self._lock = threading.Lock()  # It protects `_dropped` and `_repetitions`, which both threads change.
        self._repetitions = Repetitions()
        self._dropped: Counter[_Limit] = Counter()  # The number of dropped lines, by kind and user.
        self._throttle = LogThrottle(1 / LINES_PER_SECOND, BURST)  # It limits each kind and user separately.
        self._first_uses = _FirstUses()
        self._failed = False  # Whether the last write has failed, so that a failure is logged only once.
        if torn_end is not None:
            self._lines.put(Line(time.time(), ("torn", ""), {"kind": "torn", "what": torn_end}))
        self._thread = threading.Thread(target=self._write_forever, name="audit", daemon=True)
        self._thread.start()

    def record(
        self,
        kind: str,
        *,
        who: str = "",
        address: str = "",
        listener: str = "",
        what: str = "",
        allowed: bool,
        why: str = "",
        serial: str = "",
        is_verified: bool = True,
        origin: Origin | None = None,
    ) -> None:
        """Queue a line. Never blocks."""
        if kind == "login" and not allowed:
            kind = "login refused"
        # Anyone can invent unauthenticated names, so those must not get rate limits of their own.
        user = who if kind not in UNAUTHENTICATED_KINDS else ""
        use = None
        if kind == "login" or (serial and is_verified):
            use = _Use(kind, allowed, user, serial, host=address.rpartition(":")[0])
        limit = kind, user
        now = time.monotonic()
        if not self._throttle.has_room_for(limit, MAX_LIMITS, now):
            limit = kind, ""
        if not self._throttle.allows(now, limit):
            dropped = self._throttle.take_dropped(limit)
            if use is None or not self._first_uses.allows(use, now):
                with self._lock:
                    self._dropped[limit] += dropped
                return
        line = {
            "kind": kind,
            "who": who,
            "address": address,
            "listener": listener,
            "what": what,
            "allowed": allowed,
        }
        if why:
            line["why"] = why
        if serial:
            line["serial"] = serial
        if serial and not is_verified:
            line["verified"] = False
        if origin is not None:
            line["origin_address"], line["origin_serial"] = origin.address, origin.serial
        if self._enqueue(Line(time.time(), limit, line), now) and use is not None:
            self._first_uses.on_logged(use, now)

    def _enqueue(self, line: Line, now: float) -> bool:
        """Pass a line to the writer thread, at once or in a summary. Returns False if it is dropped."""
        with self._lock:
            try:
                if not self._repetitions.hold(line, now):
                    self._lines.put_nowait(line)
            except queue.Full:  # The disk hangs.
                self._dropped[line.limit] += 1
                return False
        return True

    def close(self) -> None:
        """Write the queued lines, unless the disk hangs."""
        try:
            self._lines.put_nowait(None)
        except queue.Full:
            return
        self._thread.join(2.0)

    # ---- The writer thread

    def _write_forever(self) -> None:
        reported_at = time.monotonic()  # When the counts of dropped lines were last written.
        is_closing = False
        while not is_closing:
            timeout = max(0.0, reported_at + DROP_REPORT_SECONDS - time.monotonic())
            with suppress(queue.Empty):
                queued = self._lines.get(timeout=timeout)
                if queued is None:
                    is_closing = True
                else:
                    self._write_queued(queued)
            if is_closing or time.monotonic() - reported_at >= DROP_REPORT_SECONDS:
                reported_at = time.monotonic()
                self._write_summaries(due_at=inf if is_closing else reported_at)
                self._write_drop_counts()
        if self._descriptor >= 0:
            os.close(self._descriptor)

    def _write_queued(self, queued: Line) -> None:
        """Write a line, with the number of lines of its kind and user that were dropped before."""
        with self._lock:
            left_out = self._dropped.pop(queued.limit, 0)
        if left_out:
            queued.fields["left_out"] = left_out
        self._write(queued.timestamp, queued.limit, queued.fields)

    def _write_summaries(self, due_at: float) -> None:
        with self._lock:
            summaries = self._repetitions.take_summaries(due_at)
        for summary in summaries:
            self._write(summary.timestamp, summary.limit, summary.fields)

    def _write_drop_counts(self) -> None:
        with self._lock:
            dropped, self._dropped = self._dropped, Counter()
        for (kind, user), count in dropped.items():
            line = {"kind": "left-out", "who": user, "what": kind, "left_out": count}
            self._write(time.time(), (kind, user), line)

    def _write(self, timestamp: float, limit: _Limit, line: dict[str, Any]) -> None:
        fields = {"time": datetime.fromtimestamp(timestamp, UTC).isoformat(timespec="milliseconds")} | {
            name: printable(value, MAX_TEXT) if isinstance(value, str) else value
            for name, value in line.items()
        }
        data = (json.dumps(fields) + "\n").encode("ascii")
        try:
            if self._path is None:
                write_unbuffered(sys.stderr, data.decode("ascii"))
            else:
                self._reopen_if_moved(self._path)
                if self._size and self._size + len(data) > self._max_file_bytes:
                    self._rotate(self._path)
                if _has_torn_end(self._descriptor):  # A full disk can prevent its removal.
                    data = b"\n" + data
                _append_whole(self._descriptor, data)
                self._size += len(data)
            self._failed = False
        except (OSError, ValueError) as error:
            with self._lock:
                self._dropped[limit] += 1 + line.get("left_out", 0)
            if not self._failed:
                log.error("cannot write the audit log; the replica continues without it: %s", error)
            self._failed = True

    def _reopen_if_moved(self, path: Path) -> None:
        """Open a new file if the current one has been moved or deleted. Raises OSError."""
        try:
            if os.path.samestat(os.lstat(path), os.fstat(self._descriptor)):
                return
        except FileNotFoundError:
            pass
        fresh = _open(path)
        os.close(self._descriptor)
        self._descriptor, self._size = fresh, os.fstat(fresh).st_size

    def _rotate(self, path: Path) -> None:
        """Shift the numbered files by one, and start a new file. Raises OSError."""
        for number in range(KEPT_FILES - 1, 0, -1):
            older = path.with_name(f"{path.name}.{number}")
            if older.exists():
                older.rename(path.with_name(f"{path.name}.{number + 1}"))
        path.rename(path.with_name(f"{path.name}.1"))
        self._reopen_if_moved(path)


def _open(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    os.fchmod(descriptor, 0o600)
    return descriptor


def _append_whole(descriptor: int, line: bytes) -> None:
    """Append a line or nothing, because a part of it would spoil the next line too. Raises OSError."""
    written = os.write(descriptor, line)
    if written < len(line):
        os.ftruncate(descriptor, os.fstat(descriptor).st_size - written)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _has_torn_end(descriptor: int) -> bool:
    """Whether the file ends within a line. Raises OSError."""
    size = os.fstat(descriptor).st_size
    return size > 0 and os.pread(descriptor, 1, size - 1) != b"\n"


def _cut_torn_end(descriptor: int) -> str | None:
    """Remove what follows the file's last line, and return its text. Returns None if nothing was removed.

    After a power cut, the file may end with a part of a line, and with NUL bytes in place of unwritten data.
    Then `grep` takes the file for binary, and `jq` stops there.
    """
    with suppress(OSError):  # The replica must start even if its disk is full.
        if _has_torn_end(descriptor):
            size = os.fstat(descriptor).st_size
            last_bytes = os.pread(descriptor, MAX_FILE_BYTES, max(0, size - MAX_FILE_BYTES))
            torn_end = last_bytes.rpartition(b"\n")[2]
            os.ftruncate(descriptor, size - len(torn_end))
            return torn_end.replace(b"\0", b"").decode(errors="backslashreplace")
    return None


# ---- Describing requests

# The command line's names for admin operations.
COMMAND_NAMES = {
    "remove_user": "user remove",
    "set_quota": "quota set",
    "remove_quota": "quota remove",
    "set_move_rate": "move-rate",
    "enable_users": "user enable",
}
# The calls that change the cluster, and so are always audited.
ADMIN_CALLS = frozenset(
    [
        "ctl.admin",
        "ctl.rebuild",
        "ctl.renew_secret",
        "ctl.node_admin",
        "raft.members",
        "kv.raise_level",
        "ctl.raise_level",
        "kv.transfer",
        "ctl.transfer",
    ]
)
MESSAGES: dict[str, type[Message]] = {
    "ctl.node_admin": NodeAdminRequest,
    "ctl.rebuild": ctl.RebuildRequest,
    "ctl.renew_secret": ctl.RenewSecret,
}


def is_time_probe(method: str, payload: bytes) -> bool:
    """Whether this admin request has no issue time, because its client lacks the controllers' time so far.

    Such a request changes nothing: the client takes the time from the rejection, and repeats the request.
    """
    if method != "ctl.admin":
        return False
    try:
        return ctl.AdminRequest.FromString(payload).issued_ms == 0
    except DecodeError:
        return False


def is_access_probe(caller: Caller, method: str, payload: bytes) -> bool:
    """Whether a caller without a login asks only for the controllers' addresses.

    A proxy finds out in this way whether it reaches the cluster, and whether access control is on. So a denial
    is the expected reply, and is not recorded.
    """
    if method != "ctl.changes" or caller.name:
        return False
    request = parse(ctl.ChangesRequest, payload)
    return request is not None and is_addresses_request(request)


def describe(method: str, payload: bytes) -> str:
    """Describe a call for the audit log: an admin request with its arguments, any other call by its method."""
    try:
        if method == "ctl.admin":
            return describe_admin(ctl.AdminRequest.FromString(payload))
        if method in MESSAGES:
            return f"{method} {_text(MESSAGES[method].FromString(payload))}"
    except DecodeError:
        return f"{method}: malformed"
    if method in ADMIN_CALLS:
        return f"{method} {payload[:MAX_TEXT].decode(errors='backslashreplace')}"
    return method


def describe_admin(request: ctl.AdminRequest) -> str:
    """Describe an admin request, like `user set: name: "app" …`. Leaves out the verifier of a token."""
    name = request.WhichOneof("op")
    if name is None:
        return "ctl.admin: no operation"
    if request.session == HOLD_SESSION and name == "pin" and request.pin.shard == NO_SHARD:
        return f"raise-level --hold: until {request.seq} ms by the controllers' clock"
    message = getattr(request, name)
    if name == "access_control":
        return f"access {'enable' if message.enabled else 'disable'}"
    if name in ("import_state", "restore_accounts"):
        return "users and quotas from a backup"  # The message contains the verifiers of all tokens.
    if name == "revoke":
        revoke = parse(ctl.Revoke, message) or ctl.Revoke()
        listed = ", ".join(f"{each.serial} of {each.user or each.host}" for each in revoke.certificates)
        return f"revoke{' --force' * revoke.force}: {listed[:MAX_TEXT]}"
    if name == "set_user":
        shown = ctl.SetUser()
        shown.CopyFrom(message)
        shown.ClearField("verifier")
        token = " with a new token" if message.verifier else ""
        return f"user {'add' if message.create else 'set'}: {_text(shown)}{token}"
    return f"{COMMAND_NAMES.get(name, name)}: {_text(message)}"


def _text(operation: Message | int | bytes) -> str:
    """Format an operation of an admin request. Most are messages, but some internal ones are scalars."""
    text = MessageToString(operation, as_one_line=True) if isinstance(operation, Message) else str(operation)
    return text[:MAX_TEXT]
