"""The commands `backup …`. The mechanisms are in `shardkv_addons.backup`."""

import os
import shlex
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

import click

from shardkv.wire.util.text import MAX_TIME_MS, format_duration, format_size, format_time, plural
from shardkv_addons.backup.admin.common import CONTROLLER_TIMEOUT_SECONDS, create_store
from shardkv_addons.backup.cli.backup_options import (
    MEGABYTE,
    counting_bytes,
    open_given_store,
    print_note,
    rate_option,
    store_options,
    url_argument,
)
from shardkv_addons.backup.cli.restore_options import (
    cluster_option,
    parse_target_time,
    point_json,
    repeated_command,
    run_at_complete_time,
    scratch_directory,
    scratch_option,
    warn_and_keep,
)
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.archive_check import ArchiveCheck
from shardkv_addons.backup.history.recovery_window import Gap, RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, Damaged, Manifest
from shardkv_addons.backup.restoring.restore_point import RestorePoint, TargetTime, cluster_of
from shardkv_addons.backup.restoring.restored_accounts import read_accounts
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.retention.incident_holds import RetentionHold, active_holds
from shardkv_addons.backup.stores.clusters import cluster_labels
from shardkv_addons.backup.stores.encryption import make_key_file, read_key_file
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import (
    LazyGroup,
    NonEmptyPath,
    handle_errors,
    if_exists_option,
    output_option_with,
)
from shardkv_ops.cli.shared.key_arguments import escaped_option, is_escaped, warn_about_escapes
from shardkv_ops.cli.shared.key_ranges import parse_range
from shardkv_ops.cli.shared.options import cluster_options, encryption_login, run_async
from shardkv_ops.cli.shared.output import print_json, print_line, print_result, print_table
from shardkv_ops.cli.shared.progress import following
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.cli.shared.signals import sigterm_interrupts
from shardkv_ops.observe.collecting.backup_times import forget_archiver, report_backup

if TYPE_CHECKING:
    from shardkv_addons.backup.restoring.put_back import PutBackCounts

NICENESS = 10  # A backup lowers its CPU priority by this much, because its machine may also run servers.


@click.group(cls=LazyGroup, lazy={"archive": "shardkv_addons.backup.cli.archive:archive"})
def backup() -> None:
    """Back up the cluster to a directory or to S3.

    URL is a directory, such as ./backups, or s3://bucket/prefix.

    The S3 endpoint comes from the first of these that is set: --endpoint, AWS_ENDPOINT_URL_S3,
    AWS_ENDPOINT_URL, the profile's `services` section, and the profile's `endpoint_url`. The default is Amazon
    S3. The region comes from --region, AWS_REGION, AWS_DEFAULT_REGION or the profile, in that order. The
    default is us-east-1.

    Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, a web identity, the profile (AWS_PROFILE
    or the default one), or a container or instance role, in that order. A profile may also use SSO, assume a
    role or run a process. If the store uses a private CA, set SSL_CERT_FILE.

    \b
    Examples:
      shardkv backup create ./backups
      shardkv backup list ./backups
    """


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
@cluster_options(
    "bytes, chunks, cluster, config_num, groups, id, key, moment, new_chunks, ok, pairs, replicas, shards, "
    "warnings, written_bytes (replicas: the source of each group's data)",
    has_timeout=False,
)
def create(url: str, rate: float, endpoint: str, region: str, key_file: Path | None, output: str) -> None:
    """Take a consistent snapshot of all shards. It writes only data that is new since the last backup.

    The command compares the data that it copied with the group's other replicas. It warns if one of them
    differs, or if none can confirm the data. It fails if no majority agrees.

    \b
    Example:
      shardkv backup create s3://bucket/prefix
    """
    open_for_writing = partial(open_given_store, url, endpoint, region, key_file, create=True)

    async def run(session: Session) -> tuple[Backup, Manifest, Store]:
        store = await create_store(session, open_for_writing)
        os.nice(NICENESS)
        work = Backup(
            session.controller,
            session.dialer,
            store,
            Random(),
            rate * MEGABYTE,
            on_note=print_note,
            login=encryption_login(),
        )
        with following(partial(_describe_progress, work)):
            manifest = await work.create()
        await report_backup(session.dialer, session.controller.addresses, "backup", manifest.time_ms)
        return work, manifest, store

    work, manifest, store = with_session(run)
    done = work.progress
    if output == "json":
        fields = _manifest_json(manifest, store) | {
            "new_chunks": done.written,
            "written_bytes": done.stored,
            "warnings": work.warnings,
            "replicas": {str(gid): group.replicas for gid, group in manifest.groups.items()},
        }
        print_json({"ok": True, **fields})
        return
    print_line(
        f"backup {manifest.id} shows {format_time(manifest.time_ms)}: {format_size(manifest.size)} of "
        f"{plural(len(manifest.groups), 'group')} under configuration {manifest.config_num}; "
        f"{plural(done.written, 'chunk is', 'chunks are')} new ({format_size(done.stored)} compressed), "
        f"{plural(done.reused, 'was', 'were')} there"
    )
    for warning in work.warnings:
        print_line(f"! {warning}")


