"""The commands `restore` and `upgrade`, which fill an empty cluster from a backup or from shardkv 0.1."""

from contextlib import closing
from functools import partial
from pathlib import Path

import click

from shardkv.wire.util.text import format_size, format_time, plural
from shardkv_addons.backup.admin.restore import RestoreReport, RestoreRequest, RestoreRun
from shardkv_addons.backup.admin.restore_settings import import_user
from shardkv_addons.backup.cli.backup_options import (
    MEGABYTE,
    counting_bytes,
    open_given_store,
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
from shardkv_addons.backup.release_0_1 import accounts_of
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import RestorePoint, TargetTime
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.common import NonEmptyPath
from shardkv_ops.cli.shared.options import (
    cluster_options,
    encryption_login,
    find_controllers,
    find_secret_file,
    find_tls,
)
from shardkv_ops.cli.shared.output import print_json, print_line, print_table, warn
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.cli.shared.signals import sigterm_interrupts


@click.command()
@url_argument
@click.argument("id", required=False, default="")
@click.option(
    "--at",
    callback=parse_target_time,
    metavar="TIME",
    help="Restore this point in time, from the archived log. Give a time in ISO 8601, UTC by default, or "
    "`latest` for the latest time that the backups and the archive cover. That is the default without an ID.",
)
@cluster_option
@click.option(
    "--merge-users/--no-merge-users",
    "is_merging",
    default=True,
    help="Add the backup's users and quotas that the cluster lacks, which is the default. Access control and "
    "revocations are restored either way.",
)
@scratch_option
@rate_option
@store_options
@cluster_options(
    "applied_changes, bytes, cluster, cluster_label, id, keys, moment, ok, retention, skipped_grants, users, "
    "warnings (retention and users: a sentence, or null; applied_changes and skipped_grants: lists that "
    "describe the access that was withdrawn and granted after that moment)",
    has_timeout=False,
)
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
    output: str,
) -> None:
    """Restore the newest backed-up data into an empty cluster.

    The default is the latest time that URL covers, and --at chooses an earlier one. An ID without --at
    restores only that backup.

    If a group was lost or recovered before the restored time, the command warns, and prints the command that
    restores the time before that incident.

    The number of groups and replicas may differ from the original. The command first splits and moves the empty
    shards, so that each group gets a part of the data that fits its disks. It keeps a layout that you have
    prepared if the data fits it. If no layout fits, it changes nothing, and prints the sizes. If space is
    tight, it warns before it writes.

    From its first write until it is complete, the cluster rejects clients. If the restore is interrupted, run
    it again: it starts from the beginning. Or delete what it wrote with `shardkv admin abort-restore`. If the
    cluster rejects the backup's revocations, users or access control, the restore fails before it writes a key,
    and can be repeated.

    If access control was on, it is on before the first key is written. The cluster's own users stay as they
    are. Restored users are disabled until you run `shardkv admin user enable`.

    Users and quotas are those of the restored time. Later revocations, removals of users or permissions, and
    replaced tokens apply too, if the archive or a later backup has them. Later grants are only listed.

    If URL has backups of several clusters, choose one with --cluster, or give the ID of a backup.

    The command fails if the archive lacks a log entry that it needs. If the archive ends too early,
    choose an earlier time, or wait for the archiver. If it has a gap, choose a time before the gap, or use a
    backup from after it. If writes may have been lost in a recovery, choose one of the times that the error
    names. If the archive lacks its last entries, restart the archiver, which copies them again if the group
    still has them. If it ends within a transaction or a move, the command warns, and restores the last time
    before that.

    The first fencing token after a restore is about twice the current Unix time in microseconds.

    \b
    Examples:
      shardkv restore s3://bucket/prefix
      shardkv restore s3://bucket/prefix --at 2026-11-25T12:34:56Z
    """
    store = open_given_store(url, endpoint, region, key_file)
    command = repeated_command("restore", url) + ("" if is_merging else " --no-merge-users")
    request = RestoreRequest(backup_id=id, at=at, cluster=cluster, is_merging=is_merging, command=command)
    warnings: list[str] = []

    async def run(session: Session, directory: Path) -> tuple[RestorePoint, RestoreReport]:
        new_run = partial(
            RestoreRun,
            session,
            store,
            request,
            find_tls=find_tls,
            encryption_login=encryption_login,
            warn=partial(warn_and_keep, warnings),
        )

        async def attempt(point: RestorePoint, work_directory: Path) -> RestoreReport:
            with (
                counting_bytes("loaded", "written") as (on_loaded, on_written),
                closing(Restore(store, work_directory, rate * MEGABYTE, on_loaded, on_written)) as work,
            ):
                return await new_run().restore(point, work)

        chosen = await new_run().choose_point()
        return await run_at_complete_time(attempt, chosen, directory, partial(warn_and_keep, warnings))

    with sigterm_interrupts(is_repeated=True), scratch_directory(scratch) as directory:
        point, report = with_session(lambda session: run(session, directory))
    if output == "json":
        print_json(_report_json(point, report, warnings))
    else:
        _print_report(point, report)


