"""Keeps a `fork()` out of a client's TLS handshakes (`wire/util/fork_guard.py`).

OpenSSL takes global locks when it looks up an algorithm or parses a certificate. That happens while files are
loaded (`reloading.py`), and in a handshake. The first read takes one too, to free a buffer of the handshake.
Later reads and all writes take none, since our servers send no session tickets.
"""

import codecs
import ssl
from typing import Any

from shardkv.wire.util.fork_guard import no_fork

_read = ssl.SSLObject.read  # This is faster than `super()`.


class _GuardedConnection(ssl.SSLObject):
    """It runs over memory buffers, so no step waits for the network."""

    _has_read = False

    @classmethod
    def _create(cls, *arguments: Any, **options: Any) -> Any:
        """`SSLContext.wrap_bio` calls this. A subclass of the context would not survive gevent's patches."""
        with no_fork():
            return super()._create(*arguments, **options)  # type: ignore[misc]

    def do_handshake(self) -> None:
        with no_fork():
            super().do_handshake()

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:  # Hot path: runs per reply.
        if self._has_read:
            return _read(self, len, buffer)
        with no_fork():
            data = _read(self, len, buffer)
        self._has_read = True
        return data


def guard_handshakes(context: ssl.SSLContext) -> ssl.SSLContext:
    """Guard the connections that `context` creates from now on, and return it."""
    codecs.lookup("idna")  # The first handshake would import this, and hold its module's lock unguarded.
    context.sslobject_class = _GuardedConnection
    return context
