"""Prints the log of `backup archive`. It runs for months, so each line begins with its time."""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager

from shardkv.wire.util.text import format_time
from shardkv_ops.cli.shared.output import print_line


def log_line(line: str, err: bool = True) -> None:
    print_line(f"{format_time(int(time.time() * 1000))} {line}", err=err)


def log_note(line: str) -> None:
    """Print a line on stderr about a wait, a retry or a scheduled step."""
    log_line(f"backup: {line}")


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        try:
            for line in self.format(record).splitlines():
                log_line(line)
        except OSError:
            self.handleError(record)


@contextmanager
def logging_with_times() -> Iterator[None]:
    """Print the warnings and errors of shardkv's loggers, which Python would print without a time."""
    logger, handler = logging.getLogger("shardkv"), _Handler(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
