"""The stream protocol: multiplexed RPCs with keepalives over one long-lived TCP connection.

    hello    magic "SKV", version u8, length u16; the client's identity and the dialled address (`handshake.py`)
    welcome  magic "SKV", 0, length u16; the server's identity and its proof
             magic "SKV", 1 or 2, length u16, text: the reason of a rejection; 2 means permission denied
    record   kind u8, number u64, length of method u16, length of payload u32; method; payload

After the handshake, records flow in both directions. A `MESSAGE` is one-way, and is used for Raft. The `REPLY`
to a `CALL` has the call's number, so replies may arrive in any order. Records that queue up while the peer is
slow to read are sent in one write.

An end that receives nothing sends a `PING`, and the other end replies with a `PONG`. So both detect a dead
peer. An end that is in the middle of receiving a record sends `PONG`s unasked, because the pings are behind it.

A stream of another version or cluster is rejected with a reason. Malformed bytes close the stream, and affect
no other one. `dialer.py` has the client's end, and `server_stream.py` the server's.
"""

import asyncio
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, cast

from shardkv.wire.util.platform import duplicate_socket, set_tcp_option, tcp_info

# ---- The wire format

MAGIC = b"SKV"
PROTOCOL_VERSION = 3  # Version 3 has mutual authentication.
# The statuses in the server's reply to a hello.
WELCOME = 0
REJECTED = 1
DENIED = 2
HELLO = struct.Struct("<3sBH")
RECORD = struct.Struct("<BQHI")
# The kinds of record.
MESSAGE = 1
CALL = 2
REPLY = 3
PING = 4
PONG = 5
# The payload of a server's MESSAGE to a user whose connections it limits. That user's clerks then keep to one
# stream.
HAS_CONNECTION_QUOTA = b"connection quota"
MAX_METHOD_BYTES = 64
MAX_PAYLOAD_BYTES = 64 << 20
MAX_HELLO_BYTES = 1024
SMALL_PAYLOAD_BYTES = 8 << 10  # The payload limit of a record until the peer has logged in.


class MalformedStream(Exception):
    """The bytes are not a hello, or not a sequence of records."""


def pack_hello(version_or_status: int, body: bytes) -> bytes:
    return HELLO.pack(MAGIC, version_or_status, len(body)) + body


def hello_size(first: bytes) -> int:
    """Return the size of the hello that begins with `first`.

    For an oversized hello, return only the size of its header, which is enough to reject it.
    """
    if len(first) < HELLO.size:
        return HELLO.size
    _, _, length = HELLO.unpack_from(first)
    if length > MAX_HELLO_BYTES:
        return HELLO.size
    return HELLO.size + int(length)


