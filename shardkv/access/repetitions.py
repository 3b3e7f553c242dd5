"""Summarizes repeated logins for the audit log, which they would otherwise rotate away. Pure.

Two logins *repeat* each other if their lines differ only in the time and in ports. So another user,
certificate, host or outcome always gets a line at once. Each login has a token bucket of lines. Once that is
empty, repetitions are held back, and only the last one of each interval is written, with a count of the others.

A *routine* login is one by a process of the cluster, or a TLS handshake that uses no permission, as in a health
check. Its bucket is small. Any other login has a large bucket, so that each login of a person gets a line.
"""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, NamedTuple

from shardkv.wire.security.auth import PROCESS_NAME_PREFIX
from shardkv.wire.util.log_throttle import LogThrottle

LOGIN_KINDS = ("tls", "login", "login refused")
ADDRESS_FIELDS = ("address", "origin_address")
# A summary is written this long after its first repetition. A bucket gains one line in this time.
SUMMARY_SECONDS = 600.0
ROUTINE_BURST = 3  # The size of the bucket of a routine login.
LOGIN_BURST = 200  # The size of the bucket of any other login.
MAX_BUCKETS = 1000  # Routine and other logins each have this many. Further logins are not summarized.


class Line(NamedTuple):
    """A line of the audit log that is not written yet."""

    timestamp: float
    limit: tuple[str, str]  # The kind and the user whose lines share a rate limit.
    fields: dict[str, Any]


@dataclass(slots=True)
class _Held:
    """The repetitions of one login that have no line yet."""

    due_at: float
    last: Line
    count: int = 0


class Repetitions:
    """The held repetitions of one audit log. The caller passes the time, from a clock that does not go back."""

    def __init__(self) -> None:
        self._routine = LogThrottle(SUMMARY_SECONDS, ROUTINE_BURST)
        self._others = LogThrottle(SUMMARY_SECONDS, LOGIN_BURST)
        self._held: dict[Hashable, _Held] = {}

    def hold(self, line: Line, now: float) -> bool:
        """Keep the line for a summary if it is a login that repeats too often. Returns whether it is kept."""
        if line.fields["kind"] not in LOGIN_KINDS:
            return False
        login = _without_ports(line.fields)
        throttle = self._routine if _is_routine(line.fields) else self._others
        if not throttle.has_room_for(login, MAX_BUCKETS, now) or throttle.allows(now, login):
            return False
        held = self._held.setdefault(login, _Held(now + SUMMARY_SECONDS, line))
        held.last = line
        held.count += 1
        return True

    def take_summaries(self, now: float) -> list[Line]:
        """Return the lines of the summaries that are due, and forget their repetitions."""
        due = [login for login, held in self._held.items() if held.due_at <= now]
        return [_summary_of(self._held.pop(login)) for login in due]


def _without_ports(fields: dict[str, Any]) -> Hashable:
    hosts = {name: fields[name].rpartition(":")[0] for name in ADDRESS_FIELDS if name in fields}
    return tuple((fields | hosts).items())


def _is_routine(fields: dict[str, Any]) -> bool:
    is_process = fields["who"].startswith(PROCESS_NAME_PREFIX)
    return bool(fields["allowed"] and (fields["kind"] == "tls" or is_process))


def _summary_of(held: _Held) -> Line:
    if held.count > 1:
        held.last.fields["left_out"] = held.count - 1
    return held.last
