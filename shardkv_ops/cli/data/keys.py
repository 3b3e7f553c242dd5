"""The commands that read and write keys: put, get, delete, scan, incr and their relatives."""

import math
import os
import sys
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from shardkv.client._sync.single_keys import SingleKeys
from shardkv.wire.kv.frames import MAX_VALUE_BYTES
from shardkv.wire.kv.versions import ABSENT, ANY_VERSION
from shardkv.wire.util.key_text import json_bytes
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared.clerk import open_clerk
from shardkv_ops.cli.shared.common import MAX_NUMBER, NonEmptyPath, if_exists_option, report_outcome
from shardkv_ops.cli.shared.key_arguments import (
    escaped_option,
    format_key,
    is_escaped,
    key_bytes,
    warn_about_escapes,
)
from shardkv_ops.cli.shared.key_ranges import parse_range, warn_about_wildcard
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import format_bytes, format_value, print_json, print_result, print_table
from shardkv_ops.cli.shared.progress import counting_keys
from shardkv_ops.cli.shared.ttl_options import TTL_SECONDS, ttl_option

if TYPE_CHECKING:
    from shardkv.client._sync.keys import Keys


def _open_range_clerk(timeout: float) -> Keys:
    from shardkv.client._sync.keys import Keys  # The commands on one key start sooner without it.

    return open_clerk(timeout, Keys)


def _report_ok(output: str, **fields: object) -> None:
    if output == "json":
        print_json({"ok": True, **fields})


file_option = click.option("--file", type=NonEmptyPath(path_type=Path), help="Read the value from this file.")
if_version_option = click.option(
    "--if-version",
    type=click.IntRange(ABSENT, ANY_VERSION),
    metavar="VERSION",
    help="Only if KEY has this version, as `get -o json` prints it, and otherwise exit with 1. 0 means absent.",
)


def read_value(given: str | None, file: Path | None, name: str = "VALUE") -> bytes:
    """Return the value given as an argument or with --file. `-` stands for standard input."""
    if (given is None) == (file is None):
        raise click.UsageError(
            f"give {name} or --file, not both"
            if file is not None
            else f"Missing argument '{name}': give the value, - to read it from standard input, or --file"
        )
    if given is not None and given != "-":
        return os.fsencode(given)
    with nullcontext(sys.stdin.buffer) if file is None else file.open("rb") as stream:
        value = stream.read(MAX_VALUE_BYTES + 1)
    if len(value) > MAX_VALUE_BYTES:
        raise Failed(
            f"the value has more than {MAX_VALUE_BYTES:,} bytes, which is the most that a server can allow"
        )
    return value


@click.command()
@click.argument("key")
@click.argument("value", required=False)
@file_option
@ttl_option
@if_version_option
@escaped_option
@cluster_options("ok (with --if-version also version, which is null if KEY was not set)")
def put(
    key: str,
    value: str | None,
    file: Path | None,
    ttl: float | None,
    if_version: int | None,
    timeout: float,
    output: str,
) -> None:
    """Set KEY to VALUE. A dash as VALUE reads it from standard input.

    With --if-version, it prints the new version. To store a lone dash, pipe it in, as in the last example.

    \b
    Examples:
      shardkv put greeting hello
      shardkv put photo --file photo.jpg
      date | shardkv put now -
      printf %s - | shardkv put dash -
    """
    content = read_value(value, file)
    with open_clerk(timeout, SingleKeys) as clerk:
        if if_version is None:
            clerk.put(key_bytes(key), content, ttl=ttl)
            _report_ok(output)
            return
        version = clerk.put_if(key_bytes(key), content, if_version, ttl=ttl)
    reason = f"{key}: not set: " + (
        f"the key does not have version {if_version}" if if_version else "the key exists"
    )
    report_outcome(output, version is not None, reason, ok=version is not None, version=version)
    if output != "json":
        click.echo(version)


@click.command()
@click.argument("key")
@click.option(
    "--consistency",
    type=click.Choice(["leader", "any", "stale"]),
    default="leader",
    show_default=True,
    help=(
        "Which replica serves the read. `any` is as current as `leader`; `stale` does not wait and may miss "
        "the latest writes."
    ),
)
@escaped_option
@cluster_options("found, key, value, version (value is null if the key is absent)")
def get(key: str, consistency: str, timeout: float, output: str) -> None:
    """Print the value of KEY. Exit with 1 if it is absent.

    In JSON, the version of an absent key is 0. It is null with a --consistency other than `leader`.

    \b
    Examples:
      shardkv get greeting
      shardkv get greeting --consistency stale
    """
    with open_clerk(timeout, SingleKeys) as clerk:
        if output == "json" and consistency == "leader":
            entry = clerk.get_entry(key_bytes(key))
            value, version = (None, None) if entry is None else (entry.value, entry.version)
        else:
            value, version = clerk.get(key_bytes(key), consistency=consistency), None  # type: ignore[call-overload]
    if value is None:
        warn_about_escapes(key)
    report_outcome(
        output,
        value is not None,
        f"{key}: no such key",
        key=json_bytes(key_bytes(key)),
        found=value is not None,
        value=None if value is None else json_bytes(value),
        version=ABSENT if value is None else version,
    )
    if value is not None and output != "json":
        if sys.stdout.isatty():
            click.echo(format_value(value))
        else:
            sys.stdout.buffer.write(value)


