"""One slow part does not slow a group, and three do not stop it: a sweep over causes, places and severities.

Of the pairs of faults and the bulk transfers, only a few run here. `tests/sim/slow_sweep.py` prints them all.
"""

import asyncio
from functools import partial

import pytest

from shardkv.gateway.local_dialer import LocalDialer
from shardkv.raft import transport
from shardkv.raft.leadership.preference import keep_preferred_leader
from shardkv.raft.membership.reconfigure import transfer_leadership
from shardkv.raft.monitoring.status import pace_status
from shardkv.raft.protocol.pace import Pace, PaceOptions
from shardkv.raft.protocol.ready import Options
from shardkv.shardctrler.nodes.member_report import report_members
from shardkv.wire.calls import Code
from shardkv.wire.kv import frames
from shardkv.wire.security.auth import AllowAll
from tests.helpers.cases import cases
from tests.helpers.runners import run_with
from tests.sim.faults import slow_parts as parts
from tests.sim.scenarios.slow_group import FAULTS, saturated_cpu, simulate
from tests.sim.slow_sweep import TRANSFERS, prepare_transfer, run_pair, run_transfer, simulate_transfer

pytestmark = pytest.mark.costly

NARROW = [name for name in FAULTS if "narrow" in name]


@pytest.fixture
def handovers(monkeypatch):
    """A list that gets the leader and the chosen successor of each handover."""
    give_way, pairs = Pace._give_way, []

    def record(pace, *arguments):
        handover = give_way(pace, *arguments)
        if handover is not None:
            pairs.append((pace._raft.id, handover.successor))
        return handover

    monkeypatch.setattr(Pace, "_give_way", record)
    return pairs


# ---- The sweep


@pytest.mark.parametrize("name", cases([name for name, (_, reason) in FAULTS.items() if reason], fast=4))
@run_with(simulate)
async def test_a_slow_leader_gives_way_and_says_why(group, *, name, caplog):
    group.load()
    group.inject(name, group.first)
    await group.check_recovery()
    reason = FAULTS[name][1]
    assert (group.elections, group.handovers) == (1, {reason: 1})
    gave_way = pace_status(group.first.raft).gave_way
    assert gave_way.reason == reason and gave_way.wait_seconds > 0.09 and 5 < gave_way.age_seconds < 20
    assert caplog.text.count(f"replica {group.first.replica} gives up the leadership") == 1


@pytest.mark.parametrize("name", cases(FAULTS, fast=1))
@run_with(simulate)
async def test_a_slow_follower_costs_nothing(group, *, name):
    group.load()
    await asyncio.sleep(1)  # A new clerk may try any replica first.
    group.inject(name, group.followers[0])
    assert await group.longest_call(20) < 0.05
    assert group.elections == 0


@pytest.mark.parametrize(
    "name", cases([name for name in FAULTS if "hung" not in name and name not in NARROW], fast=2)
)
@run_with(simulate)
async def test_a_group_of_slow_replicas_keeps_serving(group, *, name):
    group.load()
    group.inject(name, *group.replicas)
    assert await group.longest_call(40) < 30
    assert group.elections <= (0 if "syncs" in name else 2)  # Two leaders may try a successor.


@pytest.mark.parametrize("name", NARROW)
@run_with(simulate)
async def test_a_group_with_narrow_links_keeps_serving_and_tries_only_new_successors(group, *, name, handovers):
    """A successor loses its election if the other follower has received more of the leader's last entries.

    The next leader then lets it try again. So chance decides the number of elections, but not who is chosen.
    """
    leaders = group.world.invariants.elections
    group.load()
    group.inject(name, *group.replicas)
    assert await group.longest_call(40) < 30
    assert group.world.invariants.elections - leaders <= len(handovers), "only a handover ends a leadership"
    have_given_way = set()
    for leader, successor in handovers:
        assert successor not in have_given_way, handovers
        have_given_way.add(leader)


@pytest.mark.costly
@pytest.mark.parametrize("name", ["syncs of 0.8 s", "pauses of 0.2 s", "an uplink with 0.2 s more"])
@run_with(simulate)
async def test_elections_become_rare_if_all_replicas_stay_slow(group, *, name):
    group.load(pause_seconds=2.0)
    group.inject(name, *group.replicas)
    assert await group.longest_call(600) < 10
    assert group.elections <= 6


