"""The rows about users."""

from unittest import mock

import pytest

from shardkv import PermissionDenied
from shardkv.shardctrler import admin_requests
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts, Role
from shardkv.shardctrler.access.accounts import User as Account
from shardkv.shardctrler.client import AdminRefused
from shardkv.wire.security.auth import MAX_USER_NAME_LENGTH
from shardkv.wire.security.secrets import Verifier
from tests.limits.cluster import MIB, check_equal, listed, long_keys, simulate
from tests.limits.front_ends import REDIS_PREFIX, path_of
from tests.limits.rows import above, below
from tests.sim.shared.access import User

pytestmark = pytest.mark.costly

USERS, PREFIXES = 10_000, 64
ACCOUNTS_BYTES = 63 * MIB


async def import_users(cluster, count, prefix_bytes):
    """Create many users at once, as a restore does. Each has the longest name and the most prefixes."""
    names = [f"{number:05}".ljust(MAX_USER_NAME_LENGTH, "n") for number in range(count)]
    prefixes, verifier = tuple(long_keys(PREFIXES, prefix_bytes)), Verifier.of("token")
    accounts = Accounts(users={name: Account(name, Role.READ_WRITE, prefixes, verifier) for name in names})
    await cluster.admin(import_state=pb.ExportedState(format=1, accounts=accounts.encode()).SerializeToString())
    return names


async def check_user_is_refused(cluster, user, text):
    before = cluster.accounts()
    async with cluster.refusing(AdminRefused, text):
        await cluster.add_user(user)
    assert cluster.accounts() is before


async def check_user_works_until_it_is_removed(cluster, user):
    caller, key = await cluster.caller(user), user.prefixes[-1]
    await caller.clerk.put(key, b"allowed")
    await cluster.admin(remove_user={"name": user.name})
    with pytest.raises(PermissionDenied):
        await caller.clerk.put(key, b"denied")


@below("Users")
@above("Users")
def test_the_last_of_10000_users_works_and_a_further_one_is_refused():
    last = User("last", tuple(long_keys(PREFIXES)))

    async def scenario(cluster):
        names = await import_users(cluster, USERS - 2, prefix_bytes=20)
        await cluster.enable_access_control()  # This adds an admin.
        await cluster.add_user(last)
        await check_user_is_refused(cluster, User("further"), "already 10000 users")
        await cluster.admin(set_user={"name": names[0], "role": "read-only"})
        assert len((await cluster.world.controller.users(60))["users"]) == USERS
        await check_user_works_until_it_is_removed(cluster, last)
        await cluster.add_user(User("further"))

    simulate(scenario, groups=1, replicas=1)


@below("Users")
@above("Users")
def test_the_users_must_fit_into_the_message_that_takes_them_to_the_replicas():
    """Otherwise no replica would learn of any later change, such as a removal."""
    prefixes = tuple(long_keys(PREFIXES))
    user_bytes = sum(map(len, prefixes))

    async def scenario(cluster):
        await import_users(cluster, ACCOUNTS_BYTES // user_bytes - 2, prefix_bytes=len(prefixes[0]))
        await cluster.enable_access_control()
        await cluster.add_user(last := User("last", prefixes))
        assert ACCOUNTS_BYTES - user_bytes < len(cluster.accounts().encode()) <= ACCOUNTS_BYTES
        await check_user_is_refused(cluster, User("further", prefixes), "63 MiB")
        await check_user_works_until_it_is_removed(cluster, last)

    simulate(scenario, groups=1, replicas=1)


@above("Users")
def test_users_above_the_limit_of_their_size_may_shrink_but_not_grow():
    prefixes = long_keys(3)

    async def scenario(cluster):
        await cluster.add_user(User("ada", tuple(prefixes)))
        with mock.patch.object(admin_requests, "MAX_ACCOUNTS_BYTES", len(prefixes[0])):
            await cluster.admin(set_user={"name": "ada", "prefixes": prefixes[:2], "set_prefixes": True})
            await cluster.admin(set_user={"name": "ada", "prefixes": prefixes[1:], "set_prefixes": True})
            await check_user_is_refused(cluster, User("bob"), "the users would have")
            await check_user_is_refused(cluster, User("ada"), "already exists")
        assert cluster.accounts().users["ada"].prefixes == tuple(prefixes[1:])

    simulate(scenario, groups=1, replicas=1)


@below("A user's key prefixes")
def test_a_user_works_with_64_of_the_longest_prefixes_in_as_many_shards():
    *keys, forbidden = long_keys(PREFIXES + 1)
    names, user = [key.removeprefix(REDIS_PREFIX) for key in keys], User("ada", tuple(keys))

    async def scenario(cluster):
        await cluster.spread(keys)
        await cluster.add_user(user)
        await cluster.enable_access_control()
        ada = await cluster.caller(user)
        async with cluster.watching(), cluster.moving(keys[-1]):
            atomic = ada.clerk.atomic()
            for key in keys:
                atomic.add(key)
            assert await atomic.commit()
            for call in ada.services:
                assert (await call("Txn", write=[{"key": key, "add": 1} for key in keys])).done
            assert await ada.redis.transaction(*(["INCR", name] for name in names)) == [4] * PREFIXES
            assert (await ada.http("GET", path_of(keys[-1]))).body == b"4"
            async with ada.clerk.snapshot() as snapshot:
                check_equal(await listed(snapshot.scan()), [(key, b"4") for key in keys])
        async with cluster.refusing(PermissionDenied):
            await ada.clerk.put(forbidden, b"denied")

    simulate(scenario, groups=3)


@above("A user's key prefixes")
def test_a_further_prefix_is_refused():
    prefixes = tuple(long_keys(PREFIXES + 1))

    async def scenario(cluster):
        await check_user_is_refused(cluster, User("ada", prefixes), "at most 64 prefixes")
        await cluster.add_user(User("ada", prefixes[:-1]))
        async with cluster.refusing(AdminRefused, "at most 64 prefixes"):
            await cluster.admin(set_user={"name": "ada", "prefixes": prefixes, "set_prefixes": True})
        assert cluster.accounts().users["ada"].prefixes == prefixes[:-1]

    simulate(scenario)
