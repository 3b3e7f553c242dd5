"""A minimal client for the gRPC health checking protocol, for the liveness and readiness probes of containers.

Every container runs a probe every few seconds, each time in a new interpreter. So this module writes the HTTP/2
frames itself, uses no third-party package, and imports TLS only if it is needed. A probe then costs 50 ms of
CPU, instead of 150 ms without this module.

`--ready` uses a simpler protocol instead (`wire/util/ready_probe.py`), and so does `--alive` on the server's
own machine. There, neither of them opens a TLS file.

`run` parses only the command lines that probes use. All others fall back to the click command `health`.
"""

from __future__ import annotations

import _thread
import os
import socket
import struct
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from shardkv.wire.util import ready_probe
from shardkv.wire.util.address import check_user_address, split_address

if TYPE_CHECKING:
    from ssl import SSLContext

TlsLoader = Callable[[], "SSLContext | None"]

SERVING = ready_probe.SERVING
# A node without a usable replica refuses the connection, and gives one of two statuses (`node/grpc_port.py`).
NO_REPLICAS, NOT_SERVING = ready_probe.NO_REPLICAS, ready_probe.NOT_SERVING
STATUS_BY_TLS_ALERT = {"alert no application protocol": NO_REPLICAS, "alert internal error": NOT_SERVING}
HEALTHY = (SERVING, NO_REPLICAS)
READY, NOT_READY = "READY", "NOT_READY"  # These are the statuses of `--ready`.
NO_READINESS = "it runs, but does not report its readiness. If its release is old, upgrade it"
STATUS_NAMES = ("UNKNOWN", SERVING, NOT_SERVING, "SERVICE_UNKNOWN")
PATH = b"/grpc.health.v1.Health/Check"
# The default timeout of a check, in seconds.
TIMEOUT = 3.0
# `shardkv up` writes this file, which records whether the local cluster uses TLS.
MANIFEST = "data/cluster.json"
# The largest frame payload in bytes. It is the default of HTTP/2, which this client does not raise.
MAX_FRAME_BYTES = 1 << 14
MAX_FRAMES = 64  # A reply has two or three frames, so this many mean that the peer is not a health service.

# The connection preface, the frame types and the frame flags of HTTP/2.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY = 0, 1, 3, 4, 7
END_STREAM, END_HEADERS, ACK, PADDED = 1, 4, 1, 8
# A gRPC message begins with one byte that says whether it is compressed, and four with its length.
MESSAGE_PREFIX_BYTES = 5
STATUS_FIELD_TAG = 8  # In protobuf, this byte introduces field 1 as a varint.


_resolving: set[str] = set()  # The hosts whose lookups are in progress.


class NoReply(Exception):
    """The replica did not send a valid reply in time."""


def check(address: str, timeout: float, tls: SSLContext | None = None) -> str:
    """Return the replica's serving status. Raises NoReply, or ValueError for an invalid address."""
    return _with_timeout(lambda: _request_status(address, timeout, tls), address, timeout)


def judge(address: str, timeout: float, load_tls: TlsLoader, alive: bool, ready: bool) -> tuple[str, str]:
    """Return the command's status, and its error, which is empty on success.

    It calls `load_tls` only if the server demands that. Raises as that function and `check` do.
    """
    if ready:
        reason = _with_timeout(lambda: _find_readiness(address, timeout, load_tls), address, timeout)
        return (NOT_READY, f"{address} is not ready: {reason}") if reason else (READY, "")
    if alive:
        return _with_timeout(lambda: _find_liveness(address, timeout, load_tls), address, timeout), ""
    status = check(address, timeout, load_tls())
    return status, "" if status in HEALTHY else f"{address} says {status}"


