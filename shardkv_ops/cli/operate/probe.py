"""The client of liveness and readiness probes (`wire/util/ready_probe.py`), and the fast path of `health`.

Every container runs a probe every few seconds, each time in a new interpreter. So this module uses no
third-party package, and imports TLS only if it is needed. A probe then costs 50 ms of CPU, instead of 150 ms
without this module. On the server's own machine, `--alive` and `--ready` open no TLS file.

`run` parses only the command lines that probes use. All others fall back to the click command `health`.
"""

import _thread
import os
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from shardkv.wire.util import ready_probe
from shardkv.wire.util.address import check_user_address, split_address
from shardkv.wire.util.ready_probe import LIVENESS_REQUEST, NO_REPLICAS, NOT_SERVING, SERVING

if TYPE_CHECKING:
    from ssl import SSLContext

TlsLoader = Callable[[], "SSLContext | None"]

HEALTHY = (SERVING, NO_REPLICAS)
READY, NOT_READY = "READY", "NOT_READY"  # These are the statuses of `--ready`.
# The default timeout of a check, in seconds.
TIMEOUT = 3.0
# `shardkv up` writes this file, which records whether the local cluster uses TLS.
MANIFEST = "data/cluster.json"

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
    status = _decode_status(_probe_locally(address, timeout, LIVENESS_REQUEST))
    return status or _request_status(address, timeout, load_tls())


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
        with _connect(address, timeout) as connection:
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


def _invalid_reply(address: str, reply: bytes) -> NoReply:
    reason = "the reply is not that of a replica or node" if reply else "the connection was closed"
    return NoReply(f"{address} does not answer: {reason}")


def _request(address: str, timeout: float, tls: SSLContext | None, request: bytes) -> bytes:
    """Send a request over a new connection, and return the reply. Raises NoReply."""
    try:
        with _connect(address, timeout, tls) as connection:
            return _exchange(connection, request)
    except (OSError, ValueError) as error:
        raise _no_reply(address, timeout, error) from error


def _request_status(address: str, timeout: float, tls: SSLContext | None) -> str:
    """Return the serving status. Raises NoReply."""
    reply = _request(address, timeout, tls, LIVENESS_REQUEST)
    status = _decode_status(reply)
    if status is None:
        raise _invalid_reply(address, reply)
    return status


def _request_readiness(address: str, timeout: float, tls: SSLContext | None) -> str:
    """Return why the server is not ready, or an empty string. Raises NoReply."""
    reply = _request(address, timeout, tls, ready_probe.REQUEST)
    reason = _decode_readiness(reply)
    if reason is None:
        raise _invalid_reply(address, reply)
    return reason


def _decode_status(reply: bytes) -> str | None:
    """Return the serving status, or None for an invalid reply."""
    status = reply.decode(errors="replace")
    return status if status in (SERVING, NOT_SERVING, NO_REPLICAS) else None


def _decode_readiness(reply: bytes) -> str | None:
    """Return why the server is not ready, or an empty string if it is. Returns None for an invalid reply."""
    if reply == ready_probe.READY:
        return ""
    if reply.startswith(ready_probe.NOT_READY):
        text = reply.removeprefix(ready_probe.NOT_READY).decode(errors="replace")
        return "".join(filter(str.isprintable, text)) or "it gives no reason"
    return None


def _connect(address: str, timeout: float, tls: SSLContext | None = None) -> socket.socket:
    """Open a connection. Raises OSError, ValueError."""
    host, port = split_address(address)
    plain = _open_socket(host, port, timeout)
    if tls is None:
        return plain
    with plain:  # The TLS socket takes over the descriptor, so this closes it only after a failure.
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
    except OSError, ValueError, LookupError, TypeError, RecursionError:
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