def _describe_progress(work: Backup) -> str:
    done = work.progress
    return (
        f"backup: {format_size(done.read)} read so far, {plural(done.written, 'chunk')} stored, "
        f"{plural(done.reused, 'was', 'were')} there"
    )


@backup.command()
@click.argument("file", type=NonEmptyPath(path_type=Path, dir_okay=False))
@click.option("--if-new", is_flag=True, help="Succeed if FILE has a key, so that a script can run again.")
@output_option_with("changed, key, ok")
@handle_errors
def key(file: Path, if_new: bool, output: str) -> None:
    """Create an encryption key in FILE for --key-file. Keep a copy: without the key no backup can be read.

    \b
    Examples:
      shardkv backup key backup.key
      shardkv backup create ./backups --key-file backup.key
    """
    is_kept = if_new and file.exists()
    backup_key = read_key_file(file) if is_kept else make_key_file(file)
    print_result(
        output,
        {"ok": True, "changed": not is_kept, "key": backup_key.id},
        f"{file} has key {backup_key.id}. Keep a copy in a safe place: without the key no backup can be read",
    )


@backup.command("list")
@url_argument
@store_options
@output_option_with(
    "a list of archived_until, bytes, chunks, cluster, cluster_label, config_num, gaps, groups, holds, id, "
    "key, moment, pairs, shards (pairs: the number of keys; archived_until: a time, or null; key: the id of "
    "the encryption key, or null; cluster_label: the value for --cluster; holds: a list of backup, reason, "
    "seconds_left; gaps: a list of after, before, gid)"
)
@handle_errors
def list_backups(url: str, endpoint: str, region: str, key_file: Path | None, output: str) -> None:
    """List the backups at URL, the oldest first.

    "archived until" is the latest time that `restore --at` can reach from that backup. If the archive lacks
    a part of a group's log, a line below the table names the times in that gap. A gap ends at the next
    backup that the archive continues. If there is none yet, it lasts until the year 9999 in JSON.

    "cluster" is the cluster's name, with a suffix if different clusters at URL have the same name.

    "held" appears if the schedule keeps a backup in addition to --keep, and says for how long and why.

    "keys" is counted when the copy begins, so it is approximate under load.

    \b
    Example:
      shardkv backup list ./backups
    """
    store = open_given_store(url, endpoint, region, key_file)
    listed, corrupt = run_async(partial(_read_listing, store))
    for error in corrupt:
        print_line(f"! {error}", err=True)
    if output == "json":
        print_json([_listed_json(each, store) for each in listed])
    else:
        _print_listing(listed)


@dataclass(frozen=True, slots=True)
class _ListedBackup:
    """One row of `backup list`."""

    manifest: Manifest
    cluster_label: str
    holds: list[RetentionHold]
    archived_until: str | None  # This is None if the archive has nothing after the backup.
    gaps: list[Gap]  # These lie before `archived_until`.
    final_gaps: list[Gap]  # Each of these lasts until the next backup that the archive continues.


async def _read_listing(store: Store) -> tuple[list[_ListedBackup], list[Damaged]]:
    """Return the backups, the oldest first, and an error for each corrupt object that was met."""
    manifests, corrupt = await catalog.scan(store)
    labels = await cluster_labels(store, manifests)
    holds = await active_holds(store)
    windows = RecoveryWindows(store)
    await windows.prepare(manifests)
    listed = []
    for manifest in manifests:
        end_ms = await windows.end_ms(manifest)
        archived_until = format_time(end_ms) if end_ms else None
        gaps = await windows.gaps(manifest)
        final_gaps = await windows.final_gaps(manifest)
        label, its_holds = labels[manifest.id], holds.get(manifest.id, [])
        listed.append(_ListedBackup(manifest, label, its_holds, archived_until, gaps, final_gaps))
    return [_end_final_gaps(each, listed) for each in listed], corrupt + windows.damaged


