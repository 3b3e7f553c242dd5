"""Formatting of messages for people."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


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
