"""Judges the events of one watch by the recorded changes of its keys."""

from math import inf

from shardkv import Change, Reset, Synced
from tests.sim.loop import world_time
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.draws import FAMILIES, end_of, keys_in
from tests.sim.shared.history import History
from tests.sim.shared.model import UNSEEN, Between


class WatchedCopy:
    """A program's copy of a range. watches.md: "Each change arrives once", in order for each key."""

    def __init__(self, history: History, name: str, start: bytes, end: bytes) -> None:
        self.start, self.end, self.token = start, end, None
        self.is_of_family = start in FAMILIES and end == end_of(start)  # Then a prefix can name the range.
        self.is_synced = False  # Whether the last listing is known to be complete.
        self._history, self._name = history, name
        self._values: dict[bytes, bytes | None] = dict.fromkeys(keys_in(start, end))
        # The position of each key's last delivered change. A listing may not show an earlier one.
        self._last = {key: history.position_at(key) for key in self._values}
        self._next = dict.fromkeys(self._values, Between(inf, inf))  # The positions that may be delivered next.

    def on_event(self, event: Change | Reset | Synced, prefix: bytes) -> None:
        """Take the event of a clerk, or of a namespace with this prefix."""
        if isinstance(event, Change):
            previous = event.previous if event.is_previous_known else UNSEEN
            self.on_change(prefix + event.key, event.value, event.version, previous)
        elif isinstance(event, Reset):
            self.on_reset(prefix + event.start, prefix + event.end)
        else:
            self.on_synced()
        self.token = event.token

    def on_reset(self, start: bytes, end: bytes) -> None:
        """watches.md: a watch that lacks older changes "delivers a `Reset` and lists the keys again"."""
        self._require(self.start <= start and end <= self.end, f"resets the range from {start!r} to {end!r}")
        self.is_synced = False
        self._history.counts["resets of watches"] += 1
        for key in keys_in(start, end):
            self._values[key], self._next[key] = None, Between(self._last[key], inf)

    def on_synced(self) -> None:
        """The keys that the listing lacks were absent, and their later changes must all be delivered."""
        self.is_synced = True
        for key in [key for key, positions in self._next.items() if positions.high == inf]:
            changes = self._history.changes[key]
            absent_at = [n for n in range(self._last[key], len(changes)) if changes[n].value is None]
            self._require(bool(absent_at), f"has not listed {key!r}")
            self._next[key] = Between(absent_at[0] + 1, absent_at[-1] + 1)

    def on_change(self, key: bytes, value: bytes | None, version: int, previous: object = UNSEEN) -> None:
        changes, position = self._history.changes[key], self._history.position_of(key, version)
        event = f"delivers {value!r:.24} at version {version} of {key!r}"
        self._require(key in self._values, f"{event}, which is outside its range")
        has_existed = position is not None and changes[position].value == value
        self._require(has_existed, f"{event}, which has never existed")
        low, high = self._next[key]
        self._require(low <= position <= high, f"{event}, which is change {position}, when change {low} is due")
        replaced = changes[position - 1].value
        self._require(previous in (UNSEEN, replaced), f"{event} after {previous!r:.24}, not {replaced!r:.24}")
        self._values[key], self._last[key] = value, position
        self._next[key] = Between(position + 1, position + 1)
        self._history.counts["watched changes"] += 1
        self._history.counts["watched changes with previous values"] += previous is not UNSEEN

    def lag(self) -> str:
        """What the copy lacks, or an empty string."""
        for key, value in self._values.items():
            changes = self._history.changes[key]
            if value != changes[-1].value or self._next[key].high < len(changes):
                return f"{self._name} has {value!r:.24} at {key!r}, and lacks {changes[-1]!s:.100}"
        return ""

    def _require(self, holds: bool, text: str) -> None:
        if not holds:
            raise WrongReply(f"at {world_time():.4f}, {self._name} {text}")
