"""Deduplicates the logins of gRPC clients and browsers for the audit log.

Such a client repeats its login with every request, and may use several logins on one connection. The audit log
gets one line for each connection, user and outcome.
"""

from collections import OrderedDict

from shardkv.access.callers import user_of
from shardkv.access.login_advice import login_advice
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.calls import Permission
from shardkv.wire.security.auth import CERTIFICATE_LOGIN, LOGIN, Audit, Caller, Login

# The number of logins to remember. Beyond it, the oldest is forgotten, and its next request gets a line again.
MAX_REMEMBERED_LOGINS = 20_000


class RequestLogins:
    """Writes each login of one listener to the audit log once."""

    def __init__(self, audit: Audit, listener: str) -> None:
        self._audit, self._listener = audit, listener
        # This is an ordered set of (connection, user, whether it sent a token, failure), the oldest first.
        self._recorded: OrderedDict[tuple[str, str, bool, str], None] = OrderedDict()

    def record(self, accounts: Accounts, connection: str, caller: Caller, login: Login | None) -> bool:
        """Record the login of a request. Returns False if it has none, not even a certificate.

        `connection` identifies the request's connection. `caller` is the result of checking `login`.
        """
        # Hot path: runs per gRPC call.
        # While access control is off, a wrong or unreadable login is ignored.
        has_token = login is not None if accounts.enabled else caller.verifier is not None
        if not (has_token or caller.serial):
            return False
        user = caller.user
        failure = ""
        if accounts.enabled and user_of(accounts, caller) is None:
            failure = login_advice(accounts, caller, Permission.USER, self._listener)
            if login is not None and login.name in accounts.users:  # Any other name may be a misplaced token.
                user = login.name
        self._record_once(connection, caller, user, has_token, failure)
        return True

    def _record_once(self, connection: str, caller: Caller, user: str, has_token: bool, failure: str) -> None:
        login = connection, user, has_token, failure
        if login in self._recorded:
            return
        self._recorded[login] = None
        if len(self._recorded) > MAX_REMEMBERED_LOGINS:
            self._recorded.popitem(last=False)
        self._audit.record(
            "login",
            who=user,
            address=caller.address,
            listener=self._listener,
            what=LOGIN if has_token else CERTIFICATE_LOGIN,
            allowed=not failure,
            why=failure,
            serial=caller.serial,
        )
