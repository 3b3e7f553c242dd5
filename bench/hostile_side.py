"""The connection generator of `bench.hostile`: thousands of connections from many loopback addresses.

    idle       connects and sends nothing
    half       sends half a hello, and then nothing
    slow       sends a hello, one byte per second
    login      logs in as a user, with a wrong proof
    garbage    sends 4 KiB of random bytes
    tls-half   sends half a TLS ClientHello, and then nothing
    tls-begun  sends a whole ClientHello, so that the server does its part of the handshake, and then nothing

A connection that the server closes is reopened 1 to 3 s later. The process runs at a lower priority, because
real attackers do not use the CPU of the machine that they attack. It uses bare sockets, so a connection costs
it less than it costs the server.
"""

import contextlib
import errno
import heapq
import os
import random
import select
import socket
import ssl
import time

from bench.command import Command, one_of, positive
from shardkv.wire.rpc.handshake import NONCE_BYTES, Hello
from shardkv.wire.rpc.stream import CALL, PROTOCOL_VERSION, RECORD, pack_hello
from shardkv.wire.security.auth import LOGIN, LoginKind
from shardkv.wire.util.address import split_address

PLAIN_KINDS = ("idle", "half", "slow", "login", "garbage")
TLS_KINDS = ("idle", "tls-half", "tls-begun", "slow", "garbage")
KINDS = tuple(dict.fromkeys((*PLAIN_KINDS, *TLS_KINDS)))
# The number of source addresses.
SOURCES = 1_000
RAMP_SECONDS = 4.0
WRONG_PROOF = RECORD.pack(CALL, 1, len(LOGIN), 32) + LOGIN.encode() + bytes(32)
IP_BIND_ADDRESS_NO_PORT = 24  # This socket option gives each source address the full range of ports.


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    context = ssl.create_default_context()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()


def anonymous_hello(cluster: str = "") -> bytes:
    """The complete hello of a client without a login."""
    return pack_hello(PROTOCOL_VERSION, Hello(bytes(NONCE_BYTES), cluster=cluster).encode())


def opening(kind: str, address: str) -> bytes:
    """What a connection of this kind sends first, at once or byte by byte."""
    match kind:
        case "half":
            return anonymous_hello()[:40]
        case "slow":
            return anonymous_hello()
        case "login":
            nonce = random.randbytes(NONCE_BYTES)
            hello = Hello(nonce, LoginKind.USER, name="root", dialled=address, channel_binding=address.encode())
            return pack_hello(PROTOCOL_VERSION, hello.encode())
        case "garbage":
            return random.randbytes(4096)
        case "tls-half":
            return client_hello()[:100]
        case "tls-begun":
            return client_hello()
    return b""


class Attack:
    def __init__(self, kind: str, addresses: list[str], connections: int) -> None:
        self._kind = kind
        self._targets = [(split_address(address), opening(kind, address)) for address in addresses]
        self._poll = select.epoll()
        self._open: dict[int, tuple[socket.socket, int]] = {}
        now = time.monotonic()
        # A heap of when each connection is opened or, if it is open, sends its next byte.
        self._due = [(now + RAMP_SECONDS * n / connections, n, -1, 0) for n in range(connections)]

    def run(self) -> None:
        while True:
            now = time.monotonic()
            while self._due and self._due[0][0] <= now:
                _, number, fd, sent = heapq.heappop(self._due)
                if fd < 0:
                    self._connect(number)
                elif fd in self._open and self._open[fd][1] == number:
                    self._send_byte(number, fd, sent)
            wait = self._due[0][0] - now if self._due else 1.0
            for fd, events in self._poll.poll(max(0.0, min(wait, 1.0)), 256):
                self._on_event(fd, events)

    def _connect(self, number: int) -> None:
        sock = socket.socket()
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
        source = number % SOURCES
        sock.bind((f"127.{1 + source // 250}.7.{1 + source % 250}", 0))
        if sock.connect_ex(self._targets[number % len(self._targets)][0]) not in (0, errno.EINPROGRESS):
            sock.close()
            self._reconnect_later(number)
            return
        self._open[sock.fileno()] = sock, number
        self._poll.register(sock, select.EPOLLOUT | select.EPOLLIN)

    def _on_event(self, fd: int, events: int) -> None:
        sock, number = self._open[fd]
        try:
            if events & select.EPOLLOUT:  # The connection is established.
                self._poll.modify(fd, select.EPOLLIN)
                first = self._targets[number % len(self._targets)][1]
                if self._kind == "slow":
                    self._send_byte(number, fd, 0)
                elif first:
                    sock.send(first)
            elif sock.recv(4096):
                if self._kind == "login":
                    sock.send(WRONG_PROOF)
            else:
                self._close(fd)
        except OSError:
            self._close(fd)

    def _send_byte(self, number: int, fd: int, sent: int) -> None:
        payload = self._targets[number % len(self._targets)][1]
        try:
            self._open[fd][0].send(payload[sent : sent + 1])
        except OSError:
            self._close(fd)
            return
        if sent + 1 < len(payload):
            heapq.heappush(self._due, (time.monotonic() + 1.0, number, fd, sent + 1))

    def _close(self, fd: int) -> None:
        sock, number = self._open.pop(fd)
        sock.close()
        self._reconnect_later(number)

    def _reconnect_later(self, number: int) -> None:
        heapq.heappush(self._due, (time.monotonic() + random.uniform(1.0, 3.0), number, -1, 0))


def main() -> None:
    command = Command(__doc__)
    command.add_argument("kind", type=one_of(KINDS))
    command.add_argument("addresses", help="with commas between them")
    command.add_argument("connections", type=positive)
    options = command.parse()
    os.nice(10)
    Attack(options.kind, options.addresses.split(","), options.connections).run()


if __name__ == "__main__":
    main()
