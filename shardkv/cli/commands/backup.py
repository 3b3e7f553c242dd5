"""The commands `backup …`, `restore` and `upgrade`. The mechanisms are in `shardkv.backup`."""

from __future__ import annotations

import asyncio
import os
import shlex
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial, wraps
from pathlib import Path
from random import Random
from typing import TypeVar

import click
from click.core import ParameterSource
from rich.filesize import decimal
from rich.progress import (
    BarColumn,
    DownloadColumn,
    Progress,
    TextColumn,
    TimeElapsedColumn,
    TransferSpeedColumn,
)

from shardkv.admin.errors import Failed
from shardkv.admin.retention import set_rule
from shardkv.admin.session import Session
from shardkv.backup import catalog
from shardkv.backup.clusters import cluster_labels
from shardkv.backup.create import Backup, BackupProgress
from shardkv.backup.encryption import EncryptedStore, make_key_file, read_key_file
from shardkv.backup.holds import Hold, active_holds
from shardkv.backup.manifest import BackupError, Damaged, Manifest, format_time
from shardkv.backup.merge_users import merge_users
from shardkv.backup.open import open_store
from shardkv.backup.put_back import PutBackCounts, archive_end_ms, before_loss, lost_groups, put_back
from shardkv.backup.recovery_window import RecoveryWindows
from shardkv.backup.release_0_1 import accounts_of
from shardkv.backup.restore import Restore
from shardkv.backup.restore_point import LATEST, RestorePoint, TargetTime, choose_restore_point, cluster_of
from shardkv.backup.restored_accounts import RestoredAccounts, read_accounts
from shardkv.backup.store import Store
from shardkv.cli.commands.data import parse_range
from shardkv.cli.commands.users import new_token, verifier_of
from shardkv.cli.common import FiniteRange, LazyGroup, NonEmptyPath, handle_errors, output_option_with
from shardkv.cli.keys import escaped_option, warn_about_escapes
from shardkv.cli.options import (
    controllers_option,
    find_controllers,
    find_login,
    find_secret_file,
    find_tls,
    run_async,
)
from shardkv.cli.output import console, print_json, print_line, print_result, print_table, warn
from shardkv.cli.session import with_session
from shardkv.client import AsyncShardClerk
from shardkv.observe.backup_times import forget_archiver, report_backup
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import AccessDenied, AdminRefused, BadQuery, ControllerUnavailable
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.util.text import format_duration, plural

T = TypeVar("T")
MEGABYTE = 1_000_000
NICENESS = 10  # A backup lowers its CPU priority by this much, because its machine may also run servers.
# The timeout of one request to the controllers.
CONTROLLER_TIMEOUT_SECONDS = 10.0
PUT_BACK_SECONDS = 60.0  # The timeout for putting back one page of keys.
PROGRESS_SECONDS = 10.0  # The interval between two progress lines if there is no progress bar.
LATER_REVOCATIONS = (
    "revocations made after the backup were not restored, unless a later backup has them: check `shardkv admin "
    "revoke --list`, and repeat those that are missing"
)
LATER_USERS = (
    "users and tokens that were removed after the newest backup have returned, and later users and revocations "
    "are missing: check `shardkv admin user list` and `shardkv admin revoke --list`"
)
UNARCHIVED_CHANGES = (
    "any users, tokens and certificates that were withdrawn after the archiver's last round have returned: "
    "check `shardkv admin user list` and `shardkv admin revoke --list`"
)

url_argument = click.argument("url", metavar="URL")
rate_option = click.option(
    "--rate", type=FiniteRange(0, 1e6), default=0.0, help="Speed limit in MB/s; 0 is no limit."
)


scratch_option = click.option(
    "--scratch",
    type=NonEmptyPath(path_type=Path, file_okay=False, exists=True),
    help=(
        "Directory with space for the data of all groups. The default is the system's directory for "
        "temporary files."
    ),
)
cluster_option = click.option(
    "--cluster",
    default="",
    metavar="CLUSTER",
    help="Use the backups of this cluster, as `shardkv backup list` shows it, if URL has those of several.",
)

_opened_stores: list[Store] = []  # The stores that this command has opened.


def _reporting_foreign_files(command: Callable[..., T]) -> Callable[..., T]:
    """Decorate a command so that it reports the unknown files (`.DS_Store`, copies) ignored in a store."""

    @wraps(command)
    def run(*arguments: object, **options: object) -> T:
        try:
            return command(*arguments, **options)
        finally:
            while _opened_stores:
                store = _opened_stores.pop()
                if store.foreign:
                    others = len(store.foreign) - 1
                    more = f" and {plural(others, 'other')} are" if others else " is"
                    print_line(
                        f"! {store.url}: {min(store.foreign)}{more} not from shardkv, and ignored", err=True
                    )

    return run


