"""Output formatting: tables for people, JSON for programs, and escaping of untrusted text for terminals."""

import json
import os
import sys
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from io import TextIOWrapper
from typing import TYPE_CHECKING, TextIO

import click

if TYPE_CHECKING:
    from rich.console import Console


PLAIN_COLUMNS = 140  # The width of tables if stdout is not a terminal.
MAX_BOUNDARY_BYTES = 64  # Tables truncate a shard boundary to this many bytes.


@cache
def console() -> Console:
    """Return the console for tables and progress bars. rich is imported late, as `get` does not need it."""
    from rich.console import Console

    return Console(width=None if sys.stdout.isatty() else PLAIN_COLUMNS)


_documents = 0  # The number of JSON documents that this command has printed.
_is_streaming = False  # Whether those documents are updates, of which a reader expects any number.
_deferred: dict[str, object] = {}  # The fields of the document that the command prints when it ends.


def print_json(value: object) -> None:
    """Print one JSON document on one line. Raises ValueError for a number that JSON cannot represent (nan)."""
    global _documents
    _documents += 1
    click.echo(json.dumps(value, allow_nan=False))


def print_json_update(value: object) -> None:
    """Print one of a series of documents. If the command fails later, its error ends the series."""
    global _is_streaming
    _is_streaming = True
    print_json(value)


def is_streaming_json() -> bool:
    return _is_streaming


def defer_json(fields: Mapping[str, object]) -> None:
    """Add fields to the result of a command that may still fail, so that one document has them and the error.

    `handle_errors` prints that document after a success, and `report_failure` after a failure.
    """
    _deferred.update(fields)


def print_deferred_json(**more: object) -> None:
    """Print the deferred fields and `more` as one document, unless there are none."""
    document = _deferred | more
    _deferred.clear()
    if document:
        print_json(document)


def printed_json() -> bool:
    """Whether this command has printed a document."""
    return _documents > 0


def begin_output() -> None:
    """Reset the output state at the start of a command. Tests run several commands in one process."""
    global _documents, _is_streaming
    _documents, _is_streaming = 0, False
    _deferred.clear()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            with suppress(OSError):  # Some devices cannot report their position.
                # The terminal's encoding may lack some characters.
                stream.reconfigure(errors="backslashreplace")
    console.cache_clear()  # The cached console refers to the previous command's stdout.


@contextmanager
def ignoring_write_errors(stream: TextIO) -> Iterator[None]:
    """Keep a closed pipe or a full disk from changing the exit status. Later output is discarded."""
    try:
        yield
    except OSError:
        # The output that is still buffered would fail again at exit.
        with suppress(OSError), open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), stream.fileno())


def escaped(text: str) -> str:
    """Escape the characters that could move a terminal's cursor, or hide or reverse adjacent text."""
    if text.isascii() and text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or unicodedata.category(char) == "Zs" else _escape(char) for char in text
    )


def format_value(data: bytes) -> str:
    """Format a whole value for a terminal. Line breaks and tabs stay, and other control characters are
    escaped.
    """
    shown = data.decode("utf-8", errors="backslashreplace")
    lines = []
    for line in shown.split("\n"):
        fields = line.split("\t")
        lines.append("\t".join(map(escaped, fields)))
    return "\n".join(lines)


def _escape(char: str) -> str:
    return char.encode("unicode_escape", "surrogatepass").decode()


def print_line(line: str, err: bool = False) -> None:
    """Print a line with control characters escaped. Use it for text that comes from servers or keys."""
    click.echo(escaped(line), err=err)


def print_fields(*fields: object) -> None:
    """Print one line with tabs between the fields. Unlike a table, it never wraps a long field."""
    click.echo("\t".join(escaped(str(field)) for field in fields))


def warn(line: str) -> None:
    """Print an escaped line on stderr."""
    print_line(line, err=True)


def print_result(output: str, document: object, line: object) -> None:
    """Print a command's result: `document` if `output` is "json", and otherwise `line`."""
    if output == "json":
        print_json(document)
    else:
        print_line(str(line))


def print_table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table. Cells are not interpreted as markup, and their control characters are escaped."""
    from rich.text import Text

    from shardkv_ops.cli.shared.layout import lay_out_table

    cells = [[escaped(str(cell)) for cell in row] for row in (headers, *rows)]
    header, *body = lay_out_table(cells, console().width, may_split=console().is_terminal)
    console().print(Text("\n".join(header), style="bold"), soft_wrap=True)
    if body:
        click.echo("\n".join(line for lines in body for line in lines))  # rich is slow for a long table.


def format_bytes(data: bytes) -> str:
    """Decode bytes as UTF-8 for display. Invalid bytes and control characters are escaped."""
    return escaped(data.decode("utf-8", errors="backslashreplace"))


def format_boundary(data: bytes) -> str:
    """Format a shard boundary for a table. A long one is truncated; JSON output has it in full."""
    if len(data) <= MAX_BOUNDARY_BYTES:
        return format_bytes(data)
    return f"{format_bytes(data[:MAX_BOUNDARY_BYTES])}… ({len(data)} bytes)"
