"""Mutual challenge-response authentication with a shared secret, and the format of secret files.

The protocol is our own. It borrows the stored key and the client proof from SCRAM (RFC 5802), but is not SCRAM:
there is no salt, no key stretching and no SASL, and the server proves itself first.

    client key   = HMAC(secret, "shardkv client key")    stored key = SHA-256(client key)
    server key   = HMAC(secret, "shardkv server key")
    server proof = HMAC(server key, transcript)
    client proof = client key XOR HMAC(stored key, transcript)

A server that checks a login needs only the `Verifier`: the stored key and the server key. A verifier alone is
not enough to log in. But a verifier *and* one login of that user yield the client key, which is enough. Every
process has all verifiers and receives logins, so a compromised process can impersonate any user who logs in to
it. With the server key, it can also impersonate a server to that user.

Anyone who can connect gets a server proof, and can test guesses against it offline, at the speed of HMAC. So
secrets must be random. Tokens and generated secrets have 256 random bits.

The transcript (`wire/rpc/handshake.py`) contains both nonces, the identities of both ends, and the channel
binding: the certificate or address that the client sees. So a proof cannot be replayed on another stream, and a
relay would change the transcript.
"""

import hashlib
import hmac
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from shardkv.wire.security.secret_strength import TEXT_BITS, estimated_bits, is_guessable

PROOF_BYTES = KEY_BYTES = 32
KEY_ID_BYTES = 8
VERIFIER_BYTES = 2 * KEY_BYTES


def _hmac(key: bytes, data: bytes) -> bytes:
    # Unlike `hmac.digest`, this keeps the GIL while it holds a lock of OpenSSL, so no fork can copy that lock.
    return hmac.new(key, data, "sha256").digest()


@dataclass(frozen=True, slots=True, repr=False)
class Verifier:
    """What a server stores instead of a secret, to check logins."""

    stored_key: bytes
    server_key: bytes

    @classmethod
    def of(cls, secret: str) -> Verifier:
        key = secret.encode()
        return cls(hashlib.sha256(_client_key(key)).digest(), _hmac(key, b"shardkv server key"))

    def encode(self) -> bytes:
        return self.stored_key + self.server_key

    @classmethod
    def decode(cls, data: bytes) -> Verifier:
        """Decode the output of `encode`. Raises ValueError."""
        if len(data) != VERIFIER_BYTES:
            raise ValueError(f"a verifier cannot have {len(data)} bytes")
        return cls(data[:KEY_BYTES], data[KEY_BYTES:])

    def matches(self, secret: str) -> bool:
        """Whether this is the verifier of `secret`. For logins that send the secret itself (gRPC, browsers)."""
        return hmac.compare_digest(Verifier.of(secret).encode(), self.encode())

    def server_proof(self, transcript: bytes) -> bytes:
        return _hmac(self.server_key, transcript)

    def accepts(self, transcript: bytes, proof: bytes) -> bool:
        """Whether `proof` is the valid client proof for `transcript`."""
        if len(proof) != PROOF_BYTES:
            return False
        client_key = _xor(proof, _hmac(self.stored_key, transcript))
        return hmac.compare_digest(hashlib.sha256(client_key).digest(), self.stored_key)


def client_proof(secret: str, transcript: bytes) -> bytes:
    """Compute the client proof. The client sends it only after it has verified the server proof."""
    client_key = _client_key(secret.encode())
    return _xor(client_key, _hmac(hashlib.sha256(client_key).digest(), transcript))


def is_server_proof(secret: str, transcript: bytes, proof: bytes) -> bool:
    return hmac.compare_digest(Verifier.of(secret).server_proof(transcript), proof)


def key_id(secret: str) -> bytes:
    """An id that distinguishes several secrets, but reveals nothing about them."""
    return _hmac(secret.encode(), b"shardkv key id")[:KEY_ID_BYTES]


def _client_key(secret: bytes) -> bytes:
    return _hmac(secret, b"shardkv client key")


def _xor(left: bytes, right: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(left, right, strict=True))


# ---- Secret files

# The maximum number of secrets that a process accepts at the same time.
MAX_SECRETS = 4
# Base64 or hex of 32 characters or more is a secret even if guessable, unless it is a separator like --------.
_ENCODED = re.compile(r"(?!.*[+/_-]{8})[A-Za-z0-9+/_-]{32,512}={0,2}", re.ASCII)
_PADDED = re.compile(r"[A-Za-z0-9+/]{22,}={1,2}")  # Base64 of 16 bytes or more.
RANDOM_BITS = 112  # Any other string needs this much entropy, so that a stray word never becomes a secret.
RANDOM_BITS_PER_CHARACTER = 4  # This minimum excludes long URLs and paths, which also have many bits.
# A short random string may contain words by chance, and then looks guessable. This pattern recognizes such a
# string by its mix of cases, or of letters and digits.
_SHORT_ENCODED = re.compile(r"(?=.*[a-z].*[A-Z]|.*[A-Z].*[a-z]|.*[0-9][a-zA-Z])[A-Za-z0-9+/_-]{16,}={0,2}")
# `base64` wraps its output after 76 characters, and `openssl` after 64.
_WRAPPED = re.compile(r"(?:[A-Za-z0-9+/]{64}|[A-Za-z0-9+/]{76})\n[A-Za-z0-9+/]+={0,2}")


