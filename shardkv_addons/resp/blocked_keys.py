"""Finds the keys that cannot be written at present, so that only their own commands wait for them.

A key's group may have failed. A transaction that waits for such a group also keeps its keys locked, even those
that it has only read. A commit that needs such a key would hold up every later write of the clerk to its
*other* keys. So the proxy withdraws that commit, and *probes* its keys one by one, with writes that can never
be applied. A probe ends as soon as its key could be written.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from shardkv import ShardKVError


class BlockedKeys:
    """The running probes of one clerk. All commands that wait for a key share its probe."""

    def __init__(self, probe_write: Callable[[bytes], Awaitable[None]]) -> None:
        self._probe_write = probe_write
        self.probes: dict[bytes, asyncio.Task[None]] = {}

    async def find(self, keys: Iterable[bytes], timeout: float) -> set[bytes]:
        """Wait until these keys can be written. Returns those for which the timeout has not sufficed."""
        probes = {key: self._probe_of(key) for key in sorted(keys)}
        if probes:
            await asyncio.wait(probes.values(), timeout=timeout)
        return {key for key, probe in probes.items() if not probe.done()}

    def _probe_of(self, key: bytes) -> asyncio.Task[None]:
        if key not in self.probes:
            self.probes[key] = asyncio.create_task(self._probe(key))
        return self.probes[key]

    async def _probe(self, key: bytes) -> None:
        try:
            with suppress(ShardKVError):  # If the error concerns a command too, its own commit reports it.
                await self._probe_write(key)
        finally:
            del self.probes[key]
