"""Checks that each row of a table has a key of its own, so that no row overwrites another."""

from collections.abc import Iterator

from shardkv_addons.load_dump.records import BadRecord, Record

MAX_REPORTED_ROWS = 10


class RowKeys:
    """The keys of all files of one load. It keeps them in memory."""

    def __init__(self) -> None:
        self._places: dict[bytes, tuple[str, str, int]] = {}  # The source, the unit and the line of each key.

    def checked(self, records: Iterator[Record], source: str) -> Iterator[Record]:
        """Yield the records with good keys. At the end, raise one BadRecord for all other records."""
        reported: list[tuple[Record, str]] = []
        count = 0
        for record in records:
            reason = self._add(record, source)
            if reason is None:
                yield record
                continue
            count += 1
            if count <= MAX_REPORTED_ROWS:
                reported.append((record, reason))
        if not reported:
            return
        (first, first_reason), *others = reported
        reasons = [first_reason, *(f"{record.unit} {record.line}: {reason}" for record, reason in others)]
        if count > MAX_REPORTED_ROWS:
            reasons.append(f"and {count - MAX_REPORTED_ROWS:,} more")
        advice = "Give each row a key of its own, or choose another --row-key"
        raise BadRecord(first.line, f"{'; '.join(reasons)}. {advice}", first.unit)

    def _add(self, record: Record, source: str) -> str | None:
        """Remember the record's key, or return what is wrong with it."""
        if not record.key.strip():
            return "the key is empty"
        if record.key not in self._places:
            self._places[record.key] = source, record.unit, record.line
            return None
        first_source, unit, line = self._places[record.key]
        place = f"{unit} {line}" if first_source == source else f"{unit} {line} of {first_source}"
        shown = record.key.decode(errors="replace")[:40]
        return f"the key {shown!r} is also in {place}"