class Parser:
    """An incremental parser that splits received bytes into a hello and records.

    `limit_payloads` is set until the peer has logged in. A payload above `SMALL_PAYLOAD_BYTES` is then not
    buffered: the record is returned without it as soon as its header has arrived, and the payload is skipped.
    """

    def __init__(self, limit_payloads: bool = False) -> None:
        # The buffer is usually the `bytes` of a single read with whole records, which needs no copy.
        self.buffer: bytes | bytearray = b""
        self.limit_payloads = limit_payloads
        self._to_skip = 0  # This many bytes of a skipped payload have yet to arrive.

    def feed(self, data: bytes) -> None:
        if self._to_skip:
            skipped = min(self._to_skip, len(data))
            self._to_skip -= skipped
            data = data[skipped:]
        if not self.buffer:
            self.buffer = data
            return
        if isinstance(self.buffer, bytes):
            self.buffer = bytearray(self.buffer)
        self.buffer += data

    def __len__(self) -> int:
        """The number of buffered bytes."""
        return len(self.buffer)

    def hello(self) -> tuple[int, bytes] | None:
        """Return (version or status, body) once the hello is complete. Raises MalformedStream."""
        buffer = self.buffer
        if not MAGIC.startswith(buffer[: len(MAGIC)]):  # Even the first byte may show another protocol.
            raise MalformedStream(f"the other end does not speak this protocol: it sent {bytes(buffer[:16])!r}")
        if len(buffer) < HELLO.size:
            return None
        _, version, length = HELLO.unpack_from(buffer)
        if length > MAX_HELLO_BYTES:
            raise MalformedStream(f"a hello of {length} bytes")
        if len(buffer) < HELLO.size + length:
            return None
        body = bytes(buffer[HELLO.size : HELLO.size + length])
        self.buffer = buffer[HELLO.size + length :]
        return version, body

    def large_message_method(self) -> str | None:
        """Return the method of the incomplete record if it is a `MESSAGE` above `SMALL_PAYLOAD_BYTES`."""
        if len(self.buffer) < RECORD.size + MAX_METHOD_BYTES:
            return None
        kind, _, method_length, length = RECORD.unpack_from(self.buffer)
        if kind != MESSAGE or length <= SMALL_PAYLOAD_BYTES:
            return None
        return self.buffer[RECORD.size : RECORD.size + method_length].decode("ascii", errors="replace")

    def records(self) -> Iterator[tuple[int, int, str, bytes | None]]:
        """Yield (kind, number, method, payload) for each complete record. A skipped payload is None.

        Raises MalformedStream.
        """
        buffer = self.buffer
        offset = 0
        size = len(buffer)
        try:
            # A record's header is at `offset`, its method at `start`, and its payload from `body` to `end`.
            while (start := offset + RECORD.size) <= size:
                kind, number, method_length, length = RECORD.unpack_from(buffer, offset)
                if (
                    not MESSAGE <= kind <= PONG
                    or method_length > MAX_METHOD_BYTES
                    or length > MAX_PAYLOAD_BYTES
                ):
                    raise MalformedStream(f"a record of kind {kind} with {method_length} + {length} bytes")
                body = start + method_length
                end = body + length
                if self.limit_payloads and length > SMALL_PAYLOAD_BYTES:
                    if body > size:
                        break
                    self._to_skip = max(0, end - size)
                    offset = min(end, size)
                    method = buffer[start:body].decode("ascii", errors="replace")
                    yield kind, number, method, None
                    continue
                if end > size:
                    break
                method = buffer[start:body].decode("ascii", errors="replace")
                payload = buffer[body:end] if isinstance(buffer, bytes) else bytes(memoryview(buffer)[body:end])
                offset = end
                yield kind, number, method, payload
        finally:
            # Drop the records that were yielded. This also runs if the caller has left its loop early.
            if offset == size:
                self.buffer = b""
            elif isinstance(buffer, bytearray):
                del buffer[:offset]
            else:
                self.buffer = buffer[offset:]


# ---- Keepalive and failure detection
#
# A pulled cable produces no error. TCP retransmits unacknowledged data for 15 minutes with exponential backoff,
# so after an outage of a minute the next attempt may be a minute away. Each end therefore pings the other after
# `PING_SECONDS` without a message. After `DEAD_PEER_SECONDS` without a message it closes the stream, and the
# next message dials again. With traffic in both directions there are no pings. On an idle stream, each pong
# doubles the ping interval, up to `MAX_PING_SECONDS`, because a server may have ten thousand such streams. A
# server uses that maximum from the login on, because it is the client that waits for replies. For a background
# call the interval is a little longer than usual (`wire.calls.Call`).
#
# Pending calls do not wait for that timeout. They fail as soon as a ping takes much longer than earlier ones
# (`Keepalive.is_pong_overdue`), so that a client soon tries another replica. On a slow link, a ping is queued
# behind megabytes of data. So the peer counts as alive while its kernel keeps acknowledging more of that data.
# A proxy's buffers hide that progress, so the receiver also reports it with pongs.
#
# A server waits longer for a client whose kernel still acknowledges data. In that case only the client's
# process is stalled, like a low-priority backup on a busy machine. If its stream were closed, it would have to
# start over, and would stall again.

PING_SECONDS = 1.0
BACKGROUND_PING_SECONDS = 4.0  # The ping interval while only background calls are pending (`wire.calls.Call`).
DEAD_PEER_SECONDS = 3.0
MAX_PING_SECONDS = 16.0
TIMER_SLACK_SECONDS = 0.005  # A timer may fire early, but by less than this.
KERNEL_IDLE_SECONDS = 5  # After this long a silence, the kernel sends a probe each second.
KERNEL_PROBES = 3
# The kernel's timeout, which also works while this process is stalled. Linux ends the probing with it too, so
# it must leave time for all probes. Otherwise one lost packet would close an idle stream.
KERNEL_TIMEOUT_SECONDS = KERNEL_IDLE_SECONDS + KERNEL_PROBES
# How long a server waits for a client whose process is stalled while its kernel is responsive.
STALLED_CLIENT_SECONDS = 60.0

