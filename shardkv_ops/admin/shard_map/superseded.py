"""Notices that a later change of the map has undone or redirected what a command with `--wait` waits for.

The wait still ends once every shard is served, but the command must not report its moves as done.
"""

from collections.abc import Callable, Collection

from shardkv.shardctrler.shard_map import Change, Gid, Shard, ShardId
from shardkv_ops.observe.collecting.overview import Overview


class SupersededMoves:
    """Follows the moves in `changes`, which end with configuration `num`, and the groups that are `leaving`.

    `concerns` selects the shards that the command is about. None means all.
    """

    def __init__(
        self,
        changes: Collection[Change],
        num: int,
        leaving: Collection[Gid],
        concerns: Callable[[Shard], bool] | None = None,
    ) -> None:
        self._num = num
        self._concerns = concerns
        self._leaving = leaving
        # The target, the shard and the epoch of each unfinished move, by first key, as a merge retires an id.
        self._moves = {
            move.start: (move.target.gid, move.shard, change.num)
            for change in changes
            for move in change.moves
            if move.target
        }
        # A repeated command has changed nothing, and follows the moves of its shards that are running.
        self._adopts_moves = not changes
        self.reason = ""  # The first effect of a later change that was seen, if there is one.

    @property
    def warning(self) -> str:
        """The warning for the caller. It is empty if no move is superseded."""
        advice = "`shardkv admin history` shows that change"
        return self.reason and f"a later change has undone or redirected a move: {self.reason}; {advice}"

    def update(self, overview: Overview, awaited: Collection[ShardId]) -> None:
        """Take in an overview, and those of its shards that the wait has not yet seen served."""
        config = overview.config
        if self.reason or config.num < self._num:
            return
        if self._adopts_moves:
            shards = filter(self._concerns, (config.by_id[id] for id in awaited))
            self._moves = {shard.start: (shard.gid, shard.id, shard.epoch) for shard in shards}
            self._adopts_moves = False
        for gid in self._leaving:
            if gid in config.groups:
                self.reason = f"group {gid} has joined again"
                return
        for start, (target, id, epoch) in list(self._moves.items()):
            shard = config.lookup(start)
            has_arrived = overview.arrival(target, id, epoch) is not None  # It may have moved on since.
            if shard.gid != target and not has_arrived:
                self.reason = f"shard {shard.id} is no longer assigned to group {target}"
                return
            if has_arrived or shard.id not in awaited:
                del self._moves[start]  # It has arrived, so a later move takes nothing back.
