"""The command `backup archive`, which archives the logs and, with a schedule, also makes and prunes backups."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable
from functools import cache, partial
from itertools import count
from pathlib import Path
from random import Random

import click

from shardkv.admin.errors import explain_error
from shardkv.admin.session import Session
from shardkv.backup import catalog
from shardkv.backup.account_records import AccountRecorder
from shardkv.backup.archive import Archiver, ForeignArchive, RoundResult
from shardkv.backup.create import Backup
from shardkv.backup.encryption import WrongKey
from shardkv.backup.leases import RENEW_SECONDS
from shardkv.backup.manifest import BackupError, first_error
from shardkv.backup.schedule import Schedule
from shardkv.backup.store import Store, StoreFull
from shardkv.cli.archive_service import install_archiver
from shardkv.cli.commands.backup import (
    CONTROLLER_TIMEOUT_SECONDS,
    MEGABYTE,
    create_store,
    encryption_login,
    open_given_store,
    print_note,
    rate_option,
    store_options,
    url_argument,
)
from shardkv.cli.common import AmbiguousSeconds, Seconds, handle_errors, output_option_with
from shardkv.cli.options import controllers_option, find_controllers, run_async
from shardkv.cli.output import print_json, print_line, print_result, warn
from shardkv.cli.server_options import config_option
from shardkv.cli.session import in_session, load_tls, with_session
from shardkv.node.systemd import notify_ready
from shardkv.observe.backup_times import announce_periods, announcing_periods, report_backup
from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.wire.util.backoff import BackoffBounds, delay_after
from shardkv.wire.util.text import plural

# Archiving is retried soon, because the replicas keep their logs only for a while. A backup costs much more.
ARCHIVE_BACKOFF_SECONDS, BACKUP_BACKOFF_SECONDS = (1.0, 15.0), (1.0, 300.0)
PERMANENT_ERRORS = (WrongKey, ForeignArchive)  # Only other options can correct these.
FULL_STORE_ADVICE = "If this persists, enlarge the store, use a smaller --keep, or run `shardkv backup delete`"


@click.command()
@url_argument
@click.option("--interval", type=Seconds(), default=10.0, show_default=True, help="Seconds between two rounds.")
@click.option("--once/--no-once", help="Stop after one round.")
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
    controllers: str | None,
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
    times --backup-every, plus 30 seconds in both cases.

    Until it restarts, each replica keeps the log entries that the archiver has not copied yet. It keeps up to
    1 GiB or twice its data, whichever is more, but uses at most half of its free disk space above the reserve.
    At half of that limit, migrations pause and restores slow down. If the archiver stops, migrations continue
    after 15 seconds, and the entries are kept for 2 minutes. If entries are lost, the archiver reports a gap.

    A group that has left must keep running until the archiver has read its log, if the archiver ran within the
    last day. If `admin leave --wait` says that the archiver has stopped, start it again.

    --install creates the user shardkv, gives it the directory at URL, copies the login and the key to
    /etc/shardkv/archive/, and writes the options to /etc/shardkv/archive.toml. The S3 settings go to
    /etc/shardkv/archive-s3.env, which only root can read. Repeat it to change options or to renew credentials.
    New TLS files alone do not restart the service.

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
    addresses = given = find_controllers(controllers)
    spared: set[str] | None = None  # The store is listed only once, even if the command has to reconnect.

    async def start(session: Session) -> Archiver:
        archiver = _new_archiver(session, await create_store(session, url, endpoint, region, key_file))
        await archiver.start()
        return archiver

    async def run_plain(session: Session) -> None:
        archiver = await start(session)
        async with archiver.retaining_logs():
            if once:
                await _run_round(session, archiver, output)
                return
            async with announcing_periods(session.dialer, session.controller, {"archive": interval}):
                while True:
                    await _run_round(session, archiver, output)
                    await asyncio.sleep(interval)

    async def run_scheduled(store: Store, every: float, session: Session) -> None:
        nonlocal addresses, spared
        controller, dialer = session.controller, session.dialer
        archiver = _new_archiver(session, store)

        def new_backup() -> Backup:
            speed, login = rate * MEGABYTE, encryption_login()
            return Backup(controller, dialer, store, Random(), speed, on_note=print_note, login=login)

        periods = {"archive": interval, "backup": every}
        try:
            await _start_or_announce(session, archiver, periods)
            if spared is None:
                spared = await _backups_to_spare(store, every)
            schedule = Schedule(
                controller, dialer, store, archiver, new_backup, every, keep, print_note, spared
            )
            announcing = announcing_periods(dialer, controller, periods)
            async with announcing, archiver.retaining_logs(), asyncio.TaskGroup() as tasks:
                tasks.create_task(_keep_backing_up(schedule))
                await _keep_archiving(session, archiver, interval, output)
        except ExceptionGroup as failed:
            raise first_error(failed) from None
        finally:  # The controllers may have left all of the given addresses.
            addresses = tuple(dict.fromkeys((*given, *controller.addresses)))

    if install:
        settings = {"interval": interval, "backup-every": _as_setting(backup_every), "keep": keep, "rate": rate}
        check = partial(with_session, controllers, start)
        name = install_archiver(url, endpoint, region, key_file, given, settings, check)
        print_result(output, {"ok": True}, f"the service {name} runs: `journalctl -u {name}` shows its log")
        return
    # Treat SIGTERM like Ctrl-C. Stored segments are complete, and the next run continues after them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if backup_every is None:
        notify_ready()
        with_session(controllers, run_plain)
        return
    work = partial(run_scheduled, open_given_store(url, endpoint, region, key_file, create=True), backup_every)
    notify_ready()

    # All sessions share the last good TLS files, because those on disk may be unusable when one begins.
    tls = cache(load_tls)

    async def connect() -> None:
        await in_session(controllers and ",".join(addresses), work, tls=tls)

    run_async(partial(_retry, "archiving", connect, ARCHIVE_BACKOFF_SECONDS))


def _new_archiver(session: Session, store: Store) -> Archiver:
    accounts = AccountRecorder(session.controller, session.dialer, store, encryption_login)
    return Archiver(session.controller, session.dialer, store, accounts=accounts)


async def _backups_to_spare(store: Store, every: float) -> set[str]:
    """The ids of all existing backups if the operator may have meant hours or days, and otherwise none."""
    if not isinstance(every, AmbiguousSeconds):
        return set()
    manifests, _ = await catalog.scan(store)
    return {manifest.id for manifest in manifests}


def _as_setting(seconds: float | None) -> float | str | None:
    """A duration for the service's file, where it must be ambiguous exactly if it was on the command line."""
    if seconds is None or isinstance(seconds, AmbiguousSeconds) or seconds >= AmbiguousSeconds.BELOW:
        return seconds
    return f"{seconds}s"


