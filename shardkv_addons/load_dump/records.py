"""What every source of `shardkv load` produces: records, errors, and a report of what it left out."""

import base64
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from math import ceil
from typing import NamedTuple

from shardkv.wire.kv.ttl import MAX_TTL_MS, MIN_TTL_MS

# In a spreadsheet, 1.800 and 1,800 are either 1800 or 1.8, depending on the locale.
AMBIGUOUS_NUMBER = re.compile(r"[1-9][0-9]{0,2}[.,][0-9]{3}")
# The names that other stores give to an expiry, such as `expiration_ttl`, `expiresAt`, `pttl` and `lease`.
EXPIRY_NAME = re.compile(r"expir|time.?to.?live|max.?age|valid.?until|(?<![a-z])(p?ttl|lease|exp(?![a-z]))")
MAX_NAMED_FIELDS = 20
ROW_KEY_HINT = "To store each whole row as a JSON object, name the key's column or field with --row-key"


class Record(NamedTuple):
    """One key to import, with its position in the source."""

    line: int  # The line on which it ends, or its position in a JSON array.
    key: bytes
    value: bytes
    ttl: float | None  # In seconds, or None if the key does not expire.
    unit: str = "line"  # What `line` counts, for error messages: "line" or "record".

    def with_prefix(self, prefix: bytes) -> Record:
        """The same record with `prefix` before its key."""
        return Record(self.line, prefix + self.key, self.value, self.ttl, self.unit) if prefix else self


class BadRecord(ValueError):
    """A record cannot be read. The message names the line and the cause."""

    def __init__(self, line: int, reason: str, unit: str = "line") -> None:
        super().__init__(f"{unit} {line}: {reason}")


class Columns(NamedTuple):
    """The CSV columns or JSON fields that hold the key and the value. Names are in lower case."""

    key: str = "key"
    value: str = "value"
    are_chosen: bool = False  # The user named them, so other columns are ignored instead of rejected.
    is_whole_row: bool = False  # The value is the whole row as a JSON object, so `value` names nothing.
    ttl: str | None = None  # The user has named this column as the TTL.

    @classmethod
    def chosen(cls, key: str | None, value: str | None, ttl: str | None = None) -> Columns:
        if key is None and value is None and ttl is None:
            return cls()
        key_name = (key or "key").strip().lower()
        value_name = (value or "value").strip().lower()
        ttl_name = None if ttl is None else ttl.strip().lower()
        return cls(key_name, value_name, are_chosen=True, ttl=ttl_name)

    @classmethod
    def whole_row(cls, key: str) -> Columns:
        return cls(key.strip().lower(), "", are_chosen=True, is_whole_row=True)

    @property
    def have_default_names(self) -> bool:
        return self.key == "key" and self.value == "value"

    @property
    def wanted(self) -> set[str]:
        """The names by which a header is recognized."""
        return {self.key} if self.is_whole_row else {self.key, self.value}

    def ttl_name(self, is_dump: bool) -> str | None:
        """The column whose seconds make a key expire, if there may be one.

        In a table that was not made for `load`, a column `ttl` may mean anything, as it does for DNS records.
        """
        if self.ttl is not None:
            return self.ttl
        is_our_format = is_dump or not self.are_chosen
        return "ttl" if is_our_format and "ttl" not in (self.key, self.value) else None


