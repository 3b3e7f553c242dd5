"""A group's feature level: when it rises by itself, and the call with which an operator raises it.

`shardctrler/upgrades/feature_levels.py` has the mechanism, which groups share with the controllers.
"""

from __future__ import annotations

from shardkv.raft.errors import Busy
from shardkv.raft.replica import Replica
from shardkv.server.service import CallHandler, Service, StatusRequest
from shardkv.shardctrler.upgrades.feature_levels import LevelUpgrader
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import WITHOUT_SIZES, Code, Dialer, ok_reply, reject
from shardkv.wire.kv.features import AUTOMATIC_LEVEL, LEVEL, RELEASE_LEVELS, Feature, founder_level
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.upgrades import NOT_YET_REASON


class LevelService(Service):
    """Owns the replica's `LevelUpgrader`. Call `plan_upgrade` whenever leadership or ownership has changed."""

    def __init__(self, replica: Replica, machine: ShardMachine, dialer: Dialer) -> None:
        self._replica, self._machine = replica, machine
        # The features of these levels must work while some replicas still run an earlier release.
        earlier_levels = [level for level in RELEASE_LEVELS.values() if level < LEVEL]
        self.upgrader = LevelUpgrader(
            replica,
            dialer,
            call=("kv.status", WITHOUT_SIZES),
            level=lambda: machine.level,
            newest=LEVEL,
            entry=commands.raise_level(LEVEL),
            earlier={level: commands.raise_level(level) for level in earlier_levels},
        )
        # A rise rules out a rollback, so it waits until something needs it.
        self.upgrader.is_needed = False
        self.upgrader.goal = AUTOMATIC_LEVEL

    def handlers(self) -> dict[str, CallHandler]:
        return {"kv.raise_level": self._on_raise_level}

    def status(self, request: StatusRequest) -> ReplicaStatus:
        return ReplicaStatus(
            level=self._machine.level,
            knows_level=LEVEL,
            oldest_member_level=self.upgrader.oldest_member.level,
        )

    async def stop(self) -> None:
        await self.upgrader.stop()

    def plan_upgrade(self) -> None:
        """Decide how far the feature level rises by itself, and whether it may skip an absent replica."""
        machine, upgrader = self._machine, self.upgrader
        upgrader.founder_level = 0 if machine.level else founder_level(machine.incarnation)
        is_new = bool(upgrader.founder_level)
        upgrader.goal = upgrader.founder_level if is_new else AUTOMATIC_LEVEL
        # Only its incarnation marks a group as new. After an earlier rise, it would pass for an upgraded one.
        upgrader.is_goal_known = bool(machine.incarnation)
        # Until it joins, a group needs no level, and a replica of an older release may be about to start.
        upgrader.awaits_members = not machine.ownership.joins[0]
        # No rollback is lost: no older release has run a new group, and none stops at the level of TTLs.
        if is_new or machine.level == Feature.TTLS.level:
            upgrader.is_needed = True
        upgrader.start_if_due()

    def require_ttls(self) -> None:
        """Raise Busy unless TTLs may be logged. Call this before logging any other than in a client's frame."""
        # A follower lets the proposal fail, which names the leader.
        if self._replica.is_leader and self._machine.level < Feature.TTLS.level:
            self.upgrader.request()
            raise Busy(NOT_YET_REASON)

    async def _on_raise_level(self, payload: bytes) -> bytes:
        """Raise the feature level to the number in `payload`, unless it is that high. Reply with the former."""
        level = int(payload)
        await self._replica.read_barrier()
        if not self._replica.is_leader:
            return reject(Code.NOT_LEADER, self._replica.leader_address)
        former = self._machine.level
        if former < level:
            obstacles = await self.upgrader.find_obstacles(level)
            if obstacles:
                return reject(Code.BAD_REQUEST, "; ".join(obstacles))
            await self._replica.propose(commands.raise_level(level))
        return ok_reply(str(former).encode())
