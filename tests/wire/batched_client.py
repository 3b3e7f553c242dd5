"""A client of a stream whose calls go to the batch handler."""

import asyncio
from collections.abc import Callable

from shardkv.wire.rpc.acceptor import Inbound
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.security.auth import AllowAll, Caller
from shardkv.wire.security.secrets import Secrets
from tests.wire.raw_records import anonymous_hello, call
from tests.wire.streams import A, Memory
from tests.wire.untracked import Untracked


class Client(AllowAll):
    """A client of a server whose batch handler accepts every call but number 0. It is also the authorizer."""

    def __init__(self, calls: int) -> None:
        self.batched: list[Callable[[bytes], None]] = []
        self.charged_bytes = 0
        self.inbound = Inbound("a", "a", 0.0, Untracked())
        authenticator = Authenticator(A, Secrets([]))
        stream = ServerStream(
            authenticator, self._serve, lambda *_: None, self, self.inbound, None, self._batch
        )
        self.transport = Memory(stream)
        stream.data_received(anonymous_hello())
        self.transport.forget()
        stream.data_received(b"".join(map(call, range(calls))))

    async def _serve(self, method: str, payload: bytes) -> bytes:
        return b"alone"

    def _batch(self, method: str, payload: bytes, owner: str, on_reply: Callable[[bytes], None]) -> bool:
        if any(payload):
            self.batched.append(on_reply)
        return any(payload)

    def charge_reply(self, caller: Caller, size: int) -> None:
        self.charged_bytes += size

    async def reply_to_all(self) -> None:
        while self.batched:
            self.batched.pop(0)(b"ok")
            await asyncio.sleep(0.001)
