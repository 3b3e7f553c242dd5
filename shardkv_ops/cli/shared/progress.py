"""Shows the progress of a long step on stderr: a bar on a terminal, and otherwise occasional lines.

Commands on one key import this module, so rich is imported only when a bar is first drawn.
"""

import math
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Self

from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import INTERRUPTED, Failed
from shardkv_ops.cli.shared.output import console, escaped, ignoring_write_errors, print_line

if TYPE_CHECKING:
    from rich.progress import Progress as Bar

CHANGED_SECONDS = 2.0  # The minimum time between two lines with different texts.
REPEAT_SECONDS = 10.0  # An unchanged line is repeated at this interval, and so is each line of `following`.
REDRAW_SECONDS = 0.5  # The interval at which `following` updates a bar.


class Progress:
    """A context manager that shows nothing until `show` is called. `output` is the command's -o option."""

    def __init__(self, output: str = "table") -> None:
        self.has_bar = output != "json" and sys.stderr is not None and sys.stderr.isatty()
        self._bar: Bar | None = None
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

    def show(self, text: str, done: float = 0, total: float | None = None) -> None:
        if self.has_bar:
            self._draw(escaped(text), done, total)
            return
        now = time.monotonic()
        without_timers = re.sub(r"\d+ s\b", "", text)  # A countdown alone does not make the line a new one.
        interval = REPEAT_SECONDS if without_timers == self._text else CHANGED_SECONDS
        if done == total or now - self._shown_at >= interval:
            self._text, self._shown_at = without_timers, now
            print_line(text, err=True)

    def _draw(self, text: str, done: float, total: float | None) -> None:
        if self._bar is None:
            self._bar = _new_bar()
            self._bar.add_task(text, total=total)
            self._bar.start()
        is_new, self._text = text != self._text, text
        self._bar.update(self._bar.task_ids[0], description=text, completed=done, total=total, refresh=is_new)


def _new_bar() -> Bar:
    from rich.console import Console
    from rich.progress import BarColumn, TextColumn, TimeElapsedColumn
    from rich.progress import Progress as Bar
    from rich.table import Column

    # If stdout is the terminal too, its lines must appear above the bar. Otherwise a pager may be using the
    # terminal, so the bar is redrawn only when it changes.
    is_shared = sys.stdout.isatty()
    return Bar(
        BarColumn(12),
        TimeElapsedColumn(),
        TextColumn("{task.description}", markup=False, table_column=Column(overflow="fold")),
        console=console() if is_shared else Console(stderr=True),
        transient=True,
        auto_refresh=is_shared,
        redirect_stdout=is_shared,
    )


@contextmanager
def following(
    describe: Callable[[], str], fraction: Callable[[], float | None] = lambda: None
) -> Iterator[None]:
    """Show the progress of the work in this block, unless it ends soon. `fraction` is the completed part.

    A thread calls the two functions, so the lines go on while the work is stalled or does not yield.
    """
    has_ended = threading.Event()

    def follow() -> None:
        with ignoring_write_errors(sys.stderr), Progress() as progress:
            while not has_ended.wait(REDRAW_SECONDS if progress.has_bar else REPEAT_SECONDS):
                done = fraction()
                progress.show(describe(), done or 0, None if done is None else 1)

    thread = threading.Thread(target=follow, name="shardkv-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


@contextmanager
def counting_keys(
    verb: str, advice: str = "", fraction: Callable[[], float] | None = None, is_shown: bool = True
) -> Iterator[Callable[[int, bytes], None]]:
    """Yield an `on_progress` that shows the number of keys. Ctrl-C becomes a failure that reports it.

    `verb` says what happens to the keys, such as "deleted". `advice` ends the message after Ctrl-C.
    """
    keys, done = 0, None

    def count(so_far: int, _: bytes) -> None:
        nonlocal keys, done
        keys, done = so_far, fraction() if fraction else None

    try:
        with following(lambda: f"{plural(keys, 'key')} {verb}", lambda: done) if is_shown else nullcontext():
            yield count
    except KeyboardInterrupt:
        text = f"interrupted: {plural(keys, 'key was', 'keys were')} {verb}{advice}"
        raise Failed(text, INTERRUPTED, "Interrupted") from None
