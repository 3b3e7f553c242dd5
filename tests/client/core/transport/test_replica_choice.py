"""Replica selection: leader hints, round-robin reads, near replicas and the follower-read fallback."""

import asyncio
from random import Random

import pytest

from shardkv.client.core.transport.operation_router import BATCHER_OPTIONS
from shardkv.client.core.transport.replica_selector import (
    FALLBACK_SECONDS,
    REJECTING_SECONDS,
    UNREACHABLE_RETRY_SECONDS,
    ReplicaSelector,
)
from tests.sim.world import World, in_world

REPLICAS = ("a:1", "b:1", "c:1")


def test_reads_that_any_replica_may_serve_go_to_all_replicas() -> None:
    choice = ReplicaSelector(Random(1), "kv.any", is_spread=True)
    assert choice.plan(3, 0.0) == 3
    assert {choice.select(REPLICAS) for _ in range(3)} == {(address, "kv.any") for address in REPLICAS}


def test_a_batcher_for_the_leader_ignores_late_failures_of_another_replica() -> None:
    choice = ReplicaSelector(Random(1), "kv.write")
    choice.on_leader_hint("c:1", by="b:1")
    choice.on_failure(REPLICAS, "a:1", is_unreachable=True)
    assert choice.select(REPLICAS) == ("c:1", "kv.write")
    choice.on_failure(REPLICAS, "c:1", is_unreachable=True)
    assert choice.select(REPLICAS) == ("a:1", "kv.write")
    choice.on_success("b:1")
    assert choice.select(REPLICAS) == ("b:1", "kv.write")


WAYS = {"a:1": 0.07, "b:1": 0.001, "c:1": 0.08}


def chosen(choice: ReplicaSelector, now: float) -> set[tuple[str, str]]:
    choice.plan(3, now)
    return {choice.select(REPLICAS) for _ in range(6)}


def test_reads_that_any_replica_may_serve_prefer_near_replicas() -> None:
    ways = dict(WAYS)
    choice = ReplicaSelector(Random(1), "kv.stale", is_spread=True, rtt_to=lambda address: ways[address])
    assert chosen(choice, 10.0) == {("b:1", "kv.stale")}
    choice.on_failure(REPLICAS, "b:1", is_unreachable=True)
    assert chosen(choice, 10.1) == {("a:1", "kv.stale"), ("c:1", "kv.stale")}, (
        "both replicas are about equally near"
    )
    assert ("b:1", "kv.stale") not in chosen(choice, 10.1 + UNREACHABLE_RETRY_SECONDS), (
        "it has not served a probe yet"
    )
    choice.readmit("b:1")
    assert chosen(choice, 10.1 + UNREACHABLE_RETRY_SECONDS) == {("b:1", "kv.stale")}
    ways.update(dict.fromkeys(REPLICAS, 0.0005), **{"a:1": 0.0001})
    assert len(chosen(choice, 50.0)) == 3, "equally near replicas share the load"


def test_a_near_replica_serves_in_place_of_a_distant_leader_unless_it_is_behind() -> None:
    choice = ReplicaSelector(
        Random(1), "kv.read", fallback_method="kv.any", rtt_to=lambda address: WAYS[address]
    )
    choice.on_leader_hint("a:1", by=choice.select(REPLICAS)[0])
    assert chosen(choice, 10.0) == {("b:1", "kv.any")}
    choice.on_success("b:1")
    choice.on_leader_hint("a:1", by="b:1")  # This replica has redirected a read that any replica may serve.
    assert chosen(choice, 10.1) == {("a:1", "kv.read")}
    assert chosen(choice, 10.1 + UNREACHABLE_RETRY_SECONDS) == {("b:1", "kv.any")}


def test_a_clerk_opens_no_streams_to_measure_rtts_if_the_leader_is_near() -> None:
    measured = set()
    choice = ReplicaSelector(
        Random(1), "kv.read", fallback_method="kv.any", rtt_to=lambda address: measured.add(address) or 0.001
    )
    choice.on_leader_hint("a:1", by=choice.select(REPLICAS)[0])
    measured.clear()
    assert chosen(choice, 10.0) == {("a:1", "kv.read")} and measured == {"a:1"}


def test_a_leader_that_has_left_the_group_gets_no_more_frames() -> None:
    choice = ReplicaSelector(Random(1), "kv.write")
    choice.on_leader_hint("a:1", by="b:1")
    assert choice.select(REPLICAS)[0] == "a:1" and choice.select(REPLICAS[1:])[0] in REPLICAS[1:]


def test_a_near_replica_that_has_left_the_group_gets_no_more_frames() -> None:
    """A removed replica may still reply with stale data."""
    for choice in (
        ReplicaSelector(Random(1), "kv.stale", is_spread=True, rtt_to=lambda address: WAYS[address]),
        ReplicaSelector(Random(1), "kv.read", fallback_method="kv.any", rtt_to=lambda address: WAYS[address]),
    ):
        choice.on_leader_hint("a:1", by=choice.select(REPLICAS)[0])
        choice.readmit("b:1")
        assert {address for address, _ in chosen(choice, 10.0)} == {"b:1"}
        rest = [address for address in REPLICAS if address != "b:1"]
        assert {choice.select(rest)[0] for _ in range(9)} <= set(rest)