def _is_plain_secret(line: str) -> bool:
    """Whether this line cannot be mistaken for a comment or a note."""
    if _ENCODED.fullmatch(line) or (_PADDED.fullmatch(line) and not is_guessable(line)):
        return True
    is_one_word = line.isprintable() and " " not in line and not line.startswith("#")
    return is_one_word and estimated_bits(line) >= max(RANDOM_BITS, RANDOM_BITS_PER_CHARACTER * len(line))


def _is_sole_secret(line: str) -> bool:
    """Whether a file's only line is a secret. It may be a passphrase, or happen to begin with #."""
    if line.startswith("#") and (" " in line or _ENCODED.fullmatch(line.lstrip("#"))):
        return False
    if _SHORT_ENCODED.fullmatch(line) and estimated_bits(line) > TEXT_BITS * len(line):
        return True
    return line.isprintable() and " #" not in line and not is_guessable(line)


def format_secret_line(secret: str) -> str:
    """Format `secret` as one line of a multi-line file, in quotes if it could be mistaken for a note."""
    return secret if _is_plain_secret(secret) else f'"{secret}"'


def parse_secret_file(text: str) -> list[str]:
    """Parse a secret file. Raises ValueError, which gives the line's number but not its content."""
    lines = [(number, line.strip()) for number, line in enumerate(text.splitlines(), 1) if line.strip()]
    found, previous = [], ""
    for number, line in lines:
        if line == format_secret_line(line[1:-1]) and _is_sole_secret(line[1:-1]):
            found.append(line[1:-1])
        elif _is_plain_secret(line) or (len(lines) == 1 and _is_sole_secret(line)):
            found.append(line)
        # The short end of wrapped base64 is ignored. The line before it is the secret, as it was in 0.2.
        elif not line.startswith("#") and not _WRAPPED.fullmatch(f"{previous}\n{line}"):
            raise ValueError(
                f"line {number} is not a secret: a secret is a long random string, such as the output of "
                "`head -c 32 /dev/urandom | base64`. Begin a comment with #"
                + (", and put a passphrase in double quotes" if _is_sole_secret(line) else "")
            )
        previous = line
    if not found:
        raise ValueError("it contains no secret")
    if len(found) > MAX_SECRETS:
        raise ValueError(f"it has {len(found)} secrets, and may have at most {MAX_SECRETS}")
    return found


class Secrets:
    """The cluster secrets of one process. Without any, the process can authenticate only by certificate.

    The process logs in with the first secret, and accepts all of them. In a rotation, the new secret is added
    everywhere as the second, then becomes the first, and then the old one is removed (`secret_rotation.py`). So
    no process ever uses a secret that another process does not accept yet.
    """

    def __init__(self, secrets: Sequence[str] = ()) -> None:
        self.on_change: list[Callable[[], None]] = []
        # These callbacks run when the process starts to log in with a different secret.
        self.on_first_change: list[Callable[[], None]] = []
        self._set(secrets)

    def _set(self, secrets: Sequence[str]) -> None:
        assert len(secrets) <= MAX_SECRETS and "" not in secrets, (
            "the code that reads the secret file must check this"
        )
        self._secrets = tuple(secrets)
        self.any_guessable = any(map(is_guessable, secrets))
        self._verifiers = {key_id(secret): Verifier.of(secret) for secret in secrets}

    def replace(self, secrets: Sequence[str]) -> None:
        """From now on, accept these secrets and no others."""
        if tuple(secrets) != self._secrets:
            previous_first = self.first
            self._set(secrets)
            for callback in (*self.on_change, *(self.on_first_change if self.first != previous_first else ())):
                callback()

    def __bool__(self) -> bool:
        return bool(self._secrets)

    def __iter__(self) -> Iterator[str]:
        return iter(self._secrets)

    @property
    def first(self) -> str:
        """The secret with which this process logs in; empty if it has none."""
        return self._secrets[0] if self._secrets else ""

    def verifier(self, id: bytes) -> Verifier | None:
        return self._verifiers.get(id)

    def accepts(self, id: bytes) -> bool:
        return id in self._verifiers

    @property
    def ids(self) -> list[str]:
        """The ids of the secrets, in order, for the status. They reveal nothing about the secrets."""
        return [key_id(secret).hex() for secret in self._secrets]
