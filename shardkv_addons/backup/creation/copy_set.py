"""Finds the groups that a backup needs, and keeps one usable copy of each.

The backup needs every group of the map that has registered its join; any other has never had a shard under that
join. A group that has left the map may still have shards. The descriptors of the groups that wait for those
shards lead to it. Such a group may also be shut down already, so the proof of the cut decides whether the
backup can do without it (`backup_point.py`).
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random

from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Config, Gid, Group
from shardkv.shardctrler.shardctrler_pb2 import Claim
from shardkv.state.ownership import Ownership
from shardkv_addons.backup.creation.backup_point import NoCut
from shardkv_addons.backup.creation.confirmation import SourceDiffers
from shardkv_addons.backup.creation.group_copy import CopyContext, GroupCopy
from shardkv_addons.backup.creation.log_tail import LogTail, TailBroken
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.manifest import BackupError, first_error
from shardkv_addons.backup.source import SourceLost, open_view
from shardkv_addons.backup.stores.store import Store

# A group is read again after the loss of its view or its log, up to this many attempts in all.
MAX_ATTEMPTS = 5


def group_name(gid: Gid, incarnation: int) -> ArchivedGroup:
    return ArchivedGroup(gid, f"{incarnation:016x}")


class CopySet:
    """The copies of one backup. The owner must `close` it."""

    def __init__(
        self, context: CopyContext, store: Store, rng: Random, on_discarded: Callable[[int], None]
    ) -> None:
        """`on_discarded` gets the number of bytes that a discarded copy had read."""
        self._context, self._store, self._rng, self._on_discarded = context, store, rng, on_discarded
        self.copies: dict[ArchivedGroup, GroupCopy] = {}
        self.diverged: dict[str, str] = {}  # This describes each replica that differs from its majority.
        self.unreachable: dict[ArchivedGroup, str] = {}  # Why the last `gather` lacks each of these groups.
        self._losses = Counter[ArchivedGroup]()

    async def gather(
        self, config: Config, joins: Sequence[Claim], controller: ControllerClient | None = None
    ) -> dict[ArchivedGroup, LogTail]:
        """Give each needed group a view and a recent tail. Raises NoCut, BackupError, AccessDenied."""
        self.unreachable = {}
        in_map = {
            group_name(gid, number): config.groups[gid] for gid, number in sorted(config.incarnations.items())
        }
        if not in_map:
            raise NoCut("no group has finished its join")
        tails = await self._prepare_all(in_map)
        if self.unreachable:
            name, reason = min(self.unreachable.items())
            raise NoCut(reason, name.gid)
        while departed := self._other_peers(tails, config, joins):
            located = await controller.locate(name.gid for name in departed) if controller else {}
            for name, peer in departed.items():
                if name.gid in located and located[name.gid].joined == peer.joined:
                    departed[name] = located[name.gid]
            tails |= await self._prepare_all(departed)
        return tails

    def _other_peers(
        self, tails: Mapping[ArchivedGroup, LogTail], config: Config, joins: Sequence[Claim]
    ) -> dict[ArchivedGroup, Group]:
        """The groups with which these have unfinished migrations, and which were not tried yet."""
        incarnations = {(join.gid, join.joined): join.incarnation for join in joins if not join.lost}
        # A peer's addresses include those of a later group with its number (`state/ownership.py`).
        taken = {address for gid in config.incarnations for address in config.groups[gid].addresses}
        found = {}
        for tail in tails.values():
            for peer in _peers(tail.replay.ownership):
                incarnation = incarnations.get((peer.gid, peer.joined), 0)
                name = group_name(peer.gid, incarnation)
                if incarnation and name not in tails and name not in self.unreachable:
                    own = tuple(address for address in peer.addresses if address not in taken)
                    found[name] = replace(peer, addresses=own)
        return found

    async def _prepare_all(self, groups: Mapping[ArchivedGroup, Group]) -> dict[ArchivedGroup, LogTail]:
        async def prepare(name: ArchivedGroup) -> None:
            try:
                await self._prepare(name, groups[name])
            except (SourceLost, TailBroken) as error:
                self.unreachable[name] = str(error)

        try:
            async with asyncio.TaskGroup() as tasks:
                for name in groups:
                    tasks.create_task(prepare(name))
        except ExceptionGroup as failed:
            raise first_error(failed) from None
        return {name: self.copies[name].tail for name in groups if name not in self.unreachable}

    async def _prepare(self, name: ArchivedGroup, group: Group) -> None:
        """Read the new entries of a group, or open a view if it has no usable one."""
        copy = self.copies.get(name)
        if copy is not None:
            copy.tail.addresses = group.addresses
            if copy.failure is None:
                with suppress(TailBroken):  # This becomes the copy's failure.
                    await copy.tail.catch_up()
            if copy.failure is not None:
                self._count_loss(name, copy.failure)
            elif not copy.tail.replay.has_seen_restore:
                return
            await self._discard(name)
        self.copies[name] = await self._open(name, group)

    async def _open(self, name: ArchivedGroup, group: Group) -> GroupCopy:
        context = self._context
        view = await open_view(context.dialer, group.addresses, self._rng, self.diverged)
        try:
            if group_name(group.gid, view.incarnation) != name:
                raise SourceLost(f"{view.address} does not have the data with which the group has joined")
            metadata = await view.later_metadata()
            tail = LogTail(context.dialer, self._store, context.store_chunk, group, view, metadata)
            await tail.read()  # This makes the replica keep its log while other groups open their views.
        except BaseException:
            await view.release()
            raise
        return GroupCopy(context, view, tail)

    def _count_loss(self, name: ArchivedGroup, error: BaseException) -> None:
        """Report that a group is read again. Raises the error instead if that would not help."""
        if not isinstance(error, SourceLost | SourceDiffers | TailBroken):
            raise error
        if isinstance(error, SourceDiffers):
            self.diverged[error.address] = str(error)
        self._losses[name] += 1
        attempt = self._losses[name] + 1
        if attempt > MAX_ATTEMPTS:
            raise BackupError(f"the backup failed after {MAX_ATTEMPTS} attempts: {error}")
        self._context.on_note(f"group {name.gid}: starting again, attempt {attempt} of {MAX_ATTEMPTS}: {error}")

    async def keep_only(self, names: Collection[ArchivedGroup]) -> None:
        await asyncio.gather(*[self._discard(name) for name in self.copies if name not in names])

    async def _discard(self, name: ArchivedGroup) -> None:
        await self.copies[name].close()
        self._on_discarded(self.copies.pop(name).part.bytes)

    async def close(self) -> None:
        await asyncio.gather(*(copy.close() for copy in self.copies.values()))


def _peers(ownership: Ownership) -> Iterator[Group]:
    """The other group of each running or queued migration."""
    for descriptor in ownership.descriptors.values():
        queued = [pending.peer for pending in descriptor.queue]
        yield from filter(None, [descriptor.peer, *queued])
