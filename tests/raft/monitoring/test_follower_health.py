"""How a leader judges its followers: for a health check, for its own waits, and as the preferred leader."""

import asyncio
from dataclasses import replace

import pytest

from shardkv.raft.errors import NotLeader
from shardkv.raft.leadership.preference import CHECK_SECONDS, HEARTBEAT_REPLY_SECONDS, keep_preferred_leader
from shardkv.raft.monitoring.health import POLL_SECONDS, REPLY_SECONDS, Replication, check_health
from shardkv.raft.monitoring.log_progress import follower_delay
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import InstallSnapshot, TimeoutNow
from shardkv.raft.protocol.progress import Mode
from shardkv.raft.protocol.ready import DriverHealth
from tests.raft.protocol.bare import set_progress
from tests.raft.scripted_replica import MEMBERS, Script, as_follower, as_leader, started
from tests.sim.environment.virtual_time import in_virtual_time

# ---- Health checks


async def confirmed_check(script: Script) -> asyncio.Task:
    """Begin a health check, for which replica 2 confirms the leadership."""
    check = await started(check_health(script.replica))
    assert not check.done()
    await script.acknowledge(2)
    return check


@pytest.mark.parametrize(
    ("progress", "is_reached", "is_caught_up"),
    [
        ({}, True, True),
        ({"match_index": 1}, True, False),
        ({"match_index": 0}, False, False),
        ({"match_index": 0, "catching_up": True}, True, False),
        ({"recently_active": False}, False, False),
        ({"is_disconnected": True}, False, False),
        ({"mode": Mode.PROBE}, True, False),
        ({"state_lost": True}, True, False),
        ({"low_on_space": True}, True, False),
    ],
)
@in_virtual_time
async def test_a_health_check_waits_briefly_for_a_follower_that_could_not_lead(
    progress, is_reached, is_caught_up
):
    async with as_leader() as script:
        await script.commit(peers=(2, 3))
        set_progress(script.progress(3), **progress)
        check = await confirmed_check(script)
        assert check.done() == is_caught_up
        health = await asyncio.wait_for(check, REPLY_SECONDS + 2 * POLL_SECONDS)
        assert health.reached == ({1, 2, 3} if is_reached else {1, 2})
        assert health.caught_up == ({1, 2, 3} if is_caught_up else {1, 2})
        assert not health.is_changing


@in_virtual_time
async def test_a_health_check_needs_the_leadership_from_beginning_to_end():
    async with as_leader(replying=[2]) as script:
        check = await confirmed_check(script)
        await script.depose()
        with pytest.raises(NotLeader):
            await check
        with pytest.raises(NotLeader):
            await check_health(script.replica)


@pytest.mark.parametrize("stage", ["requested", "appended"])
@in_virtual_time
async def test_a_health_check_reports_a_membership_change_until_it_is_committed(stage):
    async with as_leader(replying=[2]) as script:
        check = await confirmed_check(script)
        if stage == "requested":
            script.replica.membership_changes.append(object())
        else:
            script.node.change_membership(replace(MEMBERS, learners=frozenset({4})))
        assert (await check).is_changing


@pytest.mark.parametrize(
    ("reports", "leader_is_closed", "slow", "closed"),
    [
        ({}, False, set(), set()),
        ({}, True, set(), {1}),
        ({"delay": 1.0}, False, {3}, set()),
        ({"closed_to_clients": True}, False, {3}, {3}),
    ],
)
@in_virtual_time
async def test_a_health_check_names_the_members_that_should_not_lead(reports, leader_is_closed, slow, closed):
    async with as_leader() as script:
        script.core.report_health(DriverHealth(closed_to_clients=leader_is_closed))
        await script.acknowledge(3, **reports)
        health = (await confirmed_check(script)).result()
        assert (health.slow, health.closed) == (slow, closed)
        assert not health.is_changing


@in_virtual_time
async def test_the_progress_of_a_repair_is_that_of_its_snapshot():
    async with as_leader() as script:
        await script.acknowledge(3, state_lost=True)
        [chunk] = script.take(InstallSnapshot, 3)
        check = await confirmed_check(script)
        assert (await check).followers == {2: Replication(1, None, 0), 3: Replication(0, chunk.total, 0)}


