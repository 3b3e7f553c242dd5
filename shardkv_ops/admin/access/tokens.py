"""Creates users' tokens, and the verifiers that the controllers store instead of them."""

import secrets

from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.security.sealing import sealed_verifier
from shardkv.wire.security.secrets import Verifier


def new_token() -> str:
    """Return a random token. It never begins with a dash, so no command mistakes it for an option."""
    while (token := secrets.token_urlsafe(32)).startswith("-"):
        pass
    return token


def verifier_of(token: str, encryption_login: Login | Operator | None) -> bytes:
    """Return the verifier of a token. It is encrypted for transit with `encryption_login`, if there is one."""
    return sealed_verifier(Verifier.of(token).encode(), encryption_login)