def store_options(command: Callable[..., T]) -> Callable[..., T]:
    """Add the options that configure a backup store, as `open_given_store` takes them."""
    command = _reporting_foreign_files(command)
    command = click.option(
        "--key-file",
        envvar="SHARDKV_BACKUP_KEY_FILE",
        type=NonEmptyPath(path_type=Path, dir_okay=False),
        help="File with the key that encrypts everything at URL. `shardkv backup key` creates one.",
    )(command)
    command = click.option(
        "--region",
        envvar="AWS_REGION",
        default="",
        help="Region of the S3 bucket. Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.",
    )(command)
    return click.option(
        "--endpoint",
        envvar="AWS_ENDPOINT_URL",
        default="",
        help="URL of the S3 server, if it is not Amazon's.",
    )(command)


def open_given_store(
    url: str, endpoint: str, region: str, key_file: Path | None, create: bool = False
) -> Store:
    """Open the store at `url`, with encryption if there is a key. Writers pass `create`. Raises BackupError."""
    store = open_store(url, endpoint, region, create)
    store.on_wait = print_note
    _opened_stores.append(store)
    return store if key_file is None else EncryptedStore(store, read_key_file(key_file))


async def create_store(session: Session, url: str, endpoint: str, region: str, key_file: Path | None) -> Store:
    """Open the store for writing, but only once the cluster has replied, so that no empty store is left behind.

    Raises BackupError, ControllerUnavailable.
    """
    await session.controller.query(None, CONTROLLER_TIMEOUT_SECONDS)
    return open_given_store(url, endpoint, region, key_file, create=True)


@click.group(cls=LazyGroup, lazy={"archive": "shardkv.cli.commands.archive:archive"})
def backup() -> None:
    """Back up the cluster to a directory or to S3.

    URL is a directory, such as ./backups, or s3://bucket/prefix.

    The S3 endpoint comes from the first of these that is set: --endpoint, AWS_ENDPOINT_URL_S3,
    AWS_ENDPOINT_URL, the profile's `services` section, and the profile's `endpoint_url`. The default is Amazon
    S3. The region comes from --region, AWS_REGION, AWS_DEFAULT_REGION or the profile, in that order. The
    default is us-east-1.

    Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, a web identity, the profile (AWS_PROFILE
    or the default one), or a container or instance role, in that order. For an SSO profile, export them with
    `aws configure export-credentials --format env`. If the store uses a private CA, set SSL_CERT_FILE.

    \b
    Examples:
      shardkv backup create ./backups
      shardkv backup list ./backups
    """


def _progress_bar() -> Progress:
    return Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(),
        TransferSpeedColumn(),
        TimeElapsedColumn(),
        console=console(),
        transient=True,
        disable=not console().is_terminal,
    )


def _manifest_json(manifest: Manifest, store: Store) -> dict[str, object]:
    """Return the JSON fields that describe a backup."""
    return {
        "id": manifest.id,
        "cluster": manifest.cluster,
        "moment": format_time(manifest.time_ms),
        "config_num": manifest.config_num,
        "shards": manifest.shards,
        "groups": len(manifest.groups),
        "pairs": manifest.key_count,
        "bytes": manifest.size,
        "chunks": len(manifest.digests()),
        "key": store.key_id or None,
    }


@backup.command()
@url_argument
@rate_option
@store_options
@controllers_option
@output_option_with(
    "bytes, chunks, cluster, config_num, groups, id, key, moment, new_chunks, ok, pairs, replicas, shards, "
    "warnings, written_bytes (replicas: the source of each group's data)"
)
@handle_errors
def create(
    url: str,
    rate: float,
    endpoint: str,
    region: str,
    key_file: Path | None,
    controllers: str | None,
    output: str,
) -> None:
    """Take a consistent snapshot of all shards. It writes only data that is new since the last backup.

    The command compares the data that it copied with the group's other replicas. It warns if one of them
    differs, or if none can confirm the data. It fails if no majority agrees.

    \b
    Example:
      shardkv backup create s3://bucket/prefix
    """
    done, warnings = BackupProgress(), list[str]()

    async def run(session: Session) -> tuple[Manifest, Store]:
        nonlocal done, warnings
        store = await create_store(session, url, endpoint, region, key_file)
        os.nice(NICENESS)
        with _progress_bar() as bar:
            task = bar.add_task("read", total=None)
            work = Backup(
                session.controller,
                session.dialer,
                store,
                Random(),
                rate * MEGABYTE,
                lambda progress: bar.update(task, completed=progress.read),
                print_note,
                encryption_login(),
            )
            reporting = asyncio.create_task(_report_progress(work))
            try:
                manifest = await work.create()
            finally:
                reporting.cancel()
            done, warnings = work.progress, work.warnings
            await report_backup(session.dialer, session.controller.addresses, "backup", manifest.time_ms)
            return manifest, store

    manifest, store = with_session(controllers, run)
    if output == "json":
        fields = _manifest_json(manifest, store) | {
            "new_chunks": done.written,
            "written_bytes": done.stored,
            "warnings": warnings,
        }
        fields["replicas"] = {str(gid): group.replicas for gid, group in manifest.groups.items()}
        print_json({"ok": True, **fields})
        return
    print_line(
        f"backup {manifest.id} shows {format_time(manifest.time_ms)}: {decimal(manifest.size)} of "
        f"{plural(len(manifest.groups), 'group')} under configuration {manifest.config_num}; "
        f"{plural(done.written, 'chunk is', 'chunks are')} new ({decimal(done.stored)} compressed), "
        f"{plural(done.reused, 'was', 'were')} there"
    )
    for warning in warnings:
        print_line(f"! {warning}")