# ---- The followers' delay


@pytest.mark.parametrize(("unreachable", "delay"), [([], 0.2), ([5], 0.3), ([2], 0.2), ([3, 4, 5], 0.0)])
@in_virtual_time
async def test_the_follower_delay_is_that_of_the_fastest_quorum_that_replies(unreachable, delay):
    async with as_leader(members=Membership(frozenset(range(1, 6)))) as script:
        for peer, seconds in {2: 0.4, 3: 0.3, 4: 0.2, 5: 0.1}.items():
            set_progress(script.progress(peer), delay=seconds, is_silent=peer in unreachable)
        assert follower_delay(script.replica) == delay
        await script.depose()
        assert follower_delay(script.replica) == 0.0


# ---- The preferred leader


async def transfer_times(script: Script, preferred: int = 3) -> list[int]:
    """Prefer a replica. Returns a list that gets the second of each transfer. No transfer has any effect."""
    times = []
    script.node.transfer_leadership = lambda to: times.append(int(asyncio.get_running_loop().time()))
    script.node.spawn(keep_preferred_leader(script.replica, preferred))
    await asyncio.sleep(0.1)
    return times


@in_virtual_time
async def test_the_preferred_replica_takes_over_after_two_checks():
    async with as_leader(preferred_leader=3) as script:
        keeping = await started(keep_preferred_leader(script.replica, 3))
        assert script.replica.preferred_leader == 3
        await asyncio.sleep(CHECK_SECONDS)
        assert not script.take(TimeoutNow, 3)
        await asyncio.sleep(CHECK_SECONDS)
        assert script.take(TimeoutNow, 3)
    await asyncio.wait_for(keeping, 2 * CHECK_SECONDS)


@pytest.mark.parametrize(
    "progress",
    [
        {"match_index": 0},
        {"recently_active": False},
        {"is_disconnected": True},
        {"mode": Mode.PROBE},
        {"state_lost": True},
        {"low_on_space": True},
        {"delay": 1.0},
    ],
)
@in_virtual_time
async def test_a_preferred_replica_that_fails_its_second_check_does_not_take_over(progress):
    async with as_leader() as script:
        times = await transfer_times(script)
        await asyncio.sleep(CHECK_SECONDS)
        set_progress(script.progress(3), **progress)
        await asyncio.sleep(4 * CHECK_SECONDS)
        assert not times


@pytest.mark.parametrize(("role", "preferred"), [(as_follower, 3), (as_leader, 1), (as_leader, 9)])
@in_virtual_time
async def test_only_a_leader_transfers_and_only_to_another_voter(role, preferred):
    async with role() as script:
        times = await transfer_times(script, preferred)
        await asyncio.sleep(4 * CHECK_SECONDS)
        assert not times


@in_virtual_time
async def test_the_preference_does_not_interrupt_another_transfer():
    async with as_leader() as script:
        script.node.transfer_leadership(2)
        times = await transfer_times(script)
        await asyncio.sleep(4 * CHECK_SECONDS)
        assert not times


@in_virtual_time
async def test_a_check_waits_for_the_reply_to_the_next_heartbeat():
    async with as_leader() as script:
        set_progress(script.progress(3), recently_active=False)
        times = await transfer_times(script)
        await asyncio.sleep(CHECK_SECONDS)
        await script.acknowledge(3)
        await asyncio.sleep(CHECK_SECONDS + HEARTBEAT_REPLY_SECONDS)
        assert len(times) == 1


@pytest.mark.parametrize(("led_seconds", "next_gap"), [(305, 160), (310, 10)])
@in_virtual_time
async def test_transfers_back_off_until_one_lasts_four_times_the_backoff(led_seconds, next_gap):
    async with as_leader() as script:
        times = await transfer_times(script)
        await asyncio.sleep(80)
        assert times == [10, 20, 40, 80]
        times.clear()
        await script.depose()
        await asyncio.sleep(led_seconds)
        await script.win()
        await script.acknowledge(2, 3)
        await asyncio.sleep(200)
        first, second = times[:2]
        assert first == 80 + led_seconds + 2 * CHECK_SECONDS
        assert second - first == next_gap
