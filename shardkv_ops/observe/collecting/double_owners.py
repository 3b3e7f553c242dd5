"""Finds the keys that two groups serve, with a double collect as in a lock-free snapshot.

The statuses of an overview are from different moments, so both ends of a healthy move may seem to serve its
shard. The overview therefore only yields suspects, whose leaders are asked twice more. If the target serves in
the first round, a healthy source has stopped before the second, and serves again only with a later epoch.

That argument needs the source's current state. So, as in Raft's ReadIndex, a majority must confirm its leader's
term, and the leader must have applied the log that it had in the first round.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import NamedTuple

from shardkv.shardctrler.shard_map import Config, Gid, Shard, ShardId, inside
from shardkv.wire.calls import BRIEF, WITHOUT_SIZES
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus, Span, Statuses, leader_among, reachable
from shardkv.wire.util.steps import ITEMS_PER_STEP, Steps, run_in_steps
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.group_statuses import gather_statuses
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS, Overview

APPLY_SECONDS = 0.5  # The pause between the rounds, in which a busy leader applies the entries that it has.

Leaders = Mapping[Gid, ReplicaStatus]


class _ServedShard(NamedTuple):
    start: bytes
    end: bytes
    gid: Gid
    id: ShardId
    epoch: int
    has_own_end: bool = True  # Otherwise the group reports no boundaries, and the map's end may be newer.


Overlap = tuple[_ServedShard, _ServedShard]  # The two are in key order.


async def add_double_owners(overview: Overview, dialer: Dialer) -> None:
    """Fill in `overview.double_owners`. In a healthy cluster, this normally calls no group of the map."""
    if overview.failure is not None:
        return
    config, poller = overview.config, _Poller(overview, dialer)
    leaders = await poller.initial_leaders()
    leaders |= await poller.confirmed_leaders(_with_unknown_shards(config, leaders))
    suspected = await run_in_steps(_overlaps(config, leaders))
    first = await poller.confirmed_leaders(_groups_in(suspected))
    seen = await run_in_steps(_overlaps(config, first))
    if not seen:
        return
    await asyncio.sleep(APPLY_SECONDS)
    second = {
        gid: leader
        for gid, leader in (await poller.confirmed_leaders(_groups_in(seen))).items()
        if leader.term == first[gid].term and leader.applied_index >= first[gid].last_index
    }
    spans = defaultdict[tuple[Gid, Gid], list[Span]](list)
    for left, right in seen & await run_in_steps(_overlaps(config, second)):
        end = min(filter(None, (left.end, right.end)), default=b"")
        spans[min(left.gid, right.gid), max(left.gid, right.gid)].append((right.start, end))
    overview.double_owners = {gids: KeyRanges.of(spans[gids]) for gids in sorted(spans)}
    overview.double_owner_addresses = poller.leader_addresses


class _Poller:
    """Requests the statuses that an overview lacks, or that must be newer."""

    def __init__(self, overview: Overview, dialer: Dialer) -> None:
        self._dialer, self._fan_out = dialer, FanOut(dialer)
        self._controllers = reachable(overview.controllers).values()
        self._groups = overview.departed | overview.groups
        self.leader_addresses: dict[Gid, str] = {}  # Those of the confirmed leaders.

    async def initial_leaders(self) -> dict[Gid, ReplicaStatus]:
        """The overview's leaders, and those of the departed groups that still call the controllers."""
        departed = {
            gid: status.departed.get(gid, [])
            for status in self._controllers
            for gid in status.running_departed
            if gid not in self._groups
        }
        replies = await asyncio.gather(*(self._fetch_group(*each) for each in departed.items()))
        self._groups.update(zip(departed, replies, strict=True))
        return {gid: leader for gid, group in self._groups.items() if (leader := leader_among(group.values()))}

    async def confirmed_leaders(self, gids: Collection[Gid]) -> dict[Gid, ReplicaStatus]:
        """The full statuses of these groups' leaders, except those that may have been deposed."""
        replies = await asyncio.gather(*map(self._fetch_leader, gids))
        return {gid: leader for gid, leader in zip(gids, replies, strict=True) if leader}

    async def _fetch_leader(self, gid: Gid) -> ReplicaStatus | None:
        replicas = reachable(await self._fetch_group(gid, reachable(self._groups[gid])))
        leader = leader_among(replicas.values())
        if leader is None:
            return None
        in_term = {str(status.replica) for status in replicas.values() if status.term == leader.term}
        if 2 * len(in_term & leader.members.voters.keys()) <= len(leader.members.voters):
            return None
        address = next(address for address, status in replicas.items() if status is leader)
        self.leader_addresses[gid] = address
        if not leader.brief.omitted:
            return leader
        full = await self._fetch(gid, address, WITHOUT_SIZES)
        return full if full and full.term == leader.term else None

    async def _fetch_group(self, gid: Gid, addresses: Collection[str]) -> Statuses:
        return await gather_statuses(addresses, lambda at: self._fetch(gid, at, WITHOUT_SIZES + BRIEF))

    async def _fetch(self, gid: Gid, address: str, payload: bytes) -> ReplicaStatus | None:
        async with self._fan_out.admit([address]):
            status = await fetch_status(self._dialer, address, "kv.status", STATUS_TIMEOUT_SECONDS, payload)
        return status if status and status.gid == gid else None  # Another group may reuse the address.