@run_with(simulate)
async def test_leaders_stop_taking_turns_if_all_links_are_narrow_and_all_syncs_are_slow(group, *, handovers):
    """This counts leaders instead of terms, because a successor that loses its election uses up a term."""
    leaders = group.world.invariants.elections
    group.load(pause_seconds=1.0)
    group.inject("syncs of 0.5 s", *group.replicas)
    group.inject("a narrow uplink of 0.1 Mbit/s", *group.replicas)
    assert await group.longest_call(100) < 15
    assert group.world.invariants.elections - leaders <= len(handovers), "only a handover ends a leadership"
    assert len(handovers) == len({leader for leader, _ in handovers}), "each replica gives way at most once"


@pytest.mark.costly
@pytest.mark.parametrize("work", ["move", "transaction"])
@run_with(simulate)
async def test_much_data_over_links_that_are_all_narrow_costs_one_election(group, *, work):
    world, clerk = group.world, group.world.clerk(300.0)
    if work == "move":
        await world.join(2)
        await world.move(1, 2)
        await world.settle()
        await asyncio.gather(*(clerk.put(f"key{n}", world.rng.randbytes(100_000)) for n in range(60)))
    for process in group.replicas:
        group.spawn(parts.narrow_uplink(1, world, process))
    if work == "move":
        await world.move(1, 1)
        await asyncio.sleep(90)
        await world.settle()
    else:
        async with clerk.transaction() as tx:
            for number in range(6):
                tx.put(f"key{number}", bytes(600_000))
    assert group.elections <= 1 and await clerk.get("key5")


@pytest.mark.parametrize("seconds", [1, 3])
@run_with(simulate)
async def test_slow_disks_elect_a_leader_at_the_first_attempt(group, *, seconds):
    for process in group.replicas:
        group.spawn(parts.slow_syncs(seconds, group.world, process))
    await asyncio.wait_for(group.clerk.put("before", "x"), 3 * seconds)
    await group.world.crash(group.first)
    await group.clerk.put("during", "x")
    await asyncio.wait_for(group.clerk.put("after", "x"), 3 * seconds)
    assert group.elections == 1


@run_with(simulate)
async def test_slow_syncs_do_not_flood_the_log_and_a_later_hang_is_still_logged(group, *, caplog):
    slow = group.followers[0]
    stall, end = (f"replica {slow.replica}: the disk {text}" for text in ("has not replied", "replies again"))
    group.repeat(lambda key: group.clerk.put(key, "x"), 1.0)
    await parts.for_seconds(20, partial(parts.slow_syncs, 1.0), group.world, slow)
    assert caplog.text.count(stall) == caplog.text.count(end) == 3
    await parts.for_seconds(45, parts.hung_syncs, group.world, slow)
    assert (caplog.text.count(stall), caplog.text.count(end)) == (4, 3)


@pytest.mark.parametrize(
    ("fault", "one_way_seconds"),
    [(saturated_cpu, 0), (partial(parts.for_seconds, 1.0, parts.hung_syncs), 0), (None, 0.12)],
    ids=["saturation", "one sync of 1 s", "distant sites"],
)
def test_a_healthy_group_keeps_its_leader(fault, one_way_seconds):
    async def scenario(group):
        group.load()
        if fault is not None:
            group.spawn(fault(group.world, group.first))
        assert 0.2 < await group.longest_call(25) < 2
        assert group.elections == 0

    simulate(scenario, one_way_seconds=one_way_seconds)


@pytest.mark.parametrize(
    ("first", "second", "heals"),
    cases(
        [
            ("syncs of 0.5 s", "an uplink with 0.2 s more", True),
            ("a narrow uplink of 0.1 Mbit/s", "an uplink with 0.2 s more", False),
            ("hung syncs", "a narrow uplink of 0.1 Mbit/s", True),
            ("a narrow uplink of 0.1 Mbit/s", "pauses of 0.2 s", True),
            ("pauses of 0.2 s", "syncs of 0.1 s", True),
        ],
        fast=1,
    ),
)
@run_with(simulate)
async def test_a_successor_that_becomes_slow_gives_way_while_the_first_handover_is_remembered(
    group, *, first, second, heals
):
    group.load()
    fault = group.inject(first, group.first)
    await group.check_recovery()
    if heals:
        await group.heal(fault)
    successor = await group.world.leader(1)
    group.inject(second, successor)
    await group.check_recovery()
    assert pace_status(group.first.raft).gave_way is not None
    assert await group.world.leader(1) not in (group.first, successor)
    await asyncio.sleep(20)
    assert group.elections == 2


