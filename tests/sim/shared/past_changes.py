"""Judges one listing of the change log by the recorded changes of its keys."""

from tests.sim.shared.checker import WrongReply
from tests.sim.shared.door import Run
from tests.sim.shared.draws import keys_in
from tests.sim.shared.model import UNSEEN


class HistoryListing:
    """A log with gaps may lack any change, but those that it has are true, and in order."""

    def __init__(self, run: Run, start: bytes, end: bytes) -> None:
        self.start, self.end = start, end
        self._run, self._history = run, run.history
        self._last = dict.fromkeys(keys_in(start, end), 0)  # The position of each key's last listed change.
        self._due = {key: run.history.position_at(key) for key in self._last}
        self._missing: list[tuple[bytes, int]] = []

    def on_change(self, key: bytes, value: bytes | None, version: int, previous: object) -> None:
        position = self._history.position_of(key, version) or 0
        if key not in self._last or position <= self._last[key]:
            raise WrongReply(f"the history has version {version} of {key!r}, which is unknown or out of order")
        before, change = self._history.changes[key][position - 1 : position + 1]
        is_previous_right = previous == before.value or (previous is UNSEEN and not self._run.has_all_logs)
        if value != change.value or not is_previous_right:
            raise WrongReply(f"the history has {value!r} after {previous!r}, not {change} after {before}")
        self._skip_to(key, position)
        self._history.counts["changes in the history"] += 1

    def on_end(self) -> None:
        """watches.md: it includes "every write that was acknowledged before the command began"."""
        for key, position in self._due.items():
            self._skip_to(key, position + 1)
        if self._missing and self._run.has_all_logs:
            lacking = [(key, self._history.changes[key][position]) for key, position in self._missing]
            raise WrongReply(f"the history lacks {lacking!s:.1000}")

    def _skip_to(self, key: bytes, position: int) -> None:
        self._missing += [(key, skipped) for skipped in range(self._last[key] + 1, position)]
        self._last[key] = position
