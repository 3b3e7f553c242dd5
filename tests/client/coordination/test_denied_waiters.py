"""A user who may only read is denied a lock, also while somebody else holds it."""

import asyncio
from random import Random

import pytest

from shardkv.access.authorizer import AccessControl
from shardkv.client import AsyncShardClerk, PermissionDenied
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.wire.kv.frames import Limits
from shardkv.wire.security.auth import Caller, Member
from shardkv.wire.security.secrets import Secrets, Verifier
from tests.sim.environment.network import SimDialer
from tests.sim.world import in_world

VERIFIER = Verifier.of("token")


class UserDialer(SimDialer):
    """Passes each call through the servers' access control, as a user whose role the test can change."""

    def __init__(self, network, role):
        super().__init__(network, "user:1")
        self._version = 0
        self.set_role(role)
        self._access = AccessControl(lambda: self._accounts, Member("c", 1, 1), Secrets(), True, Limits())

    def set_role(self, role):
        self._version += 1
        self._accounts = Accounts(self._version, True, {"user": User("user", role, (), VERIFIER)})

    async def call(self, address, method, payload, timeout):
        caller = Caller("test", "user", VERIFIER)
        rejection = self._access.rejection(caller, method, payload)
        if rejection is not None:
            return rejection
        return await super().call(address, method, self._access.admit(caller, method, payload), timeout)


def clerk_of(world, dialer):
    clerk = AsyncShardClerk(world.controllers, 10.0, dialer=dialer, rng=Random(1))
    world.clerks.append(clerk)
    return clerk


async def enter(lock):
    async with asyncio.timeout(60), lock:
        pass


@in_world(shards=2, controllers=1, replicas=1)
async def test_a_reader_does_not_wait_for_what_another_holds(world):
    holder, reader = world.clerk(), clerk_of(world, UserDialer(world.network, Role.READ_ONLY))
    async with holder.lock("lock"), holder.semaphore("slots", 1):
        for wait in (0, 5, None):
            for lock in (reader.lock("lock", wait=wait), reader.semaphore("slots", 1, wait=wait)):
                with pytest.raises(PermissionDenied):
                    await enter(lock)


@in_world(shards=2, controllers=1, replicas=1)
async def test_a_waiter_waits_only_while_it_may_write(world):
    dialer = UserDialer(world.network, Role.READ_WRITE)
    async with world.clerk().lock("lock"):
        waiter = asyncio.create_task(enter(clerk_of(world, dialer).lock("lock")))
        await asyncio.sleep(2)
        assert not waiter.done()
        dialer.set_role(Role.READ_ONLY)
        with pytest.raises(PermissionDenied):
            await waiter
