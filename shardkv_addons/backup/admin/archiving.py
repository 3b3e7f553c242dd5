"""Keeps an archiver running, with or without scheduled backups.

Without a schedule, the first failure ends the run. With one, the run is a service, which retries on two levels.
A round or a backup that fails is retried on the same session. If the whole cluster is unreachable, denies the
login or has been replaced, the error leaves `ArchiveRunner`, and its caller retries with a new session.
"""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.wire.util.backoff import BackoffBounds
from shardkv_addons.backup.admin.common import CONTROLLER_TIMEOUT_SECONDS, FindLogin
from shardkv_addons.backup.archiving.archiver import Archiver, RoundResult
from shardkv_addons.backup.archiving.leases import RENEW_SECONDS
from shardkv_addons.backup.creation.schedule import Schedule
from shardkv_addons.backup.history.account_records import AccountRecorder
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.retention.location_owner import ForeignArchive
from shardkv_addons.backup.stores.encryption import WrongKey
from shardkv_addons.backup.stores.store import Store, StoreFull
from shardkv_ops.admin.errors import explain_error
from shardkv_ops.admin.retrying import retry
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.backup_times import announce_periods, announcing_periods, report_backup

# Archiving is retried soon, because the replicas keep their logs only for a while. A backup costs much more.
ARCHIVE_BACKOFF_SECONDS = (1.0, 15.0)
BACKUP_BACKOFF_SECONDS = (1.0, 300.0)
PERMANENT_ERRORS = (WrongKey, ForeignArchive)  # Only other options can correct these.
FULL_STORE_ADVICE = "If this persists, enlarge the store, use a smaller --keep, or run `shardkv backup delete`"


