"""Reports which key ranges a command has split and moved, for people and as JSON."""

from collections.abc import Callable, Sequence

from shardkv.shardctrler.shard_map import Change, Move, Split, quote_key
from shardkv.wire.util.key_text import json_bytes
from shardkv_ops.cli.shared.output import print_line

# Longer lists of changes are truncated, except in JSON.
MAX_LINES = 20


def print_changes(changes: Sequence[Change]) -> None:
    """Print one line for each split and each migration."""
    lines = []
    for change in changes:
        if change.split is not None:
            lines.append(describe_split(change.split))
        lines += map(describe_move, change.moves)
    for line in lines[:MAX_LINES]:
        print_line(line)
    if len(lines) > MAX_LINES:
        print_line(f"and {len(lines) - MAX_LINES:,} more: `shardkv admin query | less` shows the map")


def describe_split(split: Split) -> str:
    return f"shard {split.shard} is split at {quote_key(split.key)}, where shard {split.new_shard} begins"


def describe_move(move: Move) -> str:
    bounds = [f"{word} {quote_key(key)}" for word, key in (("from", move.start), ("below", move.end)) if key]
    shard = f"shard {move.shard} ({'keys ' + ', '.join(bounds) if bounds else 'all keys'})"
    if move.target is None:
        return f"{shard} has no group now"
    if move.source is None or not move.starts_migration:
        return f"{shard} goes to group {move.target.gid}"
    return f"{shard} moves from group {move.source.gid} to group {move.target.gid}"


def merges_json(changes: Sequence[Change]) -> list[dict[str, int]]:
    """Return the JSON field `merges`. The shard `right` no longer exists."""
    merges = [change.merge for change in changes if change.merge is not None]
    return [{"shard": merge.shard, "right": merge.right} for merge in merges]


def changes_json(
    changes: Sequence[Change], details: Callable[[int, Move], dict[str, object]] = lambda num, move: {}
) -> dict[str, object]:
    """Return the JSON fields `splits` and `moves`. Group 0 means no group; an empty key is an open end.

    `details` returns further fields of a move, given the number of its configuration.
    """
    return {
        "splits": [
            {"shard": split.shard, "key": json_bytes(split.key), "new_shard": split.new_shard}
            for change in changes
            if (split := change.split) is not None
        ],
        "moves": [
            {
                "shard": move.shard,
                "start": json_bytes(move.start),
                "end": json_bytes(move.end),
                "from": move.source.gid if move.source else 0,
                "to": move.target.gid if move.target else 0,
                **details(change.num, move),
            }
            for change in changes
            for move in change.moves
        ],
    }