@click.command()
@click.argument("key")
@click.argument("value", required=False)
@file_option
@escaped_option
@cluster_options("ok")
def append(key: str, value: str | None, file: Path | None, timeout: float, output: str) -> None:
    """Append VALUE to the value of KEY. A dash as VALUE reads it from standard input.

    \b
    Example:
      shardkv append greeting ', world'
    """
    content = read_value(value, file)
    with open_clerk(timeout, SingleKeys) as clerk:
        clerk.append(key_bytes(key), content)
    _report_ok(output)


# The arguments of `counting_keys` for a range deletion.
DELETED = "deleted", ", and perhaps up to 1,000 more: repeat the command to delete the rest"
DELETE_ALL = "`shardkv delete-range '' ''` deletes all keys"


@click.command()
@click.argument("key", required=False)
@click.option("--prefix", help="Delete all keys with this prefix instead, and print their number.")
@if_version_option
@if_exists_option("key")
@escaped_option
@cluster_options("existed, ok (with --prefix or --if-version deleted, ok)")
def delete(
    key: str | None, prefix: str | None, if_version: int | None, if_exists: bool, timeout: float, output: str
) -> None:
    """Delete KEY. Exit with 1 if it was absent.

    \b
    Examples:
      shardkv delete greeting
      shardkv delete --prefix session/
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("give KEY or --prefix" + (", not both" if key is not None else ""))
    if prefix == "":
        raise click.UsageError(f"--prefix is empty: {DELETE_ALL}")
    if if_version is not None:
        if key is None:
            raise click.UsageError("--if-version needs KEY, and cannot be combined with --prefix")
        if if_exists:
            raise click.UsageError("give either --if-version or --if-exists")
        with open_clerk(timeout, SingleKeys) as clerk:
            done = clerk.delete_if(key_bytes(key), if_version)
        reason = f"{key}: not deleted: the key is absent, or does not have version {if_version}"
        report_outcome(output, done, reason, ok=done, deleted=done)
        return
    if prefix is not None:
        with _open_range_clerk(timeout) as clerk:
            with counting_keys(*DELETED) as counter:
                deleted = clerk.delete_prefix(key_bytes(prefix), on_progress=counter)
            if not deleted:
                warn_about_escapes(prefix)
                warn_about_wildcard(clerk, prefix, DELETE_ALL)
        print_result(output, {"ok": True, "deleted": deleted}, deleted)
        return
    assert key is not None
    with open_clerk(timeout, SingleKeys) as clerk:
        existed = clerk.delete(key_bytes(key))
    if not existed:
        warn_about_escapes(key)
        if "*" in key:
            with _open_range_clerk(timeout) as range_clerk:
                warn_about_wildcard(range_clerk, key, DELETE_ALL)
    succeeded = existed or if_exists
    report_outcome(output, succeeded, f"{key}: no such key", ok=succeeded, existed=existed)


@click.command()
@click.argument("key")
@click.argument("old")
@click.argument("new", required=False)
@file_option
@click.option("--absent", is_flag=True, help="Set KEY only if it is absent, and ignore OLD.")
@ttl_option
@escaped_option
@cluster_options("ok, swapped")
def cas(
    key: str,
    old: str,
    new: str | None,
    file: Path | None,
    absent: bool,
    ttl: float | None,
    timeout: float,
    output: str,
) -> None:
    """Set KEY to NEW if its value is OLD. Exit with 1 if not.
    A dash as OLD or NEW reads it from standard input.

    \b
    Example:
      shardkv cas job/7 queued running
    """
    if old == new == "-" and not absent:
        raise click.UsageError(
            "only one of OLD and NEW can come from standard input: read the other with --file"
        )
    before = None if absent else read_value(old, None, "OLD")
    after = read_value(new, file, "NEW")
    with open_clerk(timeout, SingleKeys) as clerk:
        swapped = clerk.cas(key_bytes(key), before, after, ttl=ttl)
    reason = f"{key}: not swapped: the current value differs"
    report_outcome(output, swapped, reason, ok=swapped, swapped=swapped)


@click.command()
@click.argument("start", default="")
@click.argument("end", default="")
@click.option("--prefix", help="Only keys with this prefix.")
@click.option("--limit", type=click.IntRange(0, MAX_NUMBER), help="Maximum number of pairs.")
@click.option("--reverse", is_flag=True, help="Print the largest key first.")
@click.option("--keys-only", is_flag=True, help="Print keys without their values.")
@escaped_option
@cluster_options("a list of key, value, version (with --keys-only a list of keys)")
def scan(
    start: str,
    end: str,
    prefix: str | None,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    timeout: float,
    output: str,
) -> None:
    """Print the pairs with START <= key < END, in key order.

    With --escaped, each key is printed exactly as other commands read it with that option.

    \b
    Examples:
      shardkv scan --prefix user/ --limit 10
      shardkv scan item/0010 item/0020 --keys-only
    """
    key_range = parse_range(start, end, prefix)
    with _open_range_clerk(timeout) as clerk:
        if keys_only:
            _print_keys(clerk.scan(*key_range, limit, reverse=reverse, keys_only=True), output)
        elif output == "json":
            print_json(
                [
                    {"key": json_bytes(key), "value": json_bytes(entry.value), "version": entry.version}
                    for key, entry in clerk.scan_entries(*key_range, limit, reverse=reverse)
                ]
            )
        else:
            pairs = clerk.scan(*key_range, limit, reverse=reverse)
            if sys.stdout.isatty() and not is_escaped():  # A table would fold long keys.
                print_table(
                    ("key", "value"), [(format_bytes(key), format_bytes(value)) for key, value in pairs]
                )
            else:
                for key, value in pairs:
                    click.echo(f"{format_key(key)}\t{format_bytes(value)}")
        warn_about_wildcard(clerk, prefix or start)


@click.command()
@click.argument("prefix", default="")
@click.option("--delimiter", default="/", show_default=True, help="What separates the levels.")
@click.option("--after", default="", metavar="KEY", help="Continue a listing after this key or subtree.")
@click.option("--limit", type=click.IntRange(0, MAX_NUMBER), help="Maximum number of lines.")
@escaped_option
@cluster_options("a list of keys")
def ls(prefix: str, delimiter: str, after: str, limit: int | None, timeout: float, output: str) -> None:
    """List one level of the key hierarchy below PREFIX.

    Each key is cut after the next delimiter, so a subtree appears once. PREFIX is taken literally: end it with
    the delimiter to look into a subtree.

    \b
    Examples:
      shardkv ls
      shardkv ls config/web/
    """
    if not delimiter:
        raise click.UsageError("--delimiter is empty: `shardkv scan --keys-only` lists all keys")
    with _open_range_clerk(timeout) as clerk:
        keys = clerk.list_keys(
            key_bytes(prefix), delimiter=key_bytes(delimiter), after=key_bytes(after), limit=limit
        )
        if not _print_keys(keys, output):
            warn_about_escapes(prefix)
        warn_about_wildcard(clerk, prefix)


def _print_keys(keys: Iterable[bytes], output: str) -> int:
    """Print the keys, and return their number."""
    if output == "json":
        listed = [json_bytes(key) for key in keys]
        print_json(listed)
        return len(listed)
    count = 0
    for key in keys:
        click.echo(format_key(key))
        count += 1
    return count


@click.command()
@click.argument("key")
@click.argument("ttl", type=TTL_SECONDS, required=False)
@click.option("--never", is_flag=True, help="Remove the TTL of KEY.")
@escaped_option
@cluster_options("existed, ok")
def expire(key: str, ttl: float | None, never: bool, timeout: float, output: str) -> None:
    """Let KEY expire TTL seconds from now. Exit with 1 if it is absent.

    \b
    Examples:
      shardkv expire session/42 3600
      shardkv expire session/42 --never
    """
    if (ttl is None) != never:
        raise click.UsageError("give TTL or --never" + (", not both" if never else ""))
    with open_clerk(timeout, SingleKeys) as clerk:
        existed = clerk.expire(key_bytes(key), ttl)
    report_outcome(output, existed, f"{key}: no such key", ok=existed, existed=existed)


@click.command()
@click.argument("key")
@escaped_option
@cluster_options("found, key, ttl (in seconds; ttl is null if the key does not expire)")
def ttl(key: str, timeout: float, output: str) -> None:
    """Print the remaining TTL of KEY in seconds (a lower bound).

    If KEY does not expire, print "never". Exit with 1 if it is absent.

    \b
    Example:
      shardkv ttl session/42
    """
    with open_clerk(timeout, SingleKeys) as clerk:
        remaining = clerk.ttl(key_bytes(key))
    report_outcome(
        output,
        remaining is not None,
        f"{key}: no such key",
        key=json_bytes(key_bytes(key)),
        found=remaining is not None,
        ttl=None if remaining is None or remaining == math.inf else remaining,
    )
    if remaining is not None and output != "json":
        click.echo("never" if remaining == math.inf else f"{remaining:g}")


# ---- Counters, conditional writes and range operations


class Increment(click.IntRange):
    """An integer argument that may be negative. Any other word that begins with a dash is an unknown option."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, str) and value.startswith("-") and not value[1:].isdigit():
            raise click.NoSuchOption(value, ctx=ctx)
        return super().convert(value, param, ctx)


