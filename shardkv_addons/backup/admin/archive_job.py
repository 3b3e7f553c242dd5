"""Sets up the archiver, and its schedule of backups, for each session of `backup archive`."""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.admin.common import FindLogin, create_store
from shardkv_addons.backup.archiving.archiver import RoundResult
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.creation.schedule import Schedule
from shardkv_addons.backup.manifest import first_error
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.admin.session import Session


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupPlan:
    """The settings of the scheduled backups."""

    every_seconds: float
    keep: int | None
    bytes_per_second: float
    spares_existing: bool  # Whether the backups that exist at the start are never deleted.


@dataclass(kw_only=True)
class ArchiveJob:
    """The settings of one command, and the state that outlasts its sessions."""

    open_store: Callable[[], Store]  # This opens the store for writing.
    interval: float
    encryption_login: FindLogin
    on_round: Callable[[list[RoundResult]], None]
    on_note: Callable[[str], None]
    # The controllers of the last session with a schedule. They may have left all of the given addresses.
    last_addresses: tuple[str, ...] = field(default=(), init=False)
    _spared: set[str] | None = field(default=None, init=False)  # The store is listed only in the first session.

    async def try_start(self, session: Session) -> None:
        """Raise the error with which the archiver would reject its store, if any. This lists no segments."""
        runner = self._new_runner(session, await create_store(session, self.open_store))
        await runner.archiver.check_store()

    async def run_plain(self, session: Session, once: bool) -> None:
        """Archive without a schedule, until the first failure."""
        runner = self._new_runner(session, await create_store(session, self.open_store))
        if once:
            await runner.run_once()
        else:
            await runner.run_until_failure()

    async def run_scheduled(self, store: Store, plan: BackupPlan, session: Session) -> None:
        """Archive and make backups, until a failure needs a new session."""
        controller, dialer, on_note = session.controller, session.dialer, self.on_note
        runner = self._new_runner(session, store)

        def new_backup() -> Backup:
            rate, login = plan.bytes_per_second, self.encryption_login()
            return Backup(controller, dialer, store, Random(), rate, on_note=on_note, login=login)

        try:
            async with runner.archiver.retaining_logs():
                await runner.start_or_announce(plan.every_seconds)
                if self._spared is None:
                    self._spared = await backups_to_spare(store, plan)
            schedule = Schedule(
                controller=controller,
                dialer=dialer,
                store=store,
                archiver=runner.archiver,
                new_backup=new_backup,
                every=plan.every_seconds,
                keep=plan.keep,
                on_note=on_note,
                spared=self._spared,
            )
            await runner.run_with_schedule(schedule)
        except ExceptionGroup as failed:
            raise first_error(failed) from None
        finally:
            self.last_addresses = tuple(controller.addresses)

    def _new_runner(self, session: Session, store: Store) -> ArchiveRunner:
        return ArchiveRunner(session, store, self.interval, self.encryption_login, self.on_round, self.on_note)


async def backups_to_spare(store: Store, plan: BackupPlan) -> set[str]:
    """The ids of the existing backups that the schedule must never delete."""
    if not plan.spares_existing:
        return set()
    manifests, _ = await catalog.scan(store)
    return {manifest.id for manifest in manifests}
