"""Finds the keys that keep an undo from reverting whole transactions. This module is pure.

A key that has changed after the period is always in the way. Two other kinds of key are in the way only if
their unit (`plan.py`) needs a write, which would revert a part of a transaction:

- A key that a later write has returned to its earlier state. If 50 went from a to b, and later from b to c,
  then b looks as before, and reverting only a would create money. If a whole unit is as before, an earlier undo
  has reverted it, so an interrupted undo can be repeated.
- A key of a transaction that may also have written keys outside the range.
"""

from collections import defaultdict
from enum import Enum

from shardkv.client.core.requests import quoted
from shardkv.client.undo.checks import KeyNames
from shardkv.client.undo.records import KeyRecord
from shardkv.client.undo.results import UndoOutcome
from shardkv.client.undo.rules import Decision


class Cause(Enum):
    """Why keys are in the way, and what the user can do about it."""

    WRITTEN_LATER = "changed after the period", "To revert later changes too, give a later --until"
    WRITTEN_BACK = "returned to the earlier state after the period, unlike other keys", ""
    OUTSIDE = (
        "changed in a transaction that also used keys outside the range",
        "Give a prefix that covers those",
    )
    MADE_PERMANENT = "lost a TTL, and the log does not say when", ""

    def __init__(self, text: str, advice: str) -> None:
        self.text, self.advice = text, advice


_CAUSE_OF = {UndoOutcome.WRITTEN_LATER: Cause.WRITTEN_LATER, UndoOutcome.MADE_PERMANENT: Cause.MADE_PERMANENT}


class Conflicts:
    """Collects the keys in the way. Add the records in the order of the plan's pages."""

    def __init__(self) -> None:
        self._found = defaultdict[Cause, KeyNames](KeyNames)
        self._unit = -1
        self._unit_needs_write = False
        self._held_back = defaultdict[Cause, KeyNames](KeyNames)  # They count once their unit needs a write.

    def __bool__(self) -> bool:
        return bool(self._found)

    def add(self, record: KeyRecord, decision: Decision) -> None:
        if record.unit != self._unit:
            self._unit, self._unit_needs_write = record.unit, False
            self._held_back.clear()
        if decision.outcome in _CAUSE_OF:
            self._found[_CAUSE_OF[decision.outcome]].add(quoted(record.key))
        elif decision.is_written_back:
            self._held_back[Cause.WRITTEN_BACK].add(quoted(record.key))
        if record.is_outside:
            partner = f" with {quoted(record.outside_key)}" if record.outside_key else ""
            self._held_back[Cause.OUTSIDE].add(quoted(record.key) + partner)
        self._unit_needs_write |= decision.write is not None
        while self._unit_needs_write and self._held_back:
            cause, names = self._held_back.popitem()
            self._found[cause].extend(names)

    def describe(self) -> str:
        return ", and ".join(f"{self._found[cause]} {cause.text}" for cause in Cause if cause in self._found)

    def advice(self) -> str:
        sentences = [cause.advice for cause in Cause if cause in self._found and cause.advice]
        sentences.append(
            "To revert all other keys, even if that divides a transaction, give --partial (in Python, "
            "`partial=True`). Its preview lists every key"
        )
        return ". ".join(sentences)
