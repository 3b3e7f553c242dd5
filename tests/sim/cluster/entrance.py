"""How a call enters a real group: through the authorizer, and into a batch if `start_call` takes it.

These are the steps of `wire/rpc/server_stream.py`. In a world without an entrance, every call goes straight to
`GroupServer.handle`.
"""

import asyncio
from typing import Any

from shardkv.access.authorizer import AccessControl
from shardkv.access.callers import authenticate_token
from shardkv.server.group import GroupServer
from shardkv.wire.rpc.fairness import CONNECTION, OWNER
from shardkv.wire.security.auth import Caller, FastPath, Login


class Entrance:
    def __init__(self, access: AccessControl) -> None:
        self.access = access
        # The login of each client's address. Any other caller is trusted, like a process of the cluster.
        self.logins: dict[str, Login | None] = {}
        self._fast_paths: dict[tuple[str, str], FastPath | None] = {}

    async def handle(self, server: GroupServer, method: str, payload: bytes) -> bytes:
        address, owner = CONNECTION.get(), ""
        if address in self.logins:
            caller = authenticate_token(self.access.accounts, address, self.logins[address])
            if (rejection := self.access.rejection(caller, method, payload)) is not None:
                return rejection
            payload, owner = self._admit(caller, method, payload), caller.user
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if server.start_call(method, payload, owner, reply.set_result):
            return await asyncio.shield(
                reply
            )  # The batch replies even after the simulation has ended the call.
        OWNER.set(owner)
        return await server.handle(method, payload)

    async def handle_at_controller(self, server: Any, method: str, payload: bytes) -> bytes:
        """Only the empty write with which a proxy checks a user's permission meets the authorizer here."""
        address = CONNECTION.get()
        if method == "kv.write" and address in self.logins:
            caller = authenticate_token(self.access.accounts, address, self.logins[address])
            if (rejection := self.access.rejection(caller, method, payload)) is not None:
                return rejection
        return await server.handle(method, payload)

    def _admit(self, caller: Caller, method: str, payload: bytes) -> bytes:
        fast_path = self._fast_paths.get((caller.address, method))
        if fast_path is not None and (admitted := fast_path(payload)) is not None:
            return admitted
        self._fast_paths[caller.address, method] = self.access.fast_path(caller, method)
        return self.access.admit(caller, method, payload)
