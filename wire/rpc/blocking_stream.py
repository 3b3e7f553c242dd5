"""A stream for blocking callers: one call at a time, sent and received on the caller's own thread.

An event loop opens the stream, so no caller waits for DNS or a handshake. After that the loop does not read
from it. The socket stays non-blocking, and a caller waits in `poll`, `select` or gevent's hub. Unlike a socket
timeout in the kernel, that is portable, and a signal does not restart it. TLS runs over memory buffers, so it
is independent of how the caller waits.

An exception from a signal handler may leave the stream in any state. Its owner must then close it.
"""

import asyncio
import os
import select
import socket
import ssl
import sys
from contextlib import suppress
from time import monotonic
from typing import Any

from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.handshake import Channel, ClientHandshake, HandshakeRejected
from shardkv.wire.rpc.resolver import resolve
from shardkv.wire.rpc.stream import (
    CALL,
    PING,
    PING_SECONDS,
    PONG,
    RECORD,
    REPLY,
    Keepalive,
    MalformedStream,
    Parser,
)
from shardkv.wire.security.auth import LOGIN
from shardkv.wire.util.address import split_address
from shardkv.wire.util.daemon_calls import unpatched
from shardkv.wire.util.platform import IS_POSIX

RECEIVE_BYTES = 64 << 10
SEND_BUFFER_BYTES = 192 << 10  # A call must fit. Linux allows 208 KiB by default, but begins with much less.
TLS_RECORD_BYTES = 16 << 10
_HEAD_BYTES = RECORD.size
# After a longer pause, a call first checks that the server has not closed the stream. A write to a closed
# stream would have an unknown outcome.
IDLE_SECONDS = 0.001
# A program may have restored the default action of SIGPIPE, which ends the process.
_SEND_FLAGS: int = getattr(socket, "MSG_NOSIGNAL", 0)


class _Broken(Exception):
    """The stream is unusable. This is not an OSError, which a signal handler might raise too."""


class _WaitEnded(Exception):
    """gevent raises this when a wait times out."""


def _is_from_socket(error: OSError) -> bool:
    """Whether the system call itself failed. A signal handler may raise OSError too, such as TimeoutError."""
    # An error from a handler has that handler's frame in its traceback. One from the system call has only ours.
    traceback = error.__traceback__
    return error.errno is not None and traceback is not None and traceback.tb_next is None


