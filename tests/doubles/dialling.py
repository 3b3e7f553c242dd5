"""A scripted dialer, with which a test decides the outcome of each call.

    dialer = Scripted(lambda address, method, payload: reject(Code.NOT_LEADER, "b:1"))

A script may also raise Unreachable, or be a coroutine function that waits first. A call for which it returns
None is passed on to the dialer `behind` it.
"""

from collections.abc import Awaitable, Callable
from inspect import isawaitable

from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.interface import Dialer

Reply = bytes | None
Script = Callable[[str, str, bytes], Reply | Awaitable[Reply]]


class Scripted(Dialer):
    """See `Dialer`."""

    def __init__(self, script: Script, behind: Dialer | None = None) -> None:
        self._script, self._behind = script, behind
        self.asked: list[str] = []  # The address of each call.

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        self.asked.append(address)
        reply = self._script(address, method, payload)
        if isawaitable(reply):
            reply = await reply
        return reply if reply is not None else await self._behind.call(address, method, payload, timeout)

    async def close(self) -> None:
        if self._behind is not None:
            await self._behind.close()


def gone(address: str, method: str, payload: bytes) -> bytes:
    """A script for which every address is unreachable."""
    raise Unreachable(f"{address}: connection refused", was_sent=False)
