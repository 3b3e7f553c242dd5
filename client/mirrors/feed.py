"""The store of a mirror: a feed that applies its watch's events, and the mirror's own writes, to a dict.

A *mirror* (`client/mirrors/api.py`) is a local cache of a key range. A *feed* (`watches/feeds.py`) receives the
events of a watch on that range. The watch sometimes sends a *listing* instead of changes: a `Reset` for a
range, followed by all its current pairs. An *own write* is one that the program has made through the mirror. It
is *ahead* while the mirror shows it and the watch has not delivered it yet. `own_writes.py` has the rules for
those. Events reach the dict only as whole transactions (`holds.py`).

Between two updates, `pairs` has no None, and `_keys` has exactly its keys.

Only the clerk's event loop changes the dict. Readers on other threads take no lock, so they can block neither
that loop nor a forked child.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Self

from sortedcontainers import SortedList

from shardkv.client.mirrors.holds import UNLISTED_VERSION, Hold, Holds
from shardkv.client.mirrors.own_writes import OwnWrite, OwnWrites
from shardkv.client.watches.feeds import Feed, WatchRequest
from shardkv.client.watches.manager import Change, Delivery, Reset, WatchBuffer, implied_deletion
from shardkv.wire.kv.versions import ABSENT, ANY_VERSION
from shardkv.wire.util.tasks import cancel, running_loop

Versioned = tuple[bytes, int | None]  # A value and its version, which is None if it is unknown.
Changes = dict[bytes, Versioned | None]  # None is a deletion.


class PairFeed(Feed):
    """A feed that applies the events to a dict. Other threads see each update entirely or not at all."""

    def __init__(self, request: WatchRequest, previous: Self | None) -> None:
        super().__init__(request, previous)
        self.pairs: Changes = {}  # None is a tombstone, which exists only during an update.
        # With this index, the cost of a listing's page follows the keys in its own range.
        self._keys: SortedList[bytes] = SortedList()
        self.own_writes: OwnWrites = OwnWrites(None if previous is None else previous.own_writes)
        self._holds = Holds(request.span)
        # The deferred own writes, which wait until the watch has passed them.
        self._awaited: dict[OwnWrite, Hold] = {}
        self._watch_confirmed_at = -inf  # The buffer's `confirmed_at` after the last reply.
        self._probe_timer: asyncio.TimerHandle | None = None
        self.count = 0
        self.updates = 0  # The number of own writes, and of replies that had events.
        self.listing_replies = 0  # The number of replies that had pages of a listing.
        self.is_loaded = False

    def show(self, write: OwnWrite) -> None:
        """Show a successful write, unless the watch was faster, and then set its `is_recorded`.

        Any thread may call this. On the feed's own loop, it takes effect at once.
        """
        if running_loop() is self.loop:
            self._record(write)
        else:
            self._call_on_loop(partial(self._record, write))

    # ---- On the clerk's loop

    def _receive(self, buffer: WatchBuffer) -> bool:
        cancel(self._probe_timer)
        if buffer.error is not None:
            return False
        holds, deliveries = self._holds, buffer.take_deliveries()
        self.listing_replies += any(delivery.update.reset for delivery in deliveries)
        deliveries = [self._differences(each) if each.update.reset else each for each in deliveries]
        events = holds.receive(
            deliveries,
            buffer.last_poll,
            self._watch_confirmed_at,
            self.loop.time(),
            needs_probe=bool(self.own_writes.ahead),  # This is step 4 in `own_writes.py`.
        )
        self._watch_confirmed_at = buffer.confirmed_at
        if events:
            self._apply(events)
        has_changed = self._finish_awaited_writes() or bool(events)
        if holds.is_full:
            holds.discard()
            buffer.list_again()
        self._probe()
        if not (holds.is_loading or self.is_loaded):
            self._confirm(buffer)
            self.is_loaded = True
            return True
        return has_changed

    def _differences(self, page: Delivery) -> Delivery:
        """Reduce a page of a listing to the keys that may differ, with a deletion for each that it lacks.

        No transaction has changed the other keys, so they keep following while the page is held.
        """
        reset = page.events[0]
        assert isinstance(reset, Reset)
        start, end = reset.start, reset.end
        listed = {event.key: event for event in page.events if isinstance(event, Change)}
        ahead = self.own_writes.on_listing(start, end, listed)
        # For these keys, `pairs` may differ from the watch's last event.
        unsettled = {*self._holds.held_keys(start, end), *ahead}
        shown = self._keys.irange(start, end or None, inclusive=(True, False))
        changes = [
            implied_deletion(reset, key, ahead.get(key, UNLISTED_VERSION))
            for key in sorted(unsettled.union(shown) - listed.keys())
        ]
        for key, change in listed.items():
            if key in unsettled or self.pairs.get(key) != (change.value, change.version):
                changes.append(change)
        return page._replace(events=changes)

    def _apply(self, events: Sequence[Change]) -> None:
        self.own_writes.on_events(events)
        changes: Changes = {
            event.key: None if event.value is None else (event.value, event.version) for event in events
        }
        for key in self.own_writes.ahead:
            changes.pop(key, None)  # This change is older than the own write, which `pairs` has already.
        self._publish(changes)

    def _confirm(self, buffer: WatchBuffer) -> None:
        self.confirmed_at = max(self.confirmed_at, min(buffer.confirmed_at, self._holds.confirmed_at))

    def _probe(self) -> None:
        """Ask for the proofs that are due, and schedule the next ones."""
        cancel(self._probe_timer)
        if self.buffer is None or self.buffer.error is not None:
            return
        due, next_at = self._holds.probes(self.loop.time())
        self.buffer.probe(due)
        self._probe_timer = None if next_at == inf else self.loop.call_at(next_at, self._probe)

    def _record(self, write: OwnWrite) -> None:
        if write.seen_version < write.version and not self._may_be_ahead(write):
            write.is_deferred = True
            last_poll = 0 if self.buffer is None else self.buffer.last_poll
            self._awaited[write] = self._holds.await_key(write.key, last_poll, write.began_at)
        else:
            if self.own_writes.on_success(write):
                self._publish({write.key: None if write.value is None else (write.value, write.version)})
            write.is_recorded = True
        self._probe()
        self._wake()

    def _may_be_ahead(self, write: OwnWrite) -> bool:
        """Whether a successful write rests on no change that the mirror has yet to show."""
        if write.is_unlisted:
            return False
        _, shown_version = self.pairs.get(write.key) or (None, ABSENT)
        if write.expected == shown_version != ABSENT:
            return True  # The key has had no change since the one that is shown.
        return write.expected in (shown_version, ANY_VERSION) and self._holds.hold_of(write.key) is None

    def _publish(self, changes: Changes) -> None:
        pairs, keys = self.pairs, self._keys
        for key, versioned in changes.items():
            if versioned is None:
                keys.discard(key)
            elif key not in pairs:
                keys.add(key)
        pairs.update(changes)  # Other threads see all changes in one atomic step.
        for key, versioned in changes.items():
            if versioned is None:
                del pairs[key]
        self.count = len(pairs)
        self.updates += 1  # This comes last, so that a waiter that has seen this number has seen the changes.

    def _finish_awaited_writes(self) -> bool:
        """Finish the writes that the watch has delivered or passed, and return whether there were any."""
        finished = [
            write
            for write, hold in self._awaited.items()
            if write.seen_version >= write.version
            or hold not in self._holds
            or write not in self.own_writes.under_way  # Its caller has given up.
        ]
        for write in finished:
            self._holds.cancel(self._awaited.pop(write))
            write.is_recorded = True
        return bool(finished)
