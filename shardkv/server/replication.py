"""The Raft replica as a service: membership changes, leadership transfer and readiness."""

from shardkv.raft import Replica, ReplicaReadiness, change_members, transfer_leader
from shardkv.server.service import CallHandler, Service
from shardkv.state.machine import ShardMachine
from shardkv.wire.rpc.interface import Dialer


class ReplicationService(Service):
    """Its `stop` stops the replica itself, which fails all pending proposals and read barriers."""

    def __init__(self, replica: Replica, machine: ShardMachine, dialer: Dialer) -> None:
        self._replica, self._machine, self._dialer = replica, machine, dialer
        self._readiness = ReplicaReadiness(replica)

    def handlers(self) -> dict[str, CallHandler]:
        return {
            "raft.members": self._on_members,
            "kv.transfer": self._on_transfer,
            "node.ready": self._on_ready,
        }

    async def stop(self) -> None:
        await self._replica.stop()

    async def _on_members(self, payload: bytes) -> bytes:
        machine = self._machine
        return await change_members(self._replica, payload, self._dialer, machine.gid, lambda: machine.level)

    async def _on_transfer(self, payload: bytes) -> bytes:
        return transfer_leader(self._replica, payload)

    async def _on_ready(self, payload: bytes) -> bytes:
        return await self._readiness.handle(payload)
