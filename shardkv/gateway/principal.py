"""Delegation for gRPC calls: the caller on whose behalf this process calls other replicas.

A process has no permissions for keys. So a forwarded call logs in as the caller, and the replica that executes
it checks the permissions again. A token is passed on. A certificate cannot be, so the process asserts the
user's name instead, if its own certificate is valid for every process. Any other process cannot forward for
such a user. While access control is off, the process forwards calls for keys in its own name.
"""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass

from shardkv.wire.kv.request_tags import RequestTag
from shardkv.wire.kv.user_sessions import user_session
from shardkv.wire.security.auth import AssertedLogin, Login

NEEDS_TOKEN = (
    "with a certificate alone, a transaction is only done by the leader of a group that has all of its keys: "
    "ask that one, or send a token as well (`authorization: Bearer NAME:TOKEN`; an admin makes one with "
    "`shardkv admin user token`)"
)


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller of a gRPC call."""

    user: str = ""
    login: Login | None = None  # The login for its keys at other replicas: its token, or else `asserted`.
    needs_login: bool = True  # False while access control is off.
    has_certificate: bool = False  # Whether it is a user whose connection has a certificate.
    # Raises CallFailed if the call must not continue, because its permission was revoked or the process stops.
    recheck: Callable[[], None] = lambda: None
    # It is set if the caller has only a certificate, and this process may assert names.
    asserted: AssertedLogin | None = None
    # It is set if the HTTP proxy has derived the call's identity from an idempotency key.
    idempotency_tag: RequestTag | None = None

    @property
    def can_forward(self) -> bool:
        """Whether other replicas accept this process's calls on behalf of the caller."""
        if self.login is not None:
            return True
        # Without a login, the call goes in this process's own name. That will not do for a user's permissions.
        acts_as_user = bool(self.user) and self.needs_login
        return not acts_as_user

    def logged_session(self, session: bytes) -> bytes:
        """The id that the caller's session has in the log, where each user has separate sessions."""
        return user_session(session, self.user)

    def tag_scope(self, name: bytes) -> bytes:
        """The scope of the request tags of one of the caller's sessions or idempotency keys.

        Any writer can put a tag into a frame. So the scope includes the token, lest another user guess the name
        and make the caller's writes fail.
        """
        token = self.login.token if self.login is not None else ""
        return f"{self.user}\n{token}\n".encode(errors="surrogateescape") + name

    def forwarded_session(self, session: bytes) -> bytes:
        """The id to send to another replica, so that it logs `logged_session`. It maps only a login's ids."""
        return session if self.login is not None else self.logged_session(session)


PRINCIPAL: ContextVar[Principal] = ContextVar("PRINCIPAL", default=Principal())  # noqa: B039 (it is frozen)
