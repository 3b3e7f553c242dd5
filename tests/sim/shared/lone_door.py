"""A caller that stays on the direct path, and a clerk whose writes there meet faults.

Such a write is on its way for a few milliseconds, so a fault at a random time almost never meets it. Here, the
write itself attracts the fault.
"""

import asyncio

from shardkv.client.core.transport.direct import Attempt, Reply, Result, Route
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.frames import APPEND, INCR
from shardkv.wire.kv.transactions import without_ttl
from tests.sim.shared.clerk_door import WRITES, ClerkDoor
from tests.sim.shared.troubles import Troubles
from tests.sim.workloads.lone_clerks import LoneClerk, SimStream

# These shares of the direct appends and increments meet each fault. Any other write meets them less often.
LOST_REPLY_SHARE, LEADER_CHANGE_SHARE = 0.2, 0.2
OTHER_WRITES_FACTOR = 0.3
MAX_LEADER_CHANGES = 2  # Each stops a group's calls for a while, so a seed aims no more once it has had these.
LEADER_CHANGES = "direct additions during a leader change"
WRITE_SECONDS = 0.005  # A healthy group commits a write within about this time.


class LoneDoor(ClerkDoor):
    """It makes one call on one key at a time, so that it stays on the direct path."""

    def actions(self):
        return {self.add: 6, self.write_twice: 2, self.read: 1}

    async def add(self) -> None:
        """Make writes that show if they are applied twice."""
        for _ in range(3):
            await self.write(self.draws.operation(("append", "incr")))

    async def write_twice(self) -> None:
        """The second write must not overtake the first, even if a signal has interrupted that one."""
        key = self.draws.key()
        for _ in range(2):
            await self.write(self.draws.operation(WRITES, key))


class TroubledLoneClerk(LoneClerk):
    troubles: Troubles

    async def _attempt(self, attempt: Attempt[SimStream], seconds: float) -> Result:
        """Count the additions whose leader changes before they end, whatever has caused that."""
        if attempt.route is None or not _is_addition(attempt):
            return await super()._attempt(attempt, seconds)
        address, counts = attempt.route.address, self.troubles.counts
        leadership = self.troubles.leadership_at(address)
        counts["direct additions"] += 1
        try:
            return await super()._attempt(attempt, seconds)
        finally:
            has_changed = leadership is not None and self.troubles.leadership_at(address) != leadership
            counts[LEADER_CHANGES] += has_changed

    async def _send_directly(
        self, route: Route[SimStream], attempt: Attempt[SimStream], seconds: float
    ) -> Reply:
        troubles, rng = self.troubles, self.troubles.rng
        if not attempt.session_id or troubles.is_stopped:  # Only a write has a session.
            return await super()._send_directly(route, attempt, seconds)
        factor = 1.0 if _is_addition(attempt) else OTHER_WRITES_FACTOR
        if troubles.counts[LEADER_CHANGES] < MAX_LEADER_CHANGES and rng.random() < factor * LEADER_CHANGE_SHARE:
            delay, context = rng.uniform(0, WRITE_SECONDS), troubles.world.network.context.copy()
            asyncio.get_running_loop().call_later(delay, troubles.depose, route.address, context=context)
        reply = await super()._send_directly(route, attempt, seconds)
        if isinstance(reply, bytes) and rng.random() < factor * LOST_REPLY_SHARE:
            reply = Unreachable("the connection broke")
        is_lost = reply is None or (isinstance(reply, Unreachable) and reply.was_sent)
        troubles.counts["direct additions without a reply"] += is_lost and _is_addition(attempt)
        return reply


def _is_addition(attempt: Attempt[SimStream]) -> bool:
    kind, _, argument = attempt.request
    return without_ttl(kind, argument)[0] in (APPEND, INCR)
