"""Runs a scenario against one scripted group with four shards."""

from collections.abc import Awaitable, Callable
from random import Random

from shardkv.client import AsyncShardClerk
from tests.client.one_group import OneGroup
from tests.helpers.runners import run_with
from tests.sim.loop import run

Scenario = Callable[[OneGroup, AsyncShardClerk], Awaitable[None]]


def _run_against_one_group(scenario: Scenario) -> None:
    """Run the scenario with four shards, which begin at b" ", b"8", b"P" and b"h". `A` to `D` are keys in
    each.
    """

    async def main() -> None:
        group = OneGroup(4)
        async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
            await scenario(group, clerk)

    run(main())


against_one_group = run_with(_run_against_one_group)


A, B, C, D = "!a", "9b", "Qc", "id"  # Each key is in a shard of its own.
