"""Online rotation of the cluster's secret: one process generates the new secret and sends it to all others.

Every process goes through three steps. No process begins a step before all have finished the previous one:

    ADD     also accept the new secret
    FIRST   use the new secret to log in
    ONLY    accept no other secret

So a process never logs in with a secret that another process does not accept. Each step is idempotent. An
interrupted rotation may leave processes with several secrets, so each rotation first takes all processes
through the three steps to the current secret of the coordinating process.

The new secret is sent with forward secrecy: each step encrypts it with a fresh key, derived from an X25519
exchange and the old secret. The receiver's private key exists only in its memory. So an attacker who has
recorded the rotation and later learns the old secret cannot decrypt the new one.
"""

import asyncio
import logging
import secrets as random_bytes
from collections.abc import Awaitable, Callable, Iterable, Sequence
from enum import IntEnum
from functools import cached_property
from typing import TYPE_CHECKING

from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.security.sealing import seal, unseal
from shardkv.wire.security.secrets import MAX_SECRETS, Secrets

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

log = logging.getLogger(__name__)

METHOD = "node.secret"  # An empty request to this method returns the process's public key.
# The length of an X25519 public key.
KEY_BYTES = 32
RPC_TIMEOUT_SECONDS = 2.0
STEP_TIMEOUT_SECONDS = 10.0  # How long one step is retried at one process, which has to write a file.
# The delay between two attempts.
RETRY_SECONDS = 0.2


class Step(IntEnum):
    """The steps of a rotation, in order."""

    ADD = 1
    FIRST = 2
    ONLY = 3


class RotationFailed(Exception):
    """The rotation failed, and all processes still accept each other. The message gives the reason."""

    def __init__(self, text: str, unreachable: str = "") -> None:
        """`unreachable` is the address of a process that did not reply before the rotation began."""
        super().__init__(text)
        self.unreachable = unreachable


def secrets_after(step: Step, current: Sequence[str], new_secret: str) -> list[str]:
    """Return the secrets of a process after `step`. It logs in with the first one."""
    if step is Step.ONLY:
        return [new_secret]
    others = [secret for secret in current if secret != new_secret]
    if step is Step.FIRST:
        return [new_secret, *others]
    if new_secret in current:
        return list(current)
    # A rotation adds its new secret when each process has only one, so there is room.
    return [*others[: MAX_SECRETS - 1], new_secret]


async def reject_rotation(payload: bytes) -> bytes:
    """Handle a rotation request at a process that has no secret file."""
    return reject(Code.BAD_REQUEST, "this process has no secret file")


