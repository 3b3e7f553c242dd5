"""Chooses the format and the compression of a file.

For writing, the file's name decides. For reading, its content does, because a pipe has no name, and version 0.3
wrote uncompressed JSON Lines under any name that did not end in .csv.
"""

import csv
import gzip
import io
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import chain
from pathlib import PurePath
from typing import BinaryIO, cast

from shardkv.wire.util.text_files import MAX_BYTES, SAVE_AS_UTF8, UnreadableText, lines_of, marked_encoding
from shardkv_addons.load_dump.csv_header import Lines, find_header
from shardkv_addons.load_dump.csv_records import PairTable, as_csv, csv_header, read_headerless_csv
from shardkv_addons.load_dump.csv_rows import RowTable
from shardkv_addons.load_dump.csv_table import SEPARATORS, read_table
from shardkv_addons.load_dump.json_records import as_json, read_json, read_map
from shardkv_addons.load_dump.records import BadRecord, Columns, Record, Report, warn_of_spaces

FORMATS = ("jsonl", "csv", "tsv")
INPUT_FORMATS = (*FORMATS, "map")
EXTENSIONS = {
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".json": "jsonl",
    ".csv": "csv",
    ".tsv": "tsv",
    ".tab": "tsv",
}
# Extensions of formats that are not supported. They get a clear error instead of being treated as JSON Lines.
FOREIGN_EXTENSIONS = {
    *(".xls", ".xlsx", ".xlsm", ".xlsb", ".ods", ".numbers", ".pdf", ".doc", ".docx", ".html", ".htm"),
    *(".xml", ".yaml", ".yml", ".toml", ".ini", ".properties", ".env", ".psv", ".sql"),
    *(".parquet", ".avro", ".orc", ".arrow", ".feather", ".pkl", ".pickle", ".msgpack", ".bson"),
    *(".sqlite", ".sqlite3", ".db", ".rdb", ".aof"),
    *(".zip", ".tar", ".tgz", ".bz2", ".xz", ".zst", ".lz4", ".7z", ".rar"),
}
GZIP_MAGIC = b"\x1f\x8b"
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
HEAD_BYTES = 512  # Every format below can be recognized from these first bytes.
DECOMPRESS_HINT = "decompress it, or pipe it into the command"
ENCODING_HINT = (
    f"{SAVE_AS_UTF8}, or name its encoding (--encoding cp1252 for most of Windows, "
    "or --encoding utf-16-le for UTF-16 without a byte order mark)"
)
# The magic bytes of unsupported formats, each with a description and advice.
FOREIGN_CONTENT = {
    # The modules bz2 and lzma end silently at a corrupt stream that follows another, so records would be lost.
    rb"BZh[1-9]1AY": f"compressed with bzip2: {DECOMPRESS_HINT}",
    rb"\xfd7zXZ\0": f"compressed with xz: {DECOMPRESS_HINT}",
    rb"(?s).{257}ustar(\0|  \0)": "a tar archive: unpack it",
    rb"PK\x03\x04": "a workbook or an archive, and no text: save it as CSV (UTF-8)",
    rb"\xd0\xcf\x11\xe0": "a workbook: save it as CSV (UTF-8)",
    rb"PAR1\x15": "a Parquet file: convert it to CSV or JSON Lines",
    rb"SQLite format 3\0": "an SQLite database: export a table as CSV",
    rb"REDIS[0-9]{4}\xfa": "a Redis snapshot: start a Redis with it, and use --from",
}


class UnsupportedFormat(ValueError):
    """A file's name asks for a format that cannot be written."""


def extension(name: str) -> str:
    """The extension that names the format: ".csv" for both users.csv and users.CSV.gz."""
    return PurePath(name.lower().removesuffix(".gz")).suffix


# ---- Reading


def read_records(
    stream: BinaryIO,
    name: str,
    encoding: str | None = None,
    file_format: str | None = None,
    columns: Columns | None = None,
    report: Report | None = None,
    dialect: str | None = None,
    has_header: bool = True,
    header_line: int | None = None,
) -> Iterator[Record]:
    """Yield a file's records. Without `file_format` or `header_line`, the format is detected.

    Raises BadRecord, UnreadableText.
    """
    columns, report = columns or Columns(), report or Report()
    csv.field_size_limit(MAX_BYTES)
    lines = enumerate(_read_lines(stream, name, encoding), 1)
    first = next((each for each in lines if each[1].strip()), None)
    if first is None:
        return
    separators = "\t" if file_format == "tsv" else SEPARATORS
    is_detected = file_format is None and header_line is None
    is_json = file_format == "jsonl" or (is_detected and first[1].lstrip().startswith(("{", "[")))
    if file_format == "map":
        records = warn_of_spaces(read_map(first, lines), report)
    elif not has_header:
        if is_json:
            raise BadRecord(first[0], "this looks like JSON: leave out --no-header, or give --format csv")
        records = read_headerless_csv(chain([first], lines), report, separators, dialect)
    elif is_json:
        records = read_json(first, lines, columns, report)
        if columns.are_chosen:  # Otherwise the file may be a dump, whose keys come from a cluster.
            records = warn_of_spaces(records, report)
    else:
        records = _read_csv(chain([first], lines), columns, report, separators, dialect, header_line)
    try:
        yield from records
    except BadRecord as error:
        suffix = extension(name.lower().removesuffix(".zst"))
        if file_format is None and suffix in FOREIGN_EXTENSIONS:
            raise UnreadableText(
                f"{name}: {suffix} files are not supported: use CSV or JSON Lines ({error})"
            ) from None
        raise


