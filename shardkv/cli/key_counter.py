"""Shows how many keys a long command has processed. Unlike `progress.py`, it needs no slow import."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import click

from shardkv.admin.errors import INTERRUPTED, Failed
from shardkv.wire.util.text import plural

PROGRESS_SECONDS = 0.5  # The interval between two updates of a progress counter.


class KeyCounter:
    """Shows how many keys a long command has processed, if stderr is a terminal. Pass it as `on_progress`.

    As a context manager, it turns Ctrl-C into a failure that reports this number.
    """

    def __init__(self, verb: str, advice: str = "", fraction: Callable[[], float] | None = None) -> None:
        """`verb` says what happens to the keys, such as "deleted". `advice` ends the message after Ctrl-C."""
        self._verb, self._advice = verb, advice
        self._keys, self._shown_at = 0, time.monotonic()
        self._is_shown = False
        self.fraction = fraction  # If it is set, it returns the completed fraction of the work, from 0 to 1.

    def __call__(self, keys: int, _: bytes) -> None:
        self._keys, now = keys, time.monotonic()
        if now - self._shown_at >= PROGRESS_SECONDS and sys.stderr.isatty():
            click.echo(f"\r{self._bar()}{keys:,} keys {self._verb} ", nl=False, err=True)
            self._shown_at, self._is_shown = now, True

    def _bar(self) -> str:
        if self.fraction is None:
            return ""
        completed = min(1.0, self.fraction())
        return f"[{'#' * int(20 * completed):.<20}] {completed:.0%}, "

    def __enter__(self) -> KeyCounter:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._is_shown:
            click.echo("\r\x1b[K", nl=False, err=True)
        if kind is KeyboardInterrupt:
            text = f"interrupted: {plural(self._keys, 'key was', 'keys were')} {self._verb}{self._advice}"
            raise Failed(text, INTERRUPTED, "Interrupted") from None
