"""Runs `backup put-back`: chooses a time, rebuilds its data, and puts the missing keys into the cluster."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from shardkv.admin.backups import CONTROLLER_TIMEOUT_SECONDS, describe_newer_archive
from shardkv.admin.session import Session
from shardkv.backup.history.last_holders import HeldRange
from shardkv.backup.manifest import Manifest
from shardkv.backup.restoring.incident_advice import (
    check_single_failure,
    explaining_rejection,
    how_to_restore_consistently,
    past_incident_warnings,
)
from shardkv.backup.restoring.incident_times import Timeline, departed_terms, running_terms
from shardkv.backup.restoring.put_back import PutBackCounts, archive_end_ms, before_loss, lost_groups, put_back
from shardkv.backup.restoring.restore import Restore
from shardkv.backup.restoring.restore_point import RestorePoint, TargetTime, choose_restore_point, cluster_of
from shardkv.backup.retention import catalog
from shardkv.backup.stores.clusters import group_by_cluster
from shardkv.backup.stores.store import Store
from shardkv.client import AsyncShardClerk
from shardkv.shardctrler.shard_map import overlap
from shardkv.wire.util.text import format_time

PUT_BACK_SECONDS = 60.0  # The timeout for putting back one page of keys.


@dataclass(frozen=True, slots=True, kw_only=True)
class PutBackRequest:
    """What the operator has asked for."""

    key_range: tuple[bytes, bytes]
    at: TargetTime
    cluster: str
    is_before_loss: bool
    dry_run: bool
    # Warnings advise these two commands, and add a time to them.
    put_back_command: str
    restore_command: str


class PutBackRun:
    """One run. `warn` gets each warning at once, while the operator can still interrupt."""

    def __init__(
        self, session: Session, store: Store, request: PutBackRequest, warn: Callable[[str], None]
    ) -> None:
        self._session = session
        self._store = store
        self._request = request
        self._warn = warn

    async def choose_point(self) -> RestorePoint:
        request = self._request
        if request.is_before_loss:
            return await self._point_before_loss()
        own_groups = await self._session.controller.incarnations(CONTROLLER_TIMEOUT_SECONDS)
        return await choose_restore_point(self._store, "", request.at, request.cluster, own_groups, self._warn)

    async def put_back(
        self, point: RestorePoint, scratch: Path, on_compared: Callable[[int], None]
    ) -> PutBackCounts:
        """Rebuild the data of `point` in the directory `scratch`, and put back the keys that are missing."""
        session, request = self._session, self._request
        joins = await session.controller.joins(CONTROLLER_TIMEOUT_SECONDS)
        timeline = Timeline(self._store, point.cluster, joins)
        work = Restore(self._store, scratch)
        clerk = AsyncShardClerk(session.addresses, PUT_BACK_SECONDS, dialer=session.dialer)
        try:
            lost = await lost_groups(
                session.controller, point.manifest, CONTROLLER_TIMEOUT_SECONDS, timeline.windows
            )
            if request.at is None and not request.is_before_loss:
                await self._warn_of_stale_values(timeline, point.manifest, lost)
            ranges = await self._rebuild(work, timeline, point)
            await self._warn_of_incidents(work, timeline, point, ranges, lost)

            def ttls_in(start: bytes, end: bytes) -> Iterator[tuple[bytes, int, int]]:
                # A key that is put back expires when it would have, had it never been deleted.
                passed_ms = int(time.time() * 1000) - point.time_ms
                ttls = work.ttls(ranges, start, end)
                return ((key, left_ms - passed_ms, fence) for key, left_ms, fence in ttls)

            pairs = work.pairs(ranges, *request.key_range)
            return await put_back(clerk, pairs, ttls_in, request.dry_run, on_compared)
        finally:
            work.close()
            await clerk.close()

    async def _point_before_loss(self) -> RestorePoint:
        controller, store = self._session.controller, self._store
        joins = await controller.joins(CONTROLLER_TIMEOUT_SECONDS)
        config = await controller.query(None, CONTROLLER_TIMEOUT_SECONDS)
        terms = await running_terms(self._session.dialer, config)
        terms |= await departed_terms(controller, self._session.dialer)
        incidents = []
        for cluster in await group_by_cluster(store, await catalog.list_backups(store)):
            timeline = Timeline(store, cluster, joins)
            if timeline.is_running:
                incidents += await timeline.incidents(terms=terms)
        recoveries = [each for each in incidents if each.incident.recovery]
        manifest, end_ms = await before_loss(
            store, controller, CONTROLLER_TIMEOUT_SECONDS, self._warn, recoveries, self._request.key_range
        )
        cluster = await cluster_of(store, manifest)
        await check_single_failure(
            Timeline(store, cluster, joins), incidents, manifest, self._request.put_back_command
        )
        lossy = [each for each in incidents if each.backup.id == manifest.id and not each.has_kept_all]
        # The incidents come oldest first, and of two that strike one group, the first counts.
        failures_ms = {
            each.incident.group: None if each.is_behind_backup else min(each.before_ms, end_ms)
            for each in reversed(lossy)
        }
        return RestorePoint(cluster, manifest, end_ms, failures_ms)

    async def _rebuild(self, work: Restore, timeline: Timeline, point: RestorePoint) -> list[HeldRange]:
        async with catalog.reading(self._store, point.manifest):
            if self._request.is_before_loss:
                key_range = self._request.key_range
                return await work.rebuild(point.manifest, point.time_ms, key_range, point.failures_ms)
            async with explaining_rejection(timeline, point, work.is_drained):
                return await work.rebuild(point.manifest, point.time_ms)

    async def _warn_of_stale_values(self, timeline: Timeline, manifest: Manifest, lost: list[int]) -> None:
        """Warn that `put-back` ignores a newer archive. It must not advise the end, when the keys are gone."""
        windows, controller, warn = timeline.windows, self._session.controller, self._warn
        newer = describe_newer_archive(manifest)
        if lost and await archive_end_ms(windows, controller, manifest, lost, CONTROLLER_TIMEOUT_SECONDS, warn):
            warn(f"{newer}. For the newest values of a lost group, use --before-loss")
            return
        recoveries = [each for each in await timeline.incidents() if each.incident.recovery]
        if any(manifest.time_ms < each.before_ms for each in recoveries):
            warn(f"{newer}. For the newest values before a recovery, use --before-loss")
        until_ms = await windows.end_ms(manifest)
        if until_ms:
            warn(
                f"{newer}, and ends at {format_time(until_ms)}. To include the later writes, use --at with a "
                "time just before the keys were deleted"
            )

    async def _warn_of_incidents(
        self, work: Restore, timeline: Timeline, point: RestorePoint, ranges: list[HeldRange], lost: list[int]
    ) -> None:
        """Warn of the losses before the chosen time, and of those after it that affect the chosen keys."""
        request = self._request
        holders = {each.group for each in ranges}
        hint = (
            ". That also brings back keys that were deleted on purpose since then, so skip it if the incident "
            "affected only groups that never held your keys"
        )
        if not request.is_before_loss:
            hint += ". For the latest incident, --before-loss finds the time"
        past = await past_incident_warnings(
            timeline, point, holders, work.is_drained, request.put_back_command, hint
        )
        for warning in past:
            self._warn(warning)
        sources = {each.group.gid for each in ranges if overlap(each.start, each.end, *request.key_range)}
        lost_sources = sorted(sources.intersection(lost))
        if lost_sources:
            self._warn(_describe_lost_writes(lost_sources, point.time_ms))
        if lost_sources or request.is_before_loss:
            self._warn(await how_to_restore_consistently(timeline, point, request.restore_command))


def _describe_lost_writes(lost: list[int], at_ms: int) -> str:
    """Say that some groups have lost writes that the others have kept, which `put-back` cannot repair."""
    return (
        f"the data of group {', '.join(map(str, lost))} was lost after this backup. Its keys come back as they "
        f"were at {format_time(at_ms)}, while other groups keep their newer values, so transactions across "
        "groups may be left half applied"
    )
