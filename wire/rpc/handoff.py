"""Socket handoff: a node's supervisor passes gRPC connections to its replicas, and carries no traffic itself.

It sends the descriptor (SCM_RIGHTS) over a socket pair that the replica has inherited. The supervisor has only
peeked at the connection, so the replica treats it like one that it has accepted itself.

Before each handoff, the supervisor asks whether the replica is usable. So no connection waits in the queue of a
process that hangs, and an idle node exchanges no messages. A replica sends its first reply unasked. Until then
it is unusable, which covers both one that is starting and one of a release without this protocol.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from shardkv.wire.rpc.acceptor import OPTIONS
from shardkv.wire.util.tasks import resolve

# Each message is one byte. The supervisor sends the first two, and the replica answers a query with the others.
QUERY = b"?"
CONNECTION = b"c"  # The descriptor of a connection comes with this one.
USABLE = b"+"
UNUSABLE = b"-"

REPLY_SECONDS = 1.0  # A replica that has not replied in this time is unusable until it does.
MAX_HANDOFFS = 64  # This many connections share one query, so that a burst fits into the socket pair's buffer.


class HandoffSender:
    """The supervisor's end. The replica must inherit `replica_end`."""

    def __init__(self) -> None:
        """Raises OSError."""
        self._loop = asyncio.get_running_loop()
        self._channel, self.replica_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        self._slots = asyncio.Semaphore(MAX_HANDOFFS)
        self._replied: asyncio.Future[bool] = self._loop.create_future()  # The last query's result.
        # This deadline has passed already, so no caller waits for the replica's first reply.
        self._reply_deadline = self._loop.time()
        self._loop.add_reader(self._channel, self._on_reply)

    async def send(self, connection: socket.socket) -> bool:
        """Pass a connection to the replica, and return True, unless the replica is unusable."""
        async with self._slots:
            if await self.is_usable():
                with suppress(OSError):  # This end was closed meanwhile.
                    sent_bytes = socket.send_fds(self._channel, [CONNECTION], [connection.fileno()])
                    return sent_bytes > 0
        return False

    async def is_usable(self) -> bool:
        """Ask the replica whether it can serve a connection. Concurrent callers share one query."""
        if self._replied.done():
            try:
                self._channel.send(QUERY)
            except OSError:  # This end was closed meanwhile.
                return False
            self._replied = self._loop.create_future()
            self._reply_deadline = self._loop.time() + REPLY_SECONDS
        replied = self._replied  # Another caller may begin the next query before this one resumes.
        seconds_left = max(0.0, self._reply_deadline - self._loop.time())
        await asyncio.wait([replied], timeout=seconds_left)
        return replied.done() and replied.result()

    def _on_reply(self) -> None:
        reply = self._channel.recv(1)  # We keep both ends open, so this never fails.
        resolve(self._replied, reply == USABLE)

    def close(self) -> None:
        """Pass no more connections, and close those that the replica has not taken when it exits."""
        self._loop.remove_reader(self._channel)
        self._channel.close()
        self.replica_end.close()
        resolve(self._replied, False)


class HandoffReceiver:
    """The replica's end. `descriptor` itself stays open, because the process may restart with `exec`."""

    def __init__(
        self, descriptor: int, is_usable: Callable[[], bool], adopt: Callable[[socket.socket], None]
    ) -> None:
        """Raises OSError if `descriptor` is not open."""
        self._loop = asyncio.get_running_loop()
        self._is_usable = is_usable
        self._adopt = adopt
        self._channel = socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        self._loop.add_reader(self._channel, self._receive)
        self._reply()

    def _reply(self) -> None:
        with suppress(OSError):  # The supervisor has closed its end, because it is stopping this process.
            self._channel.send(USABLE if self._is_usable() else UNUSABLE)

    def _receive(self) -> None:
        for _ in range(OPTIONS.accept_batch):
            try:
                message, descriptors, _, _ = socket.recv_fds(self._channel, 1, 1)
            except OSError:  # Usually no further message is waiting.
                return
            if not message:  # The supervisor has closed its end.
                self._loop.remove_reader(self._channel)
                return
            if message == QUERY:
                self._reply()
            for descriptor in descriptors:  # The kernel closes a connection for which no descriptor is left.
                connection = socket.socket(fileno=descriptor)
                connection.set_inheritable(False)
                self._adopt(connection)

    async def close(self) -> None:
        self._loop.remove_reader(self._channel)
        self._channel.close()
