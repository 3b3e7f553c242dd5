"""Retention holds: the schedule keeps the last intact backup before each incident (`history/incidents.py`) for
a week.

An *incident* is a recovery or the loss of a group, in which writes may have been lost. A *held* backup is
exempt from the pruning of `creation/schedule.py`. Each incident has one *record* in the backup store,
holds/INCIDENT.json. Its hold has ended once `seconds_left` is 0.

The archive is pruned only up to the oldest backup, so a held backup keeps its archive too.

The week is counted by the monotonic clocks of the running schedules, which save their count in the store. So
neither a jump of a wall clock nor a restart can shorten it. A missing or corrupt record begins the week again.
For that reason the record of an ended hold is never deleted.
"""

import asyncio
import json
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace

from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.text import format_duration
from shardkv_addons.backup.history.incidents import Incident
from shardkv_addons.backup.manifest import Damaged, Manifest, check_integer, check_text
from shardkv_addons.backup.stores.encryption import WrongKey
from shardkv_addons.backup.stores.store import Store, StoreFull

HOLD_SECONDS = 7 * 86_400
MAX_RECORD_BYTES = 4096  # A record is a small JSON object, so a larger one is corrupt.


@dataclass(frozen=True, slots=True)
class RetentionHold:
    """The record of one incident's hold. The field names are its JSON keys."""

    backup: str
    reason: str
    seconds_left: int

    def __str__(self) -> str:
        left = format_duration(self.seconds_left)
        return f"{self.backup} is held for another {left}, because {self.reason} after it was made"


async def active_holds(store: Store) -> dict[str, list[RetentionHold]]:
    """The holds that have not ended, by the id of their backup. Raises BackupError."""
    by_backup: dict[str, list[RetentionHold]] = {}
    for hold in (await _read_records(store)).values():
        if hold.seconds_left:
            by_backup.setdefault(hold.backup, []).append(hold)
    return by_backup


async def _read_records(store: Store) -> dict[str, RetentionHold]:
    """The readable records of all clusters, by their names in the store."""
    records = {}
    for name in sorted([item.name async for item in store.list("holds/")]):
        # A truncated object in an encrypted store looks like an unencrypted one, which raises WrongKey.
        with suppress(Damaged, WrongKey, ValueError, KeyError, TypeError):
            body = parse_json(await store.get(name), MAX_RECORD_BYTES)
            records[name] = RetentionHold(
                check_text(body["backup"]), check_text(body["reason"]), check_integer(body["seconds_left"])
            )
    return records


class RetentionHolds:
    """Begins the holds of one cluster, and counts them down."""

    def __init__(
        self, store: Store, is_intact: Callable[[Manifest], Awaitable[bool]], on_note: Callable[[str], None]
    ) -> None:
        self._store, self._is_intact, self._on_note = store, is_intact, on_note
        self._ends_at: dict[str, float] = {}  # The end of each record's hold, by the event loop's clock.
        self._intact: dict[str, bool] = {}  # The backups that were read since the latest incident, by id.

    async def update(self, incidents: Sequence[Incident], backups: Sequence[Manifest]) -> set[str]:
        """Update the records, and return the ids of the held ones among `backups`. Raises BackupError."""
        stored = await _read_records(self._store)
        by_name = {f"holds/{incident.name}.json": incident for incident in incidents}
        has_new_incident = any(name not in self._ends_at for name in by_name)
        if has_new_incident:
            self._intact.clear()  # A backup may have become corrupt since it was read for an earlier one.
        # A hold outlasts the evidence of its incident, which may be in a backup that has been pruned since.
        ids = {backup.id for backup in backups}
        own_records = {name for name, hold in stored.items() if hold.backup in ids}
        held = set()
        for name in sorted(by_name.keys() | own_records):
            before = stored.get(name) or RetentionHold("", by_name[name].reason, HOLD_SECONDS)
            hold = replace(before, seconds_left=self._count_down(name, before.seconds_left))
            if hold.seconds_left:
                if name in by_name:
                    hold = replace(hold, backup=await self._last_intact(by_name[name].earlier))
                held.add(hold.backup)
                if hold.backup != before.backup:
                    self._on_note(str(hold))
            if hold != before:
                with suppress(StoreFull):  # The hold applies without its record, and pruning must go on.
                    await self._store.put(name, json.dumps(asdict(hold)).encode())
        return held

    def _count_down(self, name: str, stored_seconds: int) -> int:
        """The seconds that are left. Each schedule reads the count only once, so two do not count twice."""
        now = asyncio.get_running_loop().time()
        ends_at = self._ends_at.setdefault(name, now + stored_seconds)
        return min(stored_seconds, max(0, math.ceil(ends_at - now)))

    async def _last_intact(self, backups: Sequence[Manifest]) -> str:
        for backup in reversed(backups):
            if backup.id not in self._intact:
                self._intact[backup.id] = await self._is_intact(backup)
            if self._intact[backup.id]:
                return backup.id
        return backups[-1].id  # An operator may still be able to repair it, and it keeps the archive.
