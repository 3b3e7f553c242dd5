"""gRPC at a node's own port: each connection goes to one of the node's group replicas (`wire/rpc/handoff.py`).

Without a usable replica the connection is closed at once, so that the client tries its next address. The last
bytes are a TLS alert, or a GOAWAY frame that no SETTINGS frame precedes. So to any gRPC client the attempt to
connect has failed, and it sends no call.

A TCP load balancer cannot try another node by then, because it has seen the connection succeed. So it needs a
check of its own, which is an HTTP page at the node's next port. A liveness probe gets the same status.
"""

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count

from shardkv.wire.rpc.acceptor import OPTIONS, TLS
from shardkv.wire.rpc.handoff import HandoffSender
from shardkv.wire.rpc.listener import is_grpc
from shardkv.wire.util.backoff import delay_after
from shardkv.wire.util.ready_probe import NO_REPLICAS, NOT_SERVING, SERVING
from shardkv_ops.observe.exporting.http import http_response

# The backoff between two peeks at an incomplete first message. The acceptor's deadline for a login ends them.
PEEK_SECONDS = (0.005, 1.0)
REFUSING_ALERT = b"\x15\x03\x03\x00\x02\x02\x50"  # A TLS record with the fatal alert `internal_error`.
# A GOAWAY frame of 8 bytes. No stream was processed, and the error is REFUSED_STREAM.
REFUSING_GOAWAY = (8).to_bytes(3) + b"\x07" + bytes(9) + (7).to_bytes(4)


class GrpcPort:
    """Spreads the gRPC connections over the replicas in round-robin order."""

    def __init__(self) -> None:
        self._replicas: deque[HandoffSender] = deque()
        self.is_spare: Callable[[], bool] = bool  # It says whether the node is meant to have no group replica.

    @contextmanager
    def add_replica(self) -> Iterator[int]:
        """Yield the descriptor that a new replica must inherit to get connections. Raises OSError."""
        with closing(HandoffSender()) as sender:
            self._replicas.append(sender)
            try:
                yield sender.replica_end.fileno()
            finally:
                self._replicas.remove(sender)

    async def serving_page(self, accept: str) -> bytes:
        """The response to a load balancer's check. It succeeds if `divert` would pass on a connection."""
        if await self.status() == SERVING:
            return http_response("200 OK", b"SERVING\n", "text/plain")
        return http_response("503 Service Unavailable", b"NOT_SERVING\n", "text/plain")

    async def status(self) -> str:
        """The node's status. A replica that hangs delays it by at most `REPLY_SECONDS` (`handoff.py`)."""
        usable = await asyncio.gather(*(replica.is_usable() for replica in self._replicas))
        if any(usable):
            return SERVING
        return NO_REPLICAS if self.is_spare() else NOT_SERVING

    async def divert(self, connection: socket.socket) -> bool:
        """Pass on or refuse a gRPC connection, and return True. Any other stays unread. Raises OSError."""
        for attempt in count():
            first = connection.recv(OPTIONS.max_awaited_bytes, socket.MSG_PEEK)
            verdict = is_grpc(first)  # It is None while too few bytes have arrived.
            if verdict is not None:
                break
            await asyncio.sleep(delay_after(attempt, PEEK_SECONDS))
        if not verdict:
            return False
        self._replicas.rotate()
        for replica in list(self._replicas):
            if await replica.send(connection):
                return True
        _send_last_bytes(connection, REFUSING_ALERT if TLS.matches(first) else REFUSING_GOAWAY)
        return True


def _send_last_bytes(connection: socket.socket, data: bytes) -> None:
    with suppress(OSError):
        connection.recv(1 << 16)  # Unread data would make the peer see a reset instead of these bytes.
        connection.send(data)
