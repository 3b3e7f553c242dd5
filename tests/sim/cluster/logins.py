"""How a replica authorizes a call by its own copy of the users, in the steps of `wire/rpc/server_stream.py`."""

from shardkv.access.authorizer import AccessControl
from shardkv.wire.calls import LONG_POLLS, Handler
from shardkv.wire.rpc.fairness import CONNECTION
from shardkv.wire.rpc.message_size import READ_ONLY_CALLS
from shardkv.wire.rpc.partial_replies import SEND_PARTIAL_REPLY
from shardkv.wire.security.auth import Caller, Login, recheck_permissions
from shardkv.wire.security.secrets import Verifier


class LoginGate:
    access: AccessControl

    def __init__(self, logins: dict[str, Login | None]) -> None:
        """Any caller whose address is not in `logins` is trusted, like an operator."""
        self._logins = logins
        self._changes = 0

    def on_change(self) -> None:
        self._changes += 1

    async def handle(self, handler: Handler, method: str, payload: bytes) -> bytes:
        address = CONNECTION.get()
        if address not in self._logins:
            return await handler(method, payload)
        login = self._logins[address]  # Its connection is open, so the token was right at the time.
        caller = (
            Caller(address, user=login.name, verifier=Verifier.of(login.token)) if login else Caller(address)
        )
        if (rejection := self.access.rejection(caller, method, payload)) is not None:
            return rejection
        changes, admitted = self._changes, self.access.admit(caller, method, payload)
        if (send := SEND_PARTIAL_REPLY.get()) is not None:
            SEND_PARTIAL_REPLY.set(
                lambda reply: not recheck_permissions(self.access, caller, method, admitted) and send(reply)
            )
        reply = await handler(method, admitted)
        if method in LONG_POLLS or (changes != self._changes and method in READ_ONLY_CALLS):
            return recheck_permissions(self.access, caller, method, admitted) or reply
        return reply
