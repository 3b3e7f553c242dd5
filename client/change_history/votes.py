"""Dates the cross-group transactions of a listing by their last votes, as `undo` does. This module is pure.

Each group announces its vote in its change log, and logs the transaction's changes later
(`shardkv/state/change_details.py`). A listing has the transaction if and only if some log announces it in the
period. But `pager.py` merges the logs by version, so it may reach a change long before another log's vote. Each
log therefore has a second *cursor*, which reads only votes, and runs ahead when a change needs that. No vote is
dated after a change of its transaction, so a cursor can stop once it has passed the time of the change.

Only the latest votes are remembered. If a page needs one that may be forgotten, all cursors start again. So
whether a transaction is listed never depends on that limit, although its time may be that of an earlier vote.
"""

from collections import OrderedDict
from collections.abc import Mapping

from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.kv.history import HistoryPage, HistoryRequest, LoggedChange

MAX_VOTES = 100_000  # A listing remembers this many transactions besides those of its pages, in about 15 MB.
MAX_VERSION = (1 << 64) - 1  # The page after this version has no changes.
NO_VOTE = -1  # As the time of a transaction, this means that no vote was read.


class Votes:
    """The votes that one listing has read, and its cursors."""

    def __init__(self, first_requests: Mapping[Gid, HistoryRequest]) -> None:
        self._first_requests = first_requests
        self._cursors = dict(first_requests)  # The next request for each log that has unread votes.
        self._read_ms: dict[Gid, int] = {}  # The time that each cursor has reached.
        self._latest = OrderedDict[int, int]()  # The time of each remembered transaction, by its id.
        self._has_forgotten = False
        # For the page that the merge holds of each log: the times of its transactions, and its last entry.
        self._held: dict[Gid, dict[int, int]] = {}
        self._held_upto: dict[Gid, int] = {}

    def hold(self, gid: Gid, page: HistoryPage) -> None:
        """Keep the times of this page's transactions until the log's next page. Call `add` first."""
        earlier = self._held.get(gid, {})
        announced = [(each.id, each.wall_ms) for each in page.transactions]
        applied = [(each.transaction, NO_VOTE) for each in page.changes if each.transaction]
        held = self._held[gid] = {
            id: max(wall_ms, earlier.get(id, NO_VOTE), self._latest.get(id, NO_VOTE))
            for id, wall_ms in applied + announced
        }
        self._held_upto[gid] = page.upto
        if self._has_forgotten and NO_VOTE in held.values():
            self._cursors = dict(self._first_requests)
            self._read_ms.clear()

    def add(self, gid: Gid, request: HistoryRequest, page: HistoryPage, is_last: bool) -> None:
        """Note the votes of any page, and advance the log's cursor if the page covers its position."""
        for id, wall_ms, *_ in page.transactions:
            self._latest[id] = max(wall_ms, self._latest.get(id, NO_VOTE))
            for held in self._held.values():
                if id in held:
                    held[id] = max(wall_ms, held[id])
        while len(self._latest) > MAX_VOTES:
            self._latest.popitem(last=False)
            self._has_forgotten = True

        cursor = self._cursors.get(gid)
        if cursor is None or cursor.after < request.after:
            return
        if is_last:
            del self._cursors[gid]
        elif cursor.after <= page.upto:
            self._cursors[gid] = request._replace(after=page.upto, through=page.through)
            times = [each.wall_ms for each in page.changes]
            if not page.ends_inside_entry:  # Such a page may announce the transactions of later entries.
                times += [each.wall_ms for each in page.transactions]
            self._read_ms[gid] = max([self._read_ms.get(gid, 0), *times])

    def requests_for(self, gid: Gid, change: LoggedChange) -> dict[Gid, HistoryRequest]:
        """The pages of votes to read next, because this change of a held page may depend on them."""
        if not change.transaction or self.voted_ms(gid, change) >= change.wall_ms:
            return {}
        behind = {other for other in self._cursors if self._read_ms.get(other, 0) <= change.wall_ms}
        if gid in behind and self._cursors[gid].after >= self._held_upto[gid]:
            behind.remove(gid)  # A group's own vote precedes its changes.
        return {other: self._cursors[other]._replace(after_version=MAX_VERSION) for other in sorted(behind)}

    def voted_ms(self, gid: Gid, change: LoggedChange) -> int:
        """The time of the last vote that was read for the transaction of this change, or `NO_VOTE`."""
        return self._held[gid][change.transaction]
