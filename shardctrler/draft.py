"""Runs a change of the map on a copy of it, to show what it would do. Nothing enters the log."""

import copy
from dataclasses import replace

from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.locating.redistribution import Redistributor
from shardkv.shardctrler.shard_map import Change


class Draft(Redistributor):
    """Plans like the leader's `Redistributor`, but applies each change only to its own `machine`.

    That has copies of the map and of the nodes' settings. It shares all other state with the real machine, and
    only reads it.
    """

    def __init__(self, real: Redistributor) -> None:
        machine = copy.copy(real.machine)
        machine.config = machine.config.copy()
        machine.nodes = replace(machine.nodes, forced=set(machine.nodes.forced))
        loads = real.shard_loads()  # Later loads could lack a shard that the real map has merged meanwhile.
        super().__init__(real.replica, machine, real.dialer, lambda: loads)
        self.base_num = machine.config.num  # The configuration that was copied.
        self.changes: list[Change] = []

    def execute(self, request: pb.AdminRequest) -> bytes:
        """Take the place of a proposal, and return its reply. Raises AdminRejection."""
        if request.merge.right:
            planner.check_neighbours(self.machine.config, request.merge.shard, request.merge.right)
        if change := self.machine.plan_change(request):
            self._apply(change)
            self.machine.nodes.record_leave(change.left, len(self.machine.config.groups), request.leave.force)
        return bytes(pb.AdminReply(num=self.machine.config.num).SerializeToString())

    async def _commit_moves(self, change: Change, user: str) -> bool:
        self._apply(change)
        return True

    def _apply(self, change: Change) -> None:
        self.machine.config.apply(change)
        self.changes.append(change)

    def _change(self, num: int) -> Change:
        return self.changes[num - self.base_num - 1] if num > self.base_num else super()._change(num)