# Linux has all of these socket options. On other systems, the missing ones are skipped.
_KEEPALIVE_OPTIONS = (
    ("TCP_KEEPIDLE", KERNEL_IDLE_SECONDS),
    ("TCP_KEEPCNT", KERNEL_PROBES),
)
# Fields of Linux's `struct tcp_info`: unanswered probes, unacknowledged segments, and ms since the last ack.
_TCP_INFO = struct.Struct("=3xB20xI28xI")
_BYTES_ACKED = struct.Struct("=120xQ")  # The acknowledged bytes in the same structure.
_MIN_RTT = struct.Struct("=148xI")  # The minimum RTT in the same structure, in µs.
NO_RTT = (1 << 32) - 1  # The kernel reports this minimum RTT until it has measured one.
# The kernel of a stalled process still acknowledges our pings, but they amount to less than this per check.
PING_TRAFFIC_BYTES = 4 << 10
ARRIVAL_REPORT_SECONDS = 0.1  # A server reports the progress of an incomplete record at most this often.
MIN_PONG_TIMEOUT_SECONDS = 0.5  # The minimum time to wait for a pong.


class Keepalive:
    """The failure detector of one stream: decides when to ping and when the peer is dead. It does no I/O.

    `now` is always the event loop's clock.
    """

    def __init__(
        self,
        now: float,
        pong_seconds: float = 0.0,
        rtt_seconds: float = 0.0,
        ping_interval: float = PING_SECONDS,
    ) -> None:
        """`pong_seconds` is how long earlier pings took, and `rtt_seconds` the RTT when the stream was opened.

        `ping_interval` is how long the peer may be idle before it is pinged.
        """
        self.last_received_at = now
        self.pong_seconds = pong_seconds
        self.rtt_seconds = rtt_seconds
        self._pinged_at = 0.0  # When the outstanding ping was sent, or 0 if there is none.
        self.ping_interval = ping_interval
        self.next_check_at = now + ping_interval + TIMER_SLACK_SECONDS
        self._was_ping_due = False

    def check(self, now: float) -> tuple[bool, bool]:
        """Return whether to ping the peer now, and whether it is dead. Call this at `next_check_at`.

        If this process itself was stalled, messages may be waiting unread, so that time does not count against
        the peer.
        """
        was_stalled = now - self.next_check_at > 2 * PING_SECONDS
        if was_stalled:
            self.last_received_at = max(self.last_received_at, now - self.ping_interval)
            if self._pinged_at:
                self._pinged_at = now

        # Any bytes that arrive after a ping count as its reply.
        if self._pinged_at and self.last_received_at >= self._pinged_at:
            reply_seconds = self.last_received_at - self._pinged_at
            self.pong_seconds = max(reply_seconds, self.pong_seconds / 2)
            self._pinged_at = 0.0
        is_ping_due = now - self.last_received_at >= self.ping_interval
        if is_ping_due and not self._pinged_at:
            self._pinged_at = now
        dead_after_seconds = max(DEAD_PEER_SECONDS - PING_SECONDS, 2 * self.rtt_seconds)
        is_dead = is_ping_due and now - self._pinged_at >= dead_after_seconds

        # An idle peer that has replied is pinged less often.
        if self._was_ping_due and not is_ping_due:
            self.ping_interval = min(2 * self.ping_interval, MAX_PING_SECONDS)
        self._was_ping_due = is_ping_due

        self.next_check_at = now + PING_SECONDS / 2
        if not is_ping_due:
            ping_due_at = self.last_received_at + self.ping_interval + TIMER_SLACK_SECONDS
            self.next_check_at = max(self.next_check_at, ping_due_at)
        return is_ping_due, is_dead

    @property
    def pong_timeout(self) -> float:
        """How long to wait for a pong."""
        return max(MIN_PONG_TIMEOUT_SECONDS, 2 * self.pong_seconds, 2 * self.rtt_seconds)

    def is_unresponsive(self, now: float) -> bool:
        """Whether nothing has arrived for so long that a ping was sent and should have had its reply."""
        until_ping = max(self.ping_interval, self.rtt_seconds)
        until_pong = max(PING_SECONDS, self.rtt_seconds)
        return now - self.last_received_at >= until_ping + until_pong

    def is_pong_overdue(self, now: float) -> bool:
        """Whether the outstanding ping has timed out."""
        return bool(self._pinged_at) and now - self._pinged_at >= self.pong_timeout


