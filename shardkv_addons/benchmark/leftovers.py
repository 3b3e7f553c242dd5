"""Finds and deletes the keys of a kept or killed run, of which only the name and the prefix are known.

The keys of most shapes end in the name, so all keys below the prefix are scanned. A key is deleted only if it
has exactly a form that `workload.py` generates.
"""

import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from shardkv import AsyncShardClerk
from shardkv_addons.benchmark.driver import delete_all
from shardkv_addons.benchmark.workload import SHAPE_PATTERNS, is_lookalike

BATCH_KEYS = 100_000  # About this many keys are held in memory before they are deleted.
PROGRESS_KEYS = 10_000  # The progress is reported after each this many scanned keys.


@dataclass
class Cleanup:
    """The progress or the result of `remove_leftovers`."""

    scanned: int = 0
    deleted: int = 0
    # The keys that were left because they may be rows of an application's table, and the first of them.
    ambiguous: int = 0
    first_ambiguous: bytes = b""


def random_run_name() -> str:
    return f"bench-{secrets.token_hex(3)}"


def is_random_run_name(name: str) -> bool:
    return re.fullmatch(r"bench-[0-9a-f]{6}", name) is not None


def key_pattern(name: str) -> re.Pattern[bytes]:
    """Matches the keys of a run after their prefix. It does not check the hash of a spread key."""
    shapes = b"|".join(SHAPE_PATTERNS.values())
    escaped_name = re.escape(name.encode())
    spread = rb"[ -~]{2}/%s/\d{12}" % escaped_name
    shaped = rb"(?:%s)/%s/shardkv-bench" % (shapes, escaped_name)
    return re.compile(rb"(?:%s|%s)(?:/[nabxy])?" % (spread, shaped))  # See `Workload.keys_of` for the endings.


async def remove_leftovers(
    clerk: AsyncShardClerk, name: str, prefix: bytes, on_progress: Callable[[Cleanup], None]
) -> Cleanup:
    """Delete the keys of the run with this name and prefix. After a ShardKVError, some may be left.

    With the name "orders", a few rows of an application's table "eu/orders/000000000001"… have the right hash
    for a spread key. The other rows reveal the table, and then no spread key in "eu/orders/" is deleted.
    No table has the random name of a run, whose keys follow the shard map instead of a hash.
    """
    pattern, marker = key_pattern(name), b"/%s/" % name.encode()
    may_be_table = not is_random_run_name(name)
    cleanup = Cleanup()
    found: list[bytes] = []
    # The table, such as "eu/orders/", that the scan is in. Its rows wait here until all have been seen.
    table, rows, is_foreign = b"", list[bytes](), False

    def leave_table() -> None:
        if not is_foreign:
            found.extend(rows)
        elif rows:
            cleanup.ambiguous += len(rows)
            cleanup.first_ambiguous = cleanup.first_ambiguous or rows[0]

    async def delete_found() -> None:
        Random(0).shuffle(found)  # Deletes in key order look like sequential inserts to the balancer.
        cleanup.deleted += await delete_all(clerk.delete, found)
        found.clear()

    async for key in clerk.scan(prefix=prefix, keys_only=True):
        tail = key.removeprefix(prefix)
        is_row = may_be_table and tail.startswith(marker, 2) and tail[2 + len(marker) :][:1].isdigit()
        if is_row and tail[:2] != table:
            leave_table()
            table, rows, is_foreign = tail[:2], [], False
        if is_row and is_lookalike(tail, name):
            is_foreign = True
        elif pattern.fullmatch(tail):
            (rows if is_row else found).append(key)
        if len(found) >= BATCH_KEYS:
            await delete_found()
        cleanup.scanned += 1
        if cleanup.scanned % PROGRESS_KEYS == 0:
            on_progress(cleanup)
    leave_table()
    await delete_found()
    return cleanup
