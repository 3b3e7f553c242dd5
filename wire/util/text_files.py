"""Reads text files as editors save them: UTF-8 with or without a byte order mark, UTF-16, any line endings.

Every file that a person may have edited is read through this module: scripts, options, tokens, secrets, keys
and `cluster.json`. A byte order mark would otherwise become part of the first word, and silently change a
token. An error names the file, the line and the cause, but never includes the content, which may be a secret.
"""

from __future__ import annotations

import codecs
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from shardkv.wire.util.os_errors import ADVICE
from shardkv.wire.util.text import format_mib

# The size limit of a whole file, or of one line of a streamed file.
MAX_BYTES = 64 << 20
CHUNK_BYTES = 1 << 20
ZIP_MAGIC = b"PK\3\4"  # The magic number of ZIP archives, which include .xlsx and .ods files.
# The UTF-32 marks are tested before the UTF-16 marks, because one of them begins with a UTF-16 mark.
BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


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
    bom, encoding = next((known for known in BYTE_ORDER_MARKS if data.startswith(known[0])), (b"", "utf-8"))
    body = data[len(bom) :]
    is_raw = allow_binary and encoding == "utf-8"
    try:
        text = body.decode(encoding, "surrogateescape" if is_raw else "strict")
    except UnicodeDecodeError as error:
        line = body[: error.start].decode(encoding, "replace").count("\n") + 1
        if encoding == "utf-8":
            reason = f"byte 0x{body[error.start]:02x} is not UTF-8: save the file as UTF-8"
        else:
            reason = f"this is not {encoding.upper()}, as the file's first bytes say"
        raise UnreadableText(f"{name}, line {line}: {reason}") from None
    if "\0" in text and not is_raw:
        line = text[: text.index("\0")].count("\n") + 1
        raise UnreadableText(
            f"{name}, line {line}: this is not text: it has a zero byte. Save the file as UTF-8"
        )
    return text.replace("\r\n", "\n").replace("\r", "\n")


def lines_of(stream: BinaryIO, name: str, encoding: str | None = None) -> Iterator[str]:
    """Yield the lines of a file of any size. Only the last can lack its newline. Raises UnreadableText.

    `encoding` applies to a file without a byte order mark, and defaults to UTF-8.
    """
    first_chunk = stream.read(CHUNK_BYTES)
    if first_chunk.startswith(ZIP_MAGIC):
        raise UnreadableText(f"{name} is a workbook or an archive, and no text: save it as CSV (UTF-8)")
    bom, detected = next(
        (known for known in BYTE_ORDER_MARKS if first_chunk.startswith(known[0])), (b"", encoding or "utf-8")
    )
    decode = codecs.getincrementaldecoder(detected)("strict").decode
    normalize_newlines = io.IncrementalNewlineDecoder(None, translate=True).decode
    count, partial_line, data = 0, "", first_chunk[len(bom) :]
    while True:
        try:
            text = normalize_newlines(decode(data, final=not data), final=not data)
        except UnicodeDecodeError as error:
            line_number = 1 + count + data[: error.start].decode(detected, "replace").count("\n")
            hint = (
                ""
                if encoding
                else ". Save it as UTF-8, or name its encoding (--encoding cp1252 for most of Windows)"
            )
            raise UnreadableText(f"{name}, line {line_number}: this is not {detected.upper()}{hint}") from None
        *complete_lines, partial_line = (partial_line + text).split("\n")
        if len(partial_line) > MAX_BYTES or "\0" in text:
            reason = (
                f"is longer than {format_mib(MAX_BYTES)}"
                if len(partial_line) > MAX_BYTES
                else "has a zero byte, so this is not text. If it is UTF-16, give --encoding utf-16-le"
            )
            raise UnreadableText(f"{name}: a line behind line {count} {reason}")
        for line in complete_lines:
            yield line + "\n"
        count += len(complete_lines)
        if not data:
            break
        data = stream.read(CHUNK_BYTES)
    if partial_line:
        yield partial_line


def read_entries(path: str | os.PathLike[str], max_bytes: int = 16 << 10) -> list[tuple[int, str]]:
    """Return (line number, entry) for a file with one token, secret or key per line. Raises UnreadableText.

    Blank lines, lines that begin with #, and whitespace around an entry are ignored.
    """
    lines = enumerate(map(str.strip, read_text(path, max_bytes).split("\n")), 1)
    return [(number, line) for number, line in lines if line and not line.startswith("#")]