class SignedArgumentsCommand(click.Command):
    """A command whose arguments may begin with one dash, as negative numbers do."""

    ignore_unknown_options = True

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # With that setting, click would also take an unknown long option for an argument. So a strict parser
        # checks the line first, with a placeholder for each word that does not begin with two dashes.
        strict_parser = self.make_parser(ctx)
        strict_parser.ignore_unknown_options = False
        strict_parser.parse_args([word if word.startswith("--") else "placeholder" for word in args])
        return super().parse_args(ctx, args)


@click.command(cls=SignedArgumentsCommand)
@click.argument("key")
@click.argument("by", default=1, type=Increment(-MAX_NUMBER - 1, MAX_NUMBER))
@ttl_option
@escaped_option
@cluster_options("ok, value")
def incr(key: str, by: int, ttl: float | None, timeout: float, output: str) -> None:
    """Add BY to the integer in KEY. Print the result.

    BY is 1 by default, and may be negative. An absent key counts as 0. --ttl applies only if the key was
    absent.

    \b
    Examples:
      shardkv incr visits
      shardkv incr stock/apples 10
    """
    with open_clerk(timeout, SingleKeys) as clerk:
        number = clerk.incr(key_bytes(key), by, ttl=ttl)
    print_result(output, {"ok": True, "value": number}, number)


