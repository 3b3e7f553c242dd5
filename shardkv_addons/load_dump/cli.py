"""The commands `load` and `dump`. Their logic is in `transfer.py`."""

import codecs
import gc
import shlex
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click

from shardkv.wire.util.text import plural
from shardkv_addons.load_dump.csv_table import DIALECTS
from shardkv_addons.load_dump.files import (
    FORMATS,
    INPUT_FORMATS,
    UnsupportedFormat,
    compressed,
    format_for,
    read_records,
    writer_for,
)
from shardkv_addons.load_dump.records import Columns, Report
from shardkv_addons.load_dump.transfer import Importer, dump_keys, entries_to_dump, open_inputs, open_output
from shardkv_ops.admin.data.key_sample import KeySample
from shardkv_ops.admin.errors import Failed, convert_errors
from shardkv_ops.cli.interface import Invocation, cluster_command
from shardkv_ops.cli.shared.common import MAX_NUMBER, NonEmptyPath
from shardkv_ops.cli.shared.key_arguments import escaped_option, warn_about_escapes
from shardkv_ops.cli.shared.output import format_bytes, format_value
from shardkv_ops.cli.shared.progress import counting_keys

# The garbage collector runs after this many new objects, which is more than the batches in flight have.
GC_THRESHOLD = 100_000
PROXY_PREFIX = "redis/"  # The default of `serve redis --prefix`.
COLUMN_OPTIONS = "--key-column, --value-column or --ttl-column"


@contextmanager
def _rare_garbage_collections() -> Iterator[None]:
    """Keep the collector from examining each record several times. Reference counting frees the records."""
    previous = gc.get_threshold()
    gc.set_threshold(GC_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*previous)


@contextmanager
def _sigterm_interrupts() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that the command cleans up and reports its progress.

    Unlike in `signals.sigterm_interrupts`, a second SIGTERM interrupts too, because closing a named pipe can
    block for ever if its reader has stalled.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


# ---- Loading


