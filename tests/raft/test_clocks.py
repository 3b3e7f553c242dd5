"""A group's replicated time follows its leader's clock, despite wrong wall clocks and changes of leader."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.raft.protocol.clock import SLEW
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.sessions import MAX_AHEAD_MS, SessionClock
from shardkv_ops.observe.diagnosing.diagnosis import problems
from tests.helpers.cases import cases, examples
from tests.raft.manual_clocks import START_MS, Clocks
from tests.sim.world import World, in_world

YEAR_MS = 365 * 24 * 3600 * 1000
TTL_MS = 4000

# ---- A leader's clock


@pytest.mark.parametrize("wrong_ms", [900_000, 24 * 3600 * 1000, YEAR_MS, -900_000, -YEAR_MS])
def test_a_wrong_wall_clock_barely_moves_the_time(wrong_ms: int) -> None:
    clocks = Clocks()
    began = clocks.clock.stamp_ms(0)
    clocks.wall += wrong_ms
    last = began
    for _ in range(600):
        clocks.pass_time(1.0)
        now = clocks.clock.stamp_ms(last)
        assert now >= last, "the time never goes back"
        last = now
    assert abs(last - began - 600_000) <= 600_000 * SLEW + 600


@settings(max_examples=examples(200), deadline=None)
@given(
    st.lists(
        st.tuples(st.floats(0, 1000), st.integers(-YEAR_MS, YEAR_MS), st.integers(0, START_MS + 2 * YEAR_MS)),
        min_size=1,
    )
)
def test_the_time_never_decreases_and_jumps_only_if_two_sources_agree(
    steps: list[tuple[float, int, int]],
) -> None:
    clocks = Clocks()
    last = clocks.clock.stamp_ms(0)
    for seconds, wrong_ms, heard_ms in steps:
        clocks.passed += seconds
        clocks.wall = START_MS + wrong_ms
        now = clocks.clock.stamp_ms(last, heard_ms)
        assert now >= last
        assert now <= max(last + seconds * 1000 * (1 + SLEW) + 1, min(clocks.wall, heard_ms))
        last = now


def test_a_group_that_was_down_catches_up_when_a_client_reports_another_groups_time() -> None:
    clocks = Clocks()
    stopped_at = START_MS - 24 * 3600 * 1000
    assert clocks.clock.stamp_ms(stopped_at) == stopped_at, "the wall clock alone is not enough evidence"
    assert clocks.clock.stamp_ms(stopped_at, START_MS - 5) == START_MS - 5


def test_a_new_leader_continues_from_the_applied_time() -> None:
    clocks = Clocks()
    clocks.clock.stamp_ms(0)
    assert clocks.clock.stamp_ms(START_MS + YEAR_MS) == START_MS + YEAR_MS


def test_a_replica_reports_no_time_before_the_first_timestamp() -> None:
    """The replica's wall clock may be a year ahead, and a client that adopted it would never accept the right
    time.
    """
    clocks = Clocks()
    assert clocks.clock.now_ms(0) == 0
    assert clocks.clock.now_ms(START_MS - YEAR_MS) == START_MS - YEAR_MS


def test_a_session_clock_survives_its_encoding() -> None:
    clock = SessionClock(TTL_MS)
    clock.advance(START_MS)
    clock.advance(START_MS + YEAR_MS)
    again = SessionClock(TTL_MS)
    again.restore(clock.encode())
    assert again == clock and again.keep_until_ms
    again.restore(b"")
    assert again == SessionClock(TTL_MS)
    assert clock.used_ms(clock.now_ms + MAX_AHEAD_MS + 1) == clock.now_ms


# ---- Whole clusters with wrong clocks


@pytest.mark.costly
@pytest.mark.parametrize("wrong_ms", cases([900_000, -660_000, YEAR_MS, -YEAR_MS], fast=2))
@in_world(controllers=3, session_ttl_ms=4000)
async def test_one_wrong_wall_clock_rejects_no_write_and_is_reported(world: World, *, wrong_ms: int) -> None:
    """A controller, leader or follower has a wrong clock, temporarily or permanently. Then the shards
    migrate.
    """
    for process in world.processes.values():
        process.skew_ms = 0
    old = world.clerk()
    await old.append("k", "1")
    count = 1
    leader, controller = await world.leader(1), await world.leader(0)
    follower = next(process for process in world.of(1) if process is not leader)
    for process in (leader, follower, controller):
        process.skew_ms += wrong_ms
        for clerk in (old, world.clerk()):
            count += 1
            await clerk.append("k", f"{count}")
        named = [line for line in problems(await world.overview()) if "wall clock" in line]
        assert len(named) == 1 and process.address in named[0]
        if process is not leader:
            process.skew_ms -= wrong_ms
            continue
        await world.restart(process)  # Another replica leads, and this one's timestamps stay in the log.
        process.skew_ms -= wrong_ms
    leader.skew_ms += wrong_ms  # This skew is permanent.
    for gid in (2, 1):
        for shard in (await world.config()).by_id:
            if (await world.config()).by_id[shard].gid != gid:
                await world.move(shard, gid)
        await world.settle()
        for clerk in (old, world.clerk()):
            count += 1
            await clerk.append("k", f"{count}")
    assert await old.get("k") == b"".join(b"%d" % n for n in range(1, count + 1))


@pytest.mark.costly
@pytest.mark.parametrize("wrong_ms", cases([YEAR_MS, -YEAR_MS], fast=1))
@in_world(groups=(1,), session_ttl_ms=4000)
async def test_a_group_whose_first_clock_was_wrong_serves_and_migrates_shards(
    world: World, *, wrong_ms: int
) -> None:
    """The group's time stays a year off forever, which disturbs no other group."""
    clerk = world.clerk()
    await clerk.append("k", "1")
    addresses = {n: f"g2-{n}:1" for n in (1, 2, 3)}
    for n in addresses:
        process = world._add(2, n, addresses)
        process.skew_ms = wrong_ms
        await world.start(process)
    await world.controller.admin(
        pb.AdminRequest(join=pb.Join(groups=[pb.Group(gid=2, addresses=list(addresses.values()))])), 60.0
    )
    await world.settle()
    for turn, gid in enumerate((2, 1, 2), 2):
        shard = (await world.config()).lookup(b"k")
        if shard.gid != gid:
            await world.move(shard.id, gid)
        await clerk.append("k", f"{turn}")  # The shard is migrating, or has just arrived.
        await world.settle()
    assert await clerk.get("k") == b"1234"
    assert await world.clerk().get("k") == b"1234"
    await world.clerk().append("k", "5")