def _with_timeout(send: Callable[[], str], address: str, timeout: float) -> str:
    """Return the result of `send`, or raise NoReply after the timeout.

    The request runs in its own thread, because a socket timeout bounds neither a DNS lookup nor a TLS handshake
    that arrives in small pieces.
    """
    check_user_address(address)
    results: list[str | BaseException] = []
    done = _thread.allocate_lock()
    done.acquire()

    def request() -> None:
        try:
            results.append(send())
        except BaseException as error:
            results.append(error)
        finally:
            done.release()

    _thread.start_new_thread(request, ())
    if not done.acquire(timeout=timeout):
        host, _ = split_address(address)
        cause = f": no reply from the name server for {host}" if host in _resolving else ""
        raise NoReply(f"{address} does not answer within {timeout:g} s{cause}")
    (result,) = results
    if isinstance(result, BaseException):
        raise result
    return result


def _find_liveness(address: str, timeout: float, load_tls: TlsLoader) -> str:
    """Return the serving status. Raises NoReply."""
    status = _probe_locally(address, timeout, ready_probe.LIVENESS_REQUEST).decode(errors="replace")
    if status in (SERVING, NOT_SERVING, NO_REPLICAS):
        return status
    return _request_status(address, timeout, load_tls())


def _find_readiness(address: str, timeout: float, load_tls: TlsLoader) -> str:
    """Return why the server is not ready, or an empty string. Raises NoReply."""
    reason = _decode_readiness(_probe_locally(address, timeout, ready_probe.REQUEST))
    if reason is not None:
        return reason
    return _request_readiness(address, timeout, load_tls())


def _probe_locally(address: str, timeout: float, request: bytes) -> bytes:
    """Send a request without TLS, and return the reply. Raises NoReply.

    The result is empty if the server is on another machine, or if it rejects the request.
    """
    try:
        with _connect(address, timeout, None, []) as connection:
            if not ready_probe.is_same_machine(connection.getsockname()[0], connection.getpeername()[0]):
                return b""
            return _exchange(connection, request)
    except (OSError, ValueError) as error:
        raise _no_reply(address, timeout, error) from None


def _exchange(connection: socket.socket, request: bytes) -> bytes:
    """Send a request, and read until the server closes the connection. Raises OSError."""
    try:
        with connection.makefile("rb") as stream:
            connection.sendall(request)
            return stream.read(ready_probe.MAX_REPLY_BYTES)
    except ConnectionError:  # The server has closed the connection without reading the request.
        return b""


def _no_reply(address: str, timeout: float, error: OSError | ValueError) -> NoReply:
    if isinstance(error, TimeoutError):
        return NoReply(f"{address} does not answer within {timeout:g} s")
    reason = error.strerror if isinstance(error, OSError) and error.strerror else error
    return NoReply(f"{address} does not answer: {reason}")


def _request_status(address: str, timeout: float, tls: SSLContext | None) -> str:
    """Send one health check over a new connection, and return the status. Raises NoReply."""
    deadline = time.monotonic() + timeout
    try:
        with _connect(address, timeout, tls, ["h2"]) as connection:  # A node's port recognizes gRPC by "h2".
            connection.sendall(_encode_request(address, tls is not None))
            return _read_status(_read_frames(connection, deadline))
    except (OSError, ValueError) as error:
        for alert, status in STATUS_BY_TLS_ALERT.items():
            if alert in str(error):
                return status
        raise _no_reply(address, timeout, error) from error


def _request_readiness(address: str, timeout: float, tls: SSLContext | None) -> str:
    """Send one readiness probe over a new connection, and return the reason in the reply. Raises NoReply."""
    try:
        with _connect(address, timeout, tls, []) as connection:
            reply = _exchange(connection, ready_probe.REQUEST)
    except TimeoutError as error:
        raise _no_reply(address, timeout, error) from None
    except (OSError, ValueError):
        reply = b""
    reason = _decode_readiness(reply)
    if reason is not None:
        return reason
    # If the server cannot be reached, the health check raises the cause.
    _request_status(address, timeout, tls)
    return NO_READINESS