def _end_final_gaps(backup: _ListedBackup, listed: list[_ListedBackup]) -> _ListedBackup:
    """A later backup ends a gap if the archive continues it, or if a gap of its own is listed after it.

    Any other backup may lie within the gap, whose end is unknown until the group's next entry is archived.
    """
    ends_ms = [
        each.manifest.time_ms
        for each in listed
        if each.cluster_label == backup.cluster_label and (each.archived_until or each.final_gaps)
    ]
    final_gaps = [
        gap._replace(before_ms=min((ms for ms in ends_ms if ms > gap.after_ms), default=gap.before_ms))
        for gap in backup.final_gaps
    ]
    return replace(backup, final_gaps=final_gaps)


def _listed_json(listed: _ListedBackup, store: Store) -> dict[str, object]:
    return _manifest_json(listed.manifest, store) | {
        "cluster_label": listed.cluster_label,
        "archived_until": listed.archived_until,
        "gaps": [
            {"after": format_time(gap.after_ms), "before": format_time(gap.before_ms), "gid": gap.gid}
            for gap in listed.gaps + listed.final_gaps
        ],
        "holds": [asdict(hold) for hold in listed.holds],
    }


def _print_listing(listed: list[_ListedBackup]) -> None:
    """Print the table of backups. It has the column "held" only if any backup is held."""
    has_holds = any(each.holds for each in listed)
    headers = ["backup", "moment", "groups", "keys", "size", "cluster"]
    if has_holds:
        headers.append("held")
    headers.append("archived until")
    rows = []
    for each in listed:
        manifest = each.manifest
        row = [
            manifest.id,
            format_time(manifest.time_ms),
            len(manifest.groups),
            f"{manifest.key_count:,}",
            format_size(manifest.size),
            each.cluster_label,
        ]
        if has_holds:
            row.append(_describe_holds(each.holds))
        exception = f" except {plural(len(each.gaps), 'gap')}" if each.gaps else ""
        row.append((each.archived_until or "-") + exception)
        rows.append(row)
    print_table(headers, rows)
    for gap in sorted({gap for each in listed for gap in each.gaps + each.final_gaps}):
        print_line(_describe_gap(gap))


def _describe_gap(gap: Gap) -> str:
    is_open = gap.before_ms == MAX_TIME_MS
    end = "your next backup that the archive continues" if is_open else format_time(gap.before_ms)
    return (
        f"gap: the times between {format_time(gap.after_ms)} and {end} may not be restorable, because the "
        f"archive lacks a part of the log of group {gap.gid}"
    )


def _describe_holds(holds: list[RetentionHold]) -> str:
    if not holds:
        return "-"
    left = format_duration(max(hold.seconds_left for hold in holds))
    reasons = sorted({hold.reason for hold in holds})
    return f"{left}: {'; '.join(reasons)}"


@backup.command("forget-archiver")
@cluster_options("ok", has_timeout=False)
def forget_archiver_command(output: str) -> None:
    """Stop reporting an archiver that is off for good.

    `shardkv status` then expects neither an archive nor scheduled backups, until an archiver announces them
    again. A running archiver does that within 30 seconds. No backup is deleted. Groups that have left no longer
    wait for the archiver, so a cluster of nodes deletes them.

    \b
    Example:
      shardkv backup forget-archiver
    """

    async def run(session: Session) -> None:
        await forget_archiver(session.dialer, session.controller, CONTROLLER_TIMEOUT_SECONDS)

    with_session(run)
    print_result(output, {"ok": True}, "the cluster expects no archiver until one runs again")


