"""Reads the validity periods of X.509 certificates (RFC 5280, section 4.1) with only the standard library.

Client installations lack `cryptography`, and `ssl` reveals the dates only of a peer's certificate. A
certificate is in DER, where each *element* has a tag byte, a length and its content:

    Certificate     SEQUENCE of tbsCertificate, ...
    tbsCertificate  SEQUENCE of version (optional), serialNumber, signature, issuer, validity, ...
    validity        SEQUENCE of notBefore, notAfter
"""

import re
from base64 import b64decode
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
_VERSION_TAG = 0xA0
_UTC_TIME_TAG = 0x17  # Such a time has a year of two digits, which stands for 1950 to 2049.
_LONG_LENGTH = 0x80  # With this bit, the other bits of a length's first byte count the bytes that follow.


class Validity(NamedTuple):
    """Unix times in seconds."""

    begins_at: float
    expires_at: float


class _Element(NamedTuple):
    tag: int
    content: bytes


def validities_in(pem: bytes) -> list[Validity]:
    """The periods of the certificates in a PEM file, without those that cannot be parsed."""
    found = []
    for block in _PEM.findall(pem):
        with suppress(ValueError, IndexError):
            found.append(_validity_of(b64decode(block)))
    return found


def _validity_of(encoded: bytes) -> Validity:
    """Raises ValueError or IndexError."""
    certificate = _elements(encoded)[0]
    signed_part = _elements(certificate.content)[0]
    fields = [each for each in _elements(signed_part.content) if each.tag != _VERSION_TAG]
    _serial_number, _signature, _issuer, validity, *_ = fields
    not_before, not_after = _elements(validity.content)
    return Validity(_time_of(not_before), _time_of(not_after))


def _elements(encoded: bytes) -> list[_Element]:
    """Split bytes into consecutive elements. Raises IndexError."""
    found = []
    at = 0
    while at < len(encoded):
        tag, length = encoded[at], encoded[at + 1]
        at += 2
        if length & _LONG_LENGTH:
            length_end = at + length - _LONG_LENGTH
            length = int.from_bytes(encoded[at:length_end])
            at = length_end
        found.append(_Element(tag, encoded[at : at + length]))
        at += length
    return found


def _time_of(element: _Element) -> float:
    """Convert a time such as 20301231235959Z. Raises ValueError."""
    digits = element.content.removesuffix(b"Z")
    if element.tag == _UTC_TIME_TAG:
        digits = (b"19" if digits >= b"50" else b"20") + digits
    month, day, hour, minute, second = (int(digits[at : at + 2]) for at in range(4, 14, 2))
    return datetime(int(digits[:4]), month, day, hour, minute, second, tzinfo=UTC).timestamp()