def set_tcp_timeouts(transport: Any, seconds: float, rtt_seconds: float = 0.0) -> None:
    """Make the kernel close the connection if data is not acknowledged within `seconds` plus two RTTs."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    # uvloop's socket object lacks some methods, so use a duplicate.
    with duplicate_socket(sock) as duplicate:
        with suppress(OSError):  # macOS rejects options once the peer has reset the connection.
            duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        two_rtts = 2 * rtt_seconds
        rtt_options = (
            ("TCP_USER_TIMEOUT", int((seconds + two_rtts) * 1000)),
            ("TCP_KEEPINTVL", max(1, round(two_rtts))),
        )
        for name, value in (*rtt_options, *_KEEPALIVE_OPTIONS):
            set_tcp_option(duplicate, name, value)


def acked_bytes(transport: Any) -> int:
    """Return how many bytes the peer's kernel has acknowledged, or 0 if that is unknown."""
    info = _tcp_info(transport, _BYTES_ACKED)
    return int(info[0]) if info else 0


def tcp_min_rtt(transport: Any) -> float:
    """Return the kernel's minimum RTT in seconds, or 0 if it is unknown. A busy process does not inflate it."""
    info = _tcp_info(transport, _MIN_RTT)
    return float(info[0]) / 1e6 if info and info[0] != NO_RTT else 0.0


def _tcp_info(transport: Any, fields: struct.Struct) -> tuple[Any, ...]:
    """Read `fields` from the socket's TCP_INFO. Returns an empty tuple if they are not available."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return ()
    info = tcp_info(sock, fields.size)
    return fields.unpack(info) if len(info) == fields.size else ()


def is_peer_kernel_alive(transport: Any) -> bool:
    """Whether the peer's kernel still acknowledges data, whatever its process does. False if unknown."""
    info = _tcp_info(transport, _TCP_INFO)
    if not info:
        return False
    # If the process does not read, our kernel sends window probes at growing intervals. The last ack may then
    # be old although every probe got a reply.
    probes, segments, since_ack_ms = info
    owes_ack = segments > 0 or probes > 1
    return since_ack_ms < DEAD_PEER_SECONDS * 1000 or not owes_ack


# ---- The base class of both ends

# From this payload size on, concatenating it with the header costs more than a vectored write.
VECTORED_WRITE_BYTES = 16 << 10
# The send queue's limit per peer. Beyond it, calls fail as Unreachable and one-way messages are dropped.
MAX_QUEUED_BYTES = 64 << 20


