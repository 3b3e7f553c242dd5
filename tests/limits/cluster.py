"""A simulated cluster in its least favourable state: it retains all changes, a watch runs, and shards move."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from itertools import cycle
from random import Random
from unittest import mock

import pytest

from shardkv import Change, Reset
from shardkv.access.authorizer import AccessControl
from shardkv.client.core.limits import DEFAULT_LIMITS
from shardkv.gateway.clerks import Gateway
from shardkv.gateway.service import KVService
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state.ownership import State
from shardkv.wire.rpc.stream import MAX_PAYLOAD_BYTES
from shardkv.wire.security.auth import Member
from shardkv.wire.security.secrets import Secrets, Verifier
from tests.gateway.grpc_world import FrontEnd, RpcFailure
from tests.limits.front_ends import MAX_EVENT_BYTES, REDIS_PREFIX, HttpCaller, RedisCaller, Refused, request_of
from tests.server.retained_changes import retain
from tests.sim import loop
from tests.sim.cluster.entrance import Entrance
from tests.sim.loop import Host, world_time
from tests.sim.processes import Settings
from tests.sim.shared.access import ANONYMOUS
from tests.sim.shared.front_ends import SimHttpProxy, SimRedisProxy, simulated_time_of_day
from tests.sim.shared.logins import clerk_for, dialer_for
from tests.sim.world import FREE_BYTES, World

KIB, MIB = 1 << 10, 1 << 20
TIMEOUT = 10.0  # The default of the proxies. No call within the limits needs longer.
QUICK_SECONDS = 1.0  # A refusal may need some round trips, but must not wait for a timeout.
MAX_BOUNDARY_BYTES = 4096
MOVE_POLL_SECONDS = 0.0005  # This is shorter than a round trip, so no state of a move is missed.


class Caller:
    """The ways in which one user calls a cluster."""

    def __init__(self, clerk, grpc, http, redis):
        self.clerk, self.grpc, self.http, self.redis = clerk, grpc, http, redis

    @property
    def services(self):
        """The two ways to call the methods of the gRPC service."""
        return self.grpc, self.http.connect_call


class Cluster(Caller):
    """A simulated cluster with all front ends. Its own calls have no login."""

    def __init__(self, world):
        self.world, self.limits = world, world.settings.limits
        self._access = AccessControl(self.accounts, Member("sim", 1, 1), Secrets(), False, self.limits)
        world.entrance = Entrance(self._access)
        world.network.on_arrival = _check_message_size
        # The check of durability would read a replica's whole log again for each acknowledgement.
        world.network.on_messages = lambda source, target, batch: None

    async def start(self, groups):
        world = self.world
        await world.start_all()
        await world.join(*range(1, groups + 1))
        await world.settle()
        await world.wait_for_levels()
        await retain(world, b"", max_bytes=1 << 40)
        self._http_proxy, self._redis_proxy = SimHttpProxy(world, "http:1"), SimRedisProxy(world, "redis:1")
        self._http_proxy._timeout = self._redis_proxy._timeout = TIMEOUT
        host, rng = Host("gateway:1"), Random(0)
        self._gateway = Gateway(world.controllers, self.limits, lambda who: dialer_for(world, host, who), rng)
        replica = min(world.of(1), key=lambda process: process.raft.is_leader)  # A follower, if there is one.
        self.front_end = FrontEnd(KVService(replica.group, self._gateway), self._access)
        super().__init__(**vars(await self.caller(ANONYMOUS)))

    async def close(self):
        for front_end in (self._http_proxy, self._redis_proxy, self._gateway):
            await front_end.close()
        await self.world.close()

    async def caller(self, user):
        login = user.login
        metadata = [("authorization", f"Bearer {login.name}:{login.token}")] if login else []

        async def grpc(method, **fields):
            try:
                return await self.front_end.call(method, request_of(method, fields), TIMEOUT, metadata)
            except RpcFailure as failure:
                raise Refused(failure.reason, str(failure)) from None

        async def open_http_socket():
            socket = self._http_proxy.connect()
            socket.reader = asyncio.StreamReader(MAX_EVENT_BYTES)
            return socket

        clerk, _ = clerk_for(self.world, user, f"clerk-{len(self.world.clerks)}:1", TIMEOUT)
        redis = RedisCaller(self._redis_proxy.connect())
        if login:
            await redis("AUTH", login.name, login.token)
        return Caller(clerk, grpc, HttpCaller(open_http_socket, login), redis)

    # ---- Users

    def accounts(self):
        """One replica's copy of the users, which all groups enforce."""
        return self.world.of(1)[0].group.host.users.authorizer.accounts

    async def add_user(self, user):
        prefixes, verifier = filter(None, user.prefixes), Verifier.of(user.login.token).encode()
        fields = {"name": user.name, "role": "read-write", "prefixes": prefixes, "verifier": verifier}
        await self.admin(set_user=ctl.SetUser(**fields, create=True))

    async def enable_access_control(self):
        await self.admin(set_user={"name": "root", "role": "admin", "create": True})
        await self.admin(access_control={"enabled": True, "force": True})

    # ---- Shards

    async def admin(self, **operation):
        return await self.world.controller.admin(ctl.AdminRequest(**operation), 60)

    async def spread(self, keys):
        """Begin a shard at each key, or as near as a boundary can be, and deal these shards to the groups."""
        world = self.world
        gids = sorted((await world.config()).groups)
        keys = sorted(keys)
        for key in keys:
            await world.split((await world.config()).lookup(key).id, key[:MAX_BOUNDARY_BYTES], force=True)
        config = await world.config()
        for key, gid in zip(keys, cycle(gids)):
            if config.lookup(key).gid != gid:
                await world.move(config.lookup(key).id, gid)
        await world.settle()

    @asynccontextmanager
    async def moving(self, key, state=State.LENDING):
        """Move the key's shard to the previous group. The block begins once the source is in `state`."""
        world = self.world
        config = await world.config()
        shard, source = config.lookup(key), await world.leader(config.lookup(key).gid)
        move = asyncio.create_task(world.move(shard.id, (shard.gid - 2) % len(config.groups) + 1))
        async with asyncio.timeout(60):
            while source.group.machine.ownership.descriptors[shard.id].state is not state:
                await asyncio.sleep(MOVE_POLL_SECONDS)
        yield
        await move
        await world.settle()

    # ---- Checks

    def watching(self):
        return watching(self.world.clerk())

    def stored(self):
        """The keys of all replicas with their values, versions and TTLs."""
        engines = [process.group.machine.engine for process in self.world.processes.values() if process.gid]
        return [[*engine.scan(b"d", b"e"), *engine.scan(b"x", b"y")] for engine in engines]

    @asynccontextmanager
    async def changing_nothing(self):
        """The block must end quickly, and leave all keys as they are."""
        await self.world.converge(60)
        before, began = self.stored(), world_time()
        yield
        assert world_time() - began < QUICK_SECONDS
        await asyncio.sleep(QUICK_SECONDS)  # A refused write must not arrive later either.
        check_equal(self.stored(), before)

    @asynccontextmanager
    async def refusing(self, error, match=None):
        """The block must also raise `error`, which is a class, or the reason of a `Refused`."""
        async with self.changing_nothing():
            with raises(error, match):
                yield


