"""`status` and the web page name slow disks and links, but neither hiccups nor load nor distance."""

import asyncio
from contextlib import nullcontext
from unittest import mock

import pytest

from shardkv.raft.protocol.waits import RoundTrips, StandingWait, Wait
from shardkv.shardctrler.shard_map import Config
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.local import startup
from shardkv_ops.observe.collecting.overview import format_role
from shardkv_ops.observe.diagnosing.diagnosis import notes, problems
from shardkv_ops.observe.exporting.metrics import replica_metrics
from shardkv_ops.observe.live.document import page_json
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind
from shardkv_ops.observe.symptoms.slow_parts import SLOW_KINDS, slow_notes, slow_problems
from tests.ops.observe.statuses import parsed
from tests.sim.world import in_world


def group(*paces, **leader):
    """The replicas a:1, b:1 and so on, of which the first leads. A pace of None is that of an older release."""
    replies = {
        f"{host}:1": {"replica": number, "leader": "a:1", "pace": pace}
        for number, (host, pace) in enumerate(zip("abc", paces, strict=False), 1)
    }
    replies["a:1"] |= {"role": "leader"} | leader
    return parsed(replies)


def sync(seconds, **more):
    return {"sync_seconds": seconds, "standing_sync_seconds": seconds} | more


def links(*rtts, **more):
    """The pace of a leader, from the standing and the minimum RTT to each follower."""
    rows = [{"rtt_seconds": rtt, "min_rtt_seconds": best} for rtt, best in rtts]
    return {"links": dict(zip("23", rows, strict=False))} | more


def saturated(second, third):
    return {"links": {"2": {"saturated_seconds": second}, "3": {"saturated_seconds": third}}}


def gave_way(reason):
    return {"gave_way": {"reason": reason, "wait_seconds": 0.5, "age_seconds": 7.0}}


