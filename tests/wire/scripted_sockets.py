"""Connections in virtual time, whose servers the test plays."""

import asyncio

from shardkv.wire.rpc.handshake import Authenticator, Channel, FoundingId
from tests.wire.streams import A, Memory, cut


def now() -> float:
    return asyncio.get_running_loop().time()


class Socket(Memory):
    """A connection whose server says only what the test tells it to."""

    def __init__(self, protocol: asyncio.Protocol, ip: str) -> None:
        self.ip, self.receive = ip, protocol.data_received
        super().__init__(protocol)

    def welcome(self, founding: int = 0) -> None:
        server = Authenticator(A, founding=FoundingId(founding))
        self.receive(server.greet(*cut(self.written), Channel()).reply)

    @property
    def has_call(self) -> bool:
        return b"echo" in self.written