@backup.command()
@url_argument
@click.argument("id", required=False, default="")
@store_options
@output_option_with(
    "archived_until, bytes, chunks, cluster, config_num, groups, id, key, moment, ok, pairs, segments, shards, "
    "warnings (segments: those of the archive that were read; archived_until: a time, or null)"
)
@handle_errors
def verify(url: str, id: str, endpoint: str, region: str, key_file: Path | None, output: str) -> None:
    """Read a whole backup and check it against its checksums. The default is the newest backup.

    The command also reads the archive from that backup on, and fails if any of it is corrupt or missing. It
    only warns of a later gap that the archiver has recorded.

    \b
    Example:
      shardkv backup verify ./backups
    """
    store = open_given_store(url, endpoint, region, key_file)
    archive = ArchiveCheck(store)
    warnings: list[str] = []

    async def run() -> tuple[Manifest, int | None, list[Gap]]:
        manifest = await catalog.find(store, id)
        total, verified = len(manifest.digests()), 0

        def count(so_far: int) -> None:
            nonlocal verified
            verified = so_far

        def describe() -> str:
            return f"read {verified:,} of {plural(total, 'chunk')}, and {plural(archive.segments, 'segment')}"

        with following(describe, lambda: verified / total if verified < total else None):
            async with catalog.reading(store, manifest):
                await catalog.verify(store, manifest, count)
                await _verify_archive(archive, manifest)
        point = RestorePoint(await cluster_of(store, manifest), manifest, manifest.time_ms)
        await read_accounts(store, point, warnings.append)
        windows = RecoveryWindows(store)
        gaps = await windows.gaps(manifest) + await windows.final_gaps(manifest)
        return manifest, await windows.end_ms(manifest), gaps

    manifest, end_ms, gaps = run_async(run)
    until = format_time(end_ms) if end_ms else None
    warnings += map(_describe_gap, gaps)
    if output == "json":
        fields = {"segments": archive.segments, "archived_until": until, "warnings": warnings}
        print_json({"ok": True, **_manifest_json(manifest, store), **fields})
    else:
        chunks = plural(len(manifest.digests()), "chunk matches its checksum", "chunks match their checksums")
        keys_match = "key matches" if manifest.key_count == 1 else "keys match"
        print_line(
            f"backup {manifest.id} is complete: {chunks}, and {manifest.key_count:,} {keys_match} "
            "the counts and digests of their shards"
        )
        print_line(f"it is a backup of cluster {manifest.cluster}")
        if until:
            print_line(f"its archive is intact, and reaches {until} with {plural(archive.segments, 'segment')}")
        for warning in warnings:
            print_line(f"! {warning}")


async def _verify_archive(archive: ArchiveCheck, manifest: Manifest) -> None:
    try:
        await archive.verify(manifest)
    except Damaged as error:
        raise Damaged(
            f"{error}. Backup {manifest.id} itself is complete, but later writes cannot be restored from it: "
            "make a new backup"
        ) from None


@backup.command()
@url_argument
@click.argument("id")
@store_options
@if_exists_option("backup")
@click.option("--yes", is_flag=True, help="Delete the backup even if it is held, or the last of its cluster.")
@output_option_with("changed, chunks, ok, postponed, segments")
@handle_errors
def delete(
    url: str,
    id: str,
    if_exists: bool,
    yes: bool,
    endpoint: str,
    region: str,
    key_file: Path | None,
    output: str,
) -> None:
    """Delete a backup. Chunks and archived logs that no other backup needs are deleted too.

    The last backup of a cluster, and one that is held after an incident, need --yes.

    \b
    Example:
      shardkv backup delete ./backups 20260314T020000Z-5f3a9c
    """
    store = open_given_store(url, endpoint, region, key_file)
    if if_exists and not run_async(partial(catalog.has_backup, store, id)):
        document = {"ok": True, "changed": False, "chunks": 0, "segments": 0, "postponed": False}
        print_result(output, document, f"there is no backup {id}")
        return
    if not yes and (reason := run_async(partial(catalog.reason_to_keep, store, id))):
        raise BackupError(f"{reason}. Nothing was deleted: to delete it anyway, repeat the command with --yes")
    deleted = run_async(partial(catalog.delete, store, id))
    chunks, segments = deleted or (0, 0)
    if output == "json":
        print_json(
            {"ok": True, "changed": True, "chunks": chunks, "segments": segments, "postponed": deleted is None}
        )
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


