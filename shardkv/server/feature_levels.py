"""A group's feature level: its rise to the floor, and the call with which the controllers raise it further.

`shardctrler/upgrades/feature_levels.py` has the mechanism, which groups share with the controllers.
"""

from __future__ import annotations

from shardkv.raft.replica import Replica
from shardkv.server.service import CallHandler, Service, StatusRequest
from shardkv.shardctrler.upgrades.feature_levels import LevelUpgrader
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import Dialer
from shardkv.wire.kv.features import FLOOR, LEVEL
from shardkv.wire.status import ReplicaStatus

# A leader below the floor rejects these calls on arrival. The write path and the leader's tasks check for
# themselves. Reads and backups need no level.
CALLS_FROM_FLOOR = frozenset(
    ("kv.restore", "kv.restore_chunk", "kv.snapshot", "kv.history", "kv.watch", "kv.holdings", "shard.pull")
)


class LevelService(Service):
    """Owns the replica's `LevelUpgrader`."""

    def __init__(self, replica: Replica, machine: ShardMachine, dialer: Dialer) -> None:
        self._replica, self._machine = replica, machine
        self.upgrader = LevelUpgrader(
            replica, dialer, machine.gid, FLOOR, level=lambda: machine.level, propose=self._propose_level
        )

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.raise_level": self.upgrader.on_request}

    def status(self, request: StatusRequest) -> ReplicaStatus:
        status = ReplicaStatus(level=self._machine.level, knows_level=LEVEL)
        if obstacles := self.upgrader.floor_obstacles():
            status.floor_obstacles = obstacles
        return status

    async def stop(self) -> None:
        await self.upgrader.stop()

    async def _propose_level(self, level: int) -> None:
        await self._replica.propose(commands.raise_level(level))
