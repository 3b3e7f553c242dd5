"""The benchmark's data: its generation, the clients that write it, and the digest that checks it.

The data is a sequence of numbered records. Each has a large, incompressible value, and a second, small
key with a TTL. The digest is a sum of checksums, so a writer can update it without reading anything.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from math import inf
from random import Random

from google_crc32c import extend

from shardkv.client import AsyncShardClerk

# The first bytes of the keys, which spread the data over the shards of a new cluster.
FIRST_BYTES = range(ord("!"), ord("~"))
START, END = bytes([FIRST_BYTES.start]), bytes([FIRST_BYTES.stop])
SMALL_VALUE_BYTES = 34  # With its key, a small pair has 50 bytes.
RECORDS_PER_UPDATE = 50  # `update` reads and overwrites one in this many records.
TTL_SECONDS = 7 * 86_400  # No key expires during a run, even if that is continued days later.
TTL_SAMPLES = 200
# Values are slices of this many random bytes, which is far more than the window of any compressor in use.
POOL_BYTES = 16 << 20
BATCH_BYTES = 1 << 20
CONCURRENT_CALLS = 3  # This keeps the server busy while the client works.


class WrongData(Exception):
    """The cluster has returned something other than what was written."""


@dataclass(slots=True)
class Digest:
    """The number of pairs, and the sum of their CRC32C checksums."""

    pairs: int = 0
    checksum: int = 0

    def add(self, key: bytes, value: bytes) -> None:
        self.pairs += 1
        self.checksum += extend(extend(0, key), value)

    def remove(self, key: bytes, value: bytes) -> None:
        self.pairs -= 1
        self.checksum -= extend(extend(0, key), value)


class Dataset:
    """Records whose large values add up to `total_bytes`. The same arguments give the same data."""

    def __init__(self, total_bytes: int, value_bytes: int) -> None:
        self._records = max(1, total_bytes // value_bytes)
        self._value_bytes = value_bytes
        self._batch_records = max(1, BATCH_BYTES // value_bytes)
        self._pool = Random(1).randbytes(POOL_BYTES + value_bytes)

    def _key(self, number: int) -> bytes:
        first_byte = FIRST_BYTES[number * len(FIRST_BYTES) // self._records]
        return b"%c/%010d" % (first_byte, number)

    def _small_key(self, number: int) -> bytes:
        return self._key(number) + b"/ttl"

    def _value(self, number: int, version: int) -> bytes:
        offset = (2 * number + version) * 0x9E3779B1 % POOL_BYTES  # This is Fibonacci hashing.
        return self._pool[offset : offset + self._value_bytes]

    async def load(self, clerk: AsyncShardClerk, digest: Digest) -> None:
        """Write all records in key order, and add them to `digest`."""

        async def write_batch(first: int) -> None:
            async with clerk.batch() as batch:
                for number in range(first, min(first + self._batch_records, self._records)):
                    key, value = self._key(number), self._value(number, 0)
                    batch.put(key, value)
                    digest.add(key, value)
                    key, value = self._small_key(number), value[:SMALL_VALUE_BYTES]
                    batch.put(key, value, ttl=TTL_SECONDS)
                    digest.add(key, value)

        await _for_each(range(0, self._records, self._batch_records), write_batch)

    async def update(self, clerk: AsyncShardClerk, digest: Digest) -> None:
        """Read and overwrite random records, and update `digest`. Raises WrongData."""
        chosen = Random(2).sample(range(self._records), self._records // RECORDS_PER_UPDATE)

        async def update_batch(first: int) -> None:
            numbers = {self._key(number): number for number in chosen[first : first + self._batch_records]}
            found = await clerk.multi_get(numbers)
            async with clerk.batch() as batch:
                for key, number in numbers.items():
                    old, new = self._value(number, 0), self._value(number, 1)
                    if found[key] not in (old, new):  # An interrupted run may have written the new value.
                        raise WrongData(f"the key {key!r} does not have the value that was written")
                    batch.put(key, new)
                    digest.remove(key, old)
                    digest.add(key, new)

        await _for_each(range(0, len(chosen), self._batch_records), update_batch)

    async def check(self, clerk: AsyncShardClerk, expected: Digest) -> None:
        """Read all pairs, and a sample of the TTLs. Raises WrongData."""
        found = Digest()

        async def scan(first_byte: int) -> None:
            async for key, value in clerk.scan(prefix=bytes([first_byte])):
                found.add(key, value)

        async def check_ttl(number: int) -> None:
            key = self._small_key(number)
            if await clerk.ttl(key) in (None, inf):
                raise WrongData(f"the key {key!r} has lost its TTL")

        await _for_each(FIRST_BYTES, scan)
        if found != expected:
            raise WrongData(f"a scan of all data found {found} instead of {expected}")
        if expected.pairs:
            stride = max(1, self._records // TTL_SAMPLES)
            await _for_each(range(0, self._records, stride), check_ttl)


async def _for_each(numbers: Iterable[int], work: Callable[[int], Awaitable[None]]) -> None:
    remaining = iter(numbers)

    async def worker() -> None:
        for number in remaining:
            await work(number)

    await asyncio.gather(*(worker() for _ in range(CONCURRENT_CALLS)))
