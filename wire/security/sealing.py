"""Authenticated encryption ("sealing") with the cluster's secret, for sensitive data on streams without TLS.

    sealed   0, id of the secret (8 bytes), nonce (12), AES-256-GCM of the data
    key      HKDF-SHA256 of the secret, different for each purpose

A protobuf message never begins with 0, so sealed data is distinguishable from plain data. Successful decryption
also proves that a process with the same secret wrote the data.
"""

import secrets as random_bytes
from collections.abc import Callable, Iterable

from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.secrets import KEY_ID_BYTES, Secrets, Verifier, key_id

NONCE_BYTES = 12
SEALED_MARKER = b"\0"
VERIFIER_PURPOSE = "verifier"  # The purpose for a new user's verifier that is sent to a controller.
STATE_PURPOSE = "state"  # The purpose for the controllers' state that is sent to a backup.
_HEADER_BYTES = len(SEALED_MARKER) + KEY_ID_BYTES

Sealing = Callable[[bytes], bytes]


def no_sealing(data: bytes) -> bytes:
    """Return the data unencrypted. This is the `Sealing` for TLS streams and for processes without a secret."""
    return data


def seal(secrets: Secrets, purpose: str, data: bytes) -> bytes:
    """Encrypt data with the first secret, if there is one. Both ends must pass the same `purpose`."""
    if not secrets:
        return data
    # The import takes 20 ms, and few commands need it.
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    header = SEALED_MARKER + key_id(secrets.first)
    nonce = random_bytes.token_bytes(NONCE_BYTES)
    return header + nonce + AESGCM(_derive_key(secrets.first, purpose)).encrypt(nonce, data, header)


def unseal(secrets: Secrets, purpose: str, data: bytes) -> bytes:
    """Decrypt data with the secret that it names. Raises ValueError if it is not sealed with one of `secrets`.

    A process without secrets returns the data unchanged.
    """
    return unseal_strictly(secrets, purpose, data) if secrets else data


def unseal_strictly(secrets: Iterable[str], purpose: str, data: bytes) -> bytes:
    """Like `unseal`, but the data must be sealed even if `secrets` is empty."""
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    if not data.startswith(SEALED_MARKER):
        raise ValueError("the data is not encrypted with the cluster's secret")
    header, nonce = data[:_HEADER_BYTES], data[_HEADER_BYTES : _HEADER_BYTES + NONCE_BYTES]
    secret = next(
        (candidate for candidate in secrets if key_id(candidate) == header[len(SEALED_MARKER) :]), None
    )
    if secret is None:
        raise ValueError("the data is encrypted with a secret that is not known here")
    try:
        return AESGCM(_derive_key(secret, purpose)).decrypt(nonce, data[_HEADER_BYTES + NONCE_BYTES :], header)
    except InvalidTag, ValueError:
        raise ValueError("the data cannot be decrypted: it is corrupt or was changed") from None


def _derive_key(secret: str, purpose: str) -> bytes:
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return HKDF(SHA256(), 32, salt=None, info=b"shardkv sealed answer " + purpose.encode()).derive(
        secret.encode()
    )


def sealed_verifier(verifier: bytes, credentials: Login | Operator | None) -> bytes:
    """Seal the verifier of a new token for a request without TLS, with the admin's own token or secret.

    Returns it unchanged if the admin has no login, which is possible only while access control is off.
    """
    match credentials:
        case Operator():
            return seal(Secrets([credentials.newest_secret]), VERIFIER_PURPOSE, verifier)
        case Login(_, token):
            return seal(Secrets([Verifier.of(token).encode().hex()]), VERIFIER_PURPOSE, verifier)
    return verifier
