"""Each retry loop of a clerk follows redirects, pauses between attempts, and gives up for the right reason."""

import asyncio
from collections import Counter

import pytest

from shardkv.client import DeadlineExceeded, SnapshotExpired
from shardkv.client.snapshots.calls import SnapshotOptions
from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.kv import frames
from tests.client.core.commit.granting_leader import FREE, NARROW, Leader
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.sim.world import in_world

REPLICAS = ("g:1", "g:2", "g:3")
EXPIRY_ROUNDS = SnapshotOptions().expiry_rounds


def intercept(world, method, reply_of):
    """Let `reply_of(address)` answer the calls of a method, unless it returns None. Returns their counts."""
    call, counts = world.network.call, Counter()

    async def intercepted(source, address, called, payload, timeout):
        if called == method:
            counts[address] += 1
            await asyncio.sleep(0.001)
            reply = reply_of(address)
            if reply is not None:
                return reply
        return await call(source, address, called, payload, timeout)

    world.network.call = intercepted
    return counts


# ---- Tickets


@pytest.mark.parametrize("address", REPLICAS)
@in_virtual_time
async def test_a_ticket_follows_a_redirect_at_once(address):
    leader = Leader(REPLICAS)
    leader.client.send_request = lambda to, method, payload, timeout, on_reply: on_reply(
        FREE if to == address else reject(Code.NOT_LEADER, address)
    )
    assert (await leader.grant_for(NARROW)).has_grant and world_time() == 0


@in_virtual_time
async def test_a_ticket_does_not_flood_a_group_without_a_leader():
    leader, loop = Leader(), asyncio.get_running_loop()
    leader.router.refresh = lambda: None

    def receive(address, method, payload, timeout, on_reply):
        leader.requests.append(payload)
        loop.call_later(0.001, on_reply, FREE if world_time() > 1 else reject(Code.NOT_LEADER, ""))

    leader.client.send_request = receive
    assert (await leader.grant_for(NARROW)).has_grant and len(leader.requests) < 50


# ---- Lock queues


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_waiter_for_a_lock_pauses_while_there_is_no_leader_and_gives_up_at_its_timeout(world):
    await world.clerk().lock("job", ttl=600).acquire()
    counts, began = intercept(world, "kv.queue", lambda address: reject(Code.NOT_LEADER, "")), world_time()
    with pytest.raises(DeadlineExceeded, match="has no leader that replies"):
        await world.clerk(timeout=2.0).lock("job").acquire()
    assert world_time() - began < 2.5 and counts.total() < 100


# ---- Snapshots


def refuse(address):
    raise Unreachable(f"{address}: connection refused", was_sent=False)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("replicas", "failed_rounds", "error"),
    [
        (2, EXPIRY_ROUNDS, None),
        (2, EXPIRY_ROUNDS + 1, SnapshotExpired),
        (3, EXPIRY_ROUNDS + 1, None),
    ],
)
def test_a_snapshot_expires_early_only_if_half_of_the_replicas_have_lost_it(replicas, failed_rounds, error):
    @in_world(groups=(1,), replicas=replicas, controllers=1, shards=1)
    async def scenario(world):
        clerk = world.clerk()
        await clerk.put("k", "v")
        snapshot, forgetful = await clerk.snapshot(), world.of(1)[0].address

        def reply_of(address):
            if address == forgetful:
                return ok_reply(
                    frames.pack_reply(0, [frames.pack_section_rejection(frames.SectionStatus.WRONG_GROUP)])
                )
            return refuse(address) if counts[address] <= failed_rounds else None

        counts = intercept(world, "kv.snapshot_read", reply_of)
        if error is None:
            assert await snapshot.get("k") == b"v"
        else:
            with pytest.raises(error):
                await snapshot.get("k")

    scenario()


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_snapshot_that_cannot_be_read_names_the_group_that_does_not_answer(world):
    snapshot = await world.clerk(timeout=2.0).snapshot()
    intercept(world, "kv.snapshot_read", refuse)
    with pytest.raises(DeadlineExceeded, match=r"group 1 does not answer: .*connection refused"):
        await snapshot.get("k")
