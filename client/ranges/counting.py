"""Counts the keys of a range in rounds, each with one request to each of several groups. Pure."""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from itertools import islice

from shardkv.client.core.requests import CountPager, OnProgress, Request
from shardkv.client.ranges.fan_out import OPTIONS, next_width
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.kv.watches import Span

Result = tuple[int, bytes] | BaseException  # The status and the tally of a page, or its error.


class GroupCount:
    """The unfinished pieces of one group, in key order."""

    def __init__(self) -> None:
        self.pieces: deque[CountPager] = deque()
        self._width = OPTIONS.growth

    def requests(self) -> list[Request]:
        """The requests for the next page of each of the first pieces."""
        return [piece.request() for piece in islice(self.pieces, self._width)]

    def on_results(self, results: Sequence[Result]) -> None:
        """Record the results of the first requests, and raise the error of the very first.

        Another page may have failed only because it waited for those before it, as under a quota. It is
        requested again.
        """
        if isinstance(results[0], BaseException):
            raise results[0]
        unfinished = []
        for result in results:
            piece = self.pieces.popleft()
            if not isinstance(result, BaseException):
                _, tally = result
                piece.on_page(tally)
            if not piece.is_finished:
                unfinished.append(piece)
        self.pieces.extendleft(reversed(unfinished))
        self._width = next_width(len(results) - len(unfinished))


class WideCount:
    """A count of many pieces. It reports its progress in key order, as a sequential count would."""

    def __init__(self, pieces: Iterable[tuple[Span, Gid]], count: int, on_progress: OnProgress | None) -> None:
        """`count` keys have already been counted below the first piece."""
        self.count = count  # The number of keys below the first piece of `_unreported`.
        self._on_progress = on_progress
        self._unreported: deque[CountPager] = deque()
        self._groups = defaultdict[Gid, GroupCount](GroupCount)
        self._round: list[tuple[GroupCount, list[Request]]] = []
        for span, gid in pieces:
            piece = CountPager(*span)
            self._unreported.append(piece)
            self._groups[gid].pieces.append(piece)

    def next_requests(self) -> list[Request]:
        """The requests of the next round, or none at the end. The lowest keys go first."""
        unfinished = [group for group in self._groups.values() if group.pieces]
        unfinished.sort(key=lambda group: group.pieces[0].start)
        self._round = [(group, group.requests()) for group in unfinished[: OPTIONS.max_groups]]
        return [request for _, requests in self._round for request in requests]

    def on_results(self, results: Sequence[Result]) -> None:
        """Record one result for each request of the round. Raises ShardKVError."""
        remaining = iter(results)
        for group, requests in self._round:
            group.on_results(list(islice(remaining, len(requests))))
            self._report_finished()
        if self._on_progress is not None and self._unreported and self._unreported[0].count:
            begun = self._unreported[0]
            self._on_progress(self.count + begun.count, begun.start)

    def _report_finished(self) -> None:
        while self._unreported and self._unreported[0].is_finished:
            piece = self._unreported.popleft()
            self.count += piece.count
            if self._on_progress is not None:
                self._on_progress(self.count, piece.end if self._unreported else b"")