@contextmanager
def raises(error, match=None):
    is_reason = isinstance(error, str)
    with pytest.raises(Refused if is_reason else error, match=match) as raised:
        yield
    assert not is_reason or raised.value.reason == error, raised.value


def _check_message_size(what, source, target, payload):
    assert len(payload) <= MAX_PAYLOAD_BYTES, f"a real connection would not carry this {what}"


@asynccontextmanager
async def watching(clerk):
    """Watch all keys during the block. After it, the events must add up to what is stored, without a reset."""
    seen, resets = {}, []

    async def follow(watch):
        async for event in watch:
            if isinstance(event, Reset):
                resets.append(event)
            elif isinstance(event, Change):
                seen[event.key] = event.value

    async with clerk.watch(b"", previous=True) as watch:
        following = asyncio.create_task(follow(watch))
        try:
            await asyncio.sleep(1)
            resets.clear()
            yield
            stored = {key: value async for key, value in clerk.scan()}
            async with asyncio.timeout(60):
                while stored != {key: value for key, value in seen.items() if value is not None}:
                    assert not following.done(), following.result()
                    await asyncio.sleep(0.1)
            assert not resets
        finally:
            following.cancel()


def simulate(scenario, limits=DEFAULT_LIMITS, groups=2, **settings):
    """Run `scenario(cluster)`."""

    async def main():
        # The simulator's usual log is tiny, and would be compacted after each large value.
        sizes = {"compact_bytes": 1 << 30, "segment_bytes": 16 * MIB, "chunk_bytes": MIB}
        cluster = Cluster(World(0, Settings(controllers=1, users=True, limits=limits, **sizes, **settings)))
        await cluster.start(groups)
        try:
            await scenario(cluster)
        finally:
            await cluster.close()

    with simulated_time_of_day(), mock.patch.dict(FREE_BYTES, {Space.ENOUGH: 1 << 40}):
        loop.run(main(), 5000.0)


def long_keys(count, key_bytes=DEFAULT_LIMITS.key_bytes):
    """Sorted keys that Redis clients can use too."""
    return [(b"%s%07d" % (REDIS_PREFIX, number)).ljust(key_bytes, b"\xfe") for number in range(count)]


def check_equal(found, expected):
    """pytest would need minutes to show how large values differ."""
    if found != expected:
        raise AssertionError(f"{found!r:.300} is not {expected!r:.300}")


async def listed(iterator):
    return [each async for each in iterator]
