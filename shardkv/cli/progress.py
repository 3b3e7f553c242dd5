"""Shows the progress of a long step: a bar on a terminal, otherwise occasional lines on stderr."""

from __future__ import annotations

import math
import re
import time
from typing import Self

from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Column

from shardkv.cli.output import console, escaped, print_line
from shardkv.observe.collecting.overview import Overview
from shardkv.observe.diagnosing.availability import count_available
from shardkv.observe.diagnosing.diagnosis import unserved_reasons
from shardkv.observe.diagnosing.migrations import MoveProgress, describe_migrations
from shardkv.shardctrler.shard_map import Shard

CHANGED_SECONDS = 2.0  # The minimum time between two lines with different texts.
REPEAT_SECONDS = 10.0  # An unchanged line is repeated at this interval.
# A progress line names no more than this many reasons for waiting.
MAX_REASONS = 3


class ProgressLine:
    """A context manager that shows nothing until `show` is called. `output` is the command's -o option."""

    def __init__(self, output: str) -> None:
        self._on_terminal = output != "json" and console().is_terminal
        self._bar: Progress | None = None
        self._text, self._shown_at = "", -math.inf

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove the bar from the terminal."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None

    def show(self, text: str, done: int = 0, total: int | None = None) -> None:
        if self._on_terminal:
            if self._bar is None:
                wrapped = TextColumn("{task.description}", markup=False, table_column=Column(overflow="fold"))
                self._bar = Progress(
                    BarColumn(12), TimeElapsedColumn(), wrapped, console=console(), transient=True
                )
                self._bar.add_task(escaped(text), completed=done, total=total)
                self._bar.start()
            self._bar.update(self._bar.task_ids[0], description=escaped(text), completed=done, total=total)
            return
        now = time.monotonic()
        without_timers = re.sub(r"\d+ s\b", "", text)  # A countdown alone does not make the line a new one.
        interval = REPEAT_SECONDS if without_timers == self._text else CHANGED_SECONDS
        if done == total or now - self._shown_at >= interval:
            self._text, self._shown_at = without_timers, now
            print_line(text, err=True)


def show_waiting(
    progress: ProgressLine, overview: Overview, is_starting: bool = False, moves: MoveProgress | None = None
) -> None:
    """Show how many shards clients can use, and what is awaited. Shows nothing once all have arrived.

    `is_starting` means that the command has just started the processes, so their silence needs no advice.
    `moves` has followed the migrations up to this overview.
    """
    unserved = overview.unserved()
    if not unserved or not overview.config.groups:
        return
    migrations = describe_migrations(overview, moves.copies if moves else None)
    reasons = ([] if is_starting else unserved_reasons(overview)) + migrations
    # Clients can use a shard that has yet to arrive, but only arrivals advance the bar.
    arrived, total = overview.served_counts()
    available = count_available(overview)
    delays = (_describe_delay(overview, shard, available == total) for shard in unserved)
    reasons = reasons or list(dict.fromkeys(delays))
    summary = moves.describe() if moves else ""
    served = f"{available} of {total} shards serve" + (f" ({summary})" if summary else "")
    progress.show(f"waiting: {served}: {'; '.join(reasons[:MAX_REASONS])}", arrived, total)


def _describe_delay(overview: Overview, shard: Shard, is_available: bool) -> str:
    leader = overview.leader(shard.gid)
    if leader is not None and leader.config_num < overview.config.num:
        return f"group {shard.gid} has yet to learn configuration {overview.config.num}"
    if is_available:
        return f"shard {shard.id} is about to move to group {shard.gid}"
    return f"group {shard.gid} does not serve shard {shard.id} yet"