def test_a_lost_leader_that_has_left_the_group_is_not_tried_again() -> None:
    choice = ReplicaSelector(Random(1), "kv.read", fallback_method="kv.any")
    choice.on_leader_hint("a:1", by="b:1")
    choice.on_failure(REPLICAS, "a:1", is_unreachable=True)
    choice.plan(3, UNREACHABLE_RETRY_SECONDS)
    choice.on_leader_hint("a:1", by="b:1")
    assert choice.select(REPLICAS[1:]) == ("b:1", "kv.any")


def test_an_occasional_frame_probes_an_unreachable_leader() -> None:
    choice = ReplicaSelector(Random(1), "kv.read", fallback_method="kv.any")
    choice.on_leader_hint("a:1", by="b:1")
    choice.on_failure(REPLICAS, "a:1", is_unreachable=True)
    assert choice.select(REPLICAS) == ("b:1", "kv.any"), "the replica that has named the leader is reachable"
    choice.on_success("b:1")
    choice.plan(3, FALLBACK_SECONDS)
    assert choice.select(REPLICAS) == ("c:1", "kv.read"), "the frame probes for a new leader"
    choice.on_leader_hint("a:1", by="b:1")
    choice.on_success("b:1")
    choice.plan(3, 2 * FALLBACK_SECONDS)
    assert choice.select(REPLICAS) == ("b:1", "kv.read"), "the frame probes for a new leader again"
    choice.plan(3, UNREACHABLE_RETRY_SECONDS)
    choice.on_leader_hint("a:1", by="b:1")
    assert [choice.select(REPLICAS) for _ in range(3)] == [
        ("a:1", "kv.read"),
        ("b:1", "kv.any"),
        ("b:1", "kv.any"),
    ]
    choice.on_failure(REPLICAS, "a:1", is_unreachable=True)
    assert choice.select(REPLICAS) == ("b:1", "kv.any")
    choice.on_success("a:1")
    assert [choice.select(REPLICAS) for _ in range(2)] == [("a:1", "kv.read")] * 2


def falling_back_to_b() -> ReplicaSelector:
    choice = ReplicaSelector(Random(1), "kv.read", fallback_method="kv.any")
    choice.on_leader_hint("a:1", by="b:1")
    choice.on_failure(REPLICAS, "a:1", is_unreachable=True)
    assert choice.select(REPLICAS) == ("b:1", "kv.any")
    return choice


def test_the_fallback_begins_even_if_the_leader_has_taken_long_to_fail() -> None:
    choice = ReplicaSelector(Random(1), "kv.read", fallback_method="kv.any")
    choice.on_leader_hint("a:1", by="b:1")
    choice.on_failure(REPLICAS, "a:1", is_unreachable=True)
    choice.plan(3, 2 * FALLBACK_SECONDS)
    assert choice.select(REPLICAS) == ("b:1", "kv.any")


def test_followers_that_keep_rejecting_reads_take_turns() -> None:
    choice, now = falling_back_to_b(), 0.0
    for follower in ("b:1", "c:1", "b:1"):
        for seconds in (0.0, 0.99 * REJECTING_SECONDS):
            choice.plan(3, now + seconds)
            assert choice.select(REPLICAS) == (follower, "kv.any")
            choice.on_leader_hint("a:1", by=follower)
        now += REJECTING_SECONDS


def test_a_follower_that_serves_a_read_between_rejections_is_kept() -> None:
    choice = falling_back_to_b()
    choice.on_success("b:1")
    choice.plan(3, REJECTING_SECONDS / 2)
    choice.on_leader_hint("a:1", by="b:1")
    choice.plan(3, REJECTING_SECONDS)
    assert choice.select(REPLICAS) == ("b:1", "kv.any")


def test_the_fallback_ends_if_the_only_follower_keeps_rejecting_reads() -> None:
    choice = falling_back_to_b()
    choice.plan(2, REJECTING_SECONDS)
    address, method = choice.select(REPLICAS[:2])
    assert address in REPLICAS[:2] and method == "kv.read"


def test_the_follower_read_fallback_works_if_another_replica_is_down_too() -> None:
    choice = ReplicaSelector(Random(1), "kv.read", fallback_method="kv.any")
    choice.on_leader_hint("a:1", by="c:1")
    for silent in ("a:1", "b:1"):
        choice.on_failure(REPLICAS, silent, is_unreachable=True)
    choice.on_leader_hint("a:1", by="c:1")
    assert choice.select(REPLICAS) == ("c:1", "kv.any")


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_reads_continue_if_a_client_cannot_reach_the_leader(world: World) -> None:
    """The group is healthy and the client reaches two replicas, so redirects to the leader would not help."""
    clerk, writer = world.clerk(), world.clerk()
    await clerk.put("k", "v")
    leader = await world.leader(1)
    world.network.partition([leader.address], ["clerk-0:1"])
    loop = asyncio.get_running_loop()
    began = loop.time()
    assert await clerk.get("k") == b"v"
    assert loop.time() - began < 2 * BATCHER_OPTIONS.min_attempt_seconds, (
        "after one attempt at the leader, the clerk uses another replica"
    )
    while loop.time() < began + 2 * UNREACHABLE_RETRY_SECONDS:
        value = b"%f" % loop.time()
        await writer.put("k", value)
        assert await clerk.get("k") == value, "the value is as current as the leader's"
        await asyncio.sleep(0.1)
