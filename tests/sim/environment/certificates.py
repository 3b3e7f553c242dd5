"""A simulated network whose processes have certificates that can expire.

TLS checks a certificate only in the handshake. So a process whose certificate has expired keeps its open
connections, but makes and accepts no new ones. A connection ends when one of its two processes does.
"""

import asyncio
from math import inf

from shardkv.wire.calls import CertificateRejected, HandshakeFailed
from tests.sim.environment.network import SimNetwork
from tests.sim.loop import world_time


class TlsNetwork(SimNetwork):
    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._expires_at: dict[str, float] = {}
        # The keys are the addresses whose certificates have expired, and the values their remaining peers.
        self._connected: dict[str, set[str]] = {}

    def seconds_left(self, address: str) -> float:
        return self._expires_at.get(address, inf) - world_time()

    def expire(self, address: str, in_seconds: float = 0.0) -> None:
        at = self._expires_at[address] = world_time() + in_seconds
        asyncio.get_running_loop().call_later(in_seconds, self._on_expiry, address, at, context=self.context)

    def _on_expiry(self, address: str, at: float) -> None:
        if self._expires_at.get(address) == at:
            # Servers keep their connections to each other open. A client has one only after a call.
            servers = set(self._processes) if address in self._processes else set()
            callers = {caller for caller, server in self._streams if server == address}
            self._connected.setdefault(address, servers | callers)

    def renew(self, address: str) -> None:
        self._expires_at.pop(address, None)
        self._connected.pop(address, None)

    def hang_up(self, address: str) -> None:
        self._connected.get(address, set()).clear()
        for peers in self._connected.values():
            peers.discard(address)
        super().hang_up(address)

    def _is_rejected(self, address: str, by: str) -> bool:
        return address in self._connected and by not in self._connected[address]

    def _has_no_connection(self, source: str, target: str) -> bool:
        return self._is_rejected(source, by=target) or self._is_rejected(target, by=source)

    def is_connected(self, source: str, target: str) -> bool:
        return not self._has_no_connection(source, target) and super().is_connected(source, target)

    def send_one_way(self, source: str, target: str, method: str, payload: bytes) -> None:
        if not self._has_no_connection(source, target):
            super().send_one_way(source, target, method, payload)

    async def call(self, source: str, target: str, method: str, payload: bytes, timeout: float) -> bytes:
        if target not in self._processes or not self._has_no_connection(source, target):
            return await super().call(source, target, method, payload, timeout)
        await asyncio.sleep(sum(self.faults.delay))
        if self._is_rejected(target, by=source):
            text = f"{target}: cannot connect: certificate verify failed: certificate has expired"
            raise HandshakeFailed(text, was_sent=False)
        raise CertificateRejected(
            f"{target}: the server closed the connection before the login", was_sent=False
        )
