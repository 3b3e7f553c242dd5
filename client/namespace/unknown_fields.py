"""Keeps a read-modify-write from erasing the stored fields that a `TypedJson` type lacks.

While two releases of an application run side by side, the older one reads records with fields that it does not
know. Such a *partial read* succeeds, but its result must not be written back. A program may rebuild the value
before it writes, so the value alone cannot show that. A partial read is therefore remembered in four ways:

- Neither the value nor an affected part of it can be encoded, wherever it is to be stored.
- The clerk writes no value of that type over the record (`PartialReads.mark`).
- No commit both deletes the record and writes a value of that type, which may be a copy (`check_move`).
- A job's payload has no key to be written back to. So its task or thread adds no job of that type, for as long
  as it holds the job.

Merging the unknown fields into the new value would be a guess, as for a list whose items have changed.
"""

from collections.abc import Hashable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from sys import getrefcount
from typing import Protocol
from weakref import WeakKeyDictionary, ref

from shardkv.client.namespace.comparison import parts_with_fields
from shardkv.client.txn.blocks import current_owner

# A clerk remembers this many keys, which take about 25 MB. After that, any key may have been read partly.
MAX_MARKS = 100_000

# While a namespace decodes a value, this list collects the unknown fields, even through a wrapping codec.
found_fields = ContextVar[list[str] | None]("shardkv_unknown_fields", default=None)
# The records that partial reads have returned, by their `id`, each with an unknown field.
_partial_records: dict[int, tuple[ref[object] | None, str]] = {}


def unknown_field_error(subject: str, field: str) -> ValueError:
    return ValueError(
        f"{subject} has the field {field!r}, which this type lacks, so a write could erase it. Add the field, "
        'use a model with `extra="allow"`, or remove the field in a `before` validator'
    )


def on_partial_read(parts: Iterable[object], field: str) -> None:
    """Record that the JSON of a value has a field that one of these parts of the value lacks."""
    if (found := found_fields.get()) is not None:
        found.append(field)
    for part in parts:
        _remember(part, field)


def _remember(part: object, field: str) -> None:
    key, records = id(part), _partial_records  # At exit, the callback may outlive this module's variables.
    try:
        records[key] = ref(part, lambda _: records.pop(key, None)), field
    except TypeError:  # A dict, a tuple or a class with `__slots__` has no weak references.
        _kept.add(part)
        records[key] = None, field


class _KeptObjects:
    """Keeps the partial records that have no weak references alive, so that no other object gets their ids."""

    def __init__(self) -> None:
        self._objects: dict[int, object] = {}
        self._calls_until_sweep = 0

    def add(self, part: object) -> None:
        self.sweep_if_due()
        self._objects[id(part)] = part

    def sweep_if_due(self) -> None:
        """Forget the objects that the program has dropped. The cost for each call is constant on average."""
        self._calls_until_sweep -= 1
        if self._calls_until_sweep > 0:
            return
        unreferenced = _reference_count({0: object()}, 0)
        for key in list(self._objects):
            with suppress(KeyError):  # Another thread may be sweeping too.
                # This reference keeps the id from being reused until both entries are gone.
                held = {key: self._objects[key]}
                if _reference_count(held, key) == unreferenced + 1:
                    del self._objects[key], _partial_records[key]
        self._calls_until_sweep = len(self._objects)


def _reference_count(objects: dict[int, object], key: int) -> int:
    return getrefcount(objects[key])


_kept = _KeptObjects()


def check_is_complete(value: object) -> None:
    """Raise ValueError if the value is the result of a partial read, or contains such a result."""
    if _partial_records:
        _kept.sweep_if_due()
        for part in parts_with_fields(value):
            if partial := _partial_records.get(id(part)):
                _, field = partial
                raise unknown_field_error("the JSON from which this value was read", field)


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


@dataclass(slots=True)
class _Move:
    """The two halves of a move that one transaction, atomic builder or batch has for one type."""

    has_write: bool = False
    deleted_field: str | None = None  # An unknown field of a record that it deletes.


class HeldJob(Protocol):
    @property
    def held(self) -> bool: ...


class PartialReads:
    """The partial reads of one clerk. Any thread may use it. A `kind` identifies the type that has read."""

    def __init__(self) -> None:
        self._marks: dict[tuple[Hashable, int], Mark] = {}  # Keys may be long, so only their hashes are kept.
        self._overflow: dict[Hashable, str] = {}  # An unknown field of each type that has found no room.
        self._jobs = WeakKeyDictionary[HeldJob, tuple[Hashable, object, str]]()
        self._moves = WeakKeyDictionary[object, dict[Hashable, _Move]]()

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

    def check_move(self, kind: Hashable, writer: object, deleted_field: str | None = None) -> None:
        """Record that `writer` writes a value, or else deletes a record with an unknown field.

        Raises ValueError if it would then do both.
        """
        if not self._marks:
            return
        move = self._moves.setdefault(writer, {}).setdefault(kind, _Move())
        has_write = move.has_write or deleted_field is None
        field = move.deleted_field if deleted_field is None else deleted_field
        if has_write and field is not None:
            raise unknown_field_error("a record that is deleted together with a write of its type", field)
        move.has_write, move.deleted_field = has_write, field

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
