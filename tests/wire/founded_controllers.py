"""Servers that greet as controllers with given founding ids, and a dialer that calls them."""

from contextlib import AsyncExitStack, asynccontextmanager

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.handshake import Authenticator, FoundingId
from shardkv.wire.security.auth import Operator
from shardkv.wire.security.secrets import Secrets
from tests.wire.streams import SECRET, A, Server
from tests.wire.untracked import untracked_stream


class Controller(Server):
    def __init__(self, founding):
        super().__init__()
        self.greeter = Authenticator(A, Secrets([SECRET]), founding=FoundingId(founding))
        self.reply = pb.ChangesReply(num=1)

    def _stream(self):
        async def handle(method, payload):
            return b"\0" + self.reply.SerializeToString()

        self.streams.append(untracked_stream(self.greeter, handle, lambda *_: None))
        return self.streams[-1]


@asynccontextmanager
async def dialer_and_servers(*foundings):
    async with AsyncExitStack() as stack:
        servers = [await Controller(founding).open() for founding in foundings]
        for server in servers:
            stack.callback(server.close)
        stack.push_async_callback((dialer := TcpDialer(login=Operator(SECRET))).close)
        yield dialer, *servers


def call(dialer, server):
    return dialer.call(server.address, "echo", b"", 10.0)
