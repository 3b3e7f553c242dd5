"""Finds the takeovers in the tail of a survivor's log that may never have been committed. Pure.

A leader proposes a step only on the basis of committed entries, so most steps are as right after a recovery as
they were then. The exception is a *takeover*, which makes the group an owner: the last chunk of a copy, or
taking a shard back. The lost majority may have logged the opposite in its place, and the peer may have served
the shard since.

A takeover cannot be dropped either, because it may have been committed, and acknowledged writes may follow it.
So it is applied, and the recovery's entry lists it for the reconciler, which asks the peer. A leader logs ENDED
once it has applied a takeover. That proves the commit, so a finished migration needs no peer.
"""

from collections.abc import Sequence
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.raft import STAMP, Entry, EntryKind
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.codec import change_from_pb
from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.state import commands
from shardkv.state.ownership import Ownership
from shardkv.state.projection import Projection


class Takeover(NamedTuple):
    shard: ShardId
    epoch: int
    attempt: int  # The attempt of the last chunk, or the first one that taking back has not ruled out.
    gid: Gid  # The peer's id and join.
    joined: int


def unproven_takeovers(ownership: Ownership, tail: Sequence[Entry]) -> list[Takeover]:
    """`tail` has the entries after the stored state, whose ownership table is given."""
    projection = Projection(ownership)
    moves = {each.id: each.move for each in (*projection.incoming, *projection.outgoing)}
    found: dict[tuple[ShardId, int], Takeover] = {}
    for entry in tail:
        if entry.kind is not EntryKind.COMMAND:
            continue
        _, command = commands.split_table(entry.data, STAMP.size)
        kind, body = command[0], command[1:]
        if kind == commands.LEARN:
            for encoded in pb.Learn.FromString(body).changes:
                change = change_from_pb(ctl.Change.FromString(encoded))
                moves |= {(move.shard, change.num): move for move in change.moves}
        elif kind == commands.ENDED:
            step = pb.Step.FromString(body)
            found.pop((step.shard, step.epoch), None)
        elif kind == commands.INSTALL and (chunk := pb.Install.FromString(body)).final:
            id = chunk.shard, chunk.epoch
            if id in moves and (source := moves[id].source):
                found[id] = Takeover(*id, chunk.attempt, source.gid, source.joined)
        elif kind in (commands.TAKE_BACK, commands.TAKE_BACK_UNFROZEN):
            step = pb.Step.FromString(body)
            id = step.shard, step.epoch
            if id in moves and (target := moves[id].target):
                is_given_up = kind == commands.TAKE_BACK  # The target has then ended this attempt too.
                found[id] = Takeover(*id, step.attempt + is_given_up, target.gid, target.joined)
    return list(found.values())
