"""What a replica does while committed entries wait for its service to prepare them."""

from __future__ import annotations

import asyncio

from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.raft.replica import Replica
from tests.sim.raft_world import RaftWorld, in_world


def hold_next_entries(replica: Replica) -> asyncio.Future[None]:
    """Make the next committed entries wait until the returned future is done."""
    release = asyncio.get_running_loop().create_future()
    replica.applier.prepare = lambda entries: (len(entries), None if release.done() else release)
    return release


async def with_waiting_entry(world: RaftWorld) -> tuple[Replica, asyncio.Future[None]]:
    """Return a follower that has been delivered the entry "waits", and the future that it waits for."""
    leader = await world.propose("first")
    await world.converge()
    follower = next(world.replicas[node] for node in world.ids if node != leader)
    release = hold_next_entries(follower)
    await world.propose("waits")
    await world.until(lambda: follower.core.delivered_index > follower.machine.applied.index)
    return follower, release


@in_world(3)
async def test_further_entries_stay_in_the_log_until_the_waiting_ones_are_applied(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    delivered = follower.core.delivered_index
    await world.propose("later")
    await world.until(lambda: follower.core.commit_index > delivered)
    await asyncio.sleep(0.2)
    assert follower.core.delivered_index == delivered and world.values(follower.id) == ["first"]
    release.set_result(None)
    await world.converge()
    assert world.values(follower.id) == ["first", "waits", "later"]


@in_world(1)
async def test_entries_that_the_core_has_already_delivered_queue_behind_waiting_ones(world: RaftWorld) -> None:
    """The node defers a `Ready` that has a write, so it may hold two when the first begins to wait."""
    replica = world.replicas[await world.propose("first")]
    release, applied, index = hold_next_entries(replica), [], replica.core.commit_index
    replica.applier._apply = applied.extend
    entries = [Entry(index + offset, replica.term, EntryKind.NOOP, b"") for offset in (1, 2)]
    for entry in entries:
        replica.apply([entry])
    release.set_result(None)
    await asyncio.sleep(0.01)
    assert applied == entries


@in_world(3)
async def test_services_are_notified_as_soon_as_waiting_entries_are_applied(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    seen = []
    follower.on_ready.append(lambda: seen.append(world.values(follower.id)[-1]))
    release.set_result(None)
    await asyncio.sleep(0)
    assert seen == ["waits"]


@in_world(3)
async def test_a_read_waits_for_entries_that_are_delivered_but_not_applied(world: RaftWorld) -> None:
    follower, release = await with_waiting_entry(world)
    reading = asyncio.ensure_future(follower.read_barrier())
    await asyncio.sleep(0.3)
    assert not reading.done()
    release.set_result(None)
    await reading
    assert world.values(follower.id) == ["first", "waits"]
