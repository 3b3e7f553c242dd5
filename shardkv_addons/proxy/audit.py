"""A proxy's lines in the audit log. The servers see only the proxy's address, and these have the caller's."""

from weakref import WeakKeyDictionary

from shardkv.wire.calls import WRONG_LOGIN
from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.security.auth import LOGIN, Audit

MAX_NAMES = 10_000  # A set of users' names is emptied when it has reached this size.


def _remember(names: set[str], name: str) -> None:
    if len(names) >= MAX_NAMES:
        names.clear()
    names.add(name)


class CallerAudit:
    """Records the logins and denials of one listener."""

    def __init__(self, audit: Audit, listener: str) -> None:
        self._audit = audit
        self._listener = listener
        self._users: set[str] = set()  # These have logged in here.
        self._recorded = WeakKeyDictionary[Inbound, set[str]]()  # The users of each connection.

    def on_login(self, inbound: Inbound, user: str) -> None:
        """Write one line for each connection and user. A load balancer's connection has many users in turn."""
        if user and user not in self._recorded.setdefault(inbound, set()):
            _remember(self._recorded[inbound], user)
            _remember(self._users, user)
            self._record_login(inbound, user, failure="")

    def on_wrong_login(self, inbound: Inbound, claimed_name: str) -> None:
        user = claimed_name if claimed_name in self._users else ""  # Any other name may be a misplaced token.
        self._record_login(inbound, user, WRONG_LOGIN)

    def on_denied(self, inbound: Inbound, user: str, what: str, reason: str) -> None:
        self._audit.record(
            "denied",
            who=user,
            address=inbound.address,
            listener=self._listener,
            what=what,
            allowed=False,
            why=reason,
        )

    def _record_login(self, inbound: Inbound, user: str, failure: str) -> None:
        self._audit.record(
            "login",
            who=user,
            address=inbound.address,
            listener=self._listener,
            what=LOGIN,
            allowed=not failure,
            why=failure,
        )
