"""Lists one level of a key hierarchy with a skip scan, as S3 and Consul do for a delimiter.

The pager reads keys with ordinary scans, so it works in snapshots and with servers of any version. When a page
ends inside a subtree, the next one begins behind that subtree. Each page is at most `KEYS_PER_RESULT` times as
long as the results of the previous one, so the cost follows the number of results, and not the number of keys.
"""

from shardkv.client.core.requests import SCAN_PAGE_PAIRS, Key, Request, check_limit, to_bytes
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import KEYS_ONLY, RANGE, after_prefix

KEYS_PER_RESULT = 64  # Reading this many keys costs less than the round trip that skipping them would take.


class ListPager:
    """Pages through the keys directly below a prefix, and the names of its subtrees."""

    def __init__(
        self,
        prefix: Key,
        delimiter: Key,
        after: Key | None,
        limit: int | None,
        start: bytes = b"",
        keys_per_result: int = KEYS_PER_RESULT,
    ) -> None:
        """`start` continues where another pager has stopped. Raises ValueError or TypeError."""
        self._prefix = to_bytes(prefix)
        self._delimiter = to_bytes(delimiter)
        if not self._delimiter:
            raise ValueError("the delimiter must not be empty: `scan` lists all keys with a prefix")
        self._last = to_bytes(after or b"")  # The last result. Only higher names are new.
        self._remaining = check_limit(limit)
        # The range that is still to be read. An empty `end` is unbounded.
        self.start = max(self._prefix, self._last, start)
        self.end = after_prefix(self._prefix)
        self.is_finished = b"" < self.end <= self.start
        self._page_end = self.end  # The end of the range in the last request.
        self._keys_per_result = keys_per_result
        self._last_results = 1  # The number of results on the last page, but at least 1.

    @property
    def wants_page(self) -> bool:
        return not self.is_finished and self._remaining > 0

    @property
    def page_keys(self) -> int:
        """The number of keys to read for the next page."""
        expected_results = min(self._last_results, self._remaining)
        return min(expected_results * self._keys_per_result, SCAN_PAGE_PAIRS)

    def next_request(self) -> Request | None:
        return self.request() if self.wants_page else None

    def request(self, span: tuple[bytes, bytes] | None = None) -> Request:
        """The request for the next page. `span` limits it to the first part of the remaining range."""
        start, self._page_end = span or (self.start, self.end)
        return RANGE, start, frames.pack_range(self._page_end, self.page_keys, KEYS_ONLY)

    def on_page(self, page: bytes) -> list[bytes]:
        """Advance past a page, and return its new results."""
        is_last, cursor, pairs = frames.unpack_page(page)
        return self.on_keys([key for key, _ in pairs], None if is_last else cursor)

    def on_keys(self, keys: list[bytes], cursor: bytes | None) -> list[bytes]:
        """Like `on_page`, for a page's keys. The next page begins at `cursor`, which is None after the last."""
        self.start = self._page_end if cursor is None else cursor
        results: list[bytes] = []
        for key in keys:
            name = self._subtree_of(key) or key
            if name > self._last:
                if len(results) == self._remaining:
                    self.start = key
                    break
                results.append(name)
                self._last = name
        # If the next page would begin inside a subtree that is already listed, skip the rest of that subtree.
        subtree = self._subtree_of(self.start)
        if subtree and subtree <= self._last:
            self.start = after_prefix(subtree)
        self.is_finished = not self.start or b"" < self.end <= self.start
        self._remaining -= len(results)
        self._last_results = max(len(results), 1)
        return results

    def _subtree_of(self, key: bytes) -> bytes:
        """The key up to and including its first delimiter after the prefix, or empty if it has none."""
        at = key.find(self._delimiter, len(self._prefix))
        return key[: at + len(self._delimiter)] if at >= 0 else b""
