"""Finds out which certificate a client presented in a failed TLS handshake, for the audit log.

The module `ssl` returns no certificate unless OpenSSL has accepted it, and TLS 1.3 encrypts it on the wire. The
only way to see an expired or foreign one is `SSLContext._msg_callback`, which reports each decrypted message.
That hook is private. If a Python version lacks it, assigning to it has no effect, and the audit log only lacks
the names and serial numbers of such certificates.

OpenSSL rejects a certificate before the client has proved that it has the key. So whatever is found here is a
claim that anybody can make, and must never grant a permission.
"""

import ssl
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from shardkv.wire.security.tls_contexts import summarize

_HANDSHAKE_RECORD = 22  # The content type of a record (RFC 8446, section 5.1).
_CERTIFICATE_MESSAGE = 11  # The type of a handshake message (section 4).
_MESSAGE_HEADER_BYTES = 4
_LENGTH_BYTES = 3
_ATTRIBUTE = "presented_certificate"  # The attribute of a handshake's error that holds the certificate.


@dataclass(frozen=True, slots=True)
class PresentedCertificate:
    """The certificate of a peer that was rejected."""

    encoded: bytes  # The certificate in DER. Unless it is verified, it may be malformed.
    is_verified: bool  # Whether the CA has signed it, and the peer has proved that it has the key.

    def attach_to(self, error: ssl.SSLError) -> None:
        """Pass the certificate on with the error, which is all that asyncio keeps of a failed handshake."""
        setattr(error, _ATTRIBUTE, self)

    @staticmethod
    def of(error: BaseException) -> PresentedCertificate | None:
        """The certificate that came with a failed handshake, if any."""
        return getattr(error, _ATTRIBUTE, None)

    def summary(self) -> Mapping[str, Any] | None:
        """The certificate in the format of `SSLSocket.getpeercert`, or None if it is malformed."""
        from cryptography import x509  # The import is local because only servers need this package.

        try:
            return summarize(x509.load_der_x509_certificate(self.encoded))
        except Exception:  # Malformed fields raise many classes, which have no narrower base in common.
            return None


class ObservedConnection(ssl.SSLObject):
    """A TLS connection whose server attaches the client's certificate to the error of a failed handshake."""

    _presented = b""

    def do_handshake(self) -> None:
        if not self.server_side:
            super().do_handshake()
            return
        self._set_observer(self._observe)
        try:
            super().do_handshake()
        except ssl.SSLError as error:
            if self._presented:
                PresentedCertificate(self._presented, is_verified=False).attach_to(error)
            raise
        finally:
            # The hook would also run for each record of data, so it is set only during a step of the handshake.
            self._set_observer(None)
        self._presented = b""

    def _set_observer(self, observer: Callable[..., None] | None) -> None:
        """Set the context's hook. No other connection sees it, because all run on one thread."""
        context = self.context
        context._msg_callback = observer  # type: ignore[attr-defined]
        self.context = context  # This assignment copies the hook from the context to the connection.

    def _observe(
        self, connection: object, direction: str, version: int, record: int, message: int, data: bytes
    ) -> None:
        if (direction, record, message) == ("read", _HANDSHAKE_RECORD, _CERTIFICATE_MESSAGE):
            self._presented = first_certificate(data)


def first_certificate(message: bytes) -> bytes:
    """Return the sender's own certificate from a Certificate message (RFC 8446, section 4.4.2), or b""."""
    # The body has a request context with a length of one byte, and then the length of the list of entries. Each
    # entry begins with the length of its certificate. Slices make a truncated message harmless.
    body = message[_MESSAGE_HEADER_BYTES:]
    request_context_bytes = 1 + int.from_bytes(body[:1])
    entries = body[request_context_bytes + _LENGTH_BYTES :]
    length = int.from_bytes(entries[:_LENGTH_BYTES])
    return entries[_LENGTH_BYTES : _LENGTH_BYTES + length]
