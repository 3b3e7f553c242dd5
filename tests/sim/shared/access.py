"""The users of the seeds with access control, and the check that exactly their forbidden calls are denied."""

from dataclasses import replace
from math import inf
from typing import NamedTuple

from shardkv.access.authorizer import AccessControl
from shardkv.shardctrler.access.accounts import Accounts, Role
from shardkv.shardctrler.access.accounts import User as Account
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Caller, FastPath, Login, Member
from shardkv.wire.security.secrets import Secrets, Verifier
from tests.sim.shared.checker import WrongReply, describe
from tests.sim.shared.draws import FAMILIES, LOCK, PREFIX
from tests.sim.shared.history import DENIED, DONE, NO_EFFECT, UNKNOWN, Call
from tests.sim.shared.model import READS, Operation

REDIS_PROXY_KEYS = PREFIX + b"\0"


class User(NamedTuple):
    name: str
    prefixes: tuple[bytes, ...] = (b"",)
    may_write: bool = True
    read_only_since: float = -inf  # The world's time at which it has lost the permission to write.

    @property
    def login(self) -> Login | None:
        return Login(self.name, f"token-of-{self.name}") if self.name else None

    def may(self, operation: Operation) -> bool:
        return operation.key.startswith(self.prefixes) and (self.may_write or operation.kind in READS)


ANONYMOUS = User("")  # Access control is off.
OWNER = User("owner")
GUEST = User("guest", (REDIS_PROXY_KEYS, *FAMILIES[:4], LOCK))
READER = User("reader", may_write=False)
USERS = (OWNER, GUEST, READER)


class Users(AccessControl):
    """The authorizer of all groups. They all enforce a change at once."""

    def __init__(self, is_enabled: bool) -> None:
        self._current = Accounts(1, is_enabled, {user.name: _account_of(user) for user in USERS})
        super().__init__(lambda: self._current, Member("sim", 1, 1), Secrets(), False, Limits())

    def set(self, user: User) -> None:
        """Add a user, or change its permissions."""
        account, old = _account_of(user), self._current
        if user.name in old.users:  # A new verifier would end the user's logins.
            account = replace(account, verifier=old.users[user.name].verifier)
        self._current = Accounts(old.version + 1, old.enabled, {**old.users, user.name: account})

    def fast_path(self, caller: Caller, method: str) -> FastPath | None:
        """A real server drops its fast paths when the users change, but `Entrance` keeps them."""
        accounts, admit = self._current, super().fast_path(caller, method)
        return admit and (lambda payload: admit(payload) if accounts is self._current else None)


def access_control(is_enabled: bool) -> Users:
    return Users(is_enabled)


def _account_of(user: User) -> Account:
    role = Role.READ_WRITE if user.may_write else Role.READ_ONLY
    return Account(user.name, role, tuple(filter(None, user.prefixes)), Verifier.of(user.login.token))


def check_permissions(call: Call, user: User) -> None:
    """Raises WrongReply. It also removes from the call what its user cannot have done."""
    if call.name == "MSETNX" and call.outcome is DONE and not call.is_write:
        # One group may find an existing key before another denies its part. That key must be a permitted one.
        call.operations = [each for each in call.operations if user.may(each)] or call.operations
    if call.has_only_read:  # transactions.md: "if its commit is denied, it reads the keys first".
        user = user._replace(may_write=True)
    allowed = [operation for operation in call.operations if user.may(operation)]
    # security.md: "A scan must stay within the user's prefixes."
    begins_within = call.start is None or call.start.startswith(user.prefixes)
    is_allowed = begins_within and len(allowed) == len(call.operations)
    if call.outcome is (DENIED if is_allowed else DONE):
        raise WrongReply(f"{user} {'may' if is_allowed else 'may not'} make this call:\n{describe(call)}")
    if call.outcome is UNKNOWN and not is_allowed:
        if call.is_atomic:
            call.outcome = NO_EFFECT
        else:
            call.operations = allowed
