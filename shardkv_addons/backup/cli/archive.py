"""The command `backup archive`, which archives the logs and, with a schedule, also makes and prunes backups."""

import signal
from functools import cache, partial
from pathlib import Path

import click

from shardkv.wire.util.text import plural
from shardkv_addons.backup.admin.archive_job import ArchiveJob, BackupPlan
from shardkv_addons.backup.admin.archiving import ARCHIVE_BACKOFF_SECONDS, keep_trying
from shardkv_addons.backup.archiving.archiver import RoundResult
from shardkv_addons.backup.cli.archive_log import log_line, log_note, logging_with_times
from shardkv_addons.backup.cli.archive_service import install_archiver
from shardkv_addons.backup.cli.backup_options import (
    MEGABYTE,
    open_given_store,
    rate_option,
    store_options,
    url_argument,
)
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.cli.shared.common import AmbiguousSeconds, Seconds, handle_errors, output_option_with
from shardkv_ops.cli.shared.options import (
    controllers_option,
    encryption_login,
    find_controllers,
    given_controllers,
    run_async,
)
from shardkv_ops.cli.shared.output import print_json_update, print_result, warn
from shardkv_ops.cli.shared.server_options import config_option
from shardkv_ops.cli.shared.session import in_session, load_tls, with_session
from shardkv_ops.node.systemd import notify_ready
from shardkv_ops.observe.exporting.log_output import printing_in_background


@click.command()
@url_argument
@click.option(
    "--interval",
    type=Seconds(),
    default=10.0,
    show_default=True,
    help="Seconds from the start of one round to the start of the next.",
)
@click.option("--once/--no-once", help="Stop after one round, and fail if a group could not be archived.")
@click.option(
    "--backup-every",
    type=Seconds("duration"),
    metavar="DURATION",
    help="Also make a backup whenever the newest is this old, such as 24h, and after a gap in the archive.",
)
@click.option(
    "--keep",
    type=click.IntRange(1, 1_000_000),
    metavar="COUNT",
    help="Delete all but this many backups of this cluster, and the log before them. By default all are kept.",
)
@rate_option
@store_options
@controllers_option
@config_option
@click.option(
    "--install/--no-install",
    help="Install and start the systemd service shardkv-archive with these options, and exit. Needs root.",
)
@output_option_with("entries, gap_after, gid, last, ok (entries after gap_after are missing)")
@handle_errors
def archive(
    url: str,
    interval: float,
    once: bool,
    backup_every: float | None,
    keep: int | None,
    rate: float,
    endpoint: str,
    region: str,
    key_file: Path | None,
    install: bool,
    output: str,
) -> None:
    """Archive all logs for `restore --at`, until Ctrl-C.

    Each round also records the users, quotas and revocations if they have changed.

    With --backup-every, the command also makes backups, at the speed of --rate. It reads each one back before
    it deletes an older one, and replaces a corrupt one. It never deletes another cluster's backups. It reports
    failures of the cluster or the store on stderr, and retries them. Two copies may run at once.

    After each `shardkv recover` or loss of a group, the last intact backup before it is held in addition to
    --keep, with its archive, until the schedule has run for a week. If the store is full, the backups beyond
    --keep are deleted without waiting for a new one. A --backup-every without a unit means seconds. If that
    number is below 100, the command warns, and deletes no backup that existed when it started.

    `shardkv status` reports a problem if no round has succeeded for 3 times --interval, or no backup for 1.25
    times --backup-every, plus 30 seconds in both cases. A round succeeds if it reads every group that may have
    shards, even one that has left. It fails if the archive has a gap after the newest backup.

    Until it restarts, each replica keeps the log entries that the archiver has not copied yet. It keeps up to
    1 GiB or twice its data, whichever is more, but uses at most half of its free disk space above the reserve.
    At half of that limit, migrations pause and restores slow down. If the archiver stops, migrations continue
    after 15 seconds, and the entries are kept for 2 minutes. If entries are lost, the archiver reports a gap.

    A group that has left must keep running until the archiver has read its log, if the archiver ran within the
    last day. If `admin leave --wait` says that the archiver has stopped, start it again, or run
    `shardkv backup forget-archiver`. If the group is stopped too early, the archive has a gap.

    --install creates the user shardkv, gives it the directory at URL, copies the login and the key to
    /etc/shardkv/archive/, and writes the options to /etc/shardkv/archive.toml. The S3 settings go to
    /etc/shardkv/archive-s3.env, which only root can read. Repeat it to change options or to renew credentials.
    New TLS files alone do not restart the service. S3 credentials that expire, such as those of an SSO profile
    or an assumed role, are refused unless the service already has a session token. Use permanent keys, a web
    identity, or the machine's role.

    \b
    Example:
      shardkv backup archive s3://bucket/prefix --backup-every 24h --keep 30
    """
    if once and (backup_every or install):
        raise click.UsageError("--backup-every and --install keep the command running: leave out --once")
    if (keep or rate) and not backup_every:
        raise click.UsageError("--keep and --rate apply to scheduled backups: add --backup-every")
    if isinstance(backup_every, AmbiguousSeconds):
        consequence = ", and --keep deletes none of the backups that exist now" if keep else ""
        warn(backup_every.warning("--backup-every", consequence))
    given = find_controllers()
    click.get_current_context().with_resource(logging_with_times())

    def open_for_writing() -> Store:
        store = open_given_store(url, endpoint, region, key_file, create=True)
        store.on_wait = log_note
        return store

    job = ArchiveJob(
        open_store=open_for_writing,
        interval=interval,
        encryption_login=encryption_login,
        on_round=partial(_print_round, output),
        on_note=log_note,
    )
    if install:
        settings = {"interval": interval, "backup-every": _as_setting(backup_every), "keep": keep, "rate": rate}
        check = partial(with_session, job.try_start)
        name = install_archiver(
            url=url,
            endpoint=endpoint,
            region=region,
            key_file=key_file,
            controllers=given,
            options=settings,
            check=check,
        )
        print_result(output, {"ok": True}, f"the service {name} runs: `journalctl -u {name}` shows its log")
        return
    if not once:
        click.get_current_context().with_resource(printing_in_background())
    # Treat SIGTERM like Ctrl-C. Stored segments are complete, and the next run continues after them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if backup_every is None:
        notify_ready()
        with_session(partial(job.run_plain, once=once))
    else:
        _run_with_schedule(job, _backup_plan(backup_every, keep, rate), given if given_controllers() else ())


