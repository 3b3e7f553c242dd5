"""Tests when a controller's long polls end, without a cluster."""

import asyncio

import pytest

from shardkv.raft.errors import Busy, NotLeader
from shardkv.shardctrler import long_polls
from shardkv.shardctrler.long_polls import ELECTION_SECONDS, MAX_WAIT_MS, LongPolls
from tests.doubles import replica_double
from tests.raft.scripted_replica import settle, started
from tests.sim.environment.virtual_time import in_virtual_time


def unchanged():
    return True


@pytest.mark.parametrize("follows_map", [False, True])
@pytest.mark.parametrize("is_only_map", [False, True])
@in_virtual_time
async def test_only_polls_that_follow_the_map_wake_up_for_it(follows_map, is_only_map):
    polls, changes = LongPolls(replica_double()), []
    poll = await started(polls.poll(lambda: not changes, 1000, follows_map))
    changes.append("change")
    polls.wake(is_only_map)
    await settle()
    assert poll.done() == (follows_map or not is_only_map)
    await poll


@pytest.mark.parametrize(("wait_ms", "waited_ms"), [(0, 0), (500, 500), (2 * MAX_WAIT_MS, MAX_WAIT_MS)])
@in_virtual_time
async def test_a_poll_ends_after_its_wait_which_is_limited(wait_ms, waited_ms):
    clock = asyncio.get_running_loop().time
    began = clock()
    await LongPolls(replica_double()).poll(unchanged, wait_ms)
    assert clock() - began == pytest.approx(waited_ms / 1000, abs=0.01)


@in_virtual_time
async def test_a_poll_beyond_the_limit_is_rejected_until_another_ends(monkeypatch):
    monkeypatch.setattr(long_polls, "MAX_LONG_POLLS", 1)
    polls = LongPolls(replica_double())
    first = await started(polls.poll(unchanged, 1000))
    with pytest.raises(Busy, match="already waiting"):
        await polls.poll(unchanged, 1000)
    await first
    await polls.poll(unchanged, 1000)


@pytest.mark.parametrize(("is_voter", "seconds"), [(True, ELECTION_SECONDS), (False, 0)])
@in_virtual_time
async def test_a_stalled_controller_rejects_a_poll_but_a_voter_first_waits_for_an_election(is_voter, seconds):
    clock = asyncio.get_running_loop().time
    began = clock()
    with pytest.raises(NotLeader):
        await LongPolls(replica_double(is_stalled=True, is_voter=is_voter, leader=0)).poll(unchanged, 10_000)
    assert clock() - began == pytest.approx(seconds, abs=0.01)