def _decode_readiness(reply: bytes) -> str | None:
    """Return why the server is not ready, or an empty string if it is. Returns None for an invalid reply."""
    if reply == ready_probe.READY:
        return ""
    if reply.startswith(ready_probe.NOT_READY):
        text = reply.removeprefix(ready_probe.NOT_READY).decode(errors="replace")
        return "".join(filter(str.isprintable, text)) or "it gives no reason"
    return None


def _connect(address: str, timeout: float, tls: SSLContext | None, protocols: list[str]) -> socket.socket:
    """Open a connection. With TLS, it offers `protocols` by ALPN. Raises OSError, ValueError."""
    host, port = split_address(address)
    plain = _open_socket(host, port, timeout)
    if tls is None:
        return plain
    with plain:  # The TLS socket takes over the descriptor, so this closes it only after a failure.
        tls.set_alpn_protocols(protocols)
        return tls.wrap_socket(plain, server_hostname=host)


def _open_socket(host: str, port: int, timeout: float) -> socket.socket:
    """Like `socket.create_connection`, but `_resolving` shows whether it still waits for the name server."""
    _resolving.add(host)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    finally:
        _resolving.discard(host)
    *others, last = [str(sockaddr[0]) for *_, sockaddr in found]
    for ip in others:
        try:
            return socket.create_connection((ip, port), timeout)
        except OSError:
            continue
    return socket.create_connection((last, port), timeout)


# ---- The subset of HTTP/2 (RFC 9113) that one unary call needs


def _encode_request(address: str, secured: bool) -> bytes:
    """Encode the connection preface and the request."""
    headers = b"".join(
        (
            b"\x83",  # `:method POST`, as an index into HPACK's static table.
            b"\x87" if secured else b"\x86",  # :scheme
            b"\x04" + _hpack_string(PATH),
            b"\x01" + _hpack_string(address.encode()),  # :authority
            b"\x0f\x10" + _hpack_string(b"application/grpc"),  # content-type
            b"\x00" + _hpack_string(b"te") + _hpack_string(b"trailers"),
        )
    )
    # An empty, uncompressed gRPC message. It names no service, so it checks the whole server.
    message = bytes(MESSAGE_PREFIX_BYTES)
    return b"".join(
        (
            PREFACE,
            _frame(SETTINGS, 0, 0, b""),
            _frame(HEADERS, END_HEADERS, 1, headers),
            _frame(DATA, END_STREAM, 1, message),
        )
    )


def _hpack_string(text: bytes) -> bytes:
    """Encode an HPACK string literal without Huffman coding."""
    if len(text) < 127:
        return bytes((len(text),)) + text
    # The rest of a longer length follows in groups of 7 bits, lowest first. Bit 8 announces another group.
    more = len(text) - 127
    assert more < 1 << 14, "the address is too long for this encoding"
    return bytes((127, more & 127 | 128, more >> 7)) + text


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    # The length has three bytes, for which `struct` has no code.
    return struct.pack(">HBBBI", len(payload) >> 8, len(payload) & 255, kind, flags, stream) + payload