@backup.command("put-back")
@url_argument
@click.argument("start", default="")
@click.argument("end", default="")
@click.option(
    "--at",
    callback=parse_target_time,
    metavar="TIME",
    help=(
        "A time before the keys were deleted, in ISO 8601, UTC by default, or `latest` for the latest time "
        "that the backups and the archive cover. The default is the time of the newest backup, but the "
        "command refuses that if the archive is newer."
    ),
)
@cluster_option
@click.option(
    "--before-loss",
    "is_before_loss",
    is_flag=True,
    help="After the loss of a group or `shardkv recover`, use the newest values from before that: those in the "
    "archive, or else in a backup. If several incidents follow that backup, it uses each, the newest first.",
)
@click.option("--prefix", default="", help="Put back only keys that begin with this.")
@escaped_option
@click.option("--dry-run", is_flag=True, help="Only count the keys that would come back.")
@scratch_option
@store_options
@cluster_options(
    "cluster, cluster_label, id, keys, locks, missing, moment, ok, other, put_back, warnings (of the keys at "
    "that moment, missing are absent now, and other have another value; locks were skipped; after "
    "several incidents, missing and put_back are totals, and the others describe the earliest moment)",
    has_timeout=False,
)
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
    output: str,
) -> None:
    """Put deleted keys back into the running cluster.

    It restores all keys of an earlier time, or those with START <= key < END. Keys that exist now keep their
    values. Locks and registrations are never restored. Clients can keep running. A time between two backups
    must be covered by the archive. If URL has backups of several clusters, the default is the running one.

    If a group was lost or recovered before that time, the command warns, and prints the command for the time
    before that incident.

    \b
    Examples:
      shardkv backup put-back s3://bucket/prefix --at 2026-11-25T12:34:56Z --prefix orders/ --dry-run
      shardkv backup put-back s3://bucket/prefix a m --before-loss
    """
    from shardkv_addons.backup.admin.put_back import PutBackRequest, PutBackRun  # It imports the whole restore.

    if is_before_loss and at is not None:
        raise click.UsageError("give --at or --before-loss, not both")
    if is_before_loss and cluster:
        raise click.UsageError("--before-loss always uses the running cluster's backups: leave out --cluster")
    store = open_given_store(url, endpoint, region, key_file)
    key_range = parse_range(start, end, prefix or None)
    warnings: list[str] = []
    command = repeated_command("backup", "put-back", url, *_typed_range(start, end, prefix))
    if cluster:
        command += f" --cluster {shlex.quote(cluster)}"
    if dry_run:
        command += " --dry-run"
    request = PutBackRequest(
        key_range=key_range,
        at=at,
        cluster=cluster,
        is_before_loss=is_before_loss,
        dry_run=dry_run,
        put_back_command=command,
        restore_command=repeated_command("restore", url),
    )

    async def run(session: Session, directory: Path) -> list[tuple[RestorePoint, PutBackCounts]]:
        warn = partial(warn_and_keep, warnings)
        work = PutBackRun(session, store, request, warn)
        points = await work.choose_points()
        with counting_bytes("compared") as (on_compared,):
            attempt = partial(work.put_back, on_compared=on_compared)
            return [await run_at_complete_time(attempt, point, directory, warn) for point in points]

    with sigterm_interrupts(is_repeated=True), scratch_directory(scratch) as directory:
        passes = with_session(lambda session: run(session, directory))
    point, earliest = passes[-1]
    found = replace(
        earliest,
        missing=sum(counts.missing for _, counts in passes),
        put_back=sum(counts.put_back for _, counts in passes),
    )
    if not found.missing:
        warn_and_keep(warnings, _explain_nothing_missing(found, point.time_ms, is_before_loss))
        warn_about_escapes(start, end, prefix)
    if output == "json":
        print_json({"ok": True, **point_json(point), **asdict(found), "warnings": warnings})
    else:
        for pass_point, counts in passes:
            _print_counts(pass_point, counts, dry_run)
        _print_source(point, found)


def _print_counts(point: RestorePoint, found: PutBackCounts, dry_run: bool) -> None:
    outcome = f"{found.missing:,} would come back" if dry_run else f"{plural(found.put_back, 'is', 'are')} back"
    others = plural(found.other, "has another value now, and keeps it", "have other values now, and keep them")
    print_line(f"of {plural(found.keys, 'key')} at {format_time(point.time_ms)}, {outcome}; {others}")


def _print_source(point: RestorePoint, found: PutBackCounts) -> None:
    print_line(f"the source is backup {point.manifest.id} of cluster {point.cluster.label}")
    if found.locks:
        print_line(
            "1 lock or registration was skipped: its holder must acquire it again"
            if found.locks == 1
            else f"{found.locks:,} locks and registrations were skipped: their holders must acquire them again"
        )


def _typed_range(start: str, end: str, prefix: str) -> list[str]:
    """The arguments that select the keys, in the form in which the user gave them."""
    words = [start, end] if start or end else []
    if prefix:
        words += ["--prefix", prefix]
    if is_escaped():
        words.append("--escaped")
    return words


def _explain_nothing_missing(found: PutBackCounts, at_ms: int, is_before_loss: bool) -> str:
    if found.keys:
        return f"nothing to put back: each key of {format_time(at_ms)} in this range exists or has expired"
    advice = "" if is_before_loss else ", and choose a time before the deletion with --at, or use --before-loss"
    return f"nothing to put back: this range had no keys at {format_time(at_ms)}. Check the range{advice}"
