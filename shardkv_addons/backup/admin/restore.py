"""Runs `shardkv restore`: rebuilds the data of a time, and writes it and the accounts into an empty cluster."""

import shlex
from collections.abc import Callable
from dataclasses import dataclass, field

from shardkv.wire.security.tls import Tls
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.admin.common import CONTROLLER_TIMEOUT_SECONDS, FindLogin, describe_newer_archive
from shardkv_addons.backup.admin.restore_settings import (
    NO_ACCOUNTS,
    accounts_to_restore,
    enables_access_control,
    renew_restored_secret,
    restore_retention,
    restore_users,
    with_recorded_revocations,
)
from shardkv_addons.backup.complete_map import query_complete_map
from shardkv_addons.backup.history.last_holders import HeldRange
from shardkv_addons.backup.restoring.cluster_writer import list_all_locks
from shardkv_addons.backup.restoring.incident_advice import (
    explaining_rejection,
    how_to_restore_later_writes,
    past_incident_warnings,
)
from shardkv_addons.backup.restoring.incident_times import Timeline
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import LATEST, RestorePoint, TargetTime, choose_restore_point
from shardkv_addons.backup.restoring.restored_accounts import read_accounts
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.admin.session import Session


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRequest:
    """What the operator has asked for."""

    backup_id: str
    at: TargetTime  # None means the time of the backup with `backup_id`, or else the latest time.
    cluster: str
    is_merging: bool  # Whether the backup's users and quotas are added to those of the cluster.
    command: str  # Warnings advise this command, and add a time to it.


@dataclass
class RestoreReport:
    """What `restore` prints at its end. Its steps fill this in."""

    keys: int = 0
    size: int = 0  # The bytes of the restored keys and values.
    retention: str = ""  # This names the retention rule of the restored time, if there was one.
    users: str = ""  # This says which users, quotas and revocations were restored.
    left_out: str = ""  # This says which of them were not, and how to enable the users.
    applied_changes: list[str] = field(default_factory=list)  # Access withdrawn after the restored time.
    skipped_grants: list[str] = field(default_factory=list)  # Access granted after the restored time.
    later_writes: str = ""  # This says how to restore the archive's later writes, if there are any.
    incidents: list[str] = field(default_factory=list)  # The warnings of losses before the restored time.


class RestoreRun:
    """One run. It calls `warn` at once, while the operator can still interrupt."""

    def __init__(
        self,
        session: Session,
        store: Store,
        request: RestoreRequest,
        *,
        find_tls: Callable[[], Tls | None],
        encryption_login: FindLogin,
        warn: Callable[[str], None],
    ) -> None:
        self._session = session
        self._store = store
        self._request = request
        self._find_tls = find_tls
        self._encryption_login = encryption_login
        self._warn = warn
        self._report = RestoreReport()

    async def choose_point(self) -> RestorePoint:
        request = self._request
        at = LATEST if request.at is None and not request.backup_id else request.at
        return await choose_restore_point(
            self._store,
            request.backup_id,
            at,
            request.cluster,
            warn=self._warn,
            skips_corruption=request.at is not None,
        )

    async def restore(self, point: RestorePoint, work: Restore) -> RestoreReport:
        """Restore `point` by means of `work`, which the caller closes."""
        session, store, request, report = self._session, self._store, self._request, self._report
        config = await query_complete_map(session.controller, session.dialer, CONTROLLER_TIMEOUT_SECONDS)
        # This needs the same permission as the writes, so a wrong login fails before the long rebuild.
        await list_all_locks(session.controller, session.dialer, config)
        manifest = point.manifest
        accounts = await read_accounts(store, point, self._warn)
        saved = accounts_to_restore(manifest, accounts, request.is_merging)
        saved = with_recorded_revocations(saved, self._find_tls())
        is_newly_enabled = await enables_access_control(session, saved)
        if accounts is not None and request.is_merging:
            report.applied_changes.extend(accounts.applied_changes())
            report.skipped_grants.extend(accounts.skipped_grants())
        timeline = Timeline(store, point.cluster)
        if request.at is None and request.backup_id:
            await self._warn_of_later_writes(timeline, point)
        ranges = await self._rebuild(work, timeline, point)

        async def restore_accounts() -> None:
            """This precedes the keys, so the cluster never has one of them without its access control."""
            if accounts is None and not manifest.controllers:
                report.left_out = NO_ACCOUNTS
                return
            is_archived = accounts is not None and accounts.is_archived
            report.users, report.left_out = await restore_users(
                session, saved, is_archived, self._find_tls(), self._encryption_login
            )

        async def finish() -> None:
            logged = work.logged_retention(ranges, manifest)
            report.retention = await restore_retention(session, store, manifest, logged, self._warn)

        is_archived_time = point.time_ms != manifest.time_ms
        name = f"{manifest.id} at {format_time(point.time_ms)}" if is_archived_time else manifest.id
        report.keys, report.size = await work.write(
            session.controller, session.dialer, ranges, name, finish, self._warn, prepare=restore_accounts
        )
        if warning := await renew_restored_secret(session, saved, is_newly_enabled):
            self._warn(warning)
        return report

    async def _warn_of_later_writes(self, timeline: Timeline, point: RestorePoint) -> None:
        advice = await how_to_restore_later_writes(timeline, point, self._advised_command(point))
        self._report.later_writes = advice
        if advice:
            self._warn(f"{describe_newer_archive(point.manifest)}. {advice}")

    async def _rebuild(self, work: Restore, timeline: Timeline, point: RestorePoint) -> list[HeldRange]:
        """Rebuild the data of `point`, and warn of the losses before it."""
        async with (
            catalog.reading(self._store, point.manifest),
            explaining_rejection(timeline, point, work.is_drained),
        ):
            ranges = await work.rebuild(point.manifest, point.time_ms)
        holders = {each.group for each in ranges}
        self._report.incidents = await past_incident_warnings(
            timeline, point, holders, work.is_drained, self._advised_command(point), " on an empty cluster"
        )
        for warning in self._report.incidents:
            self._warn(warning)
        return ranges

    def _advised_command(self, point: RestorePoint) -> str:
        request = self._request
        if request.backup_id or request.cluster:
            return f"{request.command} --cluster {shlex.quote(point.cluster.label)}"
        return request.command