@click.command("put-if-absent")
@click.argument("key")
@click.argument("value", required=False)
@file_option
@ttl_option
@escaped_option
@cluster_options("ok, set")
def put_if_absent(
    key: str, value: str | None, file: Path | None, ttl: float | None, timeout: float, output: str
) -> None:
    """Set KEY to VALUE if KEY is absent. Exit with 1 if not. A dash as VALUE reads it from standard input.

    \b
    Example:
      shardkv put-if-absent user/ada Ada
    """
    content = read_value(value, file)
    with open_clerk(timeout, SingleKeys) as clerk:
        was_set = clerk.put_if_absent(key_bytes(key), content, ttl=ttl)
    report_outcome(output, was_set, f"{key}: not set: the key exists", ok=was_set, set=was_set)


@click.command()
@click.argument("start", default="")
@click.argument("end", default="")
@click.option("--prefix", help="Only keys with this prefix.")
@escaped_option
@cluster_options("count")
def count(start: str, end: str, prefix: str | None, timeout: float, output: str) -> None:
    """Count the keys with START <= key < END.

    The count is not a snapshot: the command counts up to 32,768 keys of a shard at a time. --timeout applies
    to each of these steps.

    \b
    Example:
      shardkv count --prefix user/
    """
    key_range = parse_range(start, end, prefix)
    with _open_range_clerk(timeout) as clerk:
        with counting_keys("counted") as counter:
            found = clerk.count(*key_range, on_progress=counter)
        warn_about_wildcard(clerk, prefix or start)
    if not found:
        warn_about_escapes(start, end, prefix)
    print_result(output, {"count": found}, found)


@click.command("delete-range")
@click.argument("start")
@click.argument("end")
@escaped_option
@cluster_options("deleted, ok")
def delete_range(start: str, end: str, timeout: float, output: str) -> None:
    """Delete the keys with START <= key < END. Print their number.

    Give '' as START or END for an open end. The deletion is not atomic: the command deletes up to 10,000 keys
    of a shard at a time. --timeout applies to each of these steps.

    \b
    Example:
      shardkv delete-range log/2025-01 log/2025-07
    """
    key_range = parse_range(start, end, None)
    with _open_range_clerk(timeout) as clerk, counting_keys(*DELETED) as counter:
        deleted = clerk.delete_range(*key_range, on_progress=counter)
    if not deleted:
        warn_about_escapes(start, end)
    print_result(output, {"ok": True, "deleted": deleted}, deleted)
