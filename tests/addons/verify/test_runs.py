"""Runs of `shardkv verify` in a simulated cluster: outages, changes of the map, bounds and cleaning."""

import asyncio
import re

import pytest

from shardkv.client import AsyncShardClerk, Busy, ShardKVError
from shardkv.raft.protocol.space import Space
from shardkv_addons.verify import report as reporting
from shardkv_addons.verify.sweep import delete_run, find_foreign_key
from tests.addons.verify.runs import NAME, shard_map_of, start, stored_keys
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.sim.loop import world_time
from tests.sim.soaks import verify_soak
from tests.sim.world import in_world

small_world = in_world(replicas=1, controllers=1, shards=2)


@small_world
async def test_a_healthy_cluster_passes_at_the_given_rate_and_keeps_only_its_own_keys(world):
    await world.clerk().put("user/1", "Ada")
    run = await start(world, 6.0)
    report = await run
    counts = report.counts
    assert report.verdict == "passed" and list(report.summary())[-1].startswith("PASSED")
    assert min(counts.puts, counts.deletes, counts.increments, counts.transfers) > 0
    assert 6 * 50 <= counts.reads + counts.writes <= 6 * 50 + 150, "the final calls add to the rate"
    assert list(report.summary())[-3:-1] == ["group 1: no outage", "group 2: no outage"]
    assert report.longest_outages == {1: 0.0, 2: 0.0} and len(run.printed("after 5 s: ")) == 1
    assert await stored_keys(world) == [b"user/1"]


@small_world
async def test_a_prefix_confines_the_keys_and_transfers_can_be_left_out(world):
    run = await start(world, 2.0, prefix=b"drill/", has_transfers=False)
    await asyncio.sleep(1.0)
    assert {key[:6] for key in await stored_keys(world)} == {b"drill/"}
    report = await run
    assert (report.verdict, report.counts.transfers, report.left_out) == (
        "passed",
        0,
        {1: "outside the prefix"},
    )
    assert run.printed("checking 1 shard; left out: shard 1 (outside the prefix)")
    assert "group 1: left out, because it has had no keys of this run" in report.summary()


@small_world
async def test_a_prefix_without_room_gives_no_verdict_at_once(world):
    report = await (await start(world, 1000.0, prefix=b"p" * 4090))
    assert report.obstacles == ["no shard has room for the run's keys"] and report.seconds == 0


@in_world(replicas=1, controllers=1, shards=8)
async def test_even_a_short_and_slow_run_checks_every_shard_and_every_kind_in_every_group(world):
    report = await (await start(world, 0.1, rate=1.0))
    counts = report.counts
    assert (report.verdict, counts.puts, counts.increments, counts.transfers) == ("passed", 8, 2, 4)
    assert counts.deletes and not [line for line in report.summary() if "left out" in line]


@pytest.mark.costly
@small_world
async def test_a_group_whose_shards_are_too_narrow_gives_no_verdict(world):
    await world.move(2, 1)
    for key in b"a", b"a\0":
        await world.settle()
        await world.split((await world.config()).lookup(key).id, key)
    await world.settle()
    assert (await (await start(world, 0.1))).verdict == "passed", "group 2 has no shard"
    await world.move((await world.config()).lookup(b"a").id, 2)
    await world.settle()
    assert (await (await start(world, 0.1))).obstacles == [
        "the shards of group 2 are too narrow for the run's keys (move a wider one there)"
    ]


@pytest.mark.costly
@small_world
async def test_a_transfer_within_a_group_does_not_count_as_one_across_groups_after_a_move(world):
    await world.move(2, 1)
    await world.settle()
    run = await start(world, 1000.0, rate=0.01)
    await asyncio.sleep(1.0)
    await world.move(2, 2)
    await world.settle()
    await asyncio.sleep(2.0)
    run.verification.stop()
    assert (await run).obstacles == [
        "no transfer across groups was acknowledged (give more --seconds or --rate)"
    ]


@small_world
async def test_increments_that_all_fail_give_no_verdict(world):
    class RejectingClerk(AsyncShardClerk):
        async def incr(self, *arguments):
            raise Busy("planted")

    assert (await (await start(world, 0.1, RejectingClerk))).obstacles == [
        "no increment was acknowledged (planted)"
    ]


@small_world
async def test_an_accident_prevents_the_verdict_only_if_it_cuts_the_load_short(world):
    run = await start(world, 1000.0)
    run.verification.stop("an accident")
    assert (await run).obstacles == ["an accident"]
    run = await start(world, 0.1)
    await eventually(lambda: run.printed("the load has ended"))
    run.verification.stop("an accident")
    assert (await run).verdict == "passed"