class Report:
    """What a source contained that did not become a record."""

    def __init__(self) -> None:
        self.left_out: Counter[str] = Counter()  # Keys that were not loaded, by reason. They fail the command.
        self.examples: dict[str, bytes] = {}  # One key for each reason.
        self.gaps: list[str] = []  # Signs that the source itself lacks keys. They fail the command too.
        self.notes: list[str] = []  # Remarks for the user that do not fail the command.
        # The names of ignored fields, and of those among them that look like an expiry.
        self._ignored: set[str] = set()
        self._expiries: set[str] = set()

    def leave_out(self, reason: str, key: bytes) -> None:
        """Count a key that was not loaded. `reason` is worded to follow a number, as in "3 of type list"."""
        self.left_out[reason] += 1
        self.examples.setdefault(reason, key)

    def note(self, text: str) -> None:
        if text not in self.notes:
            self.notes.append(text)

    def note_stored_ttl(self, names: Container[str]) -> None:
        """Warn if a whole row has a `ttl`, which the user may expect to make its key expire."""
        if "ttl" in names:
            self.note("warning: with --row-key, `ttl` is stored like any other field, and no key expires")

    def ignore(self, names: Iterable[str]) -> None:
        """Record that these fields or columns were not loaded."""
        for name in names:
            if name not in self._ignored and name not in self._expiries:
                kept = self._expiries if EXPIRY_NAME.search(name) else self._ignored
                # One name more than is shown is kept, so that the note can end with "and more".
                if len(kept) <= MAX_NAMED_FIELDS:
                    kept.add(name)

    def add(self, other: Report) -> None:
        """Add all that another report has."""
        self.left_out += other.left_out
        self.examples = other.examples | self.examples
        self.gaps += other.gaps
        for text in other.notes:
            self.note(text)
        self.ignore(other._ignored | other._expiries)

    def take_notes(self, source: str) -> list[str]:
        """Return the notes and the ignored fields of a source that has been read, and forget them."""
        notes, self.notes = self.notes, []
        if self._ignored:
            notes.append(f"these fields of {source} were ignored: {_format_names(self._ignored)}")
        if self._expiries:
            notes.append(
                f"warning: these fields of {source} were ignored, so they make no key expire: "
                f"{_format_names(self._expiries)}. If one has the seconds that a key has left, load the file "
                "again with --ttl-column"
            )
        self._ignored.clear()
        self._expiries.clear()
        return notes


class Occurrences:
    """Counts the records that share one warning, and remembers where the first one is."""

    def __init__(self) -> None:
        self._count = 0
        self._first = ""

    def add(self, line: int, unit: str = "line") -> None:
        self._count += 1
        self._first = self._first or f"{unit} {line}"

    def warn(self, report: Report, text: str) -> None:
        """Add the warning to the report, unless nothing was counted."""
        if self._count:
            more = f" and {self._count - 1:,} more" if self._count > 1 else ""
            report.note(f"warning: {self._first}{more}: {text}")


def warn_of_spaces(records: Iterable[Record], report: Report) -> Iterator[Record]:
    """Yield the records, and then report the keys that begin or end with white space."""
    spaced = Occurrences()
    for record in records:
        key = record.key.decode(errors="replace")
        if key != key.strip():
            spaced.add(record.line, record.unit)
        yield record
    spaced.warn(report, "the key has spaces around it, which were kept, so a lookup needs them too")


def _format_names(names: set[str]) -> str:
    shown = ", ".join(repr(name[:40]) for name in sorted(names)[:MAX_NAMED_FIELDS])
    return f"{shown} and more" if len(names) > MAX_NAMED_FIELDS else shown


def expiry_advice(names: Iterable[str]) -> str:
    """A sentence to append to an error about unknown fields, if one of them looks like an expiry."""
    name = min(filter(EXPIRY_NAME.search, names), default=None)
    return f". {name[:40]!r} would be ignored, unless --ttl-column names it" if name else ""


def from_base64(text: object) -> bytes:
    """Decode strict base64. Raises ValueError."""
    try:
        if isinstance(text, str):
            return base64.b64decode(text, validate=True)
    except ValueError:
        pass
    raise ValueError("this is not base64")


def to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def dumped_ttl(ttl: float | None) -> float | None:
    """Round a key's remaining TTL up to 10 ms for a dump. Whole seconds become an int.

    A third decimal would make an `AMBIGUOUS_NUMBER`, which version 0.3 rejects even in JSON.
    """
    if ttl is None:
        return None
    ttl_ms = min(max(round(ttl * 1000), MIN_TTL_MS), MAX_TTL_MS)
    hundredths = ceil(ttl_ms / 10)
    return hundredths / 100 if hundredths % 100 else hundredths // 100


def parse_ttl(text: str, is_json_number: bool = False) -> float | None:
    """The seconds in `text`, or None if it is blank. Raises ValueError."""
    text = text.strip()
    if not text:
        return None
    if not is_json_number and AMBIGUOUS_NUMBER.fullmatch(text):
        whole = text.replace(".", "").replace(",", "")
        raise ValueError(f"the ttl {text} may mean two numbers: write {whole}, or {text}0 for the fraction")
    try:
        ttl = float(text.replace(",", "."))
    except ValueError:
        raise ValueError(f"the ttl {text[:40]!r} is not a number of seconds") from None
    if not MIN_TTL_MS / 1000 <= ttl <= MAX_TTL_MS / 1000:
        raise ValueError(
            f"the ttl must be from 1 ms to 10 years, not {text[:40]}: leave it out if the key does not expire"
        )
    return ttl
