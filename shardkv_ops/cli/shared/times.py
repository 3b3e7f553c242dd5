"""Reads options such as `--since`, which name a point in time, and says how they were read."""

import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import click

from shardkv.client import ShardClerk
from shardkv.client._sync.undo import read_clock_lag
from shardkv.client.change_history.pager import MAX_SKEW_SECONDS, describe_future, shifted, to_wall_ms
from shardkv.client.core.requests import watch_range
from shardkv.wire.util.text import EPOCH
from shardkv_ops.cli.shared.common import parse_seconds
from shardkv_ops.cli.shared.output import warn

TIME_HELP = "A duration before now, such as 15m, or a time such as 2026-11-25T12:34:56Z (UTC by default)."


@dataclass(frozen=True, slots=True)
class TimeOption:
    """The value of an option that names a point in time."""

    typed: str  # The option and its text, for messages.
    seconds: float  # The Unix time.
    is_relative: bool = False  # If so, `seconds` is only by this machine's clock.

    def by_cluster(self, lag_seconds: float) -> float:
        """The Unix time by the cluster's clock, given the result of `clock_lag`."""
        return shifted(self.seconds, lag_seconds).timestamp() if self.is_relative else self.seconds

    def reject_future(self, lag_seconds: float) -> None:
        """Raise a usage error for a time in the future. Only warn if a difference of clocks can explain it."""
        if self.is_relative:
            return
        now = time.time() + lag_seconds
        if self.seconds <= now:
            return
        reason = describe_future(self.typed, self.seconds, now, "the cluster's clock")
        if self.seconds > now + MAX_SKEW_SECONDS:
            raise click.UsageError(f"{reason}. Give an earlier time with its zone, or a duration such as 15m")
        warn(f"shardkv: {reason}")


def clock_lag(clerk: ShardClerk, prefix: bytes) -> float:
    """The seconds by which this machine's clock is behind the one that dates the changes of these keys."""
    return read_clock_lag(clerk, watch_range(prefix, None, None), clerk.timeout)


def parse_time(context: click.Context, parameter: click.Parameter, text: str | None) -> TimeOption | None:
    """An option's callback. It reads a duration before now, or an ISO 8601 time that is UTC by default."""
    if text is None:
        return None
    typed = f"{parameter.opts[0]} {text!r}"
    try:
        if text.endswith(("s", "m", "h", "d")):
            ago = parse_seconds(text)
            if ago >= 0:
                return TimeOption(typed, to_wall_ms(time.time() - ago) / 1000, is_relative=True)
        return TimeOption(typed, to_wall_ms(parse_iso_time(parameter, text) / 1000) / 1000)
    except ValueError, OverflowError:
        raise click.BadParameter(
            f"{text!r} is neither a duration like 15m, nor a time like 2026-11-25T12:34:56Z"
        ) from None


def parse_iso_time(parameter: click.Parameter, text: str) -> int:
    """Read an option's ISO 8601 time as a Unix time in ms. This is the inverse of `format_time`.

    A time without a zone is UTC, and gets a warning if local time differs. Raises ValueError, OverflowError.
    """
    when = datetime.fromisoformat(text)
    with_zone = when if when.tzinfo else when.replace(tzinfo=UTC)
    time_ms = (with_zone - EPOCH) // timedelta(milliseconds=1)
    # West of Greenwich, a local time is read as hours too early, and nothing else would show that.
    if when.tzinfo is None and time_ms > 0 and time.localtime(time_ms // 1000).tm_gmtoff:
        with suppress(ValueError, OverflowError):  # The last day of the year 9999 may have no local time.
            local = when.astimezone().isoformat(timespec="milliseconds" if when.microsecond else "seconds")
            warn(
                f"shardkv: {parameter.opts[0]} {text!r} has no time zone, so it was read as UTC. For local "
                f"time, give {local}"
            )
    return time_ms
