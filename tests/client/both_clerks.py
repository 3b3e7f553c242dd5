"""Runs one async scenario with the async clerk and with the blocking one, in front of a fake group."""

from inspect import isawaitable
from unittest.mock import patch

import pytest

from shardkv import AsyncShardClerk, ShardClerk
from shardkv.client._sync import driver
from tests.client.one_group import OneGroup
from tests.sim.loop import run


async def done(result):
    """Return the result of a call of either clerk."""
    return await result if isawaitable(result) else result


def run_with_async_clerk(scenario):
    async def main():
        group = OneGroup()
        async with AsyncShardClerk(["c:1"], dialer=group) as clerk:
            await scenario(group, clerk)

    run(main())


def run_with_blocking_clerk(scenario):
    group = OneGroup()
    with patch.object(driver, "TcpDialer", lambda **_: group), ShardClerk(["c:1"]) as clerk:
        # With this clerk, `done` never suspends, so the scenario ends in one step and needs no event loop.
        assert list(scenario(group, clerk).__await__()) == []


both_clerks = pytest.mark.parametrize(
    "run_scenario", [run_with_async_clerk, run_with_blocking_clerk], ids=["async", "blocking"]
)
