"""The search for the groups that serve shards, when the group to which they are routed does not.

An unavailable group gives no redirect. Its shards may not have migrated there yet, so that a previous owner
still serves them (`previous_owners.py`). Without the controllers, the cached map may also be out of date, and
any group may serve a shard. Clerks search for shards, and so do leaders that resolve a transaction.

Each round of a search asks all replicas of some of these *candidates* for their status, in parallel. So no
caller waits for a candidate that is down, and one search finds the other shards of the group too. A previous
owner that has handed the shards over is not asked again. Every other candidate has its own exponential backoff,
so that repeated calls never delay the first call to a further one.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from shardkv.shardctrler.locating.previous_owners import Source
from shardkv.shardctrler.shard_map import Gid, Shard
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.backoff import delay_after

CALL_SECONDS = 2.0  # The timeout of each call to a replica.
MAX_CANDIDATES = 16  # One round asks at most this many groups.
# The delays between two calls to one candidate. The longest leaves a caller most of its default timeout.
BACKOFF_SECONDS = (0.25, 4.0)
IDLE_SECONDS = 30.0  # A search starts over if it has had no round for this long.

# Receives a candidate's id, the address of one of its replicas, and that replica's status.
StatusListener = Callable[[Gid, str, ReplicaStatus], None]


@dataclass(slots=True)
class _Candidate:
    asked_count: int = 0
    due_at: float = -inf
    finished_num: int = 0  # It has handed over all that the configurations up to this one have moved away.


class ShardSearch:
    """The search for the shards that are routed to one group. Its user decides what follows from a status."""

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._shards: set[Shard] = set()
        self._candidates: defaultdict[Gid, _Candidate] = defaultdict(_Candidate)
        self._last_round_at = -inf

    async def run_round(
        self,
        shards: Sequence[Shard],
        sources: Sequence[Source],
        others: Mapping[Gid, Sequence[str]],
        on_status: StatusListener,
    ) -> None:
        """Ask those previous owners and other candidates that are due, and report each status as it arrives."""
        clock, candidates = asyncio.get_running_loop().time, self._candidates
        if clock() - self._last_round_at > IDLE_SECONDS or not self._shards.issuperset(shards):
            candidates.clear()
        self._shards, self._last_round_at = set(shards), clock()
        unfinished = [group for group, epoch in sources if candidates[group.gid].finished_num < epoch]
        addresses = {**{group.gid: group.addresses for group in unfinished}, **others}
        due = [gid for gid in addresses if candidates[gid].due_at <= clock()]
        chosen = sorted(due, key=lambda gid: candidates[gid].due_at)[:MAX_CANDIDATES]

        def record(gid: Gid, address: str, status: ReplicaStatus) -> None:
            if not _may_have(status, shards):
                candidates[gid].finished_num = max(candidates[gid].finished_num, status.config_num)
            on_status(gid, address, status)

        await ask_groups(self._dialer, {gid: addresses[gid] for gid in chosen}, record)
        for gid in chosen:
            candidates[gid].due_at = clock() + delay_after(candidates[gid].asked_count, BACKOFF_SECONDS)
            candidates[gid].asked_count += 1

    def reset_backoff(self, gid: Gid) -> None:
        """Record that a shard was found at this candidate, which must be asked soon if it is missed again."""
        self._candidates[gid].asked_count = 0


def _may_have(status: ReplicaStatus, shards: Sequence[Shard]) -> bool:
    """Whether a group may have keys of these shards, or may yet receive some.

    It may have them under other ids, and only a served shard has boundaries in the status.
    """
    ids = {shard.id for shard in shards}
    keys = KeyRanges.of((shard.start, shard.end) for shard in shards)
    for id, row in status.shards.items():
        may_overlap = keys.overlaps(*row.span) if row.span else id in ids or row.state != "SERVING"
        if may_overlap or row.waiting:
            return True
    return False


async def ask_groups(dialer: Dialer, groups: Mapping[Gid, Sequence[str]], on_status: StatusListener) -> None:
    """Ask all replicas of these groups, and report each status as it arrives."""

    async def ask_replica(gid: Gid, address: str) -> None:
        status = await fetch_status(dialer, address, "kv.status", CALL_SECONDS, WITHOUT_SIZES)
        if status is not None and status.gid == gid:
            on_status(gid, address, status)
        else:
            dialer.confirm_group(address, gid)

    await asyncio.gather(*(ask_replica(gid, address) for gid in groups for address in groups[gid]))


def with_voters(addresses: Sequence[str], status: ReplicaStatus) -> tuple[str, ...]:
    """Add a group's current voters to its addresses. The map does not track them once the group has left."""
    return tuple(dict.fromkeys([*addresses, *filter(None, status.members.voters.values())]))
