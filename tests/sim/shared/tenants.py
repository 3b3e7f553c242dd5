"""Callers of the front ends whose users lose their permissions one by one, while their connections stay open.

They gain none, because a delayed write that was forbidden when it was sent could then take effect.
"""

from contextlib import aclosing
from math import inf

from shardkv import shardkv_pb2 as pb
from tests.sim.loop import world_time
from tests.sim.shared.access import GUEST, Users
from tests.sim.shared.checker import WrongReply
from tests.sim.shared.door import Door, Run
from tests.sim.shared.draws import FAMILIES, end_of
from tests.sim.shared.grpc_door import Failed, GrpcDoor
from tests.sim.shared.http_door import HttpDoor
from tests.sim.shared.redis_door import RedisDoor


class Tenant(Door):
    """security.md: "applies to open connections, watches and waiters too"."""

    def __init__(self, run: Run, users: Users, front_end: object) -> None:
        name = type(self).__name__
        super().__init__(run, name, GUEST._replace(name=name.lower()), front_end)
        self._users = users
        users.set(self.user)

    def actions(self):
        return super().actions() | {self.lose_permission: 2}

    def _families(self) -> list[bytes]:
        return [prefix for prefix in self.user.prefixes if prefix in FAMILIES]

    async def lose_permission(self) -> None:
        if len(self._families()) > 2:
            self._lose(self.rng.choice(self._families()))
        elif self.user.may_write and self.rng.random() < 0.3:
            self._change(may_write=False, read_only_since=world_time())

    def _lose(self, family: bytes) -> None:
        self._change(prefixes=tuple(prefix for prefix in self.user.prefixes if prefix != family))

    def _change(self, **fields: object) -> None:
        self.user = self.user._replace(**fields)
        self._users.set(self.user)
        self.history.counts["changes of permissions"] += 1


class GrpcTenant(Tenant, GrpcDoor):
    async def lose_permission(self) -> None:
        """watches.md: a watch "ends with `PermissionDenied` if its user loses permission"."""
        if len(self._families()) <= 2:
            return await super().lose_permission()
        family = self.rng.choice(self._families())
        request = pb.WatchRequest(start=family, end=end_of(family), heartbeat_ms=100)
        lost_at = inf
        try:
            async with aclosing(self.stream("Watch", request)) as replies:
                async for reply in replies:
                    # Replies arrive at once. Those of that instant may have been sent before the change.
                    if world_time() > lost_at:
                        raise WrongReply(f"{self.user} still watches {family!r}, and has got {reply}")
                    if reply.WhichOneof("what") is None and lost_at == inf:
                        self._lose(family)
                        lost_at = world_time()
        except Failed as failure:
            self.history.counts["watches that were denied"] += failure.reason == "denied"


class HttpTenant(Tenant, HttpDoor):
    pass


class RedisTenant(Tenant, RedisDoor):
    pass
