"""Configures logging, as text or as JSON lines, with a bounded queue and a rate limit.

A separate thread writes the log, because its disk may hang and the event loop must not block. A line may
contain text from an unauthenticated client. So unprintable characters are escaped, long lines are truncated,
and a token bucket limits the lines from each call site. The next line from that site reports how many were
dropped.

Other commands that run for a long time print through the same kind of queue and thread, because the reader of
their output may hang or exit. A full queue drops lines, and a note in their place says how many.
"""

import atexit
import io
import json
import logging
import os
import queue
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from logging.handlers import QueueHandler, QueueListener
from math import inf
from pathlib import Path
from typing import TextIO

from shardkv.wire.util.log_throttle import LogThrottle
from shardkv.wire.util.streams import write_unbuffered
from shardkv.wire.util.text import format_time, plural, printable

# The queue of the writer thread holds at most this many lines.
MAX_QUEUED_LINES = 10_000
MAX_MESSAGE_CHARS = 8192  # A longer message is truncated.
# The rate and the burst size of each call site's token bucket.
LINES_PER_SECOND, BURST_LINES = 10, 100
# Beyond this many call sites, all token buckets are discarded to bound memory.
MAX_CALL_SITES = 10_000
MAX_LOG_BYTES = 16 << 20  # A longer log is renamed to `log.1`, which replaces the previous one.
ROTATION_SECONDS = 1.0  # The interval at which `rotate_in_background` checks the size.
# A process that ends waits for its queued lines until a write has hung for the first time, and in all for at
# most the second. It checks them at the third interval.
FLUSH_SECONDS, MAX_FLUSH_SECONDS, FLUSH_POLL_SECONDS = 2.0, 10.0, 0.01
TEXT_FORMAT = "%(asctime)s %(levelname)s %(name)s %(message)s"


class TextFormatter(logging.Formatter):
    """Formats a record as text, with its message escaped and truncated."""

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:
        return format_time(int(record.created * 1000))

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = printable(record.message, MAX_MESSAGE_CHARS)
        return super().formatMessage(record)


class JsonFormatter(logging.Formatter):
    """Formats a record as a JSON object.

    Its keys are `time` (ISO 8601, UTC), `level`, `logger`, `message`, and `error` for a traceback.
    """

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": printable(record.getMessage(), MAX_MESSAGE_CHARS),
        }
        if record.exc_info:
            line["error"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False)


class TracebackToWarning(logging.Filter):
    """Turns a library's traceback for a malformed request into a one-line warning: it is the client's bug."""

    def __init__(self, kind: type[Exception]) -> None:
        """`kind` is the exception that the library raises for such a request."""
        super().__init__()
        self._kind = kind

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if isinstance(error, self._kind):
            record.msg = f"{record.getMessage()}: {' '.join(str(error).split())}"
            record.args, record.exc_info = (), None
            record.levelno, record.levelname = logging.WARNING, "WARNING"
        return True


class _DroppedLines(logging.LogRecord):
    """The note that takes the place of consecutive lines that a full queue has dropped."""

    def __init__(self, source: str) -> None:
        super().__init__("shardkv", logging.WARNING, "", 0, source, None, None)
        self.count = 1

    def getMessage(self) -> str:
        return f"dropped {plural(self.count, 'line')} of {self.msg}, whose reader or disk did not keep up"


class _LineQueue(queue.Queue[logging.LogRecord]):
    """Holds `MAX_QUEUED_LINES` lines, and counts further ones in a note at its end."""

    def __init__(self, source: str) -> None:
        super().__init__()
        self._source = source

    def put_nowait(self, item: logging.LogRecord) -> None:
        with self.mutex:
            if len(self.queue) >= MAX_QUEUED_LINES:
                if isinstance(note := self.queue[-1], _DroppedLines):
                    note.count += 1
                    return
                item = _DroppedLines(self._source)
        self.put(item)


class _RateLimitedQueueHandler(QueueHandler):
    """Rate-limits records and queues them for the writer thread."""

    def __init__(self, lines: queue.Queue[logging.LogRecord]) -> None:
        super().__init__(lines)
        self._call_sites = LogThrottle(1 / LINES_PER_SECOND, BURST_LINES)

    def emit(self, record: logging.LogRecord) -> None:
        call_site = record.pathname, record.lineno
        if len(self._call_sites) > MAX_CALL_SITES:
            self._call_sites.reset()
        if not self._call_sites.allows(time.monotonic(), call_site):
            return
        if dropped := self._call_sites.take_dropped(call_site):
            lines, were = ("line", "was") if dropped == 1 else ("lines", "were")
            record.msg = (
                f"{record.getMessage()} ({dropped} {lines} of this kind before this one {were} left out)"
            )
            record.args = None
        super().emit(record)

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        # Format now, because the arguments may be mutated later.
        record.msg, record.args = record.getMessage(), None
        return record