# ---- Pairs of faults


@pytest.mark.parametrize("second", ["hung syncs", "a hung read"])
@pytest.mark.parametrize(
    ("first", "place"),
    cases(
        [
            ("hung syncs", "all"),
            ("hung syncs", "two leaders"),
            ("a hung read", "all"),
            ("syncs of 3 s", "all"),
            ("a narrow uplink of 0.1 Mbit/s", "two leaders"),
        ],
        fast=1,
    ),
)
def test_calls_resume_within_3_s_of_a_hang_whatever_happened_earlier(first, place, second):
    assert run_pair(first, place, second).slow_seconds < 3


@pytest.mark.parametrize("second", cases(["syncs of 0.5 s", "pauses of 0.2 s"], fast=1))
def test_a_slow_leader_gives_way_although_all_others_have_given_way_before(second):
    outcome = run_pair("hung syncs", "two leaders", second)
    assert outcome.slow_seconds < 15 and outcome.elections == 3


@pytest.mark.parametrize("name", ["hung syncs", "a hung read"])
@run_with(simulate)
async def test_a_single_write_resumes_within_3_s_if_only_the_leader_still_hangs_after_a_shared_stall(
    group, *, name
):
    stall = group.inject("hung syncs", *group.followers)
    group.inject(name, group.first)
    write = group.spawn(group.clerk.put("key", "x"))
    await asyncio.sleep(20)
    assert not write.done()
    await group.heal(stall)
    await asyncio.wait_for(write, 3)
    assert group.elections == 1


@run_with(simulate)
async def test_a_write_resumes_within_3_s_if_a_partition_has_outlasted_a_shared_stall(group):
    world = group.world
    stall = group.inject("hung syncs", *group.followers)
    group.inject("hung syncs", group.first)
    write = group.spawn(group.clerk.put("key", "x"))
    await asyncio.sleep(20)
    world.network.isolate(group.followers[0].address, world.processes)
    await asyncio.sleep(3)
    await group.heal(stall)
    await asyncio.sleep(5)
    assert not write.done()
    world.network.heal()
    await asyncio.wait_for(write, 3)


@run_with(simulate, replicas=5)
async def test_a_follower_with_a_hung_read_does_not_use_up_the_probes_of_the_others(group):
    group.inject("a hung read", group.followers[0])
    await group.clerk.put("before", "x")
    await asyncio.sleep(15)
    stall = group.inject("hung syncs", *group.followers[1:])
    group.inject("hung syncs", group.first)
    write = group.spawn(group.clerk.put("key", "x"))
    await asyncio.sleep(20)
    assert not write.done()
    await group.heal(stall)
    await asyncio.wait_for(write, 3)


@run_with(simulate)
async def test_probes_do_not_keep_equally_slow_disks_busy(group):
    group.inject("syncs of 3 s", *group.replicas)
    log = group.first.raft.core.log
    before = log.last_index
    for _ in range(5):
        await group.clerk.put("key", "x")
    await asyncio.sleep(10)
    assert log.last_index == before + 5 and group.elections == 0


# ---- Bulk transfers over uplinks that all connections of a machine share


@pytest.mark.parametrize(
    ("name", "megabits"),
    cases([("snapshot", 0.5), ("move", 0.5), ("backup", 0.3), *((name, 3) for name in TRANSFERS)], fast=1),
)
def test_a_bulk_transfer_does_not_depose_its_healthy_sender(name, megabits):
    seconds, elections = run_transfer(name, megabits)
    assert seconds > 15, "the uplink is the bottleneck"
    assert elections == 0


@pytest.mark.parametrize(
    ("name", "fault"),
    cases([("snapshot", "syncs of 0.5 s"), ("backup", "hung syncs"), ("move", "syncs of 0.5 s")], fast=1),
)
def test_a_slow_disk_is_noticed_during_a_bulk_transfer(name, fault):
    async def scenario(group):
        transfer = group.spawn(await prepare_transfer(group, name, 3))
        await asyncio.sleep(4)
        group.inject(fault, group.first)
        await asyncio.sleep(5)
        assert group.handovers == {"sync": 1} and not transfer.done()

    simulate_transfer(scenario)


