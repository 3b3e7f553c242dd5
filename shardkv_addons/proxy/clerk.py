"""The base class of the clerks with which a proxy acts for its clients."""

from math import inf

from shardkv import Login
from shardkv.client.internal import SharingClerk
from shardkv.wire.calls import WRONG_LOGIN


class LoginClerk(SharingClerk):
    """The clerk of one login, with what `Logins` knows about that login."""

    acts_for: Login | None = None  # None stands for the clients without a login.
    verified_at = -inf  # When the cluster last accepted the login.
    accepted_in = 0  # The number of the check that did so.
    may_write_until = -inf  # Until this time, `Logins.check_may_write` reuses its last result.
    needs_check = True  # The login has never been verified, or there are signs that it has become invalid.
    is_rejected = False  # The cluster has rejected the login. This is final, and the clerk is closed soon.

    @property
    def verified_user(self) -> str:
        """The user's name. It is empty without a login, and while the name is only a claim."""
        return self.acts_for.name if self.acts_for is not None and self.verified_at > -inf else ""

    def on_denied(self, message: str) -> None:
        """Note a denial. Its message may quote the client, so it can only prompt a check of the login."""
        if self.acts_for is None or WRONG_LOGIN in message:
            self.needs_check = True
