"""Writers that append unique tokens through disasters, and the model of what a disaster may lose.

An acknowledged token must stay, unless no complete copy that has survived the disaster had it. No token may be
applied twice. A transaction that no disaster has met is applied to both of its keys, or to neither.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from shardkv.client import AsyncShardClerk, ShardKVError
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.values import value_in

KEYS = [bytes([first]) + b"/kept" for first in range(0x21, 0x7E, 3)]
PADDING = b"." * 300  # With this, a shard's copy has several chunks.


class WriteLost(AssertionError):
    """A write is missing that no disaster can have taken."""


@dataclass
class Write:
    token: bytes
    keys: list[bytes]
    required: set[bytes]  # The keys that must have the token, if the write is acknowledged.
    is_acknowledged: bool = False
    has_met_disaster: bool = False


class Survival:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.writes: list[Write] = []
        self.pause_seconds = 0.05  # The mean pause between two writes of a writer.
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    async def fill(self, clerk: AsyncShardClerk) -> None:
        async with clerk.batch() as batch:
            for key in KEYS:
                batch.put(key, PADDING + b";")
        self.writes.append(Write(PADDING, KEYS, set(KEYS), is_acknowledged=True))

    def start(self, clerk: AsyncShardClerk) -> None:
        self._tasks.append(asyncio.create_task(self._keep_writing(clerk)))

    async def stop(self) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks)

    async def _keep_writing(self, clerk: AsyncShardClerk) -> None:
        while not self._is_stopping:
            keys = self._rng.sample(KEYS, self._rng.choice([1, 1, 1, 2]))
            write = Write(b"%d" % len(self.writes), keys, set(keys))
            self.writes.append(write)
            with suppress(ShardKVError):
                if len(keys) == 1:
                    await clerk.append(keys[0], write.token + b";")
                else:
                    transaction = clerk.atomic()
                    for key in keys:
                        transaction.append(key, write.token + b";")
                    await transaction.commit()
                write.is_acknowledged = True
            await asyncio.sleep(self._rng.uniform(0, 2 * self.pause_seconds))

    @staticmethod
    def excuse(writes: Iterable[Write], survivors: Iterable[ShardMachine]) -> None:
        """Allow the loss of those of the `writes` that the groups lacked at the moment of a disaster."""
        kept: dict[bytes, set[bytes]] = {key: set() for key in KEYS}
        for machine in survivors:
            copies = [each for each in machine.ownership.descriptors.values() if each.is_complete]
            for key in KEYS:
                if any(copy.contains(key) for copy in copies):
                    value = value_in(machine.engine.get(layout.data_key(key)), machine.has_versions)
                    kept[key].update(_tokens(value))
        for write in writes:
            write.has_met_disaster = True
            write.required = {key for key in write.required if write.token in kept[key]}

    async def verify(self, clerk: AsyncShardClerk) -> None:
        final = {key: _tokens(value) for key, value in (await clerk.multi_get(KEYS)).items()}
        for write in self.writes:
            counts = {key: final[key].count(write.token) for key in write.keys}
            assert max(counts.values()) <= 1, f"{write} was applied twice"
            assert write.has_met_disaster or len(set(counts.values())) == 1, f"{write} is half applied"
            missing = sorted(key for key in write.required if not counts[key])
            if missing and write.is_acknowledged:
                raise WriteLost(f"{missing} lack the token {write.token[:10]!r}")


def _tokens(value: bytes | None) -> list[bytes]:
    return (value or b"").split(b";")
