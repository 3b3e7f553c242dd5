"""A connection in virtual time that can lose all bytes without notice to either end."""

import asyncio
import math

from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.rpc.stream import DEAD_PEER_SECONDS, PING_SECONDS
from shardkv.wire.security.auth import Member
from tests.wire.untracked import untracked_stream


class Cable:
    """A server behind a cable, in virtual time. If the cable is pulled, all bytes are lost, and neither end is
    notified.
    """

    def __init__(self) -> None:
        self.plugged = True
        self.bytes_per_second = math.inf
        self.delay = 0.0  # The one-way delay.
        self.ways = 1  # A connection takes this many round trips to establish. TLS takes more than one.
        self.one_way_messages: list[bytes] = []
        self.streams: list[ServerStream] = []

    async def dial(self, factory, host, port, ssl=None):  # type: ignore[no-untyped-def]
        """See `create_connection` of the event loop."""
        await asyncio.sleep(2 * self.delay * self.ways)
        if not self.plugged:
            await asyncio.get_running_loop().create_future()  # The attempt is lost, and is not repeated soon.
        client, server = End(self, factory()), End(self, self._stream())
        client.far, server.far = server, client
        for end in (server, client):
            end.protocol.connection_made(end)
        return client, client.protocol

    def _stream(self) -> ServerStream:
        async def handler(method: str, payload: bytes) -> bytes:
            if method == "slow":
                await asyncio.sleep(DEAD_PEER_SECONDS + 2 * PING_SECONDS)
            elif method != "echo":
                await asyncio.sleep(float(payload))
            return payload

        stream = untracked_stream(
            Authenticator(Member("c", 1, 1)),
            handler,
            lambda method, payload, stream: self.one_way_messages.append(payload),
        )
        self.streams.append(stream)
        return stream


class End(asyncio.Transport):
    """One end of a connection over the cable. Bytes in flight when the cable is pulled are lost permanently."""

    far: End

    def __init__(self, cable: Cable, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self.protocol, self._cable, self._is_lost, self._free_at = protocol, cable, False, 0.0
        self.accepted = 0  # The peer's machine has accepted this many bytes.
        self._closed = False

    def write(self, data: bytes) -> None:
        loop = asyncio.get_running_loop()
        for start in range(0, len(data), 1 << 16):
            piece = data[start : start + (1 << 16)]
            self._free_at = max(loop.time(), self._free_at) + len(piece) / self._cable.bytes_per_second
            loop.call_at(self._free_at + self._cable.delay, self._arrive, piece)

    def _arrive(self, data: bytes) -> None:
        self._is_lost = self._is_lost or not self._cable.plugged
        if not self._is_lost and not self.far._closed:
            self.accepted += len(data)
            self.far.protocol.data_received(data)

    def abort(self) -> None:
        if not self._closed:
            self._closed = True
            loop = asyncio.get_running_loop()
            loop.call_soon(self.protocol.connection_lost, None)
            if self._cable.plugged and not self._is_lost:
                loop.call_later(self._cable.delay, self.far.abort)

    close = abort

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...