@pytest.mark.costly
@small_world
async def test_it_follows_splits_joins_moves_and_merges(world):
    run = await start(world, 1000.0)
    for key in b"user/3", b"user/6", b"user/6\0":
        await world.split((await world.config()).lookup(key).id, key)
        await world.settle()
    await world.join(3)
    await world.move(3, 3)
    await world.settle()
    await asyncio.sleep(3.0)
    assert [key for key in await stored_keys(world) if b"user/3" <= key < b"user/6"]
    assert run.report.left_out == {4: "too narrow for the run's keys"} and 3 in run.report.longest_outages
    await world.leave(1, 2)
    await world.settle()
    while len((await world.config()).by_id) > 1:
        await world.merge((await world.config()).lookup(b"").id)
        await world.settle()
    await asyncio.sleep(5.0)
    assert len({re.search(rb"/(\d+)/r", key)[1] for key in await stored_keys(world) if b"/r" in key}) == 2
    run.verification.stop()
    assert (await run).verdict == "passed" and await stored_keys(world) == []


@pytest.mark.costly
@small_world
async def test_a_dead_group_gives_no_verdict_in_time_and_does_not_starve_the_other(world):
    began = world_time()
    run = await start(world, 20.0)
    await asyncio.sleep(2.0)
    world.kill(world.of(2)[0])
    await asyncio.sleep(8.0)
    reads = run.report.counts.reads
    await asyncio.sleep(10.0)
    assert run.report.counts.reads - reads > 10 * 50 / 2
    report = await run
    assert world_time() - began < 20 + 90
    assert report.verdict == "none" and report.may_have_left_keys
    assert [each.partition(" (")[0] for each in report.obstacles] == [
        "the final reads did not succeed in group 2"
    ]
    assert report.longest_outages[1] == 0 and len(run.printed("outage: calls to group 2")) == 1
    assert [line for line in report.summary() if line.startswith("group 2") and "has not recovered" in line]

    shard_map = await shard_map_of(world)
    deleted, error = await delete_run(world.clerk(2.0), shard_map, NAME, b"")
    assert deleted and error is not None
    await world.start_all()
    assert await delete_run(world.clerk(), shard_map, "ffffffff", b"") == (0, None)
    deleted, error = await delete_run(world.clerk(), shard_map, NAME, b"")
    assert deleted and error is None and await stored_keys(world) == []


@small_world
async def test_the_outage_of_a_group_that_was_dead_from_the_start_does_not_end(world):
    world.kill(world.of(2)[0])
    run = await start(world, 3.0)
    report = await run
    assert report.verdict == "none" and not run.printed("the outage of group 2 has ended")
    assert [each["is_down"] for each in report.as_json()["groups"]] == [False, True]
    assert [line for line in report.summary() if line.startswith("group 2") and "has not recovered" in line]


@pytest.mark.costly
@small_world
async def test_a_violation_outranks_a_dead_group(world):
    run = await start(world, 10.0)
    await asyncio.sleep(2.0)
    world.kill(world.of(2)[0])
    assert await world.clerk().delete(f"/shardkv-verify/{NAME}/1/r0.1")
    report = await run
    assert report.verdict == "violated" and report.obstacles


@pytest.mark.costly
@pytest.mark.parametrize("seconds", [8.0, 80.0])  # A clerk stops fencing an unknown write after a minute.
@pytest.mark.parametrize("fault", ["pause", "crash"])
@small_world
async def test_a_long_outage_is_measured_raises_no_alarm_and_leaves_no_key(world, *, fault, seconds):
    run = await start(world, 1000.0, rate=20.0)
    await asyncio.sleep(3.0)
    await eventually(lambda: run.is_writing_to(2))
    host = world.of(2)[0].host
    host.pause()
    await asyncio.sleep(0.1)  # The write arrives, and gets no reply.
    if fault == "crash":
        await world.crash_all()
    await asyncio.sleep(seconds)
    host.resume() if fault == "pause" else await world.start_all()
    run.verification.stop()
    report = await run
    assert report.verdict == "passed" and report.counts.unknown
    assert seconds <= report.longest_outages[2] < seconds + 3
    assert run.printed("the outage of group 2 has ended")
    assert bool(run.printed("outage: the controllers")) == bool(report.longest_outages[1]) == (fault == "crash")
    await asyncio.sleep(70.0)
    assert await stored_keys(world) == []


@pytest.mark.costly
@small_world
async def test_a_group_that_only_serves_reads_has_an_outage_and_gives_no_verdict(world):
    world.set_space(world.of(2)[0], Space.LOW)
    await asyncio.sleep(5.0)
    report = await (await start(world, 8.0))
    assert report.longest_outages[2] > 7 and not report.may_have_left_keys
    assert [each.partition(" (")[0] for each in report.obstacles] == ["no write was acknowledged in shard 2"]