def print_note(line: str) -> None:
    click.echo(f"backup: {line}", err=True)


async def _report_progress(work: Backup) -> None:
    """If there is no progress bar, print a line periodically, so that a long backup does not seem to hang."""
    while not console().is_terminal:
        await asyncio.sleep(PROGRESS_SECONDS)
        done = work.progress
        print_note(
            f"{decimal(done.read)} read so far, {plural(done.written, 'chunk')} stored, "
            f"{plural(done.reused, 'was', 'were')} there"
        )


@backup.command()
@click.argument("file", type=NonEmptyPath(path_type=Path, dir_okay=False))
@output_option_with("key, ok")
@handle_errors
def key(file: Path, output: str) -> None:
    """Create an encryption key in FILE for --key-file. Keep a copy: without the key no backup can be read.

    \b
    Examples:
      shardkv backup key backup.key
      shardkv backup create ./backups --key-file backup.key
    """
    created = make_key_file(file)
    print_result(
        output,
        {"ok": True, "key": created.id},
        f"{file} has key {created.id}. Keep a copy in a safe place: without the key no backup can be read",
    )


@backup.command("list")
@url_argument
@store_options
@output_option_with(
    "a list of archived_until, bytes, chunks, cluster, cluster_label, config_num, groups, holds, id, key, "
    "moment, pairs, shards (pairs: the number of keys; archived_until: a time, or null; key: the id of the "
    "encryption key, or null; cluster_label: the value for --cluster; holds: a list of backup, reason, "
    "seconds_left)"
)
@handle_errors
def list_backups(url: str, endpoint: str, region: str, key_file: Path | None, output: str) -> None:
    """List the backups at URL, the oldest first.

    "archived until" is the latest time that `restore --at` can reach from that backup.

    "cluster" is the cluster's name, with a suffix if different clusters at URL have the same name.

    "held" appears if the schedule keeps a backup in addition to --keep, and says for how long and why.

    "keys" is counted when the copy begins, so it is approximate under load.

    \b
    Example:
      shardkv backup list ./backups
    """
    store = open_given_store(url, endpoint, region, key_file)
    labels: dict[str, str] = {}
    holds: dict[str, list[Hold]] = {}

    async def run() -> tuple[list[tuple[Manifest, str | None]], list[Damaged]]:
        manifests, corrupt = await catalog.scan(store)
        labels.update(await cluster_labels(store, manifests))
        holds.update(await active_holds(store))
        windows = RecoveryWindows(store)
        found = [(manifest, await windows.end_ms(manifest)) for manifest in manifests]
        return [
            (manifest, format_time(ms) if ms else None) for manifest, ms in found
        ], corrupt + windows.damaged

    found, corrupt = run_async(run)
    for error in corrupt:
        print_line(f"! {error}", err=True)
    if output == "json":
        print_json(
            [
                _manifest_json(manifest, store)
                | {"cluster_label": labels[manifest.id], "archived_until": until}
                | {"holds": [asdict(hold) for hold in holds.get(manifest.id, [])]}
                for manifest, until in found
            ]
        )
        return
    has_holds = any(manifest.id in holds for manifest, _ in found)
    print_table(
        (
            "backup",
            "moment",
            "groups",
            "keys",
            "size",
            "cluster",
            *(["held"] if has_holds else []),
            "archived until",
        ),
        [
            (
                fields["id"],
                fields["moment"],
                fields["groups"],
                f"{fields['pairs']:,}",
                decimal(manifest.size),
                labels[manifest.id],
                *([_describe_holds(holds.get(manifest.id, []))] if has_holds else []),
                until or "-",
            )
            for manifest, until in found
            if (fields := _manifest_json(manifest, store))
        ],
    )


def _describe_holds(holds: list[Hold]) -> str:
    if not holds:
        return "-"
    left = format_duration(max(hold.seconds_left for hold in holds))
    return f"{left}: {'; '.join(sorted({hold.reason for hold in holds}))}"


@backup.command("forget-archiver")
@controllers_option
@output_option_with("ok")
@handle_errors
def forget_archiver_command(controllers: str | None, output: str) -> None:
    """Stop reporting an archiver that is off for good.

    `shardkv status` then expects neither an archive nor scheduled backups, until an archiver announces them
    again. A running archiver does that within 30 seconds. Nothing is deleted.

    \b
    Example:
      shardkv backup forget-archiver
    """

    async def run(session: Session) -> None:
        await forget_archiver(session.dialer, session.controller, CONTROLLER_TIMEOUT_SECONDS)

    with_session(controllers, run)
    print_result(output, {"ok": True}, "the cluster expects no archiver until one runs again")


