"""Lets the WATCH loops of one login take turns at a key, so that a crowd does not waste its round trips.

Of all clients that watch a key and then write it, only one can commit. So once a connection's EXEC has failed,
its next WATCH of a key that it has tried to write waits for the EXEC of the connection before it. A connection
that has had no conflict neither waits nor makes others wait, and nor does one that has left its turn unused.

Turns affect only speed, because each EXEC still validates its own reads. If a turn does not come in time, the
key has usually changed during the wait. The WATCH then counts as having taken effect on its arrival, so its
EXEC fails without a round trip.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf

from shardkv.wire.util.tasks import cancel, resolve

TURN_SECONDS = 0.1  # A turn ends after this time, even if its client sends no EXEC.
WAIT_SHARE = 0.75  # A WATCH waits for at most this share of its timeout, which leaves time for its read.
MAX_TURNS = 8  # A connection takes turns at no more keys than this.


@dataclass(slots=True)
class Line:
    """The connections that wait for the turn at one key. It exists only while some connection has that turn."""

    waiters: OrderedDict[asyncio.Future[bool], None] = field(default_factory=OrderedDict)
    # The version that a holder has last read, or None for an absent key, and when that read began.
    version: int | None = None
    read_at: float = -inf
    changed_after: float = -inf  # The key is known to have changed after this time.


Lines = dict[bytes, Line]


class WatchTurns:
    """The turns of one connection."""

    def __init__(self) -> None:
        self._contended: Collection[bytes] = ()  # The keys at which it takes turns.
        self._held: dict[bytes, tuple[Lines, asyncio.TimerHandle]] = {}

    async def take(self, lines: Lines, keys: Collection[bytes], seconds: float) -> bool:
        """Wait for the turns at those of the keys that need one. Returns False if one has changed instead."""
        loop = asyncio.get_running_loop()
        arrived_at = loop.time()
        for key in self._contended:  # All connections take them in sorted order.
            if key not in keys or key in self._held:
                continue
            line = lines.get(key)
            if line is None:
                lines[key] = Line()
            elif not await _wait(lines, key, arrived_at + WAIT_SHARE * seconds):
                return line.changed_after <= arrived_at
            self._held[key] = lines, loop.call_later(TURN_SECONDS, self._expire, key)
        return True

    def on_read(self, versions: Mapping[bytes, int | None], began_at: float) -> None:
        """Record what WATCH has read. Only the holder of a turn does, so a line's reads do not overlap."""
        for key, (lines, _) in self._held.items():
            if key in versions:
                line = lines[key]
                if versions[key] != line.version:
                    line.changed_after = line.read_at
                line.version, line.read_at = versions[key], began_at

    @property
    def has_turn(self) -> bool:
        return bool(self._held)

    def on_exec(self, updated: Collection[bytes]) -> None:
        """Follow an EXEC that has failed or has had a turn. It has both watched and written these keys."""
        self._release_all()
        self._contended = sorted(updated)[:MAX_TURNS]

    def end(self) -> None:
        """Give up the turns that no EXEC has used."""
        if self._held:
            self._contended = ()
            self._release_all()

    def _expire(self, key: bytes) -> None:
        self._contended = [other for other in self._contended if other != key]
        lines, _ = self._held.pop(key)
        _pass_on(lines, key)

    def _release_all(self) -> None:
        while self._held:
            key, (lines, timer) = self._held.popitem()
            cancel(timer)
            _pass_on(lines, key)


async def _wait(lines: Lines, key: bytes, deadline: float) -> bool:
    """Wait in the key's line, and return whether the turn has come before the deadline."""
    loop, waiters = asyncio.get_running_loop(), lines[key].waiters
    has_turn: asyncio.Future[bool] = loop.create_future()
    waiters[has_turn] = None
    timer = loop.call_at(deadline, resolve, has_turn, False)
    try:
        return await has_turn
    except asyncio.CancelledError:
        if not has_turn.cancelled() and has_turn.result():  # The turn came just before the cancellation.
            _pass_on(lines, key)
        raise
    finally:
        timer.cancel()
        waiters.pop(has_turn, None)


def _pass_on(lines: Lines, key: bytes) -> None:
    waiters = lines[key].waiters
    while waiters:
        has_turn, _ = waiters.popitem(last=False)
        if not has_turn.done():
            has_turn.set_result(True)
            return
    del lines[key]
