"""Notices that a later change of the map has undone or redirected what a command with `--wait` waits for.

The wait still ends once every shard is served, but the command must not report its moves as done.
"""

from __future__ import annotations

from collections.abc import Collection

from shardkv.shardctrler.shard_map import Change, Config, Gid, ShardId


class SupersededMoves:
    """Follows the moves in `changes`, which end with configuration `num`, and the groups that are `leaving`."""

    def __init__(self, changes: Collection[Change], num: int, leaving: Collection[Gid]) -> None:
        self._num = num
        self._leaving = leaving
        # The targets of the shards that have yet to arrive, by first key, because a merge retires an id.
        self._targets = {move.start: move.target.gid for each in changes for move in each.moves if move.target}
        # A repeated command has changed nothing, and follows the moves that are running when it begins.
        self._adopts_moves = not changes
        self.reason = ""  # The first effect of a later change that was seen, if there is one.

    @property
    def warning(self) -> str:
        """The warning for the caller. It is empty if no move is superseded."""
        advice = "`shardkv admin history` shows that change"
        return self.reason and f"a later change has undone or redirected a move: {self.reason}; {advice}"

    def update(self, config: Config, awaited: Collection[ShardId]) -> None:
        """Take in the current map, and those of its shards that the wait has not yet seen served."""
        if self.reason or config.num < self._num:
            return
        if self._adopts_moves:
            self._targets = {config.by_id[id].start: config.by_id[id].gid for id in awaited}
            self._adopts_moves = False
        for gid in self._leaving:
            if gid in config.groups:
                self.reason = f"group {gid} has joined again"
                return
        for start, target in list(self._targets.items()):
            shard = config.lookup(start)
            if shard.gid != target:
                self.reason = f"shard {shard.id} is no longer assigned to group {target}"
                return
            if shard.id not in awaited:
                del self._targets[start]  # It has arrived, so a later move takes nothing back.
