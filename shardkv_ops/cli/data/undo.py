"""The command `undo`, which reverts the retained changes of a period."""

from datetime import datetime

import click

from shardkv.client import ShardClerk
from shardkv.client.change_history.pager import to_wall_ms
from shardkv.client.undo.pager import BadPeriod
from shardkv.client.undo.plan import PlanFileError
from shardkv.client.undo.results import UndoOutcome, UndoResult
from shardkv.wire.util.key_text import json_bytes
from shardkv.wire.util.text import format_time, plural
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared.clerk import open_clerk
from shardkv_ops.cli.shared.key_arguments import escaped_option, format_key, key_bytes
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import defer_json, print_line, warn
from shardkv_ops.cli.shared.times import TIME_HELP, TimeOption, clock_lag, parse_time

LABELS = {
    UndoOutcome.RESTORED: "restored",
    UndoOutcome.DELETED: "deleted",
    UndoOutcome.UNCHANGED: "already as before",
    UndoOutcome.EXPIRED: "skipped (TTL has expired)",
    UndoOutcome.LOCK: "skipped (lock, semaphore or registration)",
    UndoOutcome.WRITTEN_LATER: "skipped (written later)",
    UndoOutcome.MADE_PERMANENT: "skipped (made permanent)",
    UndoOutcome.UNKNOWN_VALUE: "skipped (previous value unknown)",
    UndoOutcome.UNKNOWN_TTL: "skipped (previous TTL unknown)",
}
PREVIEW_LABELS = LABELS | {UndoOutcome.RESTORED: "to restore", UndoOutcome.DELETED: "to delete"}


@click.command()
@click.argument("prefix")
@click.option("--since", metavar="TIME", required=True, callback=parse_time, help=TIME_HELP)
@click.option(
    "--until",
    metavar="TIME",
    callback=parse_time,
    help="The end of the mistake. Default: the start of this run.",
)
@click.option(
    "--yes", is_flag=True, help="Write the keys. Without it, the command only shows what it would do."
)
@click.option(
    "--strict",
    is_flag=True,
    help="Write nothing if any key is in the way. This is the default, unless you give --partial.",
)
@click.option("--partial", is_flag=True, help="Revert as much as possible, even if that divides a transaction.")
@click.option(
    "--assume-no-ttl",
    is_flag=True,
    help="Also write back keys that changed below feature level 7, where the log records no TTLs. They become "
    "permanent, even if they have expired or were registrations.",
)
@escaped_option
@cluster_options(
    "counts, dry_run, gap, keys, since, until, warnings (keys has the first 1,000 of each outcome)"
)
def undo(
    prefix: str,
    since: TimeOption,
    until: TimeOption | None,
    yes: bool,
    strict: bool,
    partial: bool,
    assume_no_ttl: bool,
    timeout: float,
    output: str,
) -> None:
    """Revert the retained changes of keys.

    Each key that begins with PREFIX and has changed in the period gets its earlier value and what is left of
    its earlier TTL, or is deleted; '' stands for all keys. Locks, semaphores and registrations are skipped and
    listed. `shardkv admin retain` chooses the retained keys.

    The command reverts whole transactions. It writes nothing, and exits with status 1, if a key has changed
    after the period or shares a transaction with keys outside PREFIX. It does the same if the log has a gap, or
    lacks an earlier value or TTL. Stop the writers first, because a key that changes during the run stops it.

    After an interruption, repeat the command with the --since and --until that it has printed.

    \b
    Examples:
      shardkv undo config/ --since 15m
      shardkv undo config/ --since 15m --until 10m --yes
    """
    labels = LABELS if yes else PREVIEW_LABELS

    def period(end: datetime) -> str:
        return f"--since {since_text} --until {format_time(to_wall_ms(end))}"

    def print_period(end: datetime) -> None:
        print_line(f"to repeat this run and spare later writes, give {period(end)}", err=output == "json")

    def print_key(key: bytes, outcome: UndoOutcome) -> None:
        if outcome is not UndoOutcome.UNCHANGED:
            click.echo(f"{labels[outcome]}\t{format_key(key)}")

    with open_clerk(timeout, ShardClerk) as clerk:
        lag_seconds = clock_lag(clerk, key_bytes(prefix))
        start = since.by_cluster(lag_seconds)
        since_text = format_time(to_wall_ms(start))
        try:
            result = clerk.undo(
                key_bytes(prefix),
                since=start,
                until=None if until is None else until.by_cluster(lag_seconds),
                dry_run=not yes,
                strict=strict or not partial,
                partial=partial,
                assume_no_ttl=assume_no_ttl,
                on_start=print_period if yes else None,
                on_key=None if output == "json" else print_key,
            )
        except BadPeriod as error:
            raise click.UsageError(f"{error} (--since, --until)") from None
        except PlanFileError as error:
            raise Failed(str(error)) from None
    if result.gap is not None:
        warn(f"shardkv: {result.gap}")
    if "*" in prefix and not any(result.counts.values()):
        warn("shardkv: a star is an ordinary character in PREFIX, so give only what precedes it")
    if output == "json":
        defer_json({"dry_run": not yes, "since": since_text, **_document(result)})
    else:
        _print_totals(result, labels)
        has_writes = result.counts[UndoOutcome.RESTORED] or result.counts[UndoOutcome.DELETED]
        if has_writes and not yes:
            print_line(f"this was a preview; to write, repeat the command with {period(result.until)} --yes")
    for warning in result.warnings:
        warn(f"shardkv: {warning}")


def _print_totals(result: UndoResult[bytes], labels: dict[UndoOutcome, str]) -> None:
    totals = []
    for outcome, label in labels.items():
        count = result.counts[outcome]
        if count:
            totals.append(f"{plural(count, 'key')} {label}")
    print_line(", ".join(totals) or "no retained key with this prefix has changed in the period")


def _document(result: UndoResult[bytes]) -> dict[str, object]:
    keys = {outcome: [json_bytes(key) for key in listed] for outcome, listed in result.keys.items()}
    return {
        "until": format_time(to_wall_ms(result.until)),
        "gap": result.gap,
        "counts": result.counts,
        "keys": keys,
        "warnings": result.warnings,
    }
