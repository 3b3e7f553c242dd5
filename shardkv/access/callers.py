"""Authentication against the table of users: finds the user of a token, and of a caller."""

from shardkv.shardctrler.access.accounts import Accounts, User
from shardkv.wire.security.auth import Caller, Login


def authenticate_token(
    accounts: Accounts | None, address: str, login: Login | None, serial: str = ""
) -> Caller:
    """Authenticate a name and a token that a browser or a gRPC client has sent. The user may be disabled."""
    user = accounts.find_user(login.name) if accounts is not None and login is not None else None
    if user is None or login is None or user.verifier is None or not user.verifier.matches(login.token):
        return Caller(address, wrong_login=login is not None, serial=serial)
    return Caller(address, user=user.name, verifier=user.verifier, serial=serial)


def is_disabled(accounts: Accounts, caller: Caller) -> bool:
    """Whether the caller has proved to be a disabled user. Nobody else may learn that this user exists."""
    user = accounts.disabled_users.get(caller.user)
    return user is not None and caller.verifier in (None, user.verifier)


def predates_removal(accounts: Accounts, caller: Caller) -> bool:
    """Whether the caller has logged in with a certificate that may be that of a removed user of its name.

    If a process asserts a user's name, it has made this check itself.
    """
    return caller.certified_ms is not None and caller.certified_ms <= accounts.removed_ms.get(caller.user, -1)


def user_of(accounts: Accounts, caller: Caller) -> User | None:
    """The user as whom the caller has authenticated, if those credentials are still valid."""
    if caller.unreadable_login:
        return None
    user = accounts.users.get(caller.user) if caller.user else None
    if user is None or predates_removal(accounts, caller):
        return None
    if caller.verifier is not None and caller.verifier != user.verifier:
        return None  # The user has got a new token since the login.
    return user
