"""The archiver's list of the groups that belong to the archive.

**A group belongs to the archive from its first shard until it is drained or declared lost.** Leaving the shard
map ends nothing: a leaving group serves each shard until that has migrated, which may take hours.

- A group gets no shard before it has registered its join, and the controllers keep all registrations. So the
  registrations name every group that may have had a shard, whether or not an archiver was running at the time.
- A departed group is *drained* once its own status shows that it knows of its departure, and has no shards.
- A failed call proves nothing. A departed group that is *silent*, because it does not reply, has no leader or
  is declared lost, counts as drained only once all other groups show that none of them waits for it.

The archiver records the result in the watermarks (`admission.py`), from which the recovery window, restores
and pruning take it. `status` learns it from the archiver's reports, which need every such group.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from math import inf

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.locating.whereabouts import partners_of
from shardkv.shardctrler.machine import ANY_INCARNATION
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.shardctrler.shardctrler_pb2 import Claim
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus, reachable
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_ops.observe.collecting.group_statuses import gather_statuses

# The timeout of calls to the controller.
QUERY_TIMEOUT_SECONDS = 10.0


class Stage(Enum):
    """What the archiver does about a group. Each join of the group begins at NEW."""

    NEW = auto()  # The archive has not recorded this join yet.
    OPEN = auto()  # The group belongs to the archive, and limits the recovery window.
    CLOSED = auto()  # It no longer belongs, but the archiver still tries to read the rest of its log.
    DONE = auto()  # It is not contacted any more.


@dataclass(slots=True)
class Member:
    """One incarnation of a group, since its last join."""

    name: ArchivedGroup
    joined: int  # The configuration of that join, or 0 if the controllers have forgotten the group.
    addresses: tuple[str, ...] = ()
    stage: Stage = Stage.NEW
    # The group had left by this configuration, which it is able to learn. It is 0 while it is in the map.
    left_by: int = 0
    is_lost: bool = False
    is_replaced: bool = False  # Another group has joined with its number since.
    is_recent: bool = False  # The controllers count it as recently departed.
    has_returned: bool = False  # Its watermark was closed, so pruning may have deleted a part of its log.
    is_silent: bool = False  # It has left, and had no leader that replied when it was last probed.
    is_read_to_end: bool = False  # The archive has its log up to the release of its last shard.
    # These are times of the event loop: when the group was found to be drained, and when the copying for its
    # last watermark began.
    drained_at: float | None = None
    archived_at: float = -inf

    @property
    def may_await_archiver(self) -> bool:
        """Whether the cluster may keep this departed group running until its log is archived."""
        return self.is_recent and not self.is_lost

    def is_drained_in(self, status: ReplicaStatus) -> bool:
        """Whether this status of one of its replicas shows that it will get and serve no further shard."""
        return 0 < self.left_by <= status.config_num and not status.shards


class Roster:
    """Follows the joins and departures of all groups."""

    def __init__(self, controller: ControllerClient, dialer: Dialer) -> None:
        self._controller, self._dialer = controller, dialer
        self.config = Config()  # The groups as of the last `refresh`.
        self.members: dict[ArchivedGroup, Member] = {}
        self._current: list[Member] = []  # All members but those that `set_aside_done` has found.
        self._joins: Sequence[Claim] = ()
        # Whether a group may get its first shard without a change of the map.
        self._has_unregistered_join = False
        # All silent members share one `_survey` per `refresh`.
        self._survey_lock = asyncio.Lock()
        self._is_survey_due = False

    def at(self, *stages: Stage) -> list[Member]:
        """The members at these stages, in the order of their joins, unless they were set aside."""
        found = [member for member in self._current if member.stage in stages]
        return sorted(found, key=lambda member: (member.joined, member.name))

    def set_aside_done(self) -> None:
        """Spare further rounds the members that are done. They can still be looked up in `members`."""
        self._current = [member for member in self._current if member.stage is not Stage.DONE]

    # ---- What the controllers know

    async def refresh(self, archived: Sequence[ArchivedGroup]) -> None:
        """Read the joins and the map. `archived` adds forgotten groups. Raises ControllerUnavailable."""
        config = await self._controller.query_groups(QUERY_TIMEOUT_SECONDS)
        self._is_survey_due = True
        is_unchanged = config == self.config and config.incarnations == self.config.incarnations
        if is_unchanged and not self._has_unregistered_join and not self._departed():
            return
        joins = await self._controller.joins(QUERY_TIMEOUT_SECONDS)
        if not joins:
            return  # No group has joined yet, or the controllers have lost the map.
        self.config = config
        self._joins = [join for join in joins if join.joined <= config.num]
        self._has_unregistered_join = any(not _is_registered(join) and not join.lost for join in self._joins)
        self._update_members(archived)
        self._current = list(self.members.values())
        if self._departed():
            await self._locate_departed()

    def _departed(self) -> list[Member]:
        return [member for member in self.at(Stage.NEW, Stage.OPEN, Stage.CLOSED) if member.left_by]

    def _update_members(self, archived: Sequence[ArchivedGroup]) -> None:
        joins_of: dict[Gid, list[Claim]] = {}
        last_joins = dict.fromkeys([*archived, *self.members], Claim())
        for join in self._joins:  # The joins of each number are in order.
            joins_of.setdefault(join.gid, []).append(join)
            if _is_registered(join):
                last_joins[ArchivedGroup(join.gid, f"{join.incarnation:016x}")] = join
        for name, join in last_joins.items():
            member = self.members.get(name)
            if member is None or join.joined > member.joined:
                member = self.members[name] = Member(name, join.joined, member.addresses if member else ())
            member.is_lost = join.lost
            self._place(member, joins_of.get(name.gid, []))

    def _place(self, member: Member, joins: Sequence[Claim]) -> None:
        """Find out whether a member is in the map. `joins` are all those with its number."""
        own = int(member.name.incarnation, 16)
        later = [join for join in joins if join.joined >= member.joined and join.incarnation != own]
        member.is_replaced = member.is_lost or any(_is_registered(join) or join.lost for join in later)
        group = self.config.groups.get(member.name.gid)
        # `admin rebuild-map` keeps a join open for a group that did not reply.
        holds_last_join = not later or later[-1].incarnation == ANY_INCARNATION
        if group is not None and holds_last_join and not member.is_replaced:
            if member.left_by:  # A rebuilt map has brought it back.
                member.stage, member.drained_at, member.is_read_to_end = Stage.NEW, None, False
            member.addresses, member.left_by = group.addresses, 0
            return
        member.left_by = member.left_by or self.config.num
        if member.is_replaced and later:
            # A group learns no configuration from another group's join with its number on.
            member.left_by = min(member.left_by, max(1, later[0].joined - 1))

    async def _locate_departed(self) -> None:
        """Add the addresses that the controllers have kept. If they do not reply, the next round does it."""
        status = await fetch_status(self._dialer, self._controller.last_address, "ctl.status")
        for member in self._departed():
            gid = member.name.gid
            member.is_recent = status is None or gid in status.recently_departed
            if status is not None and not member.is_replaced:
                member.addresses = tuple(dict.fromkeys([*member.addresses, *status.departed.get(gid, [])]))

    async def _addresses_in_history(self, member: Member) -> tuple[str, ...]:
        """The addresses with which a group has left the map. Raises ControllerUnavailable."""
        addresses: tuple[str, ...] = ()
        since = member.joined - 1
        while changes := await self._controller.changes(since, 0.0, QUERY_TIMEOUT_SECONDS):
            for change in changes:
                if member.name.gid in change.left or change.num > member.left_by:
                    return addresses
                for group in (*change.joined, *change.readdressed):
                    if group.gid == member.name.gid:
                        addresses = group.addresses
            since = changes[-1].num
        return addresses

    # ---- What the groups know

    async def probe(self, member: Member) -> list[ReplicaStatus]:
        """Find out whether a departed member is drained. Returns its statuses, or none if it is silent."""
        if not member.addresses and not member.joined:
            self._record_drained(member)  # `admin rebuild-map` has forgotten it, so no group waits for it.
            return []
        if not member.addresses and not member.is_lost:
            try:
                member.addresses = await self._addresses_in_history(member)
            except ControllerUnavailable:
                return []
        replies = await self._call(member)
        statuses = [status for status in replies.values() if _is_of(member, status)]
        if statuses:
            newest = _newest(statuses)
            _follow_replicas(member, newest, replies)
            if member.is_drained_in(newest):
                self._record_drained(member)
        if not _is_silent(member, statuses):
            return statuses
        if member.stage is Stage.OPEN and member.drained_at is None:
            await self._survey(member)
        return []

    async def _survey(self, unreachable: Member) -> None:
        """Record this and all other silent departed members as drained, if no group can be waiting for them.

        That is so if they are off the trail (`leaving_groups.py`). The trail is followed through the members,
        because those include a group whose number another one has taken.
        """
        async with self._survey_lock:
            if not self._is_survey_due:
                return
            self._is_survey_due = False
            members = [each for each in self.at(Stage.NEW, Stage.OPEN) if each.drained_at is None]
            owners = {each.name.gid for each in members if not each.left_by}
            if not owners or owners != self.config.groups.keys():
                return
            others = [each for each in members if each is not unreachable]
            replies = list(zip(others, await asyncio.gather(*map(self._statuses, others)), strict=True))
            silent = [unreachable, *(other for other, statuses in replies if _is_silent(other, statuses))]
            if not all(each.left_by for each in silent):
                return
            gids = {each.name.gid for each in silent}
            config_num = max(each.left_by for each in silent)
            running = [(other, _newest(statuses)) for other, statuses in replies if other not in silent]
            for other, status in running:
                # A target that still has a shard is named as a source by that shard's next owner.
                sources = partners_of([status], with_targets=False)
                if gids & sources or status.config_num < (other.left_by or config_num):
                    return
            for each in silent:
                self._record_drained(each)

    def _record_drained(self, member: Member) -> None:
        if member.drained_at is None:
            member.drained_at = asyncio.get_running_loop().time()

    async def knows_all_targets_of(self, member: Member) -> bool:
        """Whether every group to which this one can have given a shard is a member. It needs no controller."""
        statuses = await self._statuses(member)
        config_num = max((status.config_num for status in statuses), default=0)
        return bool(statuses) and config_num <= self.config.num and not self._has_unregistered_join

    async def _statuses(self, member: Member) -> list[ReplicaStatus]:
        return [status for status in (await self._call(member)).values() if _is_of(member, status)]

    async def _call(self, member: Member) -> dict[str, ReplicaStatus]:
        """The statuses of the processes at a member's addresses, which may be those of another group by now."""
        fetch = partial(fetch_status, self._dialer, method="kv.status", payload=WITHOUT_SIZES)
        return reachable(await gather_statuses(() if member.is_lost else member.addresses, fetch))


def _is_of(member: Member, status: ReplicaStatus) -> bool:
    return (status.gid, status.incarnation) == (member.name.gid, member.name.incarnation)


def _is_silent(member: Member, statuses: Sequence[ReplicaStatus]) -> bool:
    """Leftover replicas of a departed group never regain a quorum, so their state may be outdated for good."""
    if member.left_by:
        return not any(status.leader for status in statuses)
    return not statuses


def _follow_replicas(member: Member, newest: ReplicaStatus, replies: Mapping[str, ReplicaStatus]) -> None:
    """Update a departed group's addresses, as the map does not. Old ones stay, as a status may be outdated."""
    replicas = [address for _, address in newest.members.everyone() if address]
    reused = {
        address for address, status in replies.items() if status.incarnation and not _is_of(member, status)
    }
    addresses = dict.fromkeys([*replicas, *member.addresses])
    member.addresses = tuple(address for address in addresses if address not in reused)


def _is_registered(join: Claim) -> bool:
    return join.incarnation not in (0, ANY_INCARNATION)


def _newest(statuses: Sequence[ReplicaStatus]) -> ReplicaStatus:
    return max(statuses, key=lambda status: status.applied_index)
