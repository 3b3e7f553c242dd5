"""Read snapshots for gRPC callers. A snapshot is known by its token, so any replica serves any of its calls.

The gateway keeps nothing between calls, and checks no permissions: the groups do, for the caller's login.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

from shardkv.client.internal import ClerkInternals
from shardkv.client.ranges.listing import ListPager
from shardkv.client.snapshots.handle import SnapshotHandle, ranges_of_bounds
from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.gateway.executor import OPTIONS
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import RANGE, RANGE_BACK
from shardkv.wire.util.read_meter import report_read_bytes

KEYS_PER_READ = 64  # Keys are read this many at a time, which bounds the memory for values that are large.


class GatewaySnapshots:
    """The current caller's read snapshots, by their tokens. All methods raise CallFailed."""

    def __init__(self, clerk: Callable[[], AbstractContextManager[ClerkInternals]]) -> None:
        """`clerk` lends the current caller's clerk, and turns its errors into CallFailed."""
        self._clerk = clerk

    async def open(self, start: bytes, end: bytes, timeout: float) -> str:
        with self._clerk() as clerk:
            snapshot = await clerk.take_snapshot(ranges_of_bounds(start, end), timeout, is_owned=False)
            return clerk.handle_of(snapshot).encode()

    async def close(self, token: str) -> None:
        with self._clerk() as clerk:
            await clerk.clerk_core.snapshots.release(SnapshotHandle.decode(token))

    async def get(self, token: str, keys: Sequence[bytes], timeout: float) -> list[bytes | None]:
        values, size = list[bytes | None](), 0
        with self._clerk() as clerk:
            snapshot, deadline = clerk.snapshot_from_token(token), clerk.deadline(timeout)
            for first in range(0, len(keys), KEYS_PER_READ):
                wanted = keys[first : first + KEYS_PER_READ]
                found = await snapshot.multi_get(wanted, timeout=max(clerk.remaining(deadline), 0.001))
                values += [found[key] for key in wanted]
                size += sum(len(value or b"") for value in values[first:])
                report_read_bytes(size)
                if size > OPTIONS.reply_bytes and len(keys) > 1:
                    text = "the values do not fit into one reply: read fewer keys at once"
                    raise CallFailed(ErrorCode.TOO_LARGE, text)
        return values

    async def page(
        self, token: str, start: bytes, end: bytes, reverse: bool, limit: int, flags: int, timeout: float
    ) -> tuple[bytes, bytes | None]:
        """Read one page of the range's first piece. Also return where the next piece begins, if any.

        A piece is a contiguous part of the range that one group holds (`SnapshotHandle.pieces`).
        """
        with self._clerk() as clerk:
            snapshot = clerk.snapshot_from_token(token)
            clerk.handle_of(snapshot).check_range(start, end)
            pieces = clerk.handle_of(snapshot).pieces(start, end)[:: -1 if reverse else 1]
            if not pieces:
                return frames.pack_page(True, b"", []), None
            (low, high), part = pieces[0]
            kind, key, bound = (RANGE_BACK, high, low) if reverse else (RANGE, low, high)
            request = kind, key, frames.pack_range(bound, limit, flags)
            page = await clerk.read_page(snapshot, part, request, timeout)
            return page, pieces[1][0][1 if reverse else 0] if len(pieces) > 1 else None

    async def list_page(self, token: str, prefix: bytes, pages: ListPager, timeout: float) -> bytes:
        """Read the next page of a listing."""
        with self._clerk() as clerk:
            snapshot = clerk.snapshot_from_token(token)
            clerk.handle_of(snapshot).check_range(prefix, pages.end)
            for span, part in clerk.handle_of(snapshot).pieces(pages.start, pages.end):
                return await clerk.read_page(snapshot, part, pages.request(span), timeout)
        pages.request()
        return frames.pack_page(True, b"", [])  # The snapshot ends before the listing's range does.
