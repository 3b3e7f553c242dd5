"""The client with which a leader calls other groups. It tracks each group's leader and follows redirects."""

import asyncio
import logging
from collections.abc import Sequence
from random import Random

from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import REJECTS_LOGIN, Code, HandshakeFailed
from shardkv.wire.rpc.attempts import is_absent
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.lookups import unanswered_lookup
from shardkv.wire.rpc.retries import ReplicaCaller
from shardkv.wire.util.address import LeaderTracker

log = logging.getLogger(__name__)

# The stall timeout of one call to another group or to the controllers.
CALL_SECONDS = 2.0
# Whenever the calls to a group have failed for this long, the controllers are asked whether it has moved.
LOCATE_SECONDS = 5.0


class PeerClient:
    """Calls other groups, one attempt at a time. The caller retries."""

    def __init__(self, dialer: Dialer, rng: Random, controller: ControllerClient | None = None) -> None:
        """With a `controller`, it also finds a group whose replicas were replaced after it had left the map."""
        self._controller = controller
        self._located: dict[Gid, tuple[str, ...]] = {}
        self._failing_since: dict[Gid, float] = {}
        self._dialer, self._caller, self._rng = dialer, ReplicaCaller(dialer), rng
        self._leaders: dict[Gid, LeaderTracker] = {}
        # The groups that rejected this process's login in the last call.
        self.rejecting_login: set[Gid] = set()

    def describe_failure(self, gid: Gid) -> str:
        """Why the last call to the group failed, in words that follow the group's name."""
        return REJECTS_LOGIN if gid in self.rejecting_login else "does not answer"

    def unanswered_lookup(self, addresses: Sequence[str]) -> str:
        """See `wire.rpc.lookups.unanswered_lookup`."""
        return unanswered_lookup(self._dialer, addresses)

    async def call(self, gid: Gid, addresses: Sequence[str], method: str, payload: bytes) -> bytes | None:
        """Call another group, and return the reply's body. After a failure this returns None, and the next call
        goes to another replica, unless this one was only busy.
        """
        await self._locate_if_due(gid)
        addresses = self._with_located(gid, addresses)
        leader = self._leader(gid, addresses)
        result = await self._caller.call_leader(leader, addresses, method, payload, CALL_SECONDS)
        self._dialer.confirm_group(result.address, gid)
        if result.code is Code.DENIED or isinstance(result.error, HandshakeFailed):
            self.rejecting_login.add(gid)
        else:
            self.rejecting_login.discard(gid)
        if result.code is not Code.OK:
            log.debug("%s of group %d: %s", method, gid, result.reason)
            self._failing_since.setdefault(gid, asyncio.get_running_loop().time())
            return None
        self._failing_since.pop(gid, None)
        return result.body

    async def _locate_if_due(self, gid: Gid) -> None:
        now = asyncio.get_running_loop().time()
        if self._controller is None or now - self._failing_since.get(gid, now) < LOCATE_SECONDS:
            return
        del self._failing_since[gid]
        for group in (await self._controller.locate([gid])).values():
            self._located[gid] = group.addresses

    def _with_located(self, gid: Gid, addresses: Sequence[str]) -> Sequence[str]:
        """The caller's addresses stay, because it may mean an earlier or a later group with this id."""
        return tuple(dict.fromkeys([*self._located.get(gid, ()), *addresses]))

    def try_another(self, gid: Gid, addresses: Sequence[str]) -> None:
        """Send the next call to another replica, because the one that replied may lag behind."""
        addresses = self._with_located(gid, addresses)
        leader = self._leader(gid, addresses)
        leader.on_failure(leader.address, addresses)
        # A failure at an absent replica would make the status report that the whole group does not answer.
        if is_absent(self._dialer, leader.address, addresses):
            leader.on_failure(leader.address, addresses)

    def _leader(self, gid: Gid, addresses: Sequence[str]) -> LeaderTracker:
        if gid not in self._leaders:
            self._leaders[gid] = LeaderTracker(self._rng.choice(addresses), self._rng)
        return self._leaders[gid]