async def _start_or_announce(session: Session, archiver: Archiver, periods: dict[str, float]) -> None:
    """Start the archiver. If the store fails and the command will retry, make sure that `status` reports it."""
    try:
        await archiver.start()
    except BackupError as error:
        if not isinstance(error, PERMANENT_ERRORS):
            # This call replaces the addresses of nodes with those of the controllers.
            await session.controller.changes(0, 0.0, CONTROLLER_TIMEOUT_SECONDS, limit=1)
            await announce_periods(session.dialer, session.controller.addresses, periods)
        raise


async def _run_round(session: Session, archiver: Archiver, output: str) -> list[RoundResult]:
    began_ms = int(time.time() * 1000)
    archived = await archiver.run_round()
    if archiver.is_complete(archived):
        await report_backup(session.dialer, session.controller.addresses, "archive", began_ms)
    for done in archived:
        if done.gap_after:
            print_line(
                f"group {done.gid}: the archive misses entries after {done.gap_after}: make a new backup",
                err=True,
            )
        if output == "json":  # Print one document for each group and round.
            fields = {"gid": done.gid, "entries": done.entries, "last": done.last}
            print_json({"ok": True, **fields, "gap_after": done.gap_after or None})
        elif done.entries:
            click.echo(f"group {done.gid}: {plural(done.entries, 'entry', 'entries')}, up to {done.last}")
    return archived


async def _keep_archiving(session: Session, archiver: Archiver, interval: float, output: str) -> None:
    """Run rounds until the whole cluster is unreachable, denies the login, or is replaced by another one.

    Those need a new session. A failure of the store keeps this one, so that the replicas keep their logs.
    """
    known = await session.controller.incarnations(CONTROLLER_TIMEOUT_SECONDS)

    async def run_round() -> None:
        nonlocal known
        try:
            found = await session.controller.incarnations(RENEW_SECONDS)
        except ControllerUnavailable:
            if not await _run_round(session, archiver, output):
                raise
            return
        if known and known.isdisjoint(found):
            reason = "the controllers have lost their map, or belong to a new cluster"
            raise ControllerUnavailable(reason, has_replied=True)
        known = found
        await _run_round(session, archiver, output)

    while True:
        await _retry("archiving", run_round, ARCHIVE_BACKOFF_SECONDS, ControllerUnavailable, AccessDenied)
        await asyncio.sleep(interval)


async def _keep_backing_up(schedule: Schedule) -> None:
    while True:
        await _retry("the schedule", schedule.run_once, BACKUP_BACKOFF_SECONDS)
        await schedule.wait()


async def _retry(
    what: str, work: Callable[[], Awaitable[None]], backoff: BackoffBounds, *passed_on: type[Exception]
) -> None:
    """Repeat `work` until it succeeds, and report each failure. Bugs and permanent errors are raised."""
    for failures in count():
        try:
            return await work()
        except Exception as error:
            if isinstance(error, (*PERMANENT_ERRORS, *passed_on)) or not (explained := explain_error(error)):
                raise
            advice = f". {FULL_STORE_ADVICE}" if isinstance(error, StoreFull) else ""
        delay = delay_after(failures, backoff)
        print_note(f"{what} has failed, and is retried in {delay:.0f} s: {explained[0]}{advice}")
        await asyncio.sleep(delay)
