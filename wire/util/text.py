"""Formatting of messages for people."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Literal

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MAX_TIME_MS = 253_402_300_799_999  # The largest valid time is the end of the year 9999.
DECIMAL_UNITS = {"kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12, "PB": 10**15, "EB": 10**18}
BYTES_PER_UNIT = {**DECIMAL_UNITS, "MiB": 1 << 20}


def plural(number: int, singular: str, plural_form: str = "") -> str:
    """Return a number with a noun that agrees with it, such as "1 key" or "2,000 keys"."""
    if number == 1:
        return f"{number:,} {singular}"
    noun = plural_form or f"{singular}s"
    return f"{number:,} {noun}"


def format_duration(seconds: float) -> str:
    """Return a rounded duration in the largest unit that fits into it twice, such as "24 hours" or "7 days"."""
    for unit, length in (("day", 86_400), ("hour", 3600), ("minute", 60)):
        if seconds >= 2 * length:
            return plural(round(seconds / length), unit)
    return plural(round(seconds), "second") if seconds >= 1 else f"{seconds:g} seconds"


def format_size(size_bytes: float, unit: Literal["MB", "MiB"] | None = None, *, decimals: int = 1) -> str:
    """Return a size such as "1.5 GB". Without a `unit`, it has the largest decimal unit that fits into it.

    A message names its unit if it compares sizes, or refers to a limit or an option that has this unit.
    """
    fitting_units = [name for name, unit_bytes in DECIMAL_UNITS.items() if size_bytes >= unit_bytes]
    if unit is None and not fitting_units:
        return plural(round(size_bytes), "byte")
    name = unit or fitting_units[-1]
    return f"{size_bytes / BYTES_PER_UNIT[name]:,.{decimals}f} {name}"


def format_mib(size_bytes: float) -> str:
    """Return a size in whole MiB, such as "64 MiB". Most limits are powers of two."""
    return format_size(size_bytes, "MiB", decimals=0)


def format_time(time_ms: int) -> str:
    """Return a Unix time as every option reads it, such as "2026-11-25T12:34:56.789Z".

    The text names its zone and has no space, so it can be pasted into a command on any machine.
    """
    when = EPOCH + timedelta(milliseconds=time_ms)
    return when.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_ranges(numbers: Iterable[int]) -> str:
    """Return numbers in ascending order, with consecutive ones as a range, such as "1-4, 7"."""
    present = set(numbers)
    firsts = sorted(number for number in present if number - 1 not in present)
    lasts = sorted(number for number in present if number + 1 not in present)
    ranges = zip(firsts, lasts, strict=True)
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


def printable(text: str, max_chars: int) -> str:
    """Truncate the text, and escape characters that could control a terminal or start a new line."""
    truncated = text if len(text) <= max_chars else text[:max_chars] + "…"
    if truncated.isprintable():
        return truncated
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in truncated)