def _read_csv(
    lines: Lines,
    columns: Columns,
    report: Report,
    separators: str,
    dialect: str | None,
    header_line: int | None,
) -> Iterator[Record]:
    header, rows = find_header(lines, columns, separators, header_line, report)
    table_type = RowTable if columns.is_whole_row else PairTable
    table = table_type(header, columns, is_header_certain=header_line is not None)
    records = read_table(rows, table, report, dialect)
    # The keys of a dump come from a cluster, so their spaces are no typing errors.
    yield from records if table.is_dump else warn_of_spaces(records, report)


def _read_lines(stream: BinaryIO, name: str, encoding: str | None) -> Iterator[str]:
    """Decompress and decode a file. `encoding` applies only if it has no byte order mark."""
    head = stream.read(HEAD_BYTES)
    errors: tuple[type[Exception], ...]
    if head.startswith(GZIP_MAGIC):
        kind, errors = "gzip", (EOFError, zlib.error, gzip.BadGzipFile)
        content = cast(BinaryIO, gzip.open(_Rewound(head, stream)))  # noqa: SIM115
    elif head.startswith(ZSTD_MAGIC):
        from compression import zstd  # A Python may have been built without it.

        kind, errors = "zstd", (EOFError, zstd.ZstdError)
        content = cast(BinaryIO, zstd.open(_Rewound(head, stream)))
    else:
        yield from _decode_lines(head, stream, name, encoding)
        return
    try:
        yield from _decode_lines(content.read(HEAD_BYTES), content, name, encoding)
    except errors as error:
        raise UnreadableText(f"{name} is a truncated or corrupt {kind} file: {error}") from None


def _decode_lines(head: bytes, stream: BinaryIO, name: str, encoding: str | None) -> Iterator[str]:
    """The lines of a stream whose first bytes `head` were already read."""
    for pattern, description in FOREIGN_CONTENT.items():
        if re.match(pattern, head):
            raise UnreadableText(f"{name} is {description}")
    marked = marked_encoding(head)
    advice = SAVE_AS_UTF8 if marked else ENCODING_HINT
    return lines_of(cast(BinaryIO, _Rewound(head, stream)), name, marked or encoding or "utf-8", advice)


class _Rewound(io.BufferedIOBase):
    """A stream with the bytes that were already read put back in front. A pipe cannot seek."""

    def __init__(self, head: bytes, stream: BinaryIO) -> None:
        self._head, self._stream = head, stream

    def readable(self) -> bool:
        return True

    def read(self, size: int | None = -1) -> bytes:
        assert size is not None and size >= 0, "reads need a size, because the file may not fit into memory"
        data, self._head = self._head[:size], self._head[size:]
        return data + self._stream.read(size - len(data))

    read1 = read


# ---- Writing


def format_for(name: str) -> str:
    """The format that a file's name asks for. Raises UnsupportedFormat."""
    if extension(name) in FOREIGN_EXTENSIONS:
        raise UnsupportedFormat(
            f"{extension(name)} files cannot be written: end the name in .jsonl, .csv or .tsv "
            "(and .gz to compress), or give --format"
        )
    return EXTENSIONS.get(extension(name), "jsonl")


def writer_for(
    file_format: str, apostrophe: bool = False
) -> tuple[str, Callable[[bytes, bytes, float | None], str]]:
    """The header of a format, and the function that makes a line from a key, a value and a TTL."""
    if file_format == "jsonl":
        return "", as_json
    separator = "\t" if file_format == "tsv" else ","
    return csv_header(separator), lambda key, value, ttl: as_csv(key, value, ttl, separator, apostrophe)


@contextmanager
def compressed(stream: BinaryIO, name: str) -> Iterator[BinaryIO]:
    """`stream`, compressed if `name` ends in .gz."""
    is_gzip = name.lower().endswith(".gz")
    # An empty file name keeps the name of the temporary file out of the gzip header.
    with gzip.GzipFile("", "wb", 6, stream) if is_gzip else nullcontext(stream) as output:
        yield cast(BinaryIO, output)
