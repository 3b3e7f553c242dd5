"""Tests that an idle replica rarely wakes up, and that no tick is lost."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from shardkv.raft.errors import OutcomeUnknown
from shardkv.raft.membership.reconfigure import transfer_before_stop
from shardkv.raft.node import Node, Ticker
from shardkv.raft.protocol.messages import AppendEntries, AppendReply, Envelope, Message
from shardkv.raft.protocol.state import ReadRequest
from tests.sim.raft.group import RaftWorld, in_world


@in_world(3)
async def test_idle_replicas_sleep_through_skippable_ticks(world: RaftWorld) -> None:
    leader = await world.leader()
    await world.propose("before")
    await world.converge()
    await asyncio.sleep(3)
    rings, ticks = Counter[int](), Counter[int]()
    ring, tick = Ticker._on_timer, Node._tick

    def counted(self: Ticker) -> None:
        rings[self._core.id] += 1
        ring(self)

    def counting_tick(self: Node, count: int) -> None:
        ticks[self.core.id] += count
        tick(self, count)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ticker, "_on_timer", counted)
        for node in world.ids:
            patch.setattr(
                world.replicas[node].node._ticker, "_tick", partial(counting_tick, world.replicas[node].node)
            )
        await asyncio.sleep(60)
    for node in world.ids:
        assert rings[node] <= (130 if node == leader else 5), (
            "each heartbeat lets a follower skip more of the 1200 ticks"
        )
        assert 1180 <= ticks[node] <= 1220, "every tick of 50 ms is counted"
    assert world.leaders_now() == [leader]


@in_world(3)
async def test_a_replica_that_was_paused_reads_its_messages_before_it_campaigns(world: RaftWorld) -> None:
    """Its timers fire first when it resumes."""
    leader = await world.leader()
    await world.converge()
    paused = world.replicas[next(node for node in world.ids if node != leader)].node
    for _ in range(100):
        paused._ticker._on_timer()  # The timer fires as late as possible.
        term = paused.core.term
        await asyncio.sleep(0.501)  # Sleep just past the heartbeat interval of a quiescent group.
        assert paused.core.term == term and paused.core.leader == leader


@in_world(3)
async def test_missed_ticks_hasten_only_a_heartbeat(world: RaftWorld) -> None:
    """While a write is in flight, a busy leader gets only one tick each time that its late timer fires."""
    leader = await world.leader()
    await world.converge()
    for core in map(world.core, world.ids):
        ticks_left = core.timer.ticks_left
        core.on_missed_ticks(100)
        assert core.timer.ticks_left == ticks_left
    core = world.core(leader)
    core.tick(core.now)
    assert core.is_leader and core.role.heartbeat_elapsed == 0 and not core.outbox.is_empty


@in_world(3)
async def test_an_excluded_replica_gets_no_ticks(world: RaftWorld) -> None:
    leader = await world.leader()
    await world.converge()
    refused = next(node for node in world.ids if node != leader)
    world.isolate(refused)
    world.replicas[refused].node.disks.reported_incarnation = 77
    left = world.core(refused).timer.ticks_left
    await asyncio.sleep(10)
    assert world.core(refused).timer.ticks_left == left


@in_world(3)
async def test_a_replica_elected_while_its_ticker_sleeps_wakes_up_for_the_first_heartbeat(
    world: RaftWorld,
) -> None:
    """Otherwise the others might campaign before it."""
    for _ in range(5):
        old = await world.leader()
        await world.converge()
        await asyncio.sleep(1)
        await transfer_before_stop(world.replicas[old], 1.0)
        new = await world.leader([node for node in world.ids if node != old])
        assert world.replicas[new].node._ticker.undelivered < world.options.node.core.heartbeat_ticks


@in_world(3)
async def test_no_tick_is_late_while_a_replica_waits_for_its_disk_or_its_leader(world: RaftWorld) -> None:
    leader = await world.leader()
    await world.converge()
    await asyncio.sleep(1)
    for node in world.ids:
        core = world.core(node)
        core.log.take_unwritten()
        assert core.skippable_ticks() == 0
        core.log.on_write_durable()
        if node != leader:
            core.role.reads.in_flight.append(ReadRequest(1))
            assert core.skippable_ticks() == 0
            core.role.reads.in_flight.clear()


@in_world(3)
async def test_waiters_see_an_event_without_work_before_the_next_tick(world: RaftWorld) -> None:
    """After most events, the driver processes no `Ready`."""
    leader = await world.leader()
    await world.converge()
    await asyncio.sleep(1)
    replica, other = world.replicas[leader], leader % 3 + 1
    core, disk = replica.core, world.incarnations[other]

    def receive(message: Message, addressed: int) -> None:
        replica.node.receive([Envelope(other, leader, core.term, message, disk, addressed)])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ticker, "_on_timer", lambda self: None)
        patch.setattr(Ticker, "catch_up", lambda self: None)
        replica.node._ticker.stop()
        turn = asyncio.ensure_future(replica.wait_for_ready())
        await asyncio.sleep(0)
        receive(AppendReply(True, core.log.last_index, 0), world.incarnations[leader])
        async with asyncio.timeout(1):
            await turn
        world.isolate(leader)
        lost = asyncio.ensure_future(replica.propose(b"lost"))
        await asyncio.sleep(1)
        receive(AppendEntries(0, 0, (), core.commit_index, 0), 77)  # The group has registered another disk.
        async with asyncio.timeout(1):
            with pytest.raises(OutcomeUnknown):
                await lost
