"""Galloping search for the next key: lets a scan or a deletion skip a long run of empty shards.

Such calls go through their range in key order, and a page ends with its shard. After a few empty pages, the
clerk *probes* the shards ahead concurrently, each with a scan for one key. A probe that finds none stands for
that shard's page. Nothing else is kept, so a program still sees what it writes ahead of its own scan.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice

from shardkv.client.core.clerk_core import ClerkCore
from shardkv.client.core.operations import Operation
from shardkv.client.core.requests import Request
from shardkv.client.errors import BadRequest, PermissionDenied, ShardKVError
from shardkv.client.ranges.fan_out import OPTIONS, pieces_of, probe_count
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import KEYS_ONLY, RANGE, RANGE_BACK, SCAN_OP, TTLS
from shardkv.wire.kv.watches import Span
from shardkv.wire.util.tasks import cancel_and_wait


def probe_for(span: Span, flags: int = KEYS_ONLY) -> Request:
    start, end = span
    return RANGE, start, frames.pack_range(end, 1, flags)


def proves_empty(page: bytes) -> bool:
    """Whether a probe has read its whole range, and found no key. It stops early at a lock or a new shard."""
    is_last, _, pairs = frames.unpack_page(page)
    return is_last and not pairs


def _within_width(pieces: Iterable[tuple[Span, Gid]]) -> list[Span]:
    """The pieces up to the one that fills a group's request. A larger one could overdraw a quota for long."""
    spans = []
    by_group = Counter[Gid]()
    for span, gid in pieces:
        spans.append(span)
        by_group[gid] += 1
        if by_group[gid] == OPTIONS.max_width:
            break
    return spans


class EmptyRun:
    """The empty pages that one scan or deletion has had in a row."""

    def __init__(self, traffic_class: int) -> None:
        self._traffic_class = traffic_class
        self._length = 0
        self._may_probe = True

    @property
    def is_long(self) -> bool:
        return self._may_probe and probe_count(self._length) > 0

    def on_page(self, is_empty: bool) -> None:
        self._length = self._length + 1 if is_empty else 0

    async def skip(self, core: ClerkCore, request: Request, timeout: float) -> Request:
        """Move a request past the empty shards at which it begins. This runs on the clerk's event loop."""
        kind, key, argument = request
        if kind == SCAN_OP:
            bound, _ = frames.unpack_scan(argument)
            flags = 0
        else:
            bound, _, flags = frames.unpack_range(argument)
        reverse = kind == RANGE_BACK
        pieces = pieces_of(await core.cached_shards(), (bound, key) if reverse else (key, bound), reverse)
        spans = _within_width(islice(pieces, probe_count(self._length) + 1))
        # The last piece is left to the request, whose range must not become empty.
        probes = [probe_for(span, TTLS if flags & TTLS else KEYS_ONLY) for span in spans[:-1]]
        skipped = await self._count_empty(core, probes, timeout * OPTIONS.probe_share)
        self._length = self._length + skipped if skipped == len(probes) else 0
        start, end = spans[skipped]
        return kind, end if reverse else start, argument

    async def _count_empty(self, core: ClerkCore, probes: Sequence[Request], timeout: float) -> int:
        """The number of probes before the first that finds a key or fails. Later ones are not awaited."""
        deadline = core.loop.time() + timeout
        futures: list[asyncio.Future[tuple[int, bytes]]] = [core.loop.create_future() for _ in probes]
        empty = 0
        try:
            for probe, future in zip(probes, futures, strict=True):
                core.submit(Operation(*probe, deadline, future), self._traffic_class)
            for future in futures:
                _, page = await future
                if not proves_empty(page):
                    break
                empty += 1
        except BadRequest, PermissionDenied:
            self._may_probe = False  # Later probes would be rejected too.
        except ShardKVError:
            pass  # If the fault lasts, the request itself fails, with the error that suits its call.
        finally:
            await cancel_and_wait(*futures)
        return empty