class BlockingStream:
    """The client's end of a stream. Only `close` may run concurrently with a call."""

    def __init__(self, address: str, sock: socket.socket, rtt_seconds: float) -> None:
        self._address, self._socket, self._rtt_seconds = address, sock, rtt_seconds
        self._parser = Parser()
        self._is_between_records = True  # The parser is empty, so the next bytes begin a record.
        self._buffer = memoryview(bytearray(RECEIVE_BYTES))  # Allocating one per call would cost a tenth more.
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._replied_at = 0.0
        self._poll: Any = None
        if hasattr(select, "poll"):  # Windows has only `select`, which elsewhere fails for high descriptors.
            self._poll = unpatched("select", "poll", select.poll)()
            self._poll.register(sock.fileno(), select.POLLIN)

    def close(self) -> None:
        """End the connection, and the call that waits on it.

        The descriptor stays open until the last reference is gone, because another thread may be about to use
        it.
        """
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # The connection has ended already.

    def disown(self) -> None:
        """Close this process's descriptor only. In a forked child, the parent's connection is unaffected."""
        self._socket.close()

    __del__ = disown

    # ---- Calls

    def call(self, method: bytes, payload: bytes, deadline: float) -> bytes | Unreachable | None:
        """Send a small call, and return its reply, or None once `time.monotonic` has reached `deadline`.

        After anything but a reply, the stream must be closed. So all calls can have the same number.
        """
        # Hot path: runs per call.
        now = monotonic()
        try:
            if now - self._replied_at > IDLE_SECONDS:
                data = self._receive()  # This raises _Broken if the server has closed the stream.
                if data is not None:
                    self._process(data)
                    self._process(self._receive())  # The end of the stream may follow a ping or a TLS alert.
            self._send(RECORD.pack(CALL, 1, len(method), len(payload)) + method + payload)
        except (_Broken, MalformedStream) as error:
            return Unreachable(f"{self._address}: {error}", was_sent=False)
        try:
            # Nearly every reply arrives whole within this first wait, which needs no keepalive.
            seconds_left = deadline - now
            self._wait(seconds_left if seconds_left < PING_SECONDS else PING_SECONDS)
            reply = self._process(self._receive())
            if reply is None:
                reply = self._wait_with_pings(now, deadline)
        except (_Broken, MalformedStream) as error:
            return Unreachable(f"{self._address}: {error}")
        self._replied_at = monotonic()
        return reply

    def _wait_with_pings(self, sent_at: float, deadline: float) -> bytes | None:
        """Wait for a reply that is slow or long, for as long as the peer replies to pings."""
        keepalive = Keepalive(sent_at, rtt_seconds=self._rtt_seconds)
        while (now := monotonic()) < deadline:
            if now >= keepalive.next_check_at:
                is_ping_due, is_dead = keepalive.check(now)
                if is_dead or keepalive.is_pong_overdue(now):
                    raise _Broken("it has stopped replying")
                if is_ping_due:
                    self._send(RECORD.pack(PING, 0, 0, 0))
            self._wait(min(deadline, keepalive.next_check_at) - now)
            data = self._receive()
            if data is not None:
                keepalive.last_received_at = monotonic()
                reply = self._process(data)
                if reply is not None:
                    return reply
        return None

    def _process(self, data: bytes | None) -> bytes | None:  # Hot path: runs per call.
        """Reply to the pings in the received bytes, and return the reply if it is complete."""
        if not data:
            return None
        if self._is_between_records and len(data) >= _HEAD_BYTES:  # Nearly always, this is just the reply.
            kind, _, method_bytes, size = RECORD.unpack_from(data)
            if kind == REPLY and not method_bytes and len(data) == _HEAD_BYTES + size:
                return data[_HEAD_BYTES:]
        self._parser.feed(data)
        reply, was_pinged = None, False
        for kind, _, _, payload in self._parser.records():
            if kind == REPLY:
                reply = payload
            elif kind == PING:
                was_pinged = True
        self._is_between_records = not self._parser
        if was_pinged and reply is None:  # Otherwise the next call shows that this end is alive.
            self._send(RECORD.pack(PONG, 0, 0, 0))
        return reply

    # ---- System calls

    def _wait(self, seconds: float) -> None:  # Hot path: runs per call.
        """Wait until the socket is readable, for at most this long."""
        if seconds <= 0:
            return
        if "gevent.monkey" in sys.modules and sys.modules["gevent.monkey"].is_module_patched("socket"):
            try:
                descriptor = self._socket.fileno()
                if descriptor >= 0:  # It is -1 once the socket is closed.
                    sys.modules["gevent.socket"].wait_read(descriptor, seconds, _WaitEnded())
            except _WaitEnded:
                pass
        elif self._poll is not None:
            self._poll.poll(1000 * seconds)
        else:
            select.select([self._socket], [], [], seconds)

    def _send(self, data: bytes) -> None:  # Hot path: runs per call.
        """Send one record. If this raises _Broken, the peer never gets the whole record."""
        if self._tls is not None:
            try:
                self._tls.write(data)
            except ssl.SSLError as error:
                raise _Broken(f"the connection broke: {error}") from None
            data = self._outgoing.read()
        try:
            sent = self._socket.send(data, _SEND_FLAGS)
        except OSError as error:
            if not _is_from_socket(error):
                raise
            raise _Broken("the connection broke") from None
        if sent < len(data):  # A small record always fits, unless the peer has stopped reading.
            raise _Broken("the send buffer is full")

    def _receive(self) -> bytes | None:  # Hot path: runs per call.
        """Return what has arrived, or None. It is empty if only a part of a TLS record has."""
        try:
            size = self._socket.recv_into(self._buffer)
        except OSError as error:
            if not _is_from_socket(error):
                raise
            if isinstance(error, BlockingIOError):
                return None
            size = 0
        if not size:
            raise _Broken("the connection broke")
        data = self._buffer[:size].tobytes()
        return data if self._tls is None else self._decrypt(self._tls, data)

    def _decrypt(self, tls: ssl.SSLObject, data: bytes) -> bytes:
        self._incoming.write(data)
        plain = b""
        try:
            while self._incoming.pending and (record := tls.read(TLS_RECORD_BYTES)):
                plain += record
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise _Broken(f"the connection broke: {error}") from None
        return plain

    # ---- Opening a stream, on the event loop

    @classmethod
    async def open(
        cls,
        address: str,
        handshake: ClientHandshake,
        tls: ssl.SSLContext | None,
        rtt_seconds: float,
        ip: str = "",
    ) -> BlockingStream:
        """Connect and log in, at `ip` if that address of the host is known to work. Raises Unreachable."""
        host, port = split_address(address)
        try:
            stream = cls(address, await _connect(ip or host, port), rtt_seconds)
            if stream._poll is None:
                select.select([stream._socket], [], [], 0)  # This raises ValueError for a high descriptor.
            if tls is not None:
                await stream._start_tls(tls, host)
            await stream._log_in(handshake)
        except (OSError, ValueError, _Broken, HandshakeRejected, MalformedStream) as error:
            raise Unreachable(f"{address}: cannot connect: {error}", was_sent=False) from None
        return stream

    async def _start_tls(self, context: ssl.SSLContext, host: str) -> None:
        tls = self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            try:
                return tls.do_handshake()  # Its last message leaves together with the hello.
            except ssl.SSLWantReadError:
                await asyncio.get_running_loop().sock_sendall(self._socket, self._outgoing.read())
                self._incoming.write(await self._receive_on_loop())

    async def _log_in(self, handshake: ClientHandshake) -> None:
        channel = Channel.of(self)
        self._send(handshake.begin(channel))
        while (welcome := self._parser.hello()) is None:
            data = await self._receive_on_loop()
            self._parser.feed(data if self._tls is None else self._decrypt(self._tls, data))
        self._is_between_records = not self._parser
        proof = handshake.verify_welcome(*welcome, channel)
        if proof:
            self._send(RECORD.pack(CALL, 0, len(LOGIN), len(proof)) + LOGIN.encode() + proof)

    async def _receive_on_loop(self) -> bytes:
        data = await asyncio.get_running_loop().sock_recv(self._socket, RECEIVE_BYTES)
        if data:
            return data
        raise _Broken("the server closed the connection before the login")

    def get_extra_info(self, name: str) -> object:
        """Describe the connection to `Channel.of`, as an asyncio transport does."""
        return {
            "peername": self._socket.getpeername(),
            "sockname": self._socket.getsockname(),
            "ssl_object": self._tls,
            "peercert": None if self._tls is None else self._tls.getpeercert(),
        }[name]


