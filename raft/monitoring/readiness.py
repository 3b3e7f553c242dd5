"""A replica's readiness: whether its group's majority can count on it, so that another voter may stop.

A voter has caught up once it has passed a read barrier (ReadIndex, thesis §6.4), because it has then applied
everything that its group had committed. This is latched. Otherwise a burst of writes would make the followers
of all groups unready, and block every drain. Only a check that finds the replica without its leader or its
state resets the latch.
"""

import asyncio

from shardkv.raft.errors import RaftError, Stopped
from shardkv.raft.monitoring.health import REPLY_SECONDS
from shardkv.raft.protocol.messages import NO_NODE
from shardkv.raft.replica import Replica
from shardkv.wire.calls import ONLY_IF_VOTER, Code, ok_reply, reject


class ReplicaReadiness:
    """Serves `node.ready` for one replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._has_caught_up = False

    async def handle(self, payload: bytes = b"") -> bytes:
        """Reply OK, or RETRY with the reason why the replica is not ready."""
        if payload == ONLY_IF_VOTER and not self._replica.is_voter:
            return ok_reply(b"")
        reason = await self._reason()
        return reject(Code.RETRY, reason) if reason else ok_reply(b"")

    async def _reason(self) -> str:
        reason = self._interruption()
        if reason:
            self._has_caught_up = False
            return reason
        if not self._has_caught_up:
            try:
                # A barrier that took longer would prove little, because the group commits more meanwhile.
                await asyncio.wait_for(self._replica.read_barrier(), REPLY_SECONDS)
            except RaftError, TimeoutError:
                return "it is catching up with its leader"
            self._has_caught_up = True
        return self._handicap()

    def _interruption(self) -> str:
        """Why the replica does not follow its group at all, so that it must catch up afterwards."""
        replica = self._replica
        try:
            replica.check_running()
        except Stopped as error:
            return str(error)
        if replica.state_lost:
            return "its state is corrupt, and waits for a repair"
        if replica.leader == NO_NODE or not replica.core.has_leader_contact:
            return "it has no contact with a leader"
        return ""

    def _handicap(self) -> str:
        """Why a replica that has caught up still cannot stand in for another voter."""
        replica = self._replica
        core = self._replica.core
        if not replica.is_voter:
            return "it does not vote. If this lasts, see `shardkv status`"
        if core.health.low_on_space:
            return "its disk is nearly full: free some space"
        # A disk that is merely slow only causes lag. It counts as hung once an election would not wait for it.
        if core.disk_stalled_ticks >= core.options.max_awaited_sync_ticks:
            return replica.node.monitor.disk_status
        return ""