# ---- Hung disks


@pytest.mark.parametrize("only_if_hung", [False, True])
@pytest.mark.parametrize("name", ["hung syncs", "a hung read"])
@run_with(simulate)
async def test_a_hung_disk_costs_1500_ms_and_its_replica_stops_serving(group, *, name, only_if_hung):
    replica, notices = group.first.raft, []
    replica.node.pace.options = PaceOptions(only_if_hung=only_if_hung)
    replica.on_ready.append(lambda: notices.append(replica.is_stalled))
    group.load()
    group.inject(name, group.first)
    assert 1 < await group.longest_call(4) < 1.5
    assert notices[-1], "its services have learned that it is stalled"
    await group.clerk.put("key", "new")
    await asyncio.sleep(0.5)
    for _ in range(8):
        assert await group.world.clerk().get("key", consistency="stale") == b"new"


@run_with(simulate)
async def test_a_leader_with_a_hung_read_gives_way_although_a_follower_is_dead(group):
    await group.world.crash(group.followers[0])
    group.load()
    group.inject("a hung read", group.first)
    assert await group.longest_call(5) < 2
    assert group.followers[1].raft.is_leader


# ---- Other kinds of group


@run_with(simulate, replicas=5)
async def test_five_replicas_choose_a_fast_successor(group):
    group.load()
    group.inject("syncs of 0.5 s", group.first, group.followers[0])
    await group.check_recovery()
    assert group.elections == 1


@run_with(simulate, gid=0, controllers=3)
async def test_a_slow_leader_of_the_controllers_gives_way(group):
    group.repeat(lambda key: group.world.set_auto("off"), 0.5)
    group.inject("syncs of 0.5 s", group.first)
    await group.check_recovery()
    assert group.handovers == {"sync": 1}


@run_with(simulate, one_way_seconds=0.04)
async def test_a_slow_leader_gives_way_between_distant_sites(group):
    group.load()
    group.inject("syncs of 0.5 s", group.first)
    await group.check_recovery(normal_seconds=0.3)
    assert group.elections == 1


@pytest.mark.parametrize("consistency", ["leader", "any"])
@run_with(simulate, one_way_seconds=0.04)
async def test_reads_avoid_a_near_follower_with_slow_syncs_unless_only_it_is_reachable(group, *, consistency):
    world, slow = group.world, group.followers[0]
    readers = {world.host_of(clerk).name: clerk for clerk in (world.clerk(60.0) for _ in range(3))}
    name = min(readers, key=lambda name: world.network.distance(name, slow.address))
    get = partial(readers[name].get, consistency=consistency)
    group.repeat(lambda key: group.clerk.put(key, "x"))
    group.repeat(get)
    await asyncio.sleep(3)
    group.inject("syncs of 0.5 s", slow)
    await asyncio.sleep(4)
    assert await group.longest_call(12) < 0.3
    world.network.isolate(name, [group.first.address, group.followers[1].address])
    await asyncio.sleep(5)
    assert await get("cold0") == b"x" and group.elections == 0


@run_with(simulate)
async def test_a_follower_that_is_as_slow_as_the_others_redirects_no_read_once_it_has_all_entries(group):
    group.inject("syncs of 0.5 s", *group.replicas)
    for _ in range(3):
        await group.clerk.put("key", "x")
    await asyncio.sleep(0.5)
    follower = group.followers[0].raft
    assert follower.node.pace.has_slow_syncs and not follower.is_slow_follower


@run_with(simulate)
async def test_a_slow_follower_serves_the_reads_of_a_grpc_caller_that_it_cannot_forward(group):
    slow = group.followers[0]
    group.repeat(lambda key: group.clerk.put(key, "x"), 0.02)
    group.inject("syncs of 0.5 s", slow)
    await asyncio.sleep(3)
    section = frames.pack_section(1, bytes(16), 0, bytes([frames.GET]), [], [b"cold0"], [b""])
    read = frames.pack_frame(frames.READ, 1, 1, [section], 0, frames.BASE_VERSION, 5000)
    assert (await slow.server.handle("kv.any", read))[0] == Code.NOT_LEADER
    local = LocalDialer("user", None, lambda: [slow.address], slow.server.handle, AllowAll())
    assert (await local.call(slow.address, "kv.read", read, 5.0))[0] == Code.OK


