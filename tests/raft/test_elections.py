"""Leader election: MIT 6.824 lab 2A, and the extensions in the Raft thesis."""

import asyncio

import pytest

from shardkv.raft.errors import OutcomeUnknown, RaftError
from tests.helpers.cases import cases
from tests.raft.protocol.bare import Core
from tests.sim.environment.network import NetworkFaults
from tests.sim.raft.group import RaftWorld, in_world

TIMEOUT = 1.4  # The longest election timeout of the default options, in seconds.


@in_world(3)
async def test_one_leader_and_no_new_term_while_nothing_fails(world: RaftWorld) -> None:
    await world.leader()
    term = {world.core(node).term for node in world.ids}
    await asyncio.sleep(20 * TIMEOUT)
    assert len(world.leaders_now()) == 1
    assert {world.core(node).term for node in world.ids} == term


@in_world(3)
async def test_partitioned_leaders_return_without_disruption(world: RaftWorld) -> None:
    first = await world.leader()
    world.isolate(first)
    rest = [node for node in world.ids if node != first]
    second = await world.leader(rest)
    term = world.core(second).term
    world.network.heal()
    await world.until(lambda: world.core(first).term == term)
    await asyncio.sleep(3 * TIMEOUT)
    assert world.leaders_now() == [second], "the returning leader causes no election"
    world.isolate(*world.ids)  # No partition has a quorum.
    await asyncio.sleep(3 * TIMEOUT)
    assert world.leaders_now() == []
    world.network.heal()
    await world.leader()
    assert len(world.leaders_now()) == 1


@in_world(7)
async def test_a_leader_is_elected_with_three_random_replicas_partitioned(world: RaftWorld) -> None:
    await world.leader()
    for _ in range(10):
        away = world.rng.sample(world.ids, 3)
        world.isolate(*away)
        await world.leader([node for node in world.ids if node not in away])
        world.network.heal()


@in_world(3)
async def test_an_isolated_replica_returns_with_its_old_term(world: RaftWorld) -> None:
    leader = await world.leader()
    lonely = next(node for node in world.ids if node != leader)
    term = world.core(lonely).term
    world.isolate(lonely)
    await asyncio.sleep(100 * TIMEOUT)
    assert world.core(lonely).term == term, "pre-votes do not raise the term"
    world.network.heal()
    await asyncio.sleep(5 * TIMEOUT)
    assert world.leaders_now() == [leader]
    assert world.core(leader).term == term


@in_world(3)
async def test_a_leader_without_a_quorum_steps_down_and_reports_unknown_outcomes(world: RaftWorld) -> None:
    leader = await world.leader()
    world.isolate(leader)
    replica = world.replicas[leader]
    pending = asyncio.ensure_future(replica.propose(b"stranded"))
    reading = asyncio.ensure_future(replica.read_barrier())
    with pytest.raises(OutcomeUnknown):
        await pending
    with pytest.raises(RaftError):
        await reading
    assert not world.core(leader).is_leader
    with pytest.raises(RaftError):
        await replica.read_barrier()


@in_world(5)
async def test_split_votes_resolve(world: RaftWorld) -> None:
    for _ in range(10):
        leader = await world.leader()
        before = world.core(leader).term
        await world.crash([leader])
        after = await world.leader()
        assert world.core(after).term - before <= 4, "contention resolves within a few terms"
        await world.start([leader])


@pytest.mark.costly
@pytest.mark.parametrize("count", cases([3, 5], fast=1))
def test_replicas_far_apart_lose_no_election_after_a_leaders_death(count: int) -> None:
    """The others detect the failure at about the same time, and their first messages cross in flight."""

    @in_world(count, seed=count, network_faults=NetworkFaults(delay=(0.035, 0.035)))
    async def scenario(world: RaftWorld) -> None:
        seconds = []
        for _ in range(40):
            leader = await world.leader()
            await world.converge()
            term, died_at = world.core(leader).term, asyncio.get_running_loop().time()
            await world.crash([leader])
            after = await world.leader()
            seconds.append(asyncio.get_running_loop().time() - died_at)
            assert world.core(after).term == term + 1, "the first election has a winner"
            await world.start([leader])
        assert max(seconds) < TIMEOUT / 2, "nobody waits for an election timeout"

    scenario()


def test_election_timeouts_rarely_coincide() -> None:
    from random import Random

    from shardkv.raft.protocol.ready import Options

    options, rng = Options(), Random(1)
    for n in (3, 5, 7):
        draws = [
            [rng.randrange(options.election_ticks, 2 * options.election_ticks) for _ in range(n)]
            for _ in range(2000)
        ]
        together = sum(1 for draw in draws if max(draw) - min(draw) <= 1) / len(draws)
        assert together < 0.30


def test_the_only_voter_leads_as_soon_as_it_has_started() -> None:
    """Other replicas wait for a timeout: there may be a leader that has not contacted them yet, or one with a
    lease.
    """
    alone, one_of_three, leased = Core(voters=(1,)), Core(), Core(voters=(1,), lease_seconds=0.5)
    for core in (alone, one_of_three, leased):
        core.pass_time()
    assert [core.is_leader for core in (alone, one_of_three, leased)] == [True, False, False]
    alone.step_down()
    alone.pass_time()
    assert not alone.is_leader, "it stepped down for a reason, so it must not lead again at once"
