"""What a run records: the calls as their callers have seen them, and the changes of each key."""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from math import inf, nextafter
from typing import NamedTuple
from unittest import mock

from shardkv.state.values import ValueBatch
from tests.sim.loop import world_time
from tests.sim.shared.model import READS, Operation


class Outcome(Enum):
    DONE = "done"
    UNKNOWN = "unknown"  # The call may take effect at any time after its start, or never.
    NO_EFFECT = "no effect"
    DENIED = "denied"


DONE, UNKNOWN, NO_EFFECT, DENIED = Outcome


@dataclass(eq=False)
class Call:
    caller: str
    name: str
    operations: list[Operation]
    began: float
    ended: float = inf
    outcome: Outcome = UNKNOWN
    is_atomic: bool = True  # Otherwise each key has an instant of its own within the call.
    after: Sequence[Call] = ()  # These calls cannot take effect later than this one, even if they overlap it.
    total: range | None = None  # The number of true results among the operations that are `COUNTED`.
    start: bytes | None = None  # Where its range begins, which may be below its first key.
    has_only_read: bool = False  # A clerk or a proxy has found its write impossible, and has not sent it.

    @property
    def is_write(self) -> bool:
        return any(operation.kind not in READS for operation in self.operations)


class Change(NamedTuple):
    """One version of a key, and the time at which a replica first applied it."""

    version: int
    value: bytes | None
    time: float


class History:
    def __init__(self) -> None:
        self.calls: list[Call] = []
        # Each key's changes, in order. The first stands for the absent key with which a run begins.
        self.changes = defaultdict[bytes, list[Change]](lambda: [Change(0, None, -inf)])
        self.counts = Counter[str]()
        self._known: dict[tuple[bytes, int], int] = {}  # The position in `changes`, by key and version.
        self._last_time = 0.0

    def now(self) -> float:
        """The world's time, but never the same twice, so that it orders the events of one instant too."""
        self._last_time = max(world_time(), nextafter(self._last_time, inf))
        return self._last_time

    def position_of(self, key: bytes, version: int) -> int | None:
        return self._known.get((key, version))

    def position_at(self, key: bytes, time: float = inf) -> int:
        """The position of the key's last change up to this time."""
        return bisect_right(self.changes[key], time, key=lambda change: change.time) - 1

    def add_change(self, key: bytes, version: int, value: bytes | None, time: float) -> None:
        """Every replica reports each change, and does so again when it replays its log."""
        changes = self.changes[key]
        if (position := self.position_of(key, version)) is not None:
            assert changes[position].value == value, f"version {version} of {key!r} has two values"
            return
        assert version > changes[-1].version, f"the version of {key!r} falls from {changes[-1]} to {version}"
        self._known[key, version] = len(changes)
        changes.append(Change(version, value, time))

    @contextmanager
    def recording_changes(self) -> Iterator[None]:
        """Record what the replicas write. The checker does not trust it, but needs it to prune its search."""
        write, delete_run = ValueBatch.write, ValueBatch.delete_run

        def record(batch: ValueBatch, keys: Sequence[bytes], values: Sequence[bytes | None]) -> None:
            first_version = batch.last_token - len(keys) + 1
            for offset, (key, value) in enumerate(zip(keys, values, strict=True)):
                self.add_change(key, first_version + offset, value, world_time())

        def recorded_write(batch: ValueBatch, keys: Sequence[bytes], values: Sequence[bytes | None]) -> None:
            write(batch, keys, values)
            record(batch, keys, values)

        def recorded_delete_run(batch: ValueBatch, *arguments: object, **options: object) -> list[bytes]:
            keys = delete_run(batch, *arguments, **options)
            record(batch, keys, [None] * len(keys))
            return keys

        with mock.patch.multiple(ValueBatch, write=recorded_write, delete_run=recorded_delete_run):
            yield