FAST, NEAR, BUSY = sync(0.002), (0.001, 0.001), {"pause_seconds": 0.2}
STALLED = "the disk has not replied for 0.9 s"
# Each case has a group, and the beginning of each of its problems.
CASES = {
    "a leader's disk": (
        group(sync(0.055), FAST, FAST),
        "a:1 has a slow disk: a sync takes 55 ms (others: 2.0 ms, 2.0 ms)",
    ),
    "a slightly slower disk": (group(sync(0.053), FAST, FAST),),
    "two disks": (group(FAST, sync(0.1), sync(0.1)), "b:1 has a slow disk", "c:1 has a slow disk"),
    "one long sync": (group(FAST | {"sync_seconds": 0.6}, FAST, FAST),),
    "a busy process": (group(sync(0.4, **BUSY), FAST, FAST),),
    "a busy process with a slow disk": (group(sync(0.5, **BUSY), FAST, FAST), "a:1 has a slow disk"),
    "others without samples": (group(sync(0.1), sync(0.0), None),),
    "others with few samples": (group(sync(0.1), {"sync_seconds": 0.002}, None), "a:1 has a slow disk"),
    "a loaded leader": (group(sync(0.4), sync(0.1), sync(0.1)),),
    "a very slow disk among loaded ones": (group(sync(0.41), sync(0.1), sync(0.1)), "a:1 has a slow disk"),
    "equal disks": (group(*[sync(0.15)] * 3),),
    "all disks": (group(*[sync(0.16)] * 3), "all disks are slow: a sync takes 160 ms at a:1, 160 ms at b:1"),
    "all disks, one stalled": (group(*[sync(1.0)] * 3, disk=STALLED), "all disks are slow"),
    "all disks, one down": (group(sync(1.0), sync(1.0)) | {"c:1": None}, "all disks are slow"),
    "a slow disk that now hangs": (group(sync(1.0, sync_seconds=9.0), FAST, FAST, disk=STALLED),),
    "the only disk": (group(sync(0.2)), "a:1 has a slow disk: a sync takes 200 ms. "),
    "a hung read": (group(FAST, {"apply_seconds": 3.1}, FAST), "b:1 is slow to apply"),
    "one long read": (group(FAST, {"apply_seconds": 3.0}, FAST),),
    "a narrow downlink": (
        group(saturated(0.0, 6.0), FAST, FAST, last_index=70),
        "c:1 has a slow link from its leader: it has been saturated for 6 s, and the replica lacks 70 entries",
    ),
    "a short transfer": (group(saturated(0.0, 5.0), FAST, FAST),),
    "a transfer that fills all links": (group(saturated(2.0, 9.0), FAST, FAST),),
    "all links for as long as is tolerated": (group(saturated(5.0, 9.0), FAST, FAST),),
    "a leader that stays with a narrow uplink": (
        group(saturated(6.0, 9.0), FAST, FAST),
        "the leader a:1 has narrow links: those to all reachable followers have been saturated for 6 s",
    ),
    "a narrow uplink, one down": (
        group(saturated(6.0, 0.0), FAST) | {"c:1": None},
        "the leader a:1 has narrow",
    ),
    "a follower's link": (
        group(links(NEAR, (0.083, 0.001)), FAST, None),
        "c:1 has a slow link to its leader: a round trip takes 83 ms (others: 1.0 ms)",
    ),
    "a slightly slower link": (group(links(NEAR, (0.081, 0.001)), FAST, FAST),),
    "a leader's link": (group(links((0.2, 0.001), (0.2, 0.001)), FAST, FAST), "the leader a:1 has slow links"),
    "the only link": (group(links((0.2, 0.001), NEAR), FAST) | {"c:1": None}, "b:1 has a slow link"),
    "a distant site": (group(links(NEAR, (0.7, 0.4)), FAST, FAST),),
    "more than distance": (group(links(NEAR, (0.8, 0.8)), FAST, FAST), "c:1 has a slow link"),
    "a busy follower": (group(links(NEAR, (0.4, 0.001)), FAST, BUSY),),
    "a busy leader": (group(links(NEAR, (0.4, 0.001), **BUSY), FAST, FAST),),
    "a snapshot": (group(links(NEAR, (0.4, 0.001)), FAST, FAST, catching_up={"3": {}}),),
    "a narrow uplink": (group(FAST, gave_way("link"), FAST), "b:1 gave up the leadership 7 s ago"),
    "no successor yet": (group(gave_way("link"), FAST, role="follower"), "a:1 gave up the leadership"),
    "a disk that has recovered": (group(FAST, FAST | gave_way("sync"), FAST),),
    "older releases": (group(None, None, None),),
}


@pytest.mark.parametrize("case", CASES)
def test_exactly_the_slow_parts_are_named(case):
    replicas, *expected = CASES[case]
    found = slow_problems("group 1", replicas, has_nodes=False)
    assert len(found) == len(expected), found
    for problem, beginning in zip(found, expected, strict=True):
        assert problem.startswith(f"group 1: {beginning}")


def test_distance_and_past_handovers_are_notes():
    assert slow_notes(group(links(NEAR, (0.2, 0.2)), gave_way("a new reason"), gave_way("link"))) == [
        "b:1 gave up the leadership 7 s ago, after waiting up to 500 ms for a new reason",
        "c:1 is far from its leader, or has a slow link: a round trip takes at least 200 ms (others: 1.0 ms)",
    ]
    assert not slow_notes(group(links((0.1, 0.1), (0.2, 0.2)), FAST, FAST))


@pytest.mark.parametrize(
    ("pace", "hangs"),
    [(None, True), (FAST, True), (sync(1.0, sync_seconds=3.0), False), (sync(1.0, sync_seconds=3.1), True)],
)
def test_a_stall_is_a_hang_unless_all_syncs_take_about_that_long(pace, hangs):
    assert ("HANGS" in format_role(group(pace, disk=STALLED)["a:1"])) == hangs


def test_a_standing_wait_needs_seconds_of_slow_samples_and_ends_with_a_fast_one():
    wait = Wait(StandingWait())

    def sample(began, seconds):
        wait.begin(began)
        wait.end(began + seconds)
        return wait.standing(began + seconds)

    assert [sample(n / 2, 0.5) for n in range(7)] == [0] * 6 + [0.5]
    assert wait.standing(60.0) == 0, "the samples are too old"
    wait.begin(3.5)
    assert wait.standing(60.0) == 0.5, "a sample in progress does not raise it"
    assert sample(3.5, 0.125) == 0.125
    assert [sample(4 + n, 1.0) for n in range(4)] == [0.125] * 3 + [1.0]


