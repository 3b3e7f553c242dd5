"""Opens and closes the groups' watermarks as the roster changes (`roster.py`, `watermarks.py`).

The recovery window ends at the earliest open watermark. Two rules of order make that time restorable:

1. A group's watermark is opened before that of any other group passes a handover to it.
2. It is closed only after those of all other groups have passed its last handover.

So the window never ends at a time at which a shard was with a group that the archive lacks.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv_addons.backup.archiving.roster import Member, Roster, Stage
from shardkv_addons.backup.archiving.watermarks import Watermarks
from shardkv_addons.backup.history.archive import READ_AHEAD_OBJECTS, ArchivedGroup
from shardkv_addons.backup.manifest import Manifest
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.source import SourceLost
from shardkv_addons.backup.stores.clusters import groups_of, had_left_before
from shardkv_addons.backup.stores.read_ahead import read_ahead
from shardkv_addons.backup.stores.store import Store

log = logging.getLogger("shardkv.backup.archiving.admission")


class Admission:
    """Moves the members of a roster into and out of `Stage.OPEN`. Its coroutines raise BackupError."""

    def __init__(
        self,
        roster: Roster,
        watermarks: Watermarks,
        store: Store,
        check_cluster: Callable[[Collection[ArchivedGroup]], Awaitable[None]],
    ) -> None:
        """`check_cluster` raises unless the archived groups are of the running cluster."""
        self._check_cluster = check_cluster
        self._roster, self._watermarks, self._store = roster, watermarks, store
        self._lock = asyncio.Lock()  # Both the rounds and the groups' tasks update the roster.

    async def admit_new(self) -> None:
        """Follow the map, and open the watermarks of new groups. Also raises ControllerUnavailable."""
        async with self._lock:
            await self._roster.refresh(self._watermarks.groups)
            new = self._roster.at(Stage.NEW)
            has_unarchived = any(self._watermarks.get(member.name) is None for member in new)
            if has_unarchived and self._watermarks.groups:
                # A new cluster may have taken the name and the addresses of the archived one.
                await self._check_cluster(self._watermarks.groups)
            backups = await self.read_backups() if has_unarchived else []
            # No watermark has passed a handover to a new group, so that had no shard at the earliest of them.
            archived = [each for each in self._roster.at(Stage.NEW, Stage.OPEN) if self._is_open(each)]
            admit = partial(self._admit, backups, self._watermarks.covered_ms(archived))
            async for _ in read_ahead(admit, new, READ_AHEAD_OBJECTS):
                pass

    async def admit_targets_of(self, source: Member) -> None:
        """Admit all groups to which this one has given shards, even since the round began.

        Raises SourceLost if that takes the controllers, and they are unavailable.
        """
        try:
            await self.admit_new()
        except ControllerUnavailable as error:
            if self._roster.at(Stage.NEW) or not await self._roster.knows_all_targets_of(source):
                raise SourceLost(f"it may have given a shard to an unknown group, and {error}") from None

    async def close_drained(self) -> None:
        """Close the watermarks of the drained groups, once the others have passed their last handovers."""
        async with self._lock:
            members = self._roster.at(Stage.NEW, Stage.OPEN)
            holders = [member for member in members if member.drained_at is None]
            if not holders:
                return
            archived_at = min(member.archived_at for member in holders)
            for member in members:
                if member.drained_at is not None and member.drained_at <= archived_at:
                    await self._watermarks.close(member, self._watermarks.covered_ms(holders))
                    member.stage = Stage.CLOSED
                    log.info("group %d is drained or lost: the archive continues without it", member.name.gid)

    async def read_backups(self) -> list[Manifest]:
        """This cluster's readable backups, oldest first."""
        manifests, _ = await catalog.scan(self._store)
        ours = {(name.gid, int(name.incarnation, 16)) for name in self._roster.members}
        return [manifest for manifest in manifests if not groups_of(manifest).isdisjoint(ours)]

    def _is_open(self, member: Member) -> bool:
        watermark = self._watermarks.get(member.name)
        return watermark is not None and not watermark.has_left

    async def _admit(self, backups: Sequence[Manifest], absent_until_ms: int, member: Member) -> None:
        watermark = self._watermarks.get(member.name)
        if watermark is None:
            is_backed_up = any(each.find_group(member.name.gid, member.name.incarnation) for each in backups)
            if backups and not is_backed_up and await self._left_before(member, backups):
                member.stage = Stage.DONE
                return
            if backups or self._watermarks.groups:  # Otherwise there is no recovery window to limit yet.
                await self._watermarks.open(member, 0 if is_backed_up else absent_until_ms)
        elif watermark.has_left:
            member.has_returned = not member.left_by or 0 < watermark.joined < member.joined
            if not member.has_returned:
                member.stage = Stage.CLOSED if member.may_await_archiver else Stage.DONE
                return
            await self._watermarks.open(member, absent_until_ms)
        elif 0 < watermark.joined < member.joined:
            # It has returned before its watermark was closed. Pruning must learn of that join.
            member.has_returned = True
            await self._watermarks.open(member, 0)
        member.stage = Stage.OPEN

    async def _left_before(self, member: Member, backups: Sequence[Manifest]) -> bool:
        """Whether a group that is in none of these backups had left, and so was drained, before the oldest."""
        oldest = min(backups, key=lambda manifest: manifest.config_num)
        return bool(member.left_by) and await had_left_before(
            self._store, oldest, member.name.gid, member.joined
        )