async def _connect(host: str, port: int) -> socket.socket:
    """Return a non-blocking socket that is connected to the first address of `host` that accepts it."""
    failure = OSError(f"{host} has no address")
    for address in await resolve(host):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock: socket.socket | None = None
        try:
            sock = unpatched("socket", "socket", socket.socket)(family)
            assert sock is not None
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
            await _connect_socket(sock, (address, port))
            connected, sock = sock, None  # This keeps `finally` from closing it.
            return connected
        except OSError as error:
            failure = error
        finally:
            if sock is not None:
                sock.close()
    raise failure


async def _connect_socket(sock: socket.socket, address: tuple[str, int]) -> None:
    """Like `loop.sock_connect`, which in uvloop starts libuv's thread pool. libuv would then abort a forked
    child when it exits, because it cannot join those threads.
    """
    loop = asyncio.get_running_loop()
    if not IS_POSIX:  # The loop of Windows has no `add_writer`.
        return await loop.sock_connect(sock, address)
    with suppress(BlockingIOError):
        sock.connect(address)
    is_writable = asyncio.Event()
    loop.add_writer(sock.fileno(), is_writable.set)
    try:
        await is_writable.wait()
    finally:
        loop.remove_writer(sock.fileno())
    code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise OSError(code, os.strerror(code))
