"""Group commit at a real server: the calls of users on many connections keep their own permissions."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from bench.live import LiveCluster, free_port_base
from shardkv import AsyncShardClerk, Login
from shardkv.client.errors import PermissionDenied
from tests.ops.observe.scraping import scrape

pytestmark = pytest.mark.processes

CLERKS, ROUNDS = 12, 10


def test_the_calls_of_users_are_batched_and_each_is_authorized_and_measured() -> None:
    async def work(clerk: AsyncShardClerk, user: str, number: int) -> None:
        for turn in range(1, ROUNDS + 1):
            assert await clerk.incr(f"{user}/{number}", number) == turn * number
            assert await clerk.get(f"{user}/{number}") == b"%d" % (turn * number)
            with pytest.raises(PermissionDenied):
                await clerk.put("secret", "v")

    async def run(controllers: list[str], logins: list[Login]) -> None:
        async with AsyncExitStack() as stack:
            users = [logins[number % len(logins)] for number in range(CLERKS)]
            clerks = [
                await stack.enter_async_context(AsyncShardClerk(controllers, 30, login=each)) for each in users
            ]
            await asyncio.gather(*map(work, clerks, (each.name for each in users), range(1, CLERKS + 1)))

    with LiveCluster(groups=1, shards=1, replicas=1, controllers=1, metrics_port=free_port_base()) as live:
        live.run("admin", "user", "add", "root", "--role", "admin")
        logins = [
            Login(
                name,
                live.run("admin", "user", "add", name, "--role", "read-write", "--prefix", f"{name}/").strip(),
            )
            for name in ("ada", "bob")
        ]
        live.run("admin", "access", "enable")
        asyncio.run(run(live.controllers, logins))
        (replica,) = (process for process in live.cluster().processes if process.role == "group")
        samples = scrape(replica.metrics)
    writes, gets = (samples[f"shardkv_{name}_frames_total", ""] for name in ("group_commit", "batched_get"))
    assert gets >= CLERKS * ROUNDS
    assert CLERKS * (ROUNDS - 1) <= writes < 2 * CLERKS * (ROUNDS - 1), "denied writes are not merged"
    assert samples["shardkv_group_commit_entries_total", ""] <= writes
    assert samples["shardkv_batched_get_barriers_total", ""] <= gets
    assert samples["shardkv_call_seconds_count", "kv.read"] >= gets
    assert samples["shardkv_call_seconds_count", "kv.write"] >= 2 * CLERKS * ROUNDS
