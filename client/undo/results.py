"""What `undo` reports: an outcome for each key, and their summary."""

from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Generic

from shardkv.client.generics import KeyT

MAX_LISTED_KEYS = 1000  # A result lists this many keys of each outcome, which bounds its memory.


class UndoOutcome(StrEnum):
    """What `undo` does with a key that has changed in the period. Each member is also a lower-case str.

    - `RESTORED`: the key gets its earlier value, and what is left of its earlier TTL.
    - `DELETED`: the key is deleted, because it did not exist before, or its earlier value would have expired.
    - `UNCHANGED`: the key is in its earlier state already.
    - `EXPIRED`: the key stays absent, because its earlier value would have expired by now.
    - `LOCK`: the key is skipped, because it is or was a lock, a slot of a semaphore or a registration.
    - `WRITTEN_LATER`: the key is skipped, because it was written or got another TTL after the period.
    - `MADE_PERMANENT`: the key is skipped, because it has lost its TTL. Below feature level 14, the log does
      not say whether a later `expire` has removed that.
    - `UNKNOWN_VALUE`: the key is skipped, because the log lacks its earlier value.
    - `UNKNOWN_TTL`: the key is skipped, because the log does not say whether it was a lock or had a TTL.
    """

    RESTORED = "restored"
    DELETED = "deleted"
    UNCHANGED = "unchanged"
    EXPIRED = "expired"
    LOCK = "lock"
    WRITTEN_LATER = "written_later"
    UNKNOWN_VALUE = "unknown_value"
    UNKNOWN_TTL = "unknown_ttl"
    MADE_PERMANENT = "made_permanent"


@dataclass(frozen=True, slots=True)
class UndoResult(Generic[KeyT]):
    """What `undo` has done, or would do in a dry run."""

    until: datetime
    """The end of the period, in UTC. Pass it to a repetition, which then spares later writes."""
    gap: str | None = None
    """With `partial`, this says why the log does not cover the period. It is None if the log does."""
    counts: dict[str, int] = field(default_factory=lambda: {each.value: 0 for each in UndoOutcome})
    """The number of keys for each `UndoOutcome`, as in `counts["restored"]`."""
    keys: dict[str, list[KeyT]] = field(default_factory=lambda: {each.value: [] for each in UndoOutcome})
    """The first 1,000 keys for each `UndoOutcome`. The callback `on_key` gets all keys."""
    warnings: list[str] = field(default_factory=list)
    """These say why a transaction may be reverted only in part, or was still committing at the period's end."""


def count_key(result: UndoResult[bytes], key: bytes, outcome: UndoOutcome) -> None:
    result.counts[outcome] += 1
    if len(result.keys[outcome]) < MAX_LISTED_KEYS:
        result.keys[outcome].append(key)
