"""Makes the map again from what the groups have, after the controllers have lost it. Pure.

The groups know what they own, so nothing has to be guessed. Each one tells which shards the map gave it, and
which hand-overs are not over (`shardkv/server/group.py`). A group that has learned more configurations than another one
knows of hand-overs that the other must still learn. So each of them becomes a change with its old number, and
continues where it was. Clients look there for the giver, too, which serves the shard meanwhile.

The last of the new changes has a number that no group or client can know yet. It names all shards, so that clients
with any older map follow, and in it every group joins again. So from then on, the groups refuse the old controllers if
these come back (`server.py`).

Limits: a split that only the controllers and no group knew is gone, which loses no data. If a group has
not learned of a split, and another group was to get the new shard, both claim its keys: the plan is refused until the
first group has been started and has learned more, or was left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.codec import change_to_pb, group_from_pb, shard_from_pb
from shardkv.shardctrler.machine import ANYONE
from shardkv.shardctrler.refusals import Refusal, Refused
from shardkv.shardctrler.shard_map import Change, Gid, Group, Move, Shard, ShardId, shown

UNSEEN = 100  # configurations that a client may know and no group


@dataclass(frozen=True, slots=True)
class HandOver:
    """A hand-over that is not over, as one of its groups knows it."""

    epoch: int
    move: Move
    closed: bool = False  # the giver does not serve any more, so the taker may have newer data

    @classmethod
    def of(cls, message: pb.HandOver) -> HandOver:
        move = message.move
        source, target = group_from_pb(move.source), group_from_pb(move.target)
        return cls(message.epoch, Move(move.shard, move.start, move.end, source, target), message.closed)


def plan(found: Sequence[pb.Holdings], num: int, next_shard: int, data_is_lost: bool = False) -> pb.Rebuild:
    """The changes that make the map again. `num`: the controllers' own configuration, which they replace.

    `data_is_lost`: make empty shards of the keys that no group has. Raises Refused.
    """
    groups = _by_number(found)
    if not groups:
        raise Refused(
            Refusal.UNKNOWN_GROUP, "no group answers that has ever had a shard: start the groups first"
        )
    known = {gid: said.config_num for gid, said in groups.items()}
    last = max(num, *known.values()) + UNSEEN
    live = {gid: Group(gid, tuple(said.group.addresses), last) for gid, said in sorted(groups.items())}
    owned = {(gid, shard.id): shard_from_pb(shard) for gid, said in groups.items() for shard in said.shards}
    later: dict[int, list[Move]] = {}
    for each in hand_overs(groups.values()):
        move, source, target = each.move, each.move.source, each.move.target
        assert source is not None and target is not None
        for group in (source, target):
            if group.gid not in live:
                live[group.gid] = group  # it does not answer, and the map names it until it does or is removed
        if target.gid not in groups or each.epoch > known[target.gid]:
            owned[target.gid, move.shard] = Shard(
                move.shard, move.start, move.end, target.gid, each.epoch, target.gid
            )
        if source.gid not in groups or each.epoch > known[source.gid]:
            owned.pop((source.gid, move.shard), None)
        later.setdefault(each.epoch, []).append(move)
    shards = sorted(owned.values(), key=lambda shard: shard.start)
    next_shard = max([next_shard, *(said.last_shard + 1 for said in found)])
    gaps = list(_gaps(shards))
    if gaps and not data_is_lost:
        ranges = "; ".join(f"from {shown(start)} to {shown(end) if end else 'the end'}" for start, end in gaps)
        raise Refused(
            Refusal.UNKNOWN_SHARD,
            f"no group that answers has the keys {ranges}. Start the group that has them. If it lacks a majority, let the replica with "
            "the newest log continue alone (`shardkv recover`). Only if all of its disks are lost, make these keys empty with "
            "--data-is-lost, and restore them from a backup",
        )
    empty = [Shard(next_shard + n, *gap) for n, gap in enumerate(gaps)]
    initial = tuple(sorted([*shards, *empty], key=lambda shard: shard.start))
    taker = live[min(groups)]
    creations = tuple(Move(shard.id, shard.start, shard.end, None, taker) for shard in empty)
    named = tuple(live[gid] for gid in sorted(live))
    changes = [
        Change(epoch, moves=tuple(moves), initial=_with(initial, moves), readdressed=named)
        for epoch, moves in sorted(later.items())
    ]
    joined = tuple(group for group in named if group.gid in groups)
    absent = tuple(group for group in named if group.gid not in groups)
    changes.append(Change(last, joined=joined, moves=creations, initial=initial, readdressed=absent))
    message = pb.Rebuild(num=num, changes=map(change_to_pb, changes), next_shard=next_shard + len(empty))
    for group in named:
        if group.gid not in groups:
            message.claims.add(gid=group.gid, joined=group.joined, incarnation=ANYONE)
            continue
        claim = groups[group.gid].group
        for join in (claim.joined, last):
            message.claims.add(gid=claim.gid, incarnation=claim.incarnation, joined=join)
    return message


def _by_number(found: Sequence[pb.Holdings]) -> dict[Gid, pb.Holdings]:
    """The groups that have ever joined, by number. Raises Refused if two have the same number, or if a restore is running."""
    groups: dict[Gid, pb.Holdings] = {}
    for said in found:
        if not said.group.joined:
            continue  # it is new, and has nothing
        other = groups.setdefault(said.group.gid, said)
        if other.group.incarnation != said.group.incarnation:
            raise Refused(
                Refusal.OTHER_INCARNATION,
                f"two groups have number {said.group.gid}: at {', '.join(other.group.addresses)} and at "
                f"{', '.join(said.group.addresses)}. Stop the one that has no data",
            )
        if said.busy:
            raise Refused(
                Refusal.BAD_REQUEST,
                f"a restore is writing to group {said.group.gid}: let it end, or stop it with `shardkv admin abort-restore`",
            )
    return groups


def hand_overs(found: Iterable[pb.Holdings]) -> list[HandOver]:
    """All hand-overs in the order of the map, each once, although both groups may tell it."""
    told = {(each.epoch, each.move.shard): HandOver.of(each) for said in found for each in said.hand_overs}
    return [told[key] for key in sorted(told)]


def _gaps(shards: Sequence[Shard]) -> Iterable[tuple[bytes, bytes]]:
    """The ranges that no shard has. Raises Refused if two shards have the same keys."""
    if not shards:
        yield b"", b""
        return
    if shards[0].start:
        yield b"", shards[0].start
    for left, right in pairwise(shards):
        if not left.end or left.end > right.start:
            end = min(filter(None, (left.end, right.end)), default=b"")
            raise Refused(
                Refusal.DUPLICATE_GROUP,
                f"groups {left.gid} and {right.gid} both claim the keys from {shown(right.start)} to "
                f"{shown(end) if end else 'the end'} (shards {left.id} and {right.id}): only one of them can be right. "
                "If one of these groups has old data or does not belong to this cluster, stop it and repeat the command",
            )
        if left.end < right.start:
            yield left.end, right.start
    if shards[-1].end:
        yield shards[-1].end, b""


def _with(shards: tuple[Shard, ...], moves: Sequence[Move]) -> tuple[Shard, ...]:
    """The shards, and those that move now and are merged away later, because a change can only move a shard of the map."""
    there: set[ShardId] = {shard.id for shard in shards}
    return (*(Shard(move.shard, move.start, move.end) for move in moves if move.shard not in there), *shards)


def described(message: pb.Rebuild, found: Sequence[pb.Holdings], missing: Mapping[str, str]) -> list[str]:
    """Lines for people: what each group has, and what the new map is."""
    last = message.changes[-1]
    lines = []
    told = {said.group.gid: said for said in found}
    for group in (*last.joined, *last.readdressed):
        mine = [shard for shard in last.initial if shard.gid == group.gid]
        ranges = [
            f"{shown(shard.start)} to {shown(shard.end) if shard.end else 'the end'}" for shard in mine[:3]
        ]
        more = f" and {len(mine) - 3} more" if len(mine) > 3 else ""
        what = f"{len(mine)} shards: {', '.join(ranges)}{more}" if mine else "no shards"
        state = f"knows configuration {told[group.gid].config_num}" if group.gid in told else "DOES NOT ANSWER"
        lines.append(f"group {group.gid} at {', '.join(group.addresses)} ({state}) has {what}")
    lines += [f"{address} {why}" for address, why in sorted(missing.items())]
    for move in last.moves:
        lines.append(
            f"the keys from {shown(move.start)} to {shown(move.end) if move.end else 'the end'} are LOST, and become an empty shard"
        )
    return lines