class _StreamWriter(QueueListener):
    """A writer thread for a standard stream. It drops the lines that cannot be written.

    It bypasses `logging.Handler`. The interpreter takes a handler's lock when it exits, so a thread that hangs
    in a write must not hold it.
    """

    def __init__(
        self,
        stream: TextIO,
        formatter: logging.Formatter | None = None,
        file: Path | None = None,
        notes_to: _StreamWriter | None = None,
    ) -> None:
        """If `file` is stderr, the thread rotates it, and reopens it once it is moved or deleted.

        `notes_to` gets the notes about dropped lines, which could break a reader of JSON on stdout.
        """
        self.lines = _LineQueue("standard output" if stream is sys.__stdout__ else "this log")
        super().__init__(self.lines)
        self._stream, self._formatter, self._notes_to = stream, formatter or logging.Formatter(), notes_to
        self._file = file if file is not None and _is_stderr(file) else None
        self._writing_since = inf  # The monotonic time at which the current write began, if there is one.
        self.start()

    def handle(self, record: logging.LogRecord) -> None:
        if isinstance(record, _DroppedLines) and self._notes_to is not None:
            self._notes_to.lines.put_nowait(logging.makeLogRecord({"msg": record.getMessage()}))
            return
        self._writing_since = time.monotonic()
        with suppress(OSError, ValueError):  # A broken or closed stream leaves no place to report that.
            if self._file is not None:
                _rotate_stderr(self._file)
            write_unbuffered(self._stream, self._formatter.format(record) + "\n")
        self._writing_since = inf

    def wait_for_lines(self, ending_since: float) -> None:
        """Wait for the queued lines while the reader takes them. The process began to end at that time."""
        deadline = time.monotonic() + MAX_FLUSH_SECONDS
        while self.lines.unfinished_tasks:
            if time.monotonic() >= min(deadline, max(ending_since, self._writing_since) + FLUSH_SECONDS):
                return
            time.sleep(FLUSH_POLL_SECONDS)


class _QueuedStream(io.TextIOBase):
    """Stands in for a standard stream, and queues each complete line."""

    def __init__(self, stream: TextIO, notes_to: _StreamWriter | None) -> None:
        self.writer = _StreamWriter(stream, notes_to=notes_to)
        self._descriptor = stream.fileno()
        self._incomplete_line = ""
        self.ending_since: float | None = None  # Until this is set, `flush` does not wait for the writer.

    def fileno(self) -> int:
        return self._descriptor

    def write(self, text: str) -> int:
        *lines, self._incomplete_line = (self._incomplete_line + text).split("\n")
        for line in lines:
            self.writer.lines.put_nowait(logging.makeLogRecord({"msg": line}))
        return len(text)

    def flush(self) -> None:
        if self.ending_since is not None:
            self.writer.wait_for_lines(self.ending_since)


@contextmanager
def printing_in_background() -> Iterator[None]:
    """Keep a reader of stdout or stderr that hangs or exits from stopping the command in this block.

    The streams stay replaced afterwards, because the command's last message must not hang either.
    """
    streams: list[_QueuedStream] = []
    for name in filter(_is_original, ("stderr", "stdout")):
        streams.append(_QueuedStream(getattr(sys, name), notes_to=streams[0].writer if streams else None))
        setattr(sys, name, streams[-1])
    try:
        yield
    finally:
        now = time.monotonic()
        for stream in reversed(streams):  # Flushing stdout may add a note to stderr.
            stream.ending_since = now
            stream.flush()


def queue_unhandled_warnings() -> None:
    """Queue what Python prints on stderr while logging is not configured. This is for a proxy."""
    if _is_original("stderr"):
        logging.lastResort = _handler_for(_StreamWriter(sys.stderr))
        logging.lastResort.setLevel(logging.WARNING)


def _handler_for(writer: _StreamWriter) -> logging.Handler:
    """A handler that queues its records for `writer`. The exit waits a limited time for the last ones."""
    atexit.register(lambda: writer.wait_for_lines(time.monotonic()))
    return _RateLimitedQueueHandler(writer.lines)


def _is_original(stream_name: str) -> bool:
    """Whether no program that embeds the command has redirected this standard stream."""
    return getattr(sys, stream_name) is getattr(sys, f"__{stream_name}__")


def _rotate_stderr(file: Path) -> None:
    """Rotate the file to which stderr was redirected, if it is long. Reopen it if it was moved or deleted."""
    rotate_if_long(file, MAX_LOG_BYTES)
    if not _is_stderr(file):
        with suppress(OSError):  # If the directory is gone too, keep writing to the old file.
            reopened = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
            for descriptor in (1, 2):  # This also redirects what the interpreter prints at exit.
                os.dup2(reopened, descriptor)
            os.close(reopened)


def rotate_if_long(file: Path, max_bytes: int) -> None:
    """Rename a long log. The process that writes it opens a new one for its next line."""
    with suppress(OSError):
        if file.stat().st_size > max_bytes:
            file.replace(f"{file}.1")


def rotate_in_background(file: Path) -> None:
    """Keep rotating `file`, if it is stderr. This is for a proxy, whose audit lines bypass `logging`."""

    def rotate_forever() -> None:
        while True:
            _rotate_stderr(file)
            time.sleep(ROTATION_SECONDS)

    if _is_stderr(file):
        threading.Thread(target=rotate_forever, name="shardkv-log-rotation", daemon=True).start()


def _is_stderr(file: Path) -> bool:
    try:
        return os.path.samestat(os.lstat(file), os.fstat(2))
    except OSError:
        return False


def configure(log_format: str, level: str, file: Path) -> None:
    """Log to stderr.

    `log_format` is "text" or "json", and `level` is a level name of `logging`. `file` is where `shardkv up`
    redirects stderr, if it started this process.
    """
    formatter = JsonFormatter() if log_format == "json" else TextFormatter(TEXT_FORMAT)
    writer = _StreamWriter(sys.stderr, formatter, file)
    logging.basicConfig(level=level, handlers=[_handler_for(writer)], force=True)
