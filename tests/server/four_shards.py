"""Runs a scenario against one scripted group with four shards."""

from collections.abc import Awaitable, Callable
from random import Random

from shardkv.client import AsyncShardClerk
from tests.client.one_group import OneGroup
from tests.sim.loop import run

Scenario = Callable[[OneGroup, AsyncShardClerk], Awaitable[None]]


def against_one_group(scenario: Scenario) -> Callable[[], None]:
    """Run the scenario with four shards, which begin at b" ", b"8", b"P" and b"h". `A` to `D` are keys in
    each.
    """

    def test() -> None:
        async def main() -> None:
            group = OneGroup(4)
            async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
                await scenario(group, clerk)

        run(main())

    test.__name__ = scenario.__name__
    test.__doc__ = scenario.__doc__
    return test


A, B, C, D = "!a", "9b", "Qc", "id"  # Each key is in a shard of its own.