@run_with(simulate)
async def test_a_slow_link_of_the_nearer_follower_causes_no_election(group):
    far, near = group.followers
    for process in group.first, near:
        group.world.network.slow[process.address, far.address] = 0.05
        group.world.network.slow[far.address, process.address] = 0.05
    rtt = group.first.raft.core.role.progress[far.replica].health.rtt
    rtt.min_seconds = 0.1  # It has always been that far.
    group.load()
    await asyncio.sleep(6)
    group.spawn(parts.delayed_uplink(0.3, group.world, near))
    assert 0.1 < await group.longest_call(20) < 0.5
    assert group.elections == 0


@run_with(simulate)
async def test_a_bad_uplink_is_noticed_without_any_writes(group):
    group.repeat(group.clerk.get)
    group.inject("an uplink with 0.2 s more", group.first)
    await group.check_recovery()


@run_with(simulate, core=Options(lease_seconds=0.5))
async def test_a_lease_outlasts_slow_syncs_of_the_followers(group):
    group.repeat(lambda key: group.clerk.put(key, "x"))
    group.inject("syncs of 0.1 s", *group.replicas)
    await asyncio.sleep(2)
    role = group.first.raft.core.role
    assert all(peer.health.delay > transport.MIN_DELAY_SECONDS for peer in role.progress.values())
    rounds = role.reads.round_seq
    assert await group.clerk.get("cold0") == b"x"
    assert role.reads.round_seq == rounds


# ---- Transfers of the leadership


@run_with(simulate)
async def test_a_preferred_replica_leads_again_only_once_it_is_fast(group):
    group.first.raft.node.pace.options = PaceOptions(memory_seconds=(10.0,))
    for process in group.replicas:
        preference = keep_preferred_leader(process.raft, group.first.replica)
        process.host.context.run(process.raft.node.spawn, preference)
    group.load(pause_seconds=3.0)
    [fault] = group.inject("syncs of 0.5 s", group.first)
    await asyncio.sleep(60)
    assert group.elections == 1 and pace_status(group.first.raft).gave_way is None
    fault.cancel()
    await asyncio.sleep(30)
    assert group.first.raft.is_leader


@pytest.mark.parametrize("are_all_slow", [False, True])
@run_with(simulate)
async def test_an_operator_can_transfer_the_leadership_to_a_slow_replica(group, *, are_all_slow):
    target = group.followers[0]
    group.load()
    group.inject("syncs of 0.8 s", *(group.replicas if are_all_slow else [target]))
    await asyncio.sleep(5)
    group.spawn(group.world.clerk().put("just before", "x"))
    await asyncio.sleep(0.05)
    transfer_leadership(group.first.raft, target.replica)
    async with asyncio.timeout(5):
        while not target.raft.is_leader:
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("seconds", cases([2, 3], fast=1))
@run_with(simulate)
async def test_no_write_overtakes_a_transferee_while_it_syncs_its_vote(group, *, seconds):
    target = group.followers[0]
    group.spawn(parts.slow_syncs(seconds, group.world, target))
    group.repeat(lambda key: group.clerk.put(key, "x"))
    await asyncio.sleep(2.2 * seconds)  # A sync has just begun, and further entries wait behind it.
    await group.clerk.put("just before", "x")
    transfer_leadership(group.first.raft, target.replica)
    async with asyncio.timeout(4 * seconds):
        while not target.raft.is_leader:
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("slow", [0, 1])
@run_with(simulate)
async def test_a_slow_follower_is_reported_to_the_planner_and_is_not_chosen_for_a_transfer(group, *, slow):
    group.inject("syncs of 0.5 s", group.followers[slow])
    await group.clerk.put("key", "x")
    await asyncio.sleep(3)
    report = await report_members(group.first.raft, 1, 0)
    assert [each.replica for each in report.members if each.is_slow] == [group.followers[slow].replica]
    transfer_leadership(group.first.raft, 0)
    await asyncio.sleep(1)
    assert group.followers[1 - slow].raft.is_leader