def _read_frames(connection: socket.socket, deadline: float) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, flags and payload of each received frame. Raises OSError, ValueError."""

    def read(size: int) -> bytes:
        found = b""
        while len(found) < size:
            left = deadline - time.monotonic()
            if left <= 0:
                raise TimeoutError
            connection.settimeout(left)
            more = connection.recv(size - len(found))
            if not more:
                raise ValueError("the connection was closed")
            found += more
        return found

    for _ in range(MAX_FRAMES):
        high, low, kind, flags, _ = struct.unpack(">HBBBI", read(9))
        size = high << 8 | low
        if size > MAX_FRAME_BYTES:
            raise ValueError("the reply is not gRPC")
        payload = read(size)
        if kind == SETTINGS and not flags & ACK:
            connection.sendall(_frame(SETTINGS, ACK, 0, b""))
        yield kind, flags, payload
    raise ValueError("the reply is not that of a health check")


def _read_status(frames: Iterator[tuple[int, int, bytes]]) -> str:
    """Return the status in the reply. Raises ValueError if there is none."""
    message = b""
    for kind, flags, payload in frames:
        if kind == DATA:
            if flags & PADDED:  # The first byte is the length of the padding at the end.
                padding = payload[0]
                payload = payload[1 : len(payload) - padding]
            message += payload
            length = int.from_bytes(message[1:MESSAGE_PREFIX_BYTES], "big")
            if len(message) >= MESSAGE_PREFIX_BYTES + length:
                return _decode_status(message)
        if kind == GOAWAY:
            # A node puts its status into the debug data, which follows a stream id and an error code.
            debug_data = payload[8:].decode(errors="replace")
            if debug_data in (NO_REPLICAS, NOT_SERVING):
                return debug_data
        ends_stream = kind in (DATA, HEADERS) and flags & END_STREAM
        if kind in (RST_STREAM, GOAWAY) or ends_stream:
            raise ValueError("it refused the health check")
    raise ValueError("the reply is not that of a health check")


def _decode_status(message: bytes) -> str:
    """Decode a HealthCheckResponse. Its only field, number 1, is a small enum that is omitted if it is 0."""
    is_compressed = message[0] != 0
    body = message[MESSAGE_PREFIX_BYTES:] or bytes((STATUS_FIELD_TAG, 0))
    if not is_compressed and len(body) == 2:
        tag, status = body
        if tag == STATUS_FIELD_TAG and status < len(STATUS_NAMES):
            return STATUS_NAMES[status]
    raise ValueError("the reply is not that of a health check")


# ---- The command line of a probe


def run(arguments: Sequence[str]) -> int | None:
    """Run `shardkv health ARGUMENTS`. Returns the exit status, or None if click must handle these arguments."""
    files = {name: os.environ.get(f"SHARDKV_TLS_{name.upper()}", "") for name in ("cert", "key", "ca", "crl")}
    address = ""
    alive = ready = False
    timeout = TIMEOUT
    remaining = iter(arguments)
    for argument in remaining:
        if argument == "--alive":
            alive = True
        elif argument == "--ready":
            ready = True
        elif argument == "--timeout":
            value = next(remaining, "")
            if not value.isdecimal() or not 0 < int(value) < 1 << 31:
                return None
            timeout = float(value)
        elif argument.startswith("--tls-") and argument.removeprefix("--tls-") in files:
            path = next(remaining, "")
            if not path:
                return None
            files[argument.removeprefix("--tls-")] = path
        elif argument.startswith("-") or address:
            return None
        else:
            address = argument
    if alive and ready:
        return None
    try:
        status, failure = judge(address, timeout, lambda: _tls_context(files), alive, ready)
    except ValueError:
        return None
    except NoReply as error:
        print(f"shardkv: {error}", file=sys.stderr)
        return 3
    if failure:
        print(f"shardkv: {failure}", file=sys.stderr)
        return 1
    print(status)
    return 0


def _local_cluster_needs_tls() -> bool:
    """Return whether ./data/cluster.json names TLS files or is unreadable, which only click handles."""
    if not os.path.exists(MANIFEST):
        return False
    import json

    try:
        with open(MANIFEST) as file:
            return bool(json.load(file)["tls"])
    except (OSError, ValueError, LookupError, TypeError, RecursionError):
        return True


def _tls_context(files: Mapping[str, str]) -> SSLContext | None:
    """Return a context for the TLS files, or None without any. Raises ValueError if that needs click."""
    given = [path for path in files.values() if path]
    if not given:
        if _local_cluster_needs_tls():
            raise ValueError("the local cluster has TLS files")
        return None
    is_complete = files["cert"] and files["key"] and files["ca"]
    if not is_complete or not all(map(os.path.isfile, given)):
        raise ValueError("a TLS file is missing")

    from shardkv.wire.security.tls import BadCertificate, Tls

    try:
        return Tls(*given).client()
    except BadCertificate as error:
        raise ValueError(str(error)) from None
