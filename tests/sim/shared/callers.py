"""Starts the callers and observers of a seed, each in its process, and stops them again."""

import asyncio
from collections.abc import Coroutine
from random import Random

from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim.loop import Host
from tests.sim.shared.access import ANONYMOUS, GUEST, OWNER, READER, User
from tests.sim.shared.door import Run
from tests.sim.shared.draws import END, PREFIX, START, end_of
from tests.sim.shared.front_ends import Channel, SimHttpProxy, SimRedisProxy
from tests.sim.shared.grpc_door import KEPT_WRITES, GrpcDoor
from tests.sim.shared.http_door import HttpDoor
from tests.sim.shared.logins import clerk_for
from tests.sim.shared.lone_door import LoneDoor, TroubledLoneClerk
from tests.sim.shared.observers import (
    Inspector,
    MirrorDoor,
    watch_steadily,
    watch_through_front_ends,
    watch_with_clerk,
)
from tests.sim.shared.redis_door import RedisDoor
from tests.sim.shared.tenants import GrpcTenant, HttpTenant, RedisTenant
from tests.sim.shared.transaction_door import TransactionDoor
from tests.sim.shared.troubles import Troubles
from tests.sim.shared.typed_door import TypedDoor
from tests.sim.shared.watched_copy import WatchedCopy
from tests.sim.world import World

CLERK_TIMEOUTS = (0.3, 1.0, 1.0, 4.0)
SIGNAL_RATE = 0.02


class Callers:
    def __init__(self, world: World, run: Run, has_users: bool, troubles: Troubles) -> None:
        self._world, self._run, self._has_users = world, run, has_users
        self._troubles = troubles
        self._owner = OWNER if has_users else ANONYMOUS  # This user may do everything.
        self.copies: list[WatchedCopy] = []
        self._http = [SimHttpProxy(world, f"http-{number}:1") for number in (1, 2)]
        self.idle_redis_doors: list[RedisDoor] = []
        self._repeaters: list[GrpcDoor] = []
        self._callers: list[asyncio.Task[None]] = []
        self._watchers: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._start_clerks()
        self._start_grpc_and_http()
        self._start_redis()
        self._start_observers()

    def _start_clerks(self) -> None:
        run = self._run
        for name, prefix in ("a clerk", b""), ("a namespace", PREFIX):
            for user in self._owner, self._any_user():
                clerk, host = self._clerk(user)
                self._call(TransactionDoor(run, name, user, clerk, prefix).call_until_over(), host)
        clerk, host = self._clerk(self._owner)
        self._call(TypedDoor(run, "a typed namespace", self._owner, clerk).call_until_over(), host)
        for door, user in (TransactionDoor, self._any_user()), (LoneDoor, self._owner):
            clerk, host = self._clerk(user, kind=TroubledLoneClerk)
            clerk.troubles = self._troubles
            host.context.run(clerk.use_direct_path, Random(run.rng.random()), SIGNAL_RATE)
            self._call(door(run, "a lone clerk", user, clerk).call_until_over(), host)

    def _start_grpc_and_http(self) -> None:
        run, channel = self._run, Channel(self._world, self._run.rng)
        for user in self._owner, self._any_user():
            self._repeaters += GrpcDoor(run, "gRPC", user, channel), HttpDoor(run, "HTTP", user, self._http)
        for door in self._repeaters:
            self._call(door.call_until_over())
        self._start_tenant(GrpcTenant, channel)
        self._start_tenant(HttpTenant, self._http)

    def _start_redis(self) -> None:
        proxies = [SimRedisProxy(self._world, f"redis-{number}:1", prefix="") for number in (1, 2)]
        for user in self._owner, self._owner, self._any_user():
            self._call(RedisDoor(self._run, "Redis", user, proxies).call_until_over())
        self.idle_redis_doors = [RedisDoor(self._run, "Redis", self._owner, [proxy]) for proxy in proxies]
        self._start_tenant(RedisTenant, proxies)

    def _start_tenant(self, kind: type, front_end: object) -> None:
        if self._has_users and self._run.rng.random() < 0.5:
            self._call(kind(self._run, self._world.entrance.access, front_end).call_until_over())

    def _start_observers(self) -> None:
        run = self._run
        for kind, name in (Inspector, "the inspector"), (MirrorDoor, "a mirror"):
            clerk, host = self._clerk(self._owner)
            self._call(kind(run, name, self._owner, clerk).call_until_over(), host)
        clerk, host = self._clerk(self._owner)
        whole, part = self._copy("a watch", START, END), self._copy("a namespace's watch", *run.draws.range())
        self._watch(watch_with_clerk(run, whole, clerk, b""), host)
        self._watch(watch_with_clerk(run, part, clerk, PREFIX), host)
        self._watch(watch_steadily(run, self._copy("a steady watch", START, END), clerk), host)
        family = run.draws.family()
        grpc, http = self._repeaters[:2]  # These are the owner's doors.
        for bounds in (family, end_of(family)), run.draws.range():
            copy = self._copy("a watch of the front ends", *bounds)
            self._watch(watch_through_front_ends(run, copy, clerk, grpc, http), host)

    def _any_user(self) -> User:
        return self._run.rng.choice([GUEST, GUEST, READER]) if self._has_users else ANONYMOUS

    def _clerk(self, user: User, **options: object):
        name, timeout = f"clerk-{len(self._world.clerks)}:1", self._run.rng.choice(CLERK_TIMEOUTS)
        return clerk_for(self._world, user, name, timeout, **options)

    def _copy(self, name: str, start: bytes, end: bytes) -> WatchedCopy:
        self.copies.append(WatchedCopy(self._run.history, name, start, end))
        return self.copies[-1]

    def _call(self, work: Coroutine, host: Host | None = None) -> None:
        self._callers.append(asyncio.create_task(work, context=host and host.context.copy()))

    def _watch(self, work: Coroutine, host: Host | None = None) -> None:
        self._watchers.append(asyncio.create_task(work, context=host and host.context.copy()))

    def check_failures(self) -> None:
        for task in self._callers + self._watchers:
            if task.done():
                task.result()

    async def stop_calling(self) -> None:
        self._run.is_over = True
        await asyncio.gather(*self._callers)

    async def repeat_kept_writes(self) -> None:
        await asyncio.gather(*(door.repeat_late(KEPT_WRITES) for door in self._repeaters))

    async def stop_watching(self) -> None:
        self.check_failures()
        await cancel_and_wait(*self._watchers)