class SecretRotation:
    """One process's side of secret rotation, as the coordinator (`rotate`) and as a receiver (`handle`)."""

    def __init__(
        self, secrets: Secrets, persist: Callable[[Sequence[str]], Awaitable[None]], dialer: Dialer
    ) -> None:
        """`persist` writes the process's secret file durably, and then updates `secrets`."""
        self._secrets = secrets
        self._persist = persist
        self._dialer = dialer
        self._rotation_lock = asyncio.Lock()

    @cached_property
    def _private_key(self) -> X25519PrivateKey:
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

        return X25519PrivateKey.generate()

    async def handle(self, payload: bytes) -> bytes:
        """Handle a request of the coordinator: return our public key, or carry out a step."""
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

        if not payload:
            return ok_reply(self._private_key.public_key().public_bytes_raw())
        try:
            shared_key = self._private_key.exchange(X25519PublicKey.from_public_bytes(payload[:KEY_BYTES]))
            plaintext = unseal(self._secrets, _purpose(shared_key), payload[KEY_BYTES:])
            step = Step(plaintext[0])
            new_secret = plaintext[1:].decode()
        except (ValueError, IndexError) as error:
            return reject(Code.BAD_REQUEST, f"the call is not a step of a renewal: {error}")
        try:
            await self._persist(secrets_after(step, list(self._secrets), new_secret))
        except OSError as error:
            return reject(Code.BAD_REQUEST, _describe_write_error(error))
        return ok_reply(b"")

    async def rotate(self, addresses: Iterable[str], own_address: str) -> None:
        """Give a new secret to the processes at `addresses`, and to us at `own_address`.

        Raises RotationFailed.
        """
        if not self._secrets:
            raise RotationFailed(
                "this cluster has no secret to renew: its processes use certificates, or no login at all"
            )
        async with self._rotation_lock:
            others = sorted(set(addresses) - {own_address})
            public_keys = await asyncio.gather(*(self._fetch_public_key(address) for address in others))
            keys = dict(zip(others, public_keys, strict=True))
            new_secret = random_bytes.token_urlsafe(32)
            # The first pass leaves every process with only our current secret, as after a complete rotation.
            for secret in (self._secrets.first, new_secret):
                for step in Step:
                    await asyncio.gather(
                        *(self._send_step(address, keys[address], step, secret) for address in others)
                    )
                    # This process comes last, so that the operator, who uses the old secret, still gets the
                    # reply.
                    try:
                        await self._persist(secrets_after(step, list(self._secrets), secret))
                    except OSError as error:
                        raise RotationFailed(f"{own_address} {_describe_write_error(error)}") from error
        log.info("the cluster has a new secret, and every process uses it (%d in all)", len(others) + 1)

    async def _fetch_public_key(self, address: str) -> bytes:
        """Fetch the public key of a process, with retries. Raises RotationFailed."""
        deadline = asyncio.get_running_loop().time() + RPC_TIMEOUT_SECONDS
        while True:
            result = await call_once(self._dialer, address, METHOD, b"", RPC_TIMEOUT_SECONDS)
            if result.error is not None:
                reason = f"does not answer, so it would be locked out after the renewal: {result.error}"
                unreachable = address
            else:
                if result.code is Code.OK and len(result.body) == KEY_BYTES:
                    return result.body
                reason = f"does not accept a new secret: {result.code.name} {result.text}".strip()
                unreachable = ""
                if result.code is Code.DENIED:
                    reason = "rejects the cluster's secret: copy the secret file there from another machine"
            # Right after another rotation, an old connection is rejected until it is replaced.
            if asyncio.get_running_loop().time() > deadline:
                raise RotationFailed(f"{address} {reason}", unreachable)
            await asyncio.sleep(RETRY_SECONDS)

    async def _send_step(self, address: str, key: bytes, step: Step, new_secret: str) -> None:
        """Make one process carry out a step, with retries. Raises RotationFailed."""
        from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

        ephemeral_key = X25519PrivateKey.generate()
        purpose = _purpose(ephemeral_key.exchange(X25519PublicKey.from_public_bytes(key)))
        deadline = asyncio.get_running_loop().time() + STEP_TIMEOUT_SECONDS
        while True:
            sealed = seal(self._secrets, purpose, bytes([step]) + new_secret.encode())
            payload = ephemeral_key.public_key().public_bytes_raw() + sealed
            result = await call_once(self._dialer, address, METHOD, payload, RPC_TIMEOUT_SECONDS)
            if result.code is Code.OK:
                return
            if result.code is Code.BAD_REQUEST:
                deadline = 0.0  # The process has rejected the step itself, so a retry would not help.
            reason = str(result.error or f"{result.code.name} {result.text}".strip())
            if asyncio.get_running_loop().time() > deadline:
                raise RotationFailed(
                    f"{address} did not take the step {step.name}: {reason}. All processes still accept each "
                    "other; renew again when it replies"
                )
            await asyncio.sleep(RETRY_SECONDS)


def _describe_write_error(error: OSError) -> str:
    return (
        f"cannot write its secret file ({error.strerror}: {error.filename}): move the file to where the "
        "process may write, or put a new secret into all files yourself"
    )


def _purpose(shared_key: bytes) -> str:
    """Return the sealing purpose, which mixes the X25519 shared key into the key derivation."""
    return f"renewal {shared_key.hex()}"