class Stream(asyncio.Protocol):
    """One end of a stream. It sends each record at once, because a record is already a batch.

    Under backpressure from the transport, records are queued, and later sent together.
    """

    _welcomed = False  # Whether the hello and the welcome have been exchanged.
    # The time after which the kernel closes a dead connection.
    _kernel_timeout_seconds: float = KERNEL_TIMEOUT_SECONDS

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._parser = Parser()
        # The send queue. Calls are keyed by their number, and all other records by negative numbers.
        self._queued: dict[int, tuple[bytes, bytes]] = {}
        self._unnumbered = 0  # The last negative number that was used.
        self._paused = False  # While this is set, records are queued.
        self._transport: asyncio.Transport | None = None
        self.queued_bytes = 0
        # The bytes that the peer's kernel had acknowledged at the last check, or 0 if no ping was due then.
        self._acked_bytes = 0
        self._unanswered_pings = 0  # The client uses this to recognize a pong that it has not requested.
        self.keepalive = Keepalive(self._loop.time())
        self._keepalive_timer: asyncio.TimerHandle | None = None

    def send_record(self, kind: int, number: int, method: str, payload: bytes) -> None:
        """Send a record, or queue it if the transport is not ready."""
        name = method.encode("ascii")
        head = RECORD.pack(kind, number, len(name), len(payload)) + name
        if self._paused or self._transport is None:
            if kind != CALL:
                self._unnumbered -= 1
                number = self._unnumbered
            self._queued[number] = head, payload
            self.queued_bytes += len(head) + len(payload)
        elif len(payload) < VECTORED_WRITE_BYTES:
            self._transport.write(head + payload)
        else:
            self._transport.writelines((head, payload))  # This takes one system call and no further copy.

    def _flush(self) -> None:
        if self._queued and not self._paused and self._transport is not None:
            data = b"".join(chain.from_iterable(self._queued.values()))
            self._queued = {}
            self.queued_bytes = 0
            self._transport.write(data)

    def withdraw(self, number: int) -> bool:
        """Remove a call from the send queue. Returns False if it has already been sent."""
        record = self._queued.pop(number, None)
        if record is None:
            return False
        head, payload = record
        self.queued_bytes -= len(head) + len(payload)
        return True

    def take_queue(self, other: Stream) -> None:
        """Take over the send queue of `other`."""
        self._queued = other._queued
        self._unnumbered = other._unnumbered
        self.queued_bytes = other.queued_bytes
        other.clear_queue()

    def clear_queue(self) -> None:
        """Drop all queued records."""
        self._queued = {}
        self.queued_bytes = 0

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self._flush()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transport is not a subclass, but has the same methods.
        self._transport = cast(asyncio.Transport, transport)
        # uvloop buffers written data until the loop iteration ends, unless it is above the high-water mark.
        # Send it at once, because a disk sync may block the loop later in this iteration.
        # The TLS layer would treat a limit of 0 as "always full".
        if transport.get_extra_info("ssl_object") is None:
            self._transport.set_write_buffer_limits(high=0)
        self.keepalive.rtt_seconds = tcp_min_rtt(transport) or self.keepalive.rtt_seconds
        set_tcp_timeouts(transport, self._kernel_timeout_seconds, self.keepalive.rtt_seconds)
        self._restart_keepalive()

    def _restart_keepalive(self, ping_interval: float = PING_SECONDS) -> None:
        self.stop_keepalive()
        self.keepalive = Keepalive(
            self._loop.time(), self.keepalive.pong_seconds, self.keepalive.rtt_seconds, ping_interval
        )
        self._keepalive_timer = self._loop.call_at(self.keepalive.next_check_at, self._check_keepalive)

    def expect_reply(self, ping_interval: float = PING_SECONDS) -> None:  # Hot path: runs per call.
        """Shorten the ping interval to `ping_interval`, because a call now depends on the peer."""
        if self.keepalive.ping_interval > ping_interval:
            self._restart_keepalive(ping_interval)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        # Break reference cycles: the garbage collector may run only after gigabytes have accumulated.
        self._parser = Parser()
        self.clear_queue()
        self.stop_keepalive()

    def stop_keepalive(self) -> None:
        """Stop the keepalive timer.

        A failed dial must call this itself: uvloop does not call `connection_lost` for an attempt that was
        cancelled at the moment when it succeeded.
        """
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()

    def _check_keepalive(self) -> None:
        """Ping the peer if it is idle, and close the stream if it is dead."""
        now = self._loop.time()
        is_ping_due, is_dead = self.keepalive.check(now)
        if not is_ping_due:
            self._acked_bytes = 0
        if is_ping_due and self._is_ack_progressing():
            self.keepalive.last_received_at = now
        elif is_dead and not self._is_reading_paused() and not self._is_peer_stalled():
            self._on_peer_dead()
            self.abort()
            return
        elif self.keepalive.is_pong_overdue(now):
            self._on_pong_overdue()
        # Under backpressure, the queued data already serves as a ping.
        if is_ping_due and not self._paused and self._welcomed:
            self._unanswered_pings += 1
            self.send_record(PING, 0, "", b"")
        elif self._parser.buffer:
            self._send_unasked_pong()
        self._keepalive_timer = self._loop.call_at(self.keepalive.next_check_at, self._check_keepalive)

    def _send_unasked_pong(self) -> None:
        """Show that this end is alive to a peer whose pings wait behind the record that is arriving."""
        if self._welcomed and not self._paused and not self._parser.limit_payloads:
            self.send_record(PONG, 0, "", b"")

    def _is_ack_progressing(self) -> bool:
        """Whether the peer's kernel has acknowledged more than just pings since the last check."""
        before = self._acked_bytes
        self._acked_bytes = acked_bytes(self._transport)
        return bool(before) and self._acked_bytes - before > PING_TRAFFIC_BYTES

    def _on_pong_overdue(self) -> None:
        """Hook: a ping has timed out, although the peer may still reply."""

    def _is_reading_paused(self) -> bool:
        """Hook: whether nothing arrives because this end has stopped reading."""
        return False

    def _is_peer_stalled(self) -> bool:
        """Hook: whether the peer is only stalled, and not dead."""
        return False

    def _on_peer_dead(self) -> None:
        """Hook: the peer is dead, and the stream is about to be closed."""

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()