def _parse_encoding(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    try:
        # Unlike `lookup`, this rejects codecs that are not for text files, such as hex and idna.
        b"a".decode(name or "utf-8", "replace")
        return name and codecs.lookup(name).name
    except LookupError, UnicodeError:
        raise click.BadParameter(f"unknown encoding {name!r}: try utf-8, cp1252 or latin-1") from None


@click.command()
@click.argument("files", nargs=-1, metavar="[FILE]…")
@click.option(
    "--format",
    "form",
    type=click.Choice(INPUT_FORMATS),
    help="The format of the files. A map is one JSON object of keys and values.  "
    "[default: by their content, but never map]",
)
@click.option("--no-header", is_flag=True, help="The files are CSV whose rows have only a key and a value.")
@click.option(
    "--header-line",
    type=click.IntRange(1, MAX_NUMBER),
    metavar="LINE",
    help="The files are CSV with the header in this line, and all lines above it are skipped.  "
    "[default: the first line that names the columns]",
)
@click.option(
    "--dialect",
    type=click.Choice(DIALECTS),
    help="How CSV protects special characters: by quotation marks as in spreadsheets, not at all, or by "
    "backslashes as in `mysql -B` and PostgreSQL's COPY.  [default: quoted, but an ambiguous file is rejected]",
)
@click.option("--key-column", metavar="NAME", help="The column or JSON field with the keys.  [default: key]")
@click.option(
    "--value-column", metavar="NAME", help="The column or JSON field with the values.  [default: value]"
)
@click.option(
    "--ttl-column",
    metavar="NAME",
    help="The column or JSON field with the seconds after which each key expires.  "
    "[default: ttl, but none with --key-column or --value-column]",
)
@click.option(
    "--row-key",
    metavar="NAME",
    help="Load a table: store each whole row as a JSON object, under the key in this column or JSON field.",
)
@click.option(
    "--encoding",
    callback=_parse_encoding,
    help="Encoding of files without a byte order mark.  [default: utf-8]",
)
@click.option(
    "--after",
    type=click.IntRange(0, MAX_NUMBER),
    default=0,
    metavar="LINE",
    help="Resume an interrupted load: skip this many lines of the first file, or records of its array.",
)
@click.option(
    "--from",
    "source",
    metavar="URL",
    help="Copy this Redis or Redis Cluster instead: redis://HOST:PORT/DATABASE, or any other URL of redis-py.",
)
@click.option(
    "--under", default="", metavar="PREFIX", help="Prepend this to each key. --escaped applies only here."
)
@escaped_option
@cluster_command("keys, ok")
@_sigterm_interrupts()
@_rare_garbage_collections()
def load(
    invocation: Invocation,
    files: tuple[str, ...],
    form: str | None,
    no_header: bool,
    header_line: int | None,
    dialect: str | None,
    key_column: str | None,
    value_column: str | None,
    ttl_column: str | None,
    row_key: str | None,
    encoding: str | None,
    after: int,
    source: str | None,
    under: str,
) -> None:
    """Load keys and values from JSON Lines, CSV or Redis. A dash, or no FILE, stands for standard input.

    \b
    {"key": "user/1", "value": "Ada", "ttl": 60}      key,value,ttl
                                                      user/1,Ada,60

    It also reads gzip, zstd, the output of `etcdctl get -w json` and `consul kv export`, and the replies of
    those stores' HTTP APIs. All records of a file must have the same format. If any entry of an array, or the
    first line of JSON Lines, comes from etcd or Consul, all records are decoded from base64.

    All input is checked before anything is loaded, so a pipe is first copied to a temporary file. Existing keys
    get the new value, and a key's last record wins. `ttl` is in seconds, and optional.

    With --key-column, --value-column or --ttl-column, all other columns are ignored and named in a note. That
    includes `ttl` and `encoding`, unless the records are in the format that `dump` writes. An unnamed column is
    called after its position, as in `column 1`.

    With --row-key, any table can be loaded. CSV cells stay text, and `ttl` and `encoding` are ordinary columns.
    Empty and duplicate keys are rejected. A row may lack its last empty cells, unless it could be a footnote
    or the end of a truncated file. --row-key keeps the spaces around keys, and loads a row of totals like any
    other.

    CSV may have `#` comments and a title above its header, columns in any order, `;`, tabs or `|` as
    separators, blank lines, and quoted line breaks, which become line feeds. JSON may be one array of objects,
    alone or inside an object. An array, a map, or an export of etcd or Consul can have up to 64 MiB.

    The header is the first line that names the columns of the key and the value, or that of --row-key. The
    lines above it are skipped and reported. The file needs --header-line if one of them could be a row, such as
    `Prices,` or `#fff,white`, or if another line names the columns too before the data begins. A later row that
    contains a column's name is data.

    Other ambiguous input is rejected. In CSV, that is an unknown column, a cell after the last named column, a
    row such as `value,key` that could begin a second table, and a TTL such as `1.800` or `1,800`, whose meaning
    depends on the locale. In JSON, an object with two arrays of rows is rejected, and so is a table that is
    arranged by column: in pandas, export with `to_json(orient="records", lines=True)`.

    Text with tabs or `|` may come from a spreadsheet or from a database. It needs --dialect if a cell begins
    with a quotation mark or has an escape such as `\\n`, unless the header is quoted or is that of a dump.

    From Redis it copies strings with their TTLs. If it skips any keys, it reports them and exits with 1. A
    replica that has never synchronized is rejected.

    For a Redis or Valkey cluster, name any node. All primaries are copied, but the copy fails if slots are
    unassigned or migrating. An ACL user needs `+@read`, and in a cluster also `+cluster|slots +command`. Keys
    outside that user's patterns are skipped. If the server has other databases, the command names them: copy
    each with its own command. For a private CA and a client certificate, use
    `rediss://HOST?ssl_ca_certs=ca.pem&ssl_certfile=me.pem&ssl_keyfile=me.key`. With redis-py 7 or later, that
    CA may be an intermediate one.

    \b
    Examples:
      shardkv load users.csv
      shardkv load --key-column id --value-column email users.csv.gz
      shardkv load --row-key id --under user/ users.csv
      shardkv load --format map --under config/ settings.json
      shardkv load --controllers 10.0.0.7:7400 < all.jsonl
      shardkv load --from redis://127.0.0.1:6379/0 --under redis/0/
    """
    columns = _choose_columns(Columns.chosen(key_column, value_column, ttl_column), row_key, source)
    if no_header and (form in ("jsonl", "map") or source is not None):
        raise click.UsageError("--no-header is only for CSV files")
    has_no_names = no_header or form == "map"
    if has_no_names and columns.are_chosen:
        raise click.UsageError(f"--format map and --no-header take no --row-key, {COLUMN_OPTIONS}")
    if header_line is not None and (has_no_names or form == "jsonl" or source is not None):
        raise click.UsageError("--header-line is only for CSV files with a header")

    def make_room(sample: KeySample) -> None:
        invocation.administer(lambda admin: admin.make_room(sample, invocation.warn))

    importer = Importer(invocation.open_clerk, counting_keys, invocation.warn, make_room)
    prefix = invocation.key(under)
    if source is not None:
        if files or after:
            raise click.UsageError("--from takes neither FILE nor --after")
        if form or dialect or columns.are_chosen:
            raise click.UsageError(f"--from takes no --dialect, --format, {COLUMN_OPTIONS}")
        loaded, database = importer.copy_from_redis(source, prefix)
        importer.report.note(_describe_proxy_prefix(database, prefix))
        return _report_load(invocation, loaded, importer.report)
    if any("://" in name for name in files):
        raise click.UsageError("FILE cannot be a URL: to copy a Redis, use --from redis://HOST:PORT/DATABASE")
    if not files and sys.stdin.isatty():
        raise click.UsageError("give FILE, or pipe the records into the command")
    read = partial(
        read_records,
        encoding=encoding,
        file_format=form,
        columns=columns,
        dialect=dialect,
        has_header=not no_header,
        header_line=header_line,
    )
    with open_inputs(files or ("-",), read, prefix) as inputs:
        loaded = importer.load_files(inputs, after, needs_unique_keys=columns.is_whole_row)
    _report_load(invocation, loaded, importer.report)


def _choose_columns(columns: Columns, row_key: str | None, source: str | None) -> Columns:
    if columns.ttl == "":
        raise click.UsageError("--ttl-column needs the name of a column or JSON field")
    if row_key is None:
        return columns
    if columns.are_chosen or source is not None:
        raise click.UsageError(f"--row-key cannot be combined with --from, {COLUMN_OPTIONS}")
    if not row_key.strip():
        raise click.UsageError("--row-key needs the name of a column or JSON field")
    return Columns.whole_row(row_key)


def _describe_proxy_prefix(database: int, under: bytes) -> str:
    """Say whether the Redis proxy finds the keys of this database, which were copied under this prefix."""
    expected = f"{PROXY_PREFIX}{database}/"
    if under == expected.encode():
        return f"the keys are under {expected}, where the Redis proxy looks for them by default"
    return (
        f"by default, the Redis proxy looks for the keys of database {database} under {expected}. "
        f"To use them through it, copy with --under {expected}"
    )


def _report_load(invocation: Invocation, loaded: int, report: Report) -> None:
    """Print the result of a load. Raises Failed if any keys were skipped, or the source lacks some."""
    summary = f"{plural(loaded, 'key was', 'keys were')} loaded"
    for note in report.notes:
        invocation.warn(note)
    if report.gaps:
        summary = f"{report.gaps[0]}. {summary}"
    if report.left_out:
        reasons = [
            f"{count:,} {reason}, such as {format_bytes(report.examples[reason][:64]) or repr('')}"
            for reason, count in report.left_out.items()
        ]
        raise Failed(f"{summary}, and these were not: {'; '.join(reasons)}", kind="LeftOut")
    if report.gaps:
        raise Failed(summary, kind="LeftOut")
    invocation.report({"ok": True, "keys": loaded}, summary)


# ---- Dumping


def _parse_file(_: click.Context, __: click.Parameter, name: str | None) -> Path | None:
    if name is not None and name.endswith("/"):
        raise click.BadParameter(
            f"{name!r} is no file: for the keys that begin with it, use --prefix {shlex.quote(name)}"
        )
    return None if name is None else Path(name)


@click.command()
@click.argument("file", required=False, callback=_parse_file, type=NonEmptyPath(dir_okay=False))
@click.option("--prefix", default="", help="Only keys with this prefix. --escaped applies only here.")
@escaped_option
@click.option(
    "--format",
    "form",
    type=click.Choice(FORMATS),
    help="JSON Lines, CSV, or CSV with tabs. By default the name of FILE decides, else jsonl.",
)
@click.option(
    "--snapshot/--no-snapshot",
    default=True,
    help="Dump one consistent state or fail, or scan the live keys page by page.  [default: a snapshot]",
)
@click.option(
    "--apostrophe", is_flag=True, help="In CSV, protect formulas by a leading apostrophe instead of base64."
)
@cluster_command("keys, ok, skipped_locks, snapshot")
@_sigterm_interrupts()
@_rare_garbage_collections()
def dump(
    invocation: Invocation,
    file: Path | None,
    prefix: str,
    form: str | None,
    snapshot: bool,
    apostrophe: bool,
) -> None:
    """Write keys and values to FILE, as JSON Lines or CSV.

    Without FILE, they go to standard output. A name that ends in .gz is compressed. TTLs are rounded up to
    0.01 seconds. Locks, semaphores and registrations are skipped, because their copies would have no holder.

    A dump is a consistent snapshot, while clients keep writing. While others hold all snapshots, the command
    waits for up to two minutes. If it gets no snapshot, it fails. With --no-snapshot, it scans the live keys,
    and may show part of a transaction. `shardkv backup` also saves the users and quotas.

    A FILE that ends in .csv or .tsv gets CSV with commas or tabs. The extension of an unsupported format, such
    as .xlsx, is rejected unless you give --format. Other names get JSON Lines.

    In CSV, a row is written in base64 if a spreadsheet would evaluate one of its cells, such as `=1+1` but not
    `-5`. With --apostrophe, such a cell gets a leading apostrophe instead, and so does base64 that begins with
    `+`. The row's `encoding` is then `escaped` or `escaped-base64`, and `load` removes the apostrophe again.

    \b
    Examples:
      shardkv dump all.jsonl.gz
      shardkv dump --prefix user/ users.csv
    """
    name = "" if file is None or str(file) == "-" else str(file)
    if invocation.output == "json" and not name:
        raise click.UsageError("-o json needs FILE, because the keys go to standard output")
    with convert_errors(UnsupportedFormat, click.UsageError):
        form = form or format_for(name)
        header, line_of = writer_for(form, apostrophe)
    if apostrophe and form == "jsonl":
        invocation.warn("--apostrophe is ignored for JSON Lines")
    wanted = invocation.key(prefix)
    to_terminal = not name and sys.stdout.isatty()
    with (
        invocation.open_clerk() as clerk,
        counting_keys(
            "dumped", ": repeat the command to get a complete dump", is_shown=not to_terminal
        ) as count,
        open_output(file) as raw,  # A file that cannot be written fails before a snapshot is taken.
        entries_to_dump(clerk, wanted, snapshot, invocation.warn) as entries,
        compressed(raw, name) as stream,
    ):
        write = (lambda line: click.echo(format_value(line), nl=False)) if to_terminal else stream.write
        write(header.encode())
        keys, locks = dump_keys(entries, line_of, write, count)
    if not keys:
        warn_about_escapes(prefix)
    if locks:
        invocation.warn(f"skipped {plural(locks, 'lock or registration', 'locks and registrations')}")
    lines = [f"{plural(keys, 'key is', 'keys are')} in {file}"] if name else []
    invocation.report({"ok": True, "keys": keys, "skipped_locks": locks, "snapshot": snapshot}, *lines)
