"""Keeps the controllers informed of a group's addresses after it has left the shard map.

The map no longer lists the group, but its replicas can still be replaced while it serves its last shards. Those
who no longer reach it ask the controllers (`ControllerClient.locate`).
"""

import asyncio
import logging

from shardkv.raft import Replica
from shardkv.server.peers import CALL_SECONDS
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import AccessDenied, AdminRefused, ControllerClient
from shardkv.state.machine import ShardMachine

log = logging.getLogger(__name__)

RETRY_SECONDS = 30.0  # A rejection lasts until the controllers are upgraded or recovered.


class DepartedAddresses:
    """The addresses that the controllers have for this group, as far as this process knows."""

    def __init__(self, replica: Replica, machine: ShardMachine, controller: ControllerClient) -> None:
        self._replica, self._machine, self._controller = replica, machine, controller
        self._registered: tuple[str, ...] = ()

    def on_state_change(self) -> None:
        """Remember the addresses in the map. A follower forgets any others, as its leader may change them."""
        in_map = self._machine.ownership.addresses
        if in_map or not self._replica.is_leader:
            self._registered = in_map

    def unregistered(self) -> tuple[str, ...]:
        """The voters' addresses if the group has left and the controllers may have others. Otherwise empty."""
        ownership = self._machine.ownership
        is_past_its_join = 0 < ownership.joins[1] < ownership.config_num
        if ownership.addresses or not is_past_its_join:
            return ()
        voters = self._replica.committed_voters()
        return voters if set(voters) != set(self._registered) else ()

    async def register(self) -> None:
        """Raises ControllerUnavailable."""
        rejected: tuple[str, ...] = ()  # A repeated rejection is logged only once.
        while voters := self.unregistered():
            gid, joined = self._machine.gid, self._machine.ownership.joins[1]
            request = ctl.AdminRequest(relocate=ctl.Group(gid=gid, addresses=voters, joined=joined))
            self._registered = ()  # A call that fails may still take effect.
            try:
                await self._controller.admin(request, CALL_SECONDS)
            except (AccessDenied, AdminRefused) as error:
                if voters != rejected:
                    rejected = voters
                    log.warning(
                        "the controllers rejected the addresses %s of this group: %s", ", ".join(voters), error
                    )
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self._registered = voters
