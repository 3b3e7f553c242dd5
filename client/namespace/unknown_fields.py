"""Keeps a read-modify-write from erasing the stored fields that a `TypedJson` type lacks.

While two releases of an application run side by side, the older one reads records with fields that it does not
know. Such a *partial read* succeeds, but its result must not be written back. A program may rebuild the value
before it writes, so the value alone cannot show that. A partial read is therefore remembered in three ways:

- The value itself cannot be encoded, wherever it is to be stored.
- The clerk writes no value of that type over the record (`PartialReads.mark`).
- A job's payload has no key to be written back to. So its task or thread adds no job of that type, for as long
  as it holds the job.

Merging the unknown fields into the new value would be a guess, as for a list whose items have changed.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol
from weakref import WeakKeyDictionary, ref

from shardkv.client.namespace.comparison import CONTAINERS, is_record
from shardkv.client.txn.blocks import current_owner

# A clerk remembers this many keys, which take about 25 MB. After that, any key may have been read partly.
MAX_MARKS = 100_000

# While a namespace decodes a value, this list collects the unknown fields, even through a wrapping codec.
found_fields = ContextVar[list[str] | None]("shardkv_unknown_fields", default=None)
# The records that partial reads have returned, by their `id`, each with an unknown field.
_partial_records: dict[int, tuple[ref[object], str]] = {}


def unknown_field_error(subject: str, field: str) -> ValueError:
    return ValueError(
        f"{subject} has the field {field!r}, which this type lacks, so a write could erase it. Add the field, "
        'keep unknown fields with `extra="allow"`, or remove the field in a `before` validator'
    )


def on_partial_read(value: object, field: str) -> None:
    """Record that the JSON of `value` has a field that the value lacks."""
    if (found := found_fields.get()) is not None:
        found.append(field)
    for record in _outermost_records(value):
        with suppress(TypeError):  # A class with `__slots__` may have no weak references.
            _remember(record, field)


def _remember(record: object, field: str) -> None:
    key, records = id(record), _partial_records  # At exit, the callback may outlive this module's variables.
    records[key] = ref(record, lambda _: records.pop(key, None)), field


def check_is_complete(value: object) -> None:
    """Raise ValueError if the value is the result of a partial read, or a container with such a result."""
    if _partial_records:
        for record in _outermost_records(value):
            if partial := _partial_records.get(id(record)):
                _, field = partial
                raise unknown_field_error("the JSON from which this value was read", field)


def _outermost_records(value: object) -> Iterator[object]:
    """Yield the models and dataclasses in a value, apart from those inside another one."""
    pending, seen = [value], set[int]()
    while pending:
        part = pending.pop()
        if is_record(part):
            yield part
        elif isinstance(part, CONTAINERS) and id(part) not in seen:
            seen.add(id(part))
            pending += part.values() if isinstance(part, Mapping) else part


@dataclass(eq=False, slots=True)
class Mark:
    """The note that a key was read partly. Each such read makes a new one."""

    field: str | None  # None once a later read has found no unknown field.


def after_clearing[T](marks: list[Mark], result: T) -> T:
    """Clear the marks that some keys had when a linearizable read of them began, and return its decoded result.

    That read is newer than those which have made these marks. If it was partial too, it has made new ones.
    """
    for mark in marks:
        mark.field = None
    return result


class HeldJob(Protocol):
    @property
    def held(self) -> bool: ...


class PartialReads:
    """The partial reads of one clerk. Any thread may use it. A `kind` identifies the type that has read."""

    def __init__(self) -> None:
        self._marks: dict[tuple[Hashable, int], Mark] = {}  # Keys may be long, so only their hashes are kept.
        self._overflow: dict[Hashable, str] = {}  # An unknown field of each type that has found no room.
        self._jobs = WeakKeyDictionary[HeldJob, tuple[Hashable, object, str]]()

    def __reduce__(self) -> tuple[type[PartialReads], tuple[()]]:
        """A pickled job leaves its clerk behind."""
        return PartialReads, ()

    def mark(self, kind: Hashable, key: bytes, field: str) -> None:
        if len(self._marks) < MAX_MARKS or (kind, hash(key)) in self._marks:
            self._marks[kind, hash(key)] = Mark(field)
        else:
            self._overflow[kind] = field

    def marks_of(self, kind: Hashable, keys: Iterable[bytes]) -> list[Mark]:
        """Return the present marks of the keys. See `after_clearing`."""
        if not self._marks:
            return []
        return [mark for key in keys if (mark := self._marks.get((kind, hash(key))))]

    def field_of(self, kind: Hashable, key: bytes) -> str | None:
        """Return an unknown field that the key may have."""
        if not self._marks:
            return None
        mark = self._marks.get((kind, hash(key)))
        return self._overflow.get(kind) if mark is None else mark.field

    def mark_job(self, kind: Hashable, job: HeldJob, field: str) -> None:
        self._jobs[job] = kind, current_owner(), field

    def field_of_held_job(self, kind: Hashable) -> str | None:
        """Return an unknown field of a job that the calling task or thread has read, and still holds."""
        for reference in self._jobs.keyrefs():
            if (job := reference()) is not None and job.held:
                its_kind, owner, field = self._jobs[job]
                if its_kind == kind and owner is current_owner():
                    return field
        return None


_by_clerk = WeakKeyDictionary[object, PartialReads]()


def partial_reads_of(clerk: object) -> PartialReads:
    """All namespaces and queues of a clerk share one, because a program may create them for each call."""
    return _by_clerk.get(clerk) or _by_clerk.setdefault(clerk, PartialReads())