def _report_json(point: RestorePoint, report: RestoreReport, warnings: list[str]) -> dict[str, object]:
    return {
        "ok": True,
        **point_json(point),
        "keys": report.keys,
        "bytes": report.size,
        "retention": report.retention or None,
        "users": report.users or None,
        "applied_changes": report.applied_changes,
        "skipped_grants": report.skipped_grants,
        "warnings": [*warnings, report.left_out] if report.left_out else warnings,
    }


def _print_report(point: RestorePoint, report: RestoreReport) -> None:
    print_line(
        f"restored {plural(report.keys, 'key')} ({format_size(report.size)}) as they were at "
        f"{format_time(point.time_ms)}, from backup {point.manifest.id}"
    )
    print_line(f"it is a backup of cluster {point.cluster.label}")
    if report.retention:
        print_line(report.retention)
    if report.users:
        print_line(report.users)
    for change in report.applied_changes:
        print_line(f"applied a later change to the restored accounts: {change}")
    for grant in report.skipped_grants:
        print_line(f"! not restored, because it was first recorded after that time: {grant}")
    if report.left_out:
        print_line(f"! {report.left_out}")
    # These warnings may have scrolled away by now.
    for warning in report.incidents:
        print_line(f"! {warning}")
    if report.later_writes:
        print_line(
            f"! the archive's later writes are NOT restored. To get them, restore again into an empty "
            f"cluster. {report.later_writes}"
        )


@click.command()
@click.argument("directory", metavar="DIR", type=NonEmptyPath(path_type=Path, file_okay=False))
@scratch_option
@rate_option
@cluster_options(
    "access, bytes, keys, ok, tokens (tokens: the users' new tokens; access: whether access control was on)",
    has_timeout=False,
)
def upgrade(directory: Path, scratch: Path | None, rate: float, output: str) -> None:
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
    find_controllers()
    secret = find_secret_file()
    if secret is not None and secret.parent.resolve() == directory.resolve():
        raise click.UsageError(
            f"commands here take {directory} for the directory of the cluster that runs: `mv {directory} old`, "
            "start the new cluster with `shardkv up --detach`, and run `shardkv upgrade old`"
        )

    async def run(session: Session, work_directory: Path) -> tuple[int, int, dict[str, str]]:
        tokens: dict[str, str] = {}

        async def import_users() -> None:
            for user in accounts.users:
                tokens[user.name] = await import_user(session, user, encryption_login)

        with closing(Restore(None, work_directory, rate * MEGABYTE)) as work:
            ranges = await work.rebuild_stopped(directory)
            # The users follow the keys, so that a refusal of the keys leaves the cluster unchanged.
            keys, size = await work.write(
                session.controller, session.dialer, ranges, str(directory), import_users, warn
            )
            return keys, size, tokens

    accounts = accounts_of(directory)
    with sigterm_interrupts(is_repeated=True), scratch_directory(scratch) as work_directory:
        keys, size, tokens = with_session(lambda session: run(session, work_directory))
    if output == "json":
        print_json({"ok": True, "keys": keys, "bytes": size, "tokens": tokens, "access": accounts.enabled})
        return
    verb = "is" if keys == 1 else "are"
    print_line(f"{plural(keys, 'key')} ({format_size(size)}) of {directory} {verb} in the new cluster")
    if tokens:
        print_table(("user", "role", "new token"), [(u.name, u.role, tokens[u.name]) for u in accounts.users])
    if accounts.enabled:
        print_line("! access control was on: hand out the tokens, and run `shardkv admin access enable`")
