"""Reads text files as editors save them: UTF-8, or any Unicode with a byte order mark, and any line endings.

Every file that a person may have edited is read through this module: scripts, options, tokens, secrets, keys
and `cluster.json`. A byte order mark would otherwise become part of the first word, and silently change a
token. An error names the file, the line and the cause, but never includes the content, which may be a secret.
"""

import io
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from shardkv.wire.util.os_errors import ADVICE
from shardkv.wire.util.text import format_mib

# The size limit of a whole file, or of one line of a streamed file.
MAX_BYTES = 64 << 20
SAVE_AS_UTF8 = "save the file as UTF-8"


class UnreadableText(ValueError):
    """A file cannot be read as text. The error's text names the file, the line and the cause."""


def read_text(path: str | os.PathLike[str], max_bytes: int = MAX_BYTES) -> str:
    """Read a file, and normalize its line endings. Raises UnreadableText, also if the file is missing.

    The OSError, if there was one, is the error's cause.
    """
    name = os.fsdecode(path)
    try:
        with Path(path).open("rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        advice = f". {ADVICE[error.errno]}" if error.errno in ADVICE else ""
        raise UnreadableText(f"{name}: {error.strerror}{advice}") from error
    if len(data) > max_bytes:
        raise UnreadableText(f"{name} is too large: the limit is {max_bytes:,} bytes")
    return decode_text(data, name)


def decode_text(data: bytes, name: str, allow_binary: bool = False) -> str:
    """Decode `data`, and normalize its line endings. `name` is its origin, for errors. Raises UnreadableText.

    With `allow_binary`, invalid UTF-8 is kept as surrogate escapes, as in command-line arguments (`os.fsencode`
    restores the bytes).
    """
    encoding = marked_encoding(data) or "utf-8"
    if allow_binary and encoding.startswith("utf-8"):
        return io.TextIOWrapper(io.BytesIO(data), encoding, "surrogateescape").read()
    return "".join(lines_of(io.BytesIO(data), name, encoding))


def marked_encoding(head: bytes) -> str | None:
    """The codec for a file that begins with `head`, if that has a byte order mark. The codec skips the mark."""
    encoding = json.detect_encoding(head)
    # The function's other results are guesses from the positions of zero bytes.
    return encoding if encoding in ("utf-8-sig", "utf-16", "utf-32") else None


def lines_of(stream: BinaryIO, name: str, encoding: str, advice: str = SAVE_AS_UTF8) -> Iterator[str]:
    """Yield the lines of a file of any size, and close it. Only the last line can lack its newline.

    Raises UnreadableText, which ends with `advice` if the file is not text in this encoding.
    """
    number = 1
    try:
        with io.TextIOWrapper(stream, encoding) as text:
            while line := text.readline(MAX_BYTES + 1):
                if len(line) > MAX_BYTES and not line.endswith("\n"):
                    raise UnreadableText(f"{name}, line {number}: it is longer than {format_mib(MAX_BYTES)}")
                if "\0" in line:
                    raise UnreadableText(f"{name}, line {number}: text cannot have a zero byte: {advice}")
                yield line
                number += 1
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):  # The decoder reads ahead, so it may fail in a later line.
            valid = error.object[: error.start].decode(error.encoding, "replace")
            number += io.StringIO(valid, newline=None).read().count("\n")
        expected = encoding.removesuffix("-sig").upper()
        raise UnreadableText(f"{name}, line {number}: this is not {expected}: {advice}") from None


def read_entries(path: str | os.PathLike[str], max_bytes: int = 16 << 10) -> list[tuple[int, str]]:
    """Return (line number, entry) for a file with one token, secret or key per line. Raises UnreadableText.

    Blank lines, lines that begin with #, and whitespace around an entry are ignored.
    """
    lines = enumerate(map(str.strip, read_text(path, max_bytes).split("\n")), 1)
    return [(number, line) for number, line in lines if line and not line.startswith("#")]
