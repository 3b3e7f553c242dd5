"""Thrifty replication: a follower that commits do not need gets its entries in batches."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from shardkv.raft.leadership.preference import _can_lead
from shardkv.raft.protocol.messages import AppendEntries, AppendReply, ReadIndex
from tests.raft.scripted_replica import COMMAND, as_leader, settle
from tests.sim.environment.virtual_time import in_virtual_time

INTERVAL = 2**-5
FAST = 2**-8


def batches(script, to: int) -> list[int]:
    return [len(append.entries) for append in script.take(AppendEntries, to) if append.entries]


@asynccontextmanager
async def with_spare_follower(commit_seconds: float = FAST, sync_seconds: float = FAST, **reports):
    """A leader whose last commit has needed only replica 2. Replica 3 has acknowledged it later."""
    limits = {"fast_commit_seconds": commit_seconds, "fast_sync_seconds": sync_seconds}
    async with as_leader(spare_append_seconds=INTERVAL, **limits) as script:
        await script.commit()
        await script.acknowledge(3, **reports)
        script.node._tick(1)
        await settle()
        script.sent.clear()
        yield script


@in_virtual_time
async def test_a_spare_follower_gets_one_batch_per_interval_but_an_isolated_entry_at_once():
    async with with_spare_follower() as script:
        for _ in range(3):
            await script.commit()
        assert (batches(script, 2), batches(script, 3)) == ([1, 1, 1], [])
        await asyncio.sleep(INTERVAL)
        assert batches(script, 3) == [3] and not script.core.held_until
        await asyncio.sleep(INTERVAL)
        await script.commit()
        assert batches(script, 3) == [1]


@in_virtual_time
async def test_the_followers_swap_roles_if_the_other_one_stalls():
    async with with_spare_follower() as script:
        script.node.propose(COMMAND * 2)
        await asyncio.sleep(INTERVAL)
        assert batches(script, 3) == [1]
        await script.acknowledge(3)
        await script.commit(peers=(3,))
        assert batches(script, 3) == [1] and script.core.commit_index == script.core.log.last_index


@in_virtual_time
async def test_entries_that_waited_for_the_window_are_sent_without_a_further_event():
    async with with_spare_follower() as script:
        script.progress(3).in_flight_bytes += (window := script.core.options.window_bytes)
        await asyncio.sleep(INTERVAL)
        await script.commit()
        script.progress(3).in_flight_bytes -= window
        script.progress(3).appended_at = script.core.now
        await script.deliver(AppendReply(True, script.progress(3).match_index, 0), 3)
        await asyncio.sleep(INTERVAL)
        assert batches(script, 3) == [1]


@pytest.mark.parametrize("reason", ["slow commits", "slow syncs", "watchers", "reads", "little space"])
@in_virtual_time
async def test_a_spare_follower_gets_each_entry_at_once_if_it_needs_it_soon(reason):
    limits = [0.0 if reason == slow else FAST for slow in ("slow commits", "slow syncs")]
    reports = {"awaits_commits": reason == "watchers", "low_on_space": reason == "little space"}
    async with with_spare_follower(*limits, **reports) as script:
        if reason == "reads":
            await script.deliver(ReadIndex(7), 3)
        await script.commit()
        assert batches(script, 3) == [1]


@in_virtual_time
async def test_nobody_is_spare_beside_a_follower_that_cannot_lead():
    async with with_spare_follower() as script:
        script.node.propose(COMMAND)
        await asyncio.sleep(INTERVAL)
        await script.acknowledge(2, state_lost=True)
        await script.acknowledge(3)
        script.sent.clear()
        for _ in range(2):
            script.node.propose(COMMAND)
            await settle()
        assert batches(script, 3) == [1, 1]


@in_virtual_time
async def test_a_spare_follower_can_take_over():
    async with with_spare_follower() as script:
        await script.commit()
        assert _can_lead(script.replica, 3) and not batches(script, 3)
        script.node.transfer_leadership(3)
        await settle()
        assert batches(script, 3) == [1]