@backup.command()
@url_argument
@click.argument("id", required=False, default="")
@store_options
@output_option_with("bytes, chunks, cluster, config_num, groups, id, key, moment, ok, pairs, shards")
@handle_errors
def verify(url: str, id: str, endpoint: str, region: str, key_file: Path | None, output: str) -> None:
    """Read a whole backup and check it against its checksums. The default is the newest backup.

    \b
    Example:
      shardkv backup verify ./backups
    """
    store = open_given_store(url, endpoint, region, key_file)

    async def run() -> Manifest:
        manifest = await catalog.find(store, id)
        total = len(manifest.digests())
        with Progress(console=console(), transient=True, disable=not console().is_terminal) as bar:
            task = bar.add_task("chunks", total=total)
            async with catalog.reading(store, manifest):
                await catalog.verify(store, manifest, lambda count: bar.update(task, completed=count))
        return manifest

    manifest = run_async(run)
    if output == "json":
        print_json({"ok": True, **_manifest_json(manifest, store)})
    else:
        fields = _manifest_json(manifest, store)
        print_line(
            f"backup {manifest.id} is complete: "
            f"{plural(len(manifest.digests()), 'chunk matches its checksum', 'chunks match their checksums')}, "
            f"and {fields['pairs']:,} {'key matches' if fields['pairs'] == 1 else 'keys match'} "
            "the counts and digests of their shards"
        )
        print_line(f"it is a backup of cluster {manifest.cluster}")


@backup.command()
@url_argument
@click.argument("id")
@store_options
@output_option_with("chunks, ok, postponed, segments")
@handle_errors
def delete(url: str, id: str, endpoint: str, region: str, key_file: Path | None, output: str) -> None:
    """Delete a backup. Chunks and archived logs that no other backup needs are deleted too.

    \b
    Example:
      shardkv backup delete ./backups 20260314T020000Z-5f3a9c
    """
    deleted = run_async(partial(catalog.delete, open_given_store(url, endpoint, region, key_file), id))
    chunks, segments = deleted or (0, 0)
    if output == "json":
        print_json({"ok": True, "chunks": chunks, "segments": segments, "postponed": deleted is None})
    elif deleted is None:
        print_line(
            f"backup {id} is deleted. Another backup is running, was interrupted less than a day ago, or has "
            "a corrupt manifest (`shardkv backup list`): the next deletion removes the chunks that no backup "
            "needs"
        )
    else:
        click.echo(
            f"backup {id} is deleted, with {plural(chunks, 'chunk')} and {plural(segments, 'segment')} of the "
            "archive"
        )