def test_a_link_is_saturated_until_its_receipts_pause():
    link = RoundTrips()
    assert link.saturated_seconds(0.0) == 0
    for now in (1.0, 2.0, 2.5, 3.0):
        link.on_receipt(now)
    assert (link.saturated_seconds(3.5), link.saturated_seconds(4.0)) == (1.5, 0)


async def write_for(world, seconds):
    clerk, clock = world.clerk(), asyncio.get_running_loop().time
    deadline = clock() + seconds
    while clock() < deadline:
        await clerk.put("key", "value")
        await asyncio.sleep(0.5)


def exported(process, name):
    (family,) = (each for each in replica_metrics(process.raft) if each.name == f"shardkv_raft_{name}")
    return {"".join(sample.labels.values()): sample.value for sample in family.samples}


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_slow_leader_shows_in_the_status_on_the_page_and_in_the_metrics(world):
    slow = await world.leader(1)
    slow.disk.faults.sync_seconds = (0.5, 0.5)
    await write_for(world, 12)
    overview = await world.overview()
    page = page_json("name", overview, 0.0, {})
    (problem,) = (each for each in page["health"]["problems"] if each["kind"] in SLOW_KINDS)
    assert f"{slow.address} has a slow disk: a sync takes 50" in problem["text"] and not problem["critical"]
    (note,) = page["groups"][1]["notes"]
    assert note.startswith(f"{slow.address} gave up") and f"group 1: {note}" in notes(overview)
    assert exported(slow, "handovers") == {"sync": 1, "apply": 0, "cpu": 0, "link": 0}
    assert exported(slow, "standing_sync_seconds")[""] == pytest.approx(0.5, abs=0.01)
    assert 0 < exported(await world.leader(1), "follower_rtt_seconds")[str(slow.replica)] < 0.05


@pytest.mark.costly
@in_world(groups=(1,))
async def test_the_slow_link_of_an_idle_controller_is_named(world):
    leader = await world.leader(0)
    follower = next(process for process in world.of(0) if process is not leader)
    await asyncio.sleep(2)
    world.network.slow[follower.address, leader.address] = 0.2
    await asyncio.sleep(10)
    (problem,) = (each for each in problems(await world.overview()) if each.kind in SLOW_KINDS)
    assert problem.startswith(f"the controller: {follower.address} has a slow link")


@pytest.mark.parametrize(
    ("kinds", "is_migrating", "succeeds"),
    [(SLOW_KINDS, True, True), (SLOW_KINDS, False, False), ({*SLOW_KINDS, ProblemKind.STUCK}, True, False)],
)
def test_slowness_does_not_fail_a_start_that_only_waits_for_a_move(monkeypatch, kinds, is_migrating, succeeds):
    session = mock.AsyncMock()
    session.controller.query.return_value = Config()
    session.overview.return_value = mock.Mock(controllers={}, is_migrating=lambda: is_migrating)
    monkeypatch.setattr(startup, "wait_until_served", mock.AsyncMock(return_value=False))
    monkeypatch.setattr(startup, "problems", lambda overview: [Problem(kind, kind) for kind in kinds])
    waiting = startup.wait_ready(session, mock.MagicMock(), [], lambda: False, set(), None, None)
    with nullcontext() if succeeds else pytest.raises(Failed, match="slow_disk"):
        asyncio.run(waiting)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, compact_bytes=64 << 20)
async def test_a_follower_behind_a_narrow_link_is_named_although_heartbeats_bypass_the_queue(world):
    leader = await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    world.network.bytes_per_second[leader.address, follower.address] = 25_000
    await world.clerk().put("large", bytes(300_000))
    await asyncio.sleep(8)
    (problem,) = (each for each in problems(await world.overview()) if each.kind in SLOW_KINDS)
    assert problem.startswith(f"group 1: {follower.address} has a slow link from its leader")