def _backup_plan(every: float, keep: int | None, rate: float) -> BackupPlan:
    may_mean_longer = isinstance(every, AmbiguousSeconds)  # The operator may have meant hours or days.
    return BackupPlan(
        every_seconds=every, keep=keep, bytes_per_second=rate * MEGABYTE, spares_existing=may_mean_longer
    )


def _run_with_schedule(job: ArchiveJob, plan: BackupPlan, given: tuple[str, ...]) -> None:
    """Open a new session after each failure. `given` has the addresses of --controllers, if any."""
    work = partial(job.run_scheduled, job.open_store(), plan)
    notify_ready()

    # All sessions share the last good TLS files, because those on disk may be unusable when one begins.
    tls = cache(load_tls)

    async def connect() -> None:
        # Without --controllers, each session reads the addresses from ./data/cluster.json again.
        option = ",".join(dict.fromkeys((*given, *job.last_addresses))) if given else None
        await in_session(option, work, tls=tls)

    run_async(partial(keep_trying, "archiving", connect, ARCHIVE_BACKOFF_SECONDS, log_note))


def _print_round(output: str, archived: list[RoundResult]) -> None:
    for done in archived:
        if done.gap_after:
            log_line(f"group {done.gid}: the archive misses entries after {done.gap_after}: make a new backup")
        if output == "json":  # Print one document for each group and round.
            fields = {"gid": done.gid, "entries": done.entries, "last": done.last}
            print_json_update({"ok": True, **fields, "gap_after": done.gap_after or None})
        elif done.entries:
            log_line(
                f"group {done.gid}: {plural(done.entries, 'entry', 'entries')}, up to {done.last}", err=False
            )


def _as_setting(seconds: float | None) -> float | str | None:
    """A duration for the service's file, where it must be ambiguous exactly if it was on the command line."""
    if seconds is None or isinstance(seconds, AmbiguousSeconds) or seconds >= AmbiguousSeconds.BELOW:
        return seconds
    return f"{seconds}s"
