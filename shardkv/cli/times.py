"""Reads options such as `--since`, which name a point in time, and says how they were read."""

from __future__ import annotations

import time
from dataclasses import dataclass
from datetime import UTC, datetime

import click

from shardkv.cli.common import parse_seconds
from shardkv.cli.output import warn
from shardkv.client.history import MAX_SKEW_SECONDS, describe_future, to_wall_ms

TIME_HELP = "A duration before now, such as 15m, or a time such as 2026-11-25T12:34:56Z (UTC by default)."


@dataclass(frozen=True, slots=True)
class TimeOption:
    """The value of an option that names a point in time."""

    typed: str  # The option and its text, for messages.
    seconds: float  # The Unix time.

    def reject_future(self) -> None:
        """Raise a usage error for a time in the future. Only warn if a difference of clocks can explain it."""
        now = time.time()
        if self.seconds <= now:
            return
        reason = describe_future(self.typed, self.seconds, now)
        if self.seconds > now + MAX_SKEW_SECONDS:
            raise click.UsageError(f"{reason}. Give an earlier time with its zone, or a duration such as 15m")
        warn(f"shardkv: {reason}")


def parse_time(context: click.Context, parameter: click.Parameter, text: str | None) -> TimeOption | None:
    """An option's callback. It reads a duration before now, or an ISO 8601 time that is UTC by default."""
    if text is None:
        return None
    typed = f"{parameter.opts[0]} {text!r}"
    try:
        if text.endswith(("s", "m", "h", "d")):
            ago = parse_seconds(text)
            if ago >= 0:
                return TimeOption(typed, to_wall_ms(time.time() - ago) / 1000)
        when = datetime.fromisoformat(text)
        with_zone = when if when.tzinfo else when.replace(tzinfo=UTC)
        seconds = to_wall_ms(with_zone) / 1000
    except (ValueError, OverflowError):
        raise click.BadParameter(
            f"{text!r} is neither a duration like 15m, nor a time like 2026-11-25T12:34:56Z"
        ) from None
    # West of Greenwich, a local time is read as hours too early, and nothing else would show that.
    if when.tzinfo is None and seconds and time.localtime(seconds).tm_gmtoff:
        local = when.astimezone().isoformat()
        warn(f"shardkv: {typed} has no time zone, so it was read as UTC. For local time, give {local}")
    return TimeOption(typed, seconds)