def _groups_in(overlaps: Iterable[Overlap]) -> list[Gid]:
    return sorted({shard.gid for pair in overlaps for shard in pair})


def _with_unknown_shards(config: Config, leaders: Leaders) -> list[Gid]:
    """The groups whose brief status omits shards that the map does not account for.

    A group that is about to learn a change is left for the next check, because a full status is expensive.
    """
    assigned = Counter(map(attrgetter("gid"), config.in_order))
    found = []
    for gid, leader in leaders.items():
        if leader.config_num == config.num:
            listed = sum(id in config.by_id and config.by_id[id].gid == gid for id in leader.shards)
            if leader.brief.omitted > assigned[gid] - listed:
                found.append(gid)
        elif leader.brief.omitted and leader.map_overdue_seconds:
            found.append(gid)
    return found


def _overlaps(config: Config, leaders: Leaders) -> Steps[set[Overlap]]:
    """The pairs of served shards with common keys.

    The map's shards are disjoint, so one of each pair is a *stray*, which the map does not give to its group.
    There are few of those, and only their keys are examined.
    """
    strays = set()
    for gid, leader in leaders.items():
        for count, id in enumerate(leader.shards, 1):
            served, mapped = _listed_shard(config, gid, leader, id), config.by_id.get(id)
            if served and (mapped is None or (mapped.gid, mapped.end) != (gid, served.end)):
                strays.add(served)
            if count % ITEMS_PER_STEP == 0:
                yield
    candidates = set(strays)
    for count, shard in enumerate(_mapped_shards(config, KeyRanges.of(each[:2] for each in strays)), 1):
        if shard.gid in leaders and (served := _at_owner(config, shard, leaders[shard.gid])):
            candidates.add(served)
        if count % ITEMS_PER_STEP == 0:
            yield
    return set(_sweep(candidates))


def _listed_shard(config: Config, gid: Gid, leader: ReplicaStatus, id: ShardId) -> _ServedShard | None:
    row = leader.shards[id]
    if not row.is_served:
        return None
    if span := row.span:
        return _ServedShard(*span, gid, id, row.epoch)
    mapped = config.by_id.get(id)
    return _ServedShard(mapped.start, mapped.end, gid, id, row.epoch, has_own_end=False) if mapped else None


def _at_owner(config: Config, shard: Shard, owner: ReplicaStatus) -> _ServedShard | None:
    if shard.id in owner.shards:
        return _listed_shard(config, shard.gid, owner, shard.id)
    if owner.brief.omitted and owner.config_num >= config.num:  # A leader omits only shards that it serves.
        return _ServedShard(shard.start, shard.end, shard.gid, shard.id, shard.epoch)
    return None


def _mapped_shards(config: Config, keys: KeyRanges) -> Iterator[Shard]:
    shards, start_of = config.in_order, attrgetter("start")
    for start, end in keys:
        first = max(0, bisect_right(shards, start, key=start_of) - 1)
        yield from shards[first : bisect_left(shards, end, key=start_of) if end else None]


def _sweep(shards: Iterable[_ServedShard]) -> Iterator[Overlap]:
    unended: list[_ServedShard] = []
    for right in sorted(shards):
        unended = [left for left in unended if inside(right.start, left.start, left.end)]
        for left in unended:
            # A shard never gets another start, so the map is always right about that.
            if left.gid != right.gid and (left.has_own_end or left.start == right.start):
                yield left, right
        unended.append(right)
