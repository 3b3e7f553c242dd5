"""Finds the departed groups that may still have keys which seem lost. Pure.

A group that has left the map keeps each shard until its target serves it. The controllers do not record when
that happens. So a silent one may have been switched off long ago, or may have the only copy of a shard.
"""

from collections.abc import Collection, Iterable, Sequence

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.history import MapHistory
from shardkv.shardctrler.shard_map import Gid, KeyRange
from shardkv.wire.kv.key_ranges import NO_KEYS, KeyRanges
from shardkv.wire.util.steps import ITEMS_PER_STEP, Steps


def possible_holders(
    history: MapHistory, lost: Iterable[KeyRange], found: Sequence[pb.Holdings], silent: Collection[Gid]
) -> Steps[set[Gid]]:
    """Those of the `silent` groups that may have any of the `lost` keys.

    This follows the keys back through the history, until their source is a group that has replied and has
    finished the migration. A silent source on the way counts, unless its target reports that it is finished.
    """
    wanted = KeyRanges.of((keys.start, keys.end) for keys in lost)
    replied = {holdings.group.gid for holdings in found}
    pending = {(each.move.shard, each.epoch) for holdings in found for each in holdings.hand_overs}
    holders: set[Gid] = set()
    traced = NO_KEYS  # No earlier owner has these keys.
    for num in range(len(history), 0, -1):
        if not silent or all(traced.covers(*span) for span in wanted):
            break
        (encoded,) = history.page(num - 1, limit=1)
        ended = []
        for move in pb.Change.FromString(encoded).moves:
            spans = [span for span in wanted.clip(move.start, move.end) if not traced.covers(*span)]
            source, target = move.source.gid, move.target.gid
            if not spans or not target:
                continue
            if source in silent and (target not in replied or (move.shard, num) in pending):
                holders.add(source)
            elif source in replied and (move.shard, num) not in pending:
                ended += spans
        if ended:
            traced = KeyRanges.of([*traced, *ended])
        if num % ITEMS_PER_STEP == 0:
            yield
    return holders