def _parse_time(context: click.Context, parameter: click.Parameter, value: str | None) -> TargetTime:
    """Parse an ISO 8601 time, UTC by default, into milliseconds since the epoch, or the word "latest"."""
    if value is None:
        return None
    if value == LATEST:
        return LATEST
    try:
        when = datetime.fromisoformat(value)
        at_ms = int((when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp() * 1000)
        format_time(at_ms)  # This raises if the time zone shifts the time out of the years 1 to 9999.
        return at_ms
    except (ValueError, OverflowError):
        raise click.BadParameter(f"{value!r} is not a time like 2026-11-25T12:34:56Z, or `latest`") from None


def _warn(warnings: list[str], line: str) -> None:
    """Print a warning at once, while the user can still interrupt, and keep it for the JSON output."""
    warnings.append(line)
    print_line(f"! {line}", err=True)


def _point_json(point: RestorePoint) -> dict[str, object]:
    """Return the JSON fields that say where restored keys come from."""
    return {
        "id": point.manifest.id,
        "cluster": point.cluster.name,
        "cluster_label": point.cluster.label,
        "moment": format_time(point.time_ms),
    }


def _newer_archive(manifest: Manifest) -> str:
    return f"the archive is newer than backup {manifest.id}, which shows {format_time(manifest.time_ms)}"


async def _how_to_restore_later_writes(store: Store, point: RestorePoint, command: str) -> str:
    """How `command` restores everything, or "" if the archive has nothing after `point`.

    The archive does not show whether a group was lost or has left.
    """
    windows, backups = RecoveryWindows(store), point.cluster.backups
    # Any backup counts, because an older one reaches further than one whose last writes `recover` has lost.
    archived_ms = max([await windows.end_ms(each) or 0 for each in backups])
    if archived_ms <= point.time_ms:
        return ""
    everything = f"`{command} --at {LATEST}`"
    left_ms = await windows.last_end_ms(
        point.manifest, lambda each: bool(each.watermark and each.watermark.has_left)
    )
    if left_ms and left_ms < archived_ms:
        return (
            f"A group has left since. If its data was lost, use `--at {format_time(left_ms)}`, when its "
            f"archive ends. Otherwise {everything} includes all later writes"
        )
    latest_ms = max(archived_ms, backups[-1].time_ms)
    return f"To include the later writes, use `--at {format_time(latest_ms)}`, or run {everything}"


def _restore_arguments() -> list[str]:
    """The running `restore` command, without its login and its choice of a backup."""
    context = click.get_current_context()
    words = ["shardkv", "restore", context.params["url"]]
    for option in context.command.params:
        name = str(option.name)
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if is_given and name in ("endpoint", "region", "key_file", "controllers", "scratch"):
            words += [option.opts[0], str(context.params[name])]
    return [*words, "--merge-users"] if context.params["is_merging"] else words


@click.command()
@url_argument
@click.argument("id", required=False, default="")
@click.option(
    "--at",
    callback=_parse_time,
    metavar="TIME",
    help="Restore to this point in time, from the archived log. Give a time in ISO 8601, UTC by default, or "
    "`latest` for the latest time that the backups and the archive cover.",
)
@cluster_option
@click.option(
    "--merge-users",
    "is_merging",
    is_flag=True,
    help="Add the backup's users and quotas that the cluster lacks. Existing users and access control stay as "
    "they are.",
)
@scratch_option
@rate_option
@store_options
@controllers_option
@output_option_with(
    "applied_changes, bytes, cluster, cluster_label, id, keys, moment, ok, skipped_grants, users, warnings "
    "(users: a sentence, or null; applied_changes and skipped_grants: lists that describe the access that was "
    "withdrawn and granted after that moment)"
)
@handle_errors
def restore(
    url: str,
    id: str,
    at: TargetTime,
    cluster: str,
    is_merging: bool,
    scratch: Path | None,
    rate: float,
    endpoint: str,
    region: str,
    key_file: Path | None,
    controllers: str | None,
    output: str,
) -> None:
    """Restore a backup into an empty cluster. The default is the newest backup.

    Without --at, the archive's later writes are left out, with a warning. `--at latest` restores them too.

    The number of groups and replicas may differ from the original. Until the restore is complete, the cluster
    rejects clients. If the restore is interrupted, run it again: it starts from the beginning. Or delete what
    it wrote with `shardkv admin abort-restore`. If the cluster rejects the backup's revocations, the restore
    fails before it adds a user or admits a client, and can be repeated.

    Users and quotas are those of the restored time. Later revocations, removals of users or permissions, and
    replaced tokens apply too, if the archive or a later backup has them. Later grants are only listed.

    If URL has backups of several clusters, choose one with --cluster, or give the ID of a backup.

    With --at, the command fails if the archive lacks a log entry that it needs. If the archive ends too early,
    choose an earlier time, or wait for the archiver. If it has a gap, choose a time before the gap, or use a
    backup from after it. If writes may have been lost in a recovery, choose one of the times that the error
    names. If the archive lacks its last entries, restart the archiver, which copies them again if the group
    still has them.

    The first fencing token after a restore is about twice the current Unix time in microseconds.

    \b
    Examples:
      shardkv restore s3://bucket/prefix --at latest
      shardkv restore s3://bucket/prefix --at 2026-11-25T12:34:56Z
    """
    store, warnings = open_given_store(url, endpoint, region, key_file), list[str]()
    applied_changes, skipped_grants = list[str](), list[str]()
    arguments, later_writes = _restore_arguments(), ""

    async def run(session: Session, directory: Path) -> tuple[RestorePoint, int, int, str, str]:
        nonlocal later_writes
        point = await choose_restore_point(store, id, at, cluster, warn=partial(_warn, warnings))
        manifest = point.manifest
        accounts = await read_accounts(store, point, partial(_warn, warnings))
        if accounts is not None:
            applied_changes.extend(accounts.applied_changes())
            skipped_grants.extend(accounts.skipped_grants())
        users, left_out = "", ""

        async def finish() -> None:
            nonlocal users, left_out
            await _restore_retention(warnings, session, store, manifest)
            users, left_out = await _restore_users(session, store, manifest, is_merging, accounts)

        with _progress_bar() as bar:
            loading, writing = bar.add_task("load", total=None), bar.add_task("write", total=None)
            work = Restore(
                store,
                directory,
                rate * MEGABYTE,
                lambda size: bar.advance(loading, size),
                lambda size: bar.advance(writing, size),
            )
            try:
                if at is None:
                    selection = ["--cluster", point.cluster.label] if id or cluster else []
                    command = shlex.join([*arguments, *selection])
                    later_writes = await _how_to_restore_later_writes(store, point, command)
                if later_writes:
                    _warn(warnings, f"{_newer_archive(manifest)}. {later_writes}")
                if not is_merging:
                    await _warn_of_skipped_users(session, store, manifest, accounts)
                async with catalog.reading(store, manifest):
                    ranges = await work.rebuild(manifest, point.time_ms)
                name = manifest.id if at is None else f"{manifest.id} at {format_time(point.time_ms)}"
                keys, size = await work.write(session.controller, session.dialer, ranges, name, finish)
                return point, keys, size, users, left_out
            finally:
                work.close()

    with _scratch_directory(scratch) as directory:
        point, keys, size, users, left_out = with_session(
            controllers, lambda session: run(session, Path(directory))
        )
    shown = format_time(point.time_ms)
    if output == "json":
        fields = _point_json(point) | {"keys": keys, "bytes": size}
        print_json(
            {
                "ok": True,
                **fields,
                "users": users or None,
                "applied_changes": applied_changes,
                "skipped_grants": skipped_grants,
                "warnings": warnings + ([left_out] if left_out else []),
            }
        )
        return
    print_line(
        f"restored {plural(keys, 'key')} ({decimal(size)}) as they were at {shown}, "
        f"from backup {point.manifest.id}"
    )
    print_line(f"it is a backup of cluster {point.cluster.label}")
    if users:
        print_line(users)
    for change in applied_changes:
        print_line(f"applied a later change to the restored accounts: {change}")
    for grant in skipped_grants:
        print_line(f"! not restored, because it was first recorded after that time: {grant}")
    if left_out:
        print_line(f"! {left_out}")
    if later_writes:  # The warning may have scrolled away by now.
        print_line(f"! the archive's later writes are NOT restored, and need an empty cluster. {later_writes}")


def encryption_login() -> Login | Operator | None:
    """Return the login that encrypts secrets in transit, or None if TLS does that."""
    return find_login() if find_tls() is None else None


async def _restore_retention(warnings: list[str], session: Session, store: Store, manifest: Manifest) -> None:
    """Restore the retention rule, unless the cluster has one."""
    try:
        state = await store.get_chunk(manifest.controllers) if manifest.controllers else b""
        rule, timeout = ctl.ExportedState.FromString(state).config.retention, CONTROLLER_TIMEOUT_SECONDS
        if rule.prefixes and (await session.controller.query(None, timeout)).retention is None:
            await set_rule(session, rule, timeout)
    except (AdminRefused, AccessDenied, ControllerUnavailable, BackupError, Failed) as error:
        _warn(
            warnings,
            f"check the retention rule with `shardkv admin retain`, because it may be missing: {error}",
        )


async def _state_to_restore(store: Store, manifest: Manifest, accounts: RestoredAccounts | None) -> bytes:
    """The `ExportedState` with the given accounts, or else with the backup's own. Raises BackupError."""
    return accounts.exported_state() if accounts is not None else await store.get_chunk(manifest.controllers)


async def _warn_of_skipped_users(
    session: Session, store: Store, manifest: Manifest, accounts: RestoredAccounts | None = None
) -> None:
    """Warn, while the restore can still be repeated, if the cluster will reject the backup's users."""
    if accounts is None and not manifest.controllers:
        return
    # The later steps of the restore report these errors.
    with suppress(AccessDenied, BadQuery, ControllerUnavailable, BackupError):
        state = ctl.ExportedState.FromString(await _state_to_restore(store, manifest, accounts))
        saved = ctl.Accounts.FromString(state.accounts)
        if not saved.users and not saved.quotas:
            return
        if (await session.controller.users(CONTROLLER_TIMEOUT_SECONDS))["users"]:
            warn(
                "! the cluster has users, so the backup's users and quotas will be skipped. To add them, press "
                "Ctrl-C and repeat the command with --merge-users. A completed restore cannot be repeated"
            )


async def _restore_users(
    session: Session,
    store: Store,
    manifest: Manifest,
    is_merging: bool,
    accounts: RestoredAccounts | None = None,
) -> tuple[str, str]:
    """Restore revocations, users and quotas. Returns a message about what was restored, and one about what was
    not. Raises Failed or BackupError if the cluster must stay closed.
    """
    by_hand = (
        "`shardkv admin user add` and `shardkv admin quota set` create them, and `shardkv admin access enable` "
        "turns access control on"
    )
    if accounts is None and not manifest.controllers:
        return "", f"this backup has no users, quotas and access control: {by_hand}"
    revoked = warning = ""
    try:
        state = await _state_to_restore(store, manifest, accounts)
    except BackupError as error:
        if isinstance(error, Damaged) and not is_merging:  # No repetition can help, and the keys are intact.
            return "", (
                f"users, quotas, revocations and access control were not restored: {error}. By hand, {by_hand}"
            )
        raise BackupError(f"the users and revocations were not read: {error}. Repeat the restore") from None
    try:
        if ctl.Accounts.FromString(ctl.ExportedState.FromString(state).accounts).revoked:
            # The import is late, because it needs the package cryptography.
            from shardkv.admin.revocations import restore_revocations

            # Revocations come first, and their failure ends the restore before it opens the cluster. So no
            # revoked certificate ever reads the data.
            revoked, warning = await restore_revocations(
                session.controller, state, find_tls(), CONTROLLER_TIMEOUT_SECONDS
            )
        add = partial(merge_users, session.controller) if is_merging else session.controller.import_state
        done, left = await add(state, encryption_login(), CONTROLLER_TIMEOUT_SECONDS)
    except (AdminRefused, AccessDenied, ControllerUnavailable, BackupError, ValueError) as error:
        if is_merging:  # The cluster is still closed, so the restore can be repeated.
            raise BackupError(f"the users were not merged: {error}. Repeat the restore") from None
        if isinstance(error, AdminRefused) and error.kind == RejectionCode.USER_EXISTS:
            by_hand += ". Or restore into an empty cluster again, with --merge-users"
        done, left = "", f"users, quotas and access control were not restored: {error}. By hand, {by_hand}"
    later = _describe_unknown_changes(is_merging, is_archived=accounts is not None and accounts.is_archived)
    return "; ".join(filter(None, (done, revoked))), "; ".join(filter(None, (left, warning, later)))


def _describe_unknown_changes(is_merging: bool, is_archived: bool) -> str:
    if not is_merging and find_tls() is None:
        return ""  # The cluster has no certificates to revoke, and the restore leaves access control off.
    if is_archived:
        return UNARCHIVED_CHANGES
    return LATER_USERS if is_merging else LATER_REVOCATIONS


@click.command()
@click.argument("directory", metavar="DIR", type=NonEmptyPath(path_type=Path, file_okay=False))
@scratch_option
@rate_option
@controllers_option
@output_option_with(
    "access, bytes, keys, ok, tokens (tokens: the users' new tokens; access: whether access control was on)"
)
@handle_errors
def upgrade(directory: Path, scratch: Path | None, rate: float, controllers: str | None, output: str) -> None:
    """Import the data of shardkv 0.1 into a new cluster.

    DIR is the directory of the old cluster, which must be stopped. It is not modified. The new cluster must be
    empty. Users keep their names, roles and prefixes, and get new tokens, which the command prints. Later
    versions need no such step: `shardkv up` starts their clusters.

    \b
    Example:
      mv data old
      shardkv up --detach
      shardkv upgrade old
    """
    find_controllers(controllers)
    secret = find_secret_file()
    if secret is not None and secret.parent.resolve() == directory.resolve():
        raise click.UsageError(
            f"commands here take {directory} for the directory of the cluster that runs: `mv {directory} old`, "
            "start the new cluster with `shardkv up --detach`, and run `shardkv upgrade old`"
        )

    async def run(session: Session, work_directory: Path) -> tuple[int, int, dict[str, str]]:
        work = Restore(None, work_directory, rate * MEGABYTE)
        try:
            ranges = await work.rebuild_stopped(directory)
            tokens = {user.name: await _import_user(session, user) for user in accounts.users}
            return *await work.write(session.controller, session.dialer, ranges, str(directory)), tokens
        finally:
            work.close()

    accounts = accounts_of(directory)
    with _scratch_directory(scratch) as work_directory:
        keys, size, tokens = with_session(controllers, lambda session: run(session, Path(work_directory)))
    if output == "json":
        print_json({"ok": True, "keys": keys, "bytes": size, "tokens": tokens, "access": accounts.enabled})
        return
    verb = "is" if keys == 1 else "are"
    print_line(f"{plural(keys, 'key')} ({decimal(size)}) of {directory} {verb} in the new cluster")
    if tokens:
        print_table(("user", "role", "new token"), [(u.name, u.role, tokens[u.name]) for u in accounts.users])
    if accounts.enabled:
        print_line("! access control was on: hand out the tokens, and run `shardkv admin access enable`")


async def _import_user(session: Session, user: ctl.User) -> str:
    """Create the user, or give it a new token if an interrupted run has created it. Returns the token."""
    token = new_token()
    change = ctl.SetUser(name=user.name, create=True, role=user.role, verifier=verifier_of(token))
    change.set_prefixes, change.prefixes[:] = True, user.prefixes
    try:
        await session.controller.change(ctl.AdminRequest(set_user=change), CONTROLLER_TIMEOUT_SECONDS)
    except AdminRefused:
        change.create = False
        await session.controller.change(ctl.AdminRequest(set_user=change), CONTROLLER_TIMEOUT_SECONDS)
    return token


@backup.command("put-back")
@url_argument
@click.argument("start", default="")
@click.argument("end", default="")
@click.option(
    "--at",
    callback=_parse_time,
    metavar="TIME",
    help=(
        "A time before the keys were deleted, in ISO 8601, UTC by default, or `latest` for the latest time "
        "that the backups and the archive cover. The default is the time of the newest backup."
    ),
)
@cluster_option
@click.option(
    "--before-loss",
    "is_before_loss",
    is_flag=True,
    help="After a group has lost its data, use its newest values in the archive, or else in a backup.",
)
@click.option("--prefix", default="", help="Put back only keys that begin with this.")
@escaped_option
@click.option("--dry-run", is_flag=True, help="Only count the keys that would come back.")
@scratch_option
@store_options
@controllers_option
@output_option_with(
    "cluster, cluster_label, id, keys, locks, missing, moment, ok, other, put_back, warnings (of the keys at "
    "that moment, missing are absent now, and other have another value; locks were skipped)"
)
@handle_errors
def put_back_command(
    url: str,
    start: str,
    end: str,
    at: TargetTime,
    cluster: str,
    is_before_loss: bool,
    prefix: str,
    dry_run: bool,
    scratch: Path | None,
    endpoint: str,
    region: str,
    key_file: Path | None,
    controllers: str | None,
    output: str,
) -> None:
    """Put deleted keys back into the running cluster.

    It restores all keys of an earlier time, or those with START <= key < END. Keys that exist now keep their
    values. Locks and registrations are never restored. Clients can keep running. A time between two backups
    must be covered by the archive. If URL has backups of several clusters, the default is the running one.

    \b
    Examples:
      shardkv backup put-back s3://bucket/prefix --at 2026-11-25T12:34:56Z --prefix orders/ --dry-run
      shardkv backup put-back s3://bucket/prefix a m --before-loss
    """
    if is_before_loss and at is not None:
        raise click.UsageError("give --at or --before-loss, not both")
    if is_before_loss and cluster:
        raise click.UsageError("--before-loss always uses the running cluster's backups: leave out --cluster")
    store = open_given_store(url, endpoint, region, key_file)
    key_range, warnings = parse_range(start, end, prefix or None), list[str]()

    async def choose(session: Session) -> RestorePoint:
        warn = partial(_warn, warnings)
        if is_before_loss:
            manifest, end_ms = await before_loss(store, session.controller, CONTROLLER_TIMEOUT_SECONDS, warn)
            return RestorePoint(await cluster_of(store, manifest), manifest, end_ms)
        own_groups = await session.controller.incarnations(CONTROLLER_TIMEOUT_SECONDS)
        return await choose_restore_point(store, "", at, cluster, own_groups, warn)

    async def run(session: Session, directory: Path) -> tuple[RestorePoint, PutBackCounts]:
        point = await choose(session)
        manifest, shown = point.manifest, point.time_ms
        work = Restore(store, directory)
        with _progress_bar() as bar:
            comparing = bar.add_task("compare", total=None)
            clerk = AsyncShardClerk(session.addresses, PUT_BACK_SECONDS, dialer=session.dialer)
            try:
                lost = await lost_groups(session.controller, manifest, CONTROLLER_TIMEOUT_SECONDS)
                if at is None and not is_before_loss:
                    await _warn_of_stale_values(warnings, session, store, manifest, lost)
                if lost:
                    _warn_of_lost_writes(warnings, lost, shown)
                async with catalog.reading(store, manifest):
                    ranges = await work.rebuild(manifest, shown, key_range if is_before_loss else None)
                pairs = work.pairs(ranges, *key_range)

                def ttls_in(start: bytes, end: bytes) -> Iterator[tuple[bytes, int, int]]:
                    passed_ms = int(time.time() * 1000) - shown
                    return (
                        (key, left - passed_ms, fence) for key, left, fence in work.ttls(ranges, start, end)
                    )

                return point, await put_back(
                    clerk, pairs, ttls_in, dry_run, lambda size: bar.advance(comparing, size)
                )
            finally:
                work.close()
                await clerk.close()

    with _scratch_directory(scratch) as directory:
        point, found = with_session(controllers, lambda session: run(session, Path(directory)))
    shown = point.time_ms
    if not found.missing:
        _warn(warnings, _explain_nothing_missing(found, shown, is_before_loss))
        warn_about_escapes(start, end, prefix)
    if output == "json":
        print_json({"ok": True, **_point_json(point), **asdict(found), "warnings": warnings})
        return
    outcome = f"{found.missing:,} would come back" if dry_run else f"{plural(found.put_back, 'is', 'are')} back"
    others = plural(found.other, "has another value now, and keeps it", "have other values now, and keep them")
    print_line(f"of {plural(found.keys, 'key')} at {format_time(shown)}, {outcome}; {others}")
    print_line(f"the source is backup {point.manifest.id} of cluster {point.cluster.label}")
    if found.locks:
        print_line(
            "1 lock or registration was skipped: its holder must acquire it again"
            if found.locks == 1
            else f"{found.locks:,} locks and registrations were skipped: their holders must acquire them again"
        )


async def _warn_of_stale_values(
    warnings: list[str], session: Session, store: Store, manifest: Manifest, lost: list[int]
) -> None:
    """Warn that `put-back` ignores a newer archive. It must not advise the end, when the keys are gone."""
    windows, warn = RecoveryWindows(store), partial(_warn, warnings)
    if lost and await archive_end_ms(
        windows, session.controller, manifest, lost, CONTROLLER_TIMEOUT_SECONDS, warn
    ):
        _warn(warnings, f"{_newer_archive(manifest)}. For the newest values of a lost group, use --before-loss")
    elif until_ms := await windows.end_ms(manifest):
        _warn(
            warnings,
            f"{_newer_archive(manifest)}, and ends at {format_time(until_ms)}. To include the later writes, "
            "use --at with a time just before the keys were deleted",
        )


def _warn_of_lost_writes(warnings: list[str], lost: list[int], at_ms: int) -> None:
    """Warn that some groups have lost writes that the others have kept, which `put-back` cannot repair."""
    _warn(
        warnings,
        f"the data of group {', '.join(map(str, lost))} was lost after this backup. Its keys come back as they "
        f"were at {format_time(at_ms)}, while other groups keep their newer values, so transactions across "
        "groups may be left half applied. For a consistent state, use `shardkv restore` with an empty cluster",
    )


def _explain_nothing_missing(found: PutBackCounts, at_ms: int, is_before_loss: bool) -> str:
    if found.keys:
        return f"nothing to put back: each key of {format_time(at_ms)} in this range exists or has expired"
    advice = "" if is_before_loss else ", and choose a time before the deletion with --at, or use --before-loss"
    return f"nothing to put back: this range had no keys at {format_time(at_ms)}. Check the range{advice}"


def _scratch_directory(parent: Path | None) -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="shardkv-restore-", dir=parent, ignore_cleanup_errors=True)