class ArchiveRunner:
    """Runs the rounds of one archiver on one session, and reports them to the cluster for `shardkv status`."""

    def __init__(
        self,
        session: Session,
        store: Store,
        interval: float,
        encryption_login: FindLogin,
        on_round: Callable[[list[RoundResult]], None],
        on_note: Callable[[str], None],
    ) -> None:
        """`interval` is the period of the rounds in seconds. `on_note` gets a line for each retry."""
        self._session = session
        self._interval = interval
        self._on_round = on_round
        self._on_note = on_note
        # Each group's newest result since the last report.
        self._unreported: dict[tuple[int, str], RoundResult] = {}
        self._round_began_at = 0.0
        accounts = AccountRecorder(session.controller, session.dialer, store, encryption_login)
        self.archiver = Archiver(session.controller, session.dialer, store, accounts=accounts)

    async def run_once(self) -> None:
        """Start the archiver, and run one round. If a group fails, this raises after archiving the others."""
        async with self.archiver.retaining_logs():
            await self.archiver.start()
            await self._run_round()
        if self.archiver.round_failure is not None:
            raise self.archiver.round_failure

    async def run_until_failure(self) -> None:
        """Start the archiver, and run rounds without retrying any."""
        periods = {"archive": self._interval}
        async with self.archiver.retaining_logs():
            await self.archiver.start()
            async with announcing_periods(self._session.dialer, self._session.controller, periods):
                while True:
                    await self._run_round(self._interval)
                    await self._wait_for_next_round()

    async def start_or_announce(self, backup_every: float) -> None:
        """Start the archiver. If the store fails and will be retried, make sure that `status` reports it."""
        try:
            await self.archiver.start()
        except BackupError as error:
            if not isinstance(error, PERMANENT_ERRORS):
                controller = self._session.controller
                # This call replaces the addresses of nodes with those of the controllers.
                await controller.changes(0, 0.0, CONTROLLER_TIMEOUT_SECONDS, limit=1)
                await announce_periods(self._session.dialer, controller.addresses, self._periods(backup_every))
            raise

    async def run_with_schedule(self, schedule: Schedule) -> None:
        """Run rounds and the schedule side by side, after `start_or_announce`. This ends only with an error."""
        periods = self._periods(schedule.every)
        announcing = announcing_periods(self._session.dialer, self._session.controller, periods)
        async with announcing, self.archiver.retaining_logs(), asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_backing_up(schedule))
            await self._keep_archiving()

    def _periods(self, backup_every: float) -> dict[str, float]:
        """How often `shardkv status` should expect a round and a backup."""
        return {"archive": self._interval, "backup": backup_every}

    async def _run_round(self, max_wait: float | None = None) -> list[RoundResult]:
        self._round_began_at = asyncio.get_running_loop().time()
        archived = await self.archiver.run_round(max_wait)
        # Slow groups finish in different rounds, so a report may need the results of several.
        self._unreported |= {(result.gid, result.incarnation): result for result in archived}
        results = list(self._unreported.values())
        if self.archiver.is_complete(results):
            self._unreported.clear()
            await self._report()
        self._on_round(archived)
        return archived

    async def _report(self) -> None:
        """Report the time that the archive has reached, but only if a restore can reach it too."""
        if await self.archiver.is_cut_off():
            self._on_note("the archive has a gap after every backup: run `shardkv backup create`")
            return
        until_ms = self.archiver.covered_ms
        await report_backup(
            self._session.dialer,
            self._session.controller.addresses,
            "archive",
            until_ms,
            unfinished_groups=self.archiver.unfinished_gids,
        )

    async def _wait_for_next_round(self) -> None:
        """Wait for the rest of the interval, so that waiting for a slow group does not postpone the others."""
        elapsed = asyncio.get_running_loop().time() - self._round_began_at
        await asyncio.sleep(max(0.0, self._interval - elapsed))

    async def _keep_archiving(self) -> None:
        """Run rounds until the whole cluster is unreachable, denies the login, or is replaced by another one.

        Those need a new session. A failure of the store keeps this one, so that the replicas keep their logs.
        """
        controller = self._session.controller
        known = await controller.incarnations(CONTROLLER_TIMEOUT_SECONDS)

        async def run_checked_round() -> None:
            nonlocal known
            try:
                found = await controller.incarnations(RENEW_SECONDS)
            except ControllerUnavailable:
                # Archiving goes on without the controllers, for as long as any group replies.
                archived = await self._run_round(self._interval)
                if not archived and self.archiver.is_copying:
                    archived = await self._run_round()  # The groups may only be slow.
                if not archived:
                    raise
                return
            # Incarnations are random, so a cluster that shares none with the known ones is another cluster.
            if known and known.isdisjoint(found):
                reason = "the controllers have lost their map, or belong to a new cluster"
                raise ControllerUnavailable(reason, has_replied=True)
            known = found
            await self._run_round(self._interval)

        need_new_session = (ControllerUnavailable, AccessDenied)
        while True:
            await keep_trying(
                "archiving", run_checked_round, ARCHIVE_BACKOFF_SECONDS, self._on_note, need_new_session
            )
            await self._wait_for_next_round()

    async def _keep_backing_up(self, schedule: Schedule) -> None:
        while True:
            await keep_trying("the schedule", schedule.run_once, BACKUP_BACKOFF_SECONDS, self._on_note)
            await schedule.wait()


async def keep_trying(
    what: str,
    work: Callable[[], Awaitable[None]],
    backoff: BackoffBounds,
    on_note: Callable[[str], None],
    passed_on: tuple[type[Exception], ...] = (),
) -> None:
    """Repeat `work` until it succeeds, and report each failure to `on_note`.

    Bugs, permanent errors and errors of the types in `passed_on` are raised.
    """

    def is_temporary(error: Exception) -> bool:
        return not isinstance(error, (*PERMANENT_ERRORS, *passed_on)) and explain_error(error) is not None

    def describe(error: Exception, delay: float) -> str:
        explained = explain_error(error)
        assert explained is not None
        advice = f". {FULL_STORE_ADVICE}" if isinstance(error, StoreFull) else ""
        return f"{what} has failed, and is retried in {delay:.0f} s: {explained[0]}{advice}"

    await retry(work, is_temporary, inf, on_note, backoff=backoff, describe=describe)