@pytest.mark.costly
@pytest.mark.parametrize("rate", [1.0, 5.0])
@in_world(replicas=1, controllers=1, shards=16)
async def test_an_outage_with_rejections_is_not_overstated_at_a_low_rate(world, *, rate):
    run = await start(world, 1000.0, rate=rate)
    await asyncio.sleep(1.0)
    world.set_space(world.of(1)[0], Space.LOW)
    while not run.report.counts.failed:
        await asyncio.sleep(0.1)
    await asyncio.sleep(20.0)
    world.set_space(world.of(1)[0], Space.ENOUGH)
    writes = run.report.counts.writes
    await asyncio.sleep(30.0)
    assert run.report.counts.writes > writes + 3, "the probe has left no debt"
    run.verification.stop()
    assert 20 <= (await run).longest_outages[1] < 23 and len(run.printed("outage: calls")) == 1


@pytest.mark.costly
@in_world(replicas=1, controllers=1, shards=8)
async def test_rejected_writes_keep_to_the_rate(world):
    for gid in 1, 2:
        world.set_space(world.of(gid)[0], Space.LOW)
    await asyncio.sleep(5.0)
    counts = (await (await start(world, 20.0, rate=20.0))).counts
    assert 20 * 20 / 2 < counts.reads + counts.failed < 20 * 20 + 50


@pytest.mark.costly
@pytest.mark.parametrize(("first_bytes", "place"), [(1, "within a group"), (2, "across groups")])
def test_transfers_that_all_fail_give_no_verdict(first_bytes, place):
    class RejectingClerk(AsyncShardClerk):
        async def _transact(self, body, *arguments, **options):
            if len({key[:1] for _, key, _ in body.writes}) == first_bytes:  # Those of the two shards differ.
                raise Busy("planted")
            return await super()._transact(body, *arguments, **options)

    @small_world
    async def scenario(world):
        report = await (await start(world, 3.0, RejectingClerk))
        assert report.obstacles == [f"no transfer {place} was acknowledged (planted)"]
        assert report.counts.transfers and await stored_keys(world) == []

    scenario()


@small_world
async def test_an_abandoned_run_ends_at_once_without_a_verdict(world):
    run = await start(world, 1000.0)
    await asyncio.sleep(1.0)
    run.verification.abandon()
    report = await asyncio.wait_for(run, 1.0)
    assert report.obstacles == ["the final reads and deletes were interrupted"] and report.may_have_left_keys


@pytest.mark.costly
@small_world
async def test_a_long_run_stores_few_keys_prints_few_lines_and_still_checks_its_first_keys(world):
    run = await start(world, 600.0, rate=20.0)
    await asyncio.sleep(5.0)
    early = set(await stored_keys(world))
    await asyncio.sleep(580.0)
    late = await stored_keys(world)
    assert len(late) <= 2 * 70 and len(run.lines) < 40
    await world.clerk().delete(min(key for key in early.intersection(late) if b"/r" in key))
    assert (await run).violations == {"lost write": 1}


@pytest.mark.costly
def test_violations_beyond_a_limit_are_only_counted(monkeypatch):
    monkeypatch.setattr(reporting, "MAX_VIOLATIONS", 5)

    @small_world
    async def scenario(world):
        run = await start(world, 4.0)
        await asyncio.sleep(3.0)
        await world.clerk().delete_range(None, None)
        report = await run
        assert (
            len(run.printed("VIOLATION"))
            == len(report.as_json()["violations"])
            == 5
            < report.violations.total()
        )
        assert len(run.printed("further violations are only counted")) == 1

    scenario()


def test_outages_beyond_a_limit_are_only_counted():
    lines = []
    report = reporting.Report(NAME, lines.append)
    for number in range(1500):
        report.update_outages({1: 10.0 * number}, 10.0 * number + 1)
        report.update_outages({}, 10.0 * number + (7 if number == 1400 else 2))
    assert len(lines) == reporting.MAX_EVENTS + 1 and "only counted" in lines[-1]
    assert report.longest_outages == {1: 7.0} and report.as_json()["counts"]["outages"] == 1500


@small_world
async def test_other_keys_are_found_beside_a_dead_group_but_those_of_runs_do_not_count(world):
    clerk, shard_map = world.clerk(2.0), await shard_map_of(world)
    await clerk.put(b"/shardkv-verify/ffffffff/1/r0.1", "")
    assert await find_foreign_key(clerk, shard_map) is None
    world.kill(world.of(2)[0])
    with pytest.raises(ShardKVError):
        await find_foreign_key(clerk, shard_map)
    await clerk.put("A", "")
    assert await find_foreign_key(clerk, shard_map) == b"A"


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(4), fast=1))
def test_the_faults_of_the_main_soak_raise_no_alarm(seed):
    assert verify_soak.run_seed(seed)["puts"]
