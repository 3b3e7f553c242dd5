"""The rule by which a slow leader gives way, on a bare core: each guard, and both sides of each threshold."""

from dataclasses import replace
from math import inf

import pytest
from click.testing import CliRunner

from shardkv.raft import transport
from shardkv.raft.protocol import elections
from shardkv.raft.protocol.bulk import MIN_BULK_BYTES, BulkTraffic
from shardkv.raft.protocol.messages import AppendEntries, AppendReply, RequestVote, RequestVoteReply, TimeoutNow
from shardkv.raft.protocol.ready import DriverHealth
from shardkv.raft.protocol.state import Candidate
from shardkv.raft.protocol.waits import RoundTrips, Wait
from shardkv.wire.handover_reasons import Reason
from shardkv_ops.cli.run import serve
from tests.raft.protocol.bare import TICK, Core
from tests.raft.protocol.judged_leader import Judged, count_probes, record


@pytest.mark.costly
@pytest.mark.parametrize(
    ("waits", "delay", "reason"),
    [
        ({"sync": 0.045}, 0, None),
        ({"sync": 0.055}, 0, Reason.SYNC),
        ({"sync": 0.64}, 0.2, None),
        ({"sync": 0.66}, 0.2, Reason.SYNC),
        ({"sync": 0.2, "cpu": 1.0}, 0, Reason.SYNC),
        ({"sync": 0.2, "cpu": 1.0, "late": 0.06}, 0, None),
        ({"apply": 0.2, "cpu": 0.2}, 0, Reason.APPLY),
        ({"apply": 0.2, "cpu": 0.34}, 0, None),
        ({"late": 0.1, "sync": 0.2}, 0, Reason.CPU),
        ({"late": 0.1}, 0.1, None),
        ({"late": 0.5, "cpu": 0.34}, 0, None),
        ({"is_unreplicated": True}, 0, Reason.LINK),
        ({"is_unreplicated": True, "cpu": 0.34}, 0, None),
    ],
)
def test_only_a_wait_that_neither_the_followers_nor_the_load_explain_ends_a_leadership(waits, delay, reason):
    leader = Judged().followers(delay=delay)
    leader.run(**waits)
    assert list(leader.pace.handovers) == ([reason] if reason else [])
    assert Judged(only_if_hung=True).run(**waits) == inf


@pytest.mark.parametrize(
    ("earlier_seconds", "pause", "seconds"), [(0.05, 0.5, 10.5), (2, 0.5, 2.5), (2, 14, 2.7), (2, 60, 10.5)]
)
def test_one_long_replication_is_tolerated_for_longer_than_one_that_recurs(earlier_seconds, pause, seconds):
    leader = Judged()
    assert leader.run(earlier_seconds, is_unreplicated=True) == leader.run(pause) == inf
    assert leader.run(is_unreplicated=True) == pytest.approx(seconds, abs=0.3)


@pytest.mark.parametrize("fault", [{"is_unreplicated": True}, {"late": 0.1}])
@pytest.mark.parametrize("is_remembered", [True, False])
def test_only_a_measured_delay_slows_the_quorum_without_the_leader(fault, is_remembered):
    leader = Judged().followers(2, delay=60.0, delay_is_remembered=is_remembered)
    assert (leader.run(15, **fault) < inf) == is_remembered
    assert not is_remembered or leader.pace.last_handover.successor == 3


@pytest.mark.parametrize("fault", [{"sync": 0.5}, {"late": 0.1}])
def test_a_leader_tries_followers_that_are_all_remembered_as_slow_only_once(fault):
    leader = Judged().followers(delay=5.0, delay_is_remembered=True)
    assert leader.run(15, **fault) < inf
    leader.lead()
    assert leader.followers(delay=5.0, delay_is_remembered=True).run(15, **fault) == inf


def test_a_leader_with_a_bad_link_does_not_try_followers_that_are_all_remembered_as_slow():
    assert Judged().followers(delay=5.0, delay_is_remembered=True).run(15, is_unreplicated=True) == inf


@pytest.mark.parametrize(("delay", "gives_way"), [(0.38, True), (0.39, False)])
def test_a_leader_with_a_bad_link_tries_followers_that_cannot_report_a_remembered_wait_only_once(
    delay, gives_way
):
    leader = Judged().followers(delay=delay)
    assert leader.run(15, is_unreplicated=True) < inf
    leader.lead()
    assert (leader.followers(delay=delay).run(15, is_unreplicated=True) < inf) == gives_way


@pytest.mark.parametrize(
    ("own_sync", "delay", "is_remembered", "is_hung"),
    [(0, 1.2, False, True), (0, 1.19, False, False), (0, 60, True, False), (1, 3, False, False)],
)
def test_a_follower_hangs_only_by_its_present_delay_and_in_comparison(own_sync, delay, is_remembered, is_hung):
    leader = Judged().followers(2, delay=delay, delay_is_remembered=is_remembered)
    leader.run(0.1, sync=own_sync)
    assert leader.pace.hung_followers(leader.core.role) == ({2} if is_hung else set())


@pytest.mark.parametrize(
    ("is_closed", "closed_followers", "delay", "match_index", "probes"),
    [(True, [], 5, 1, 1), (False, [], 5, 1, 0), (True, [2], 5, 1, 0), (True, [], 1, 1, 0), (True, [], 5, 0, 0)],
)
def test_a_closed_leader_probes_an_open_follower_that_is_idle_and_seems_hung(
    is_closed, closed_followers, delay, match_index, probes
):
    leader = Judged().followers(2, delay=delay, match_index=match_index)
    leader.core.report_health(DriverHealth(closed_to_clients=is_closed))
    for node in closed_followers:
        leader.followers(node, closed_to_clients=True)
    for _ in range(2):
        leader.pace.probe_open_followers()
    assert leader.core.log.last_index == 1 + probes


def test_a_remembered_wait_does_not_make_an_equally_slow_group_look_fast():
    leader = Judged().followers(2, delay=1.2, delay_is_remembered=True).followers(3, delay=0.3)
    assert leader.run(10, sync=0.3) == inf


@pytest.mark.parametrize(
    ("as_leader", "as_follower", "delay"),
    [(0.5, 0.0, 0.5), (0.5, 0.14, 0.5), (0.5, 0.16, 0.16), (60, 0.38, 60), (60, 0.39, 0.39)],
)
def test_a_replica_that_gave_way_reports_its_remembered_wait_only_while_it_is_fast(
    as_leader, as_follower, delay
):
    replica = Judged()
    replica.run(sync=as_leader)
    replica.core.work()
    replica.run(1, sync=as_follower)
    replica.core.deliver(2, AppendEntries(0, 0, (), 0, 1), replica.core.term + 1)
    [reply] = replica.core.work()
    assert (reply.message.delay, reply.message.delay_is_remembered) == (
        pytest.approx(delay),
        delay == as_leader,
    )


def test_one_long_pause_of_the_process_is_forgiven():
    leader = Judged()
    leader.run(1, is_unreplicated=True)
    leader.now += 3600
    assert leader.run(TICK, is_unreplicated=True) == leader.run(10) == inf


@pytest.mark.parametrize(
    ("state", "if_hung"),
    [
        ({"is_silent": True}, inf),
        ({"is_disconnected": True}, inf),
        ({"read_seq": 0}, inf),
        ({"low_on_space": True, "match_index": -1}, 1.2),
        ({"catching_up": True}, 1.2),
    ],
)
def test_a_slow_leader_stays_if_the_others_cannot_do_without_it(state, if_hung):
    assert Judged().followers(2, **state).run(10, sync=0.5) == inf
    assert Judged().followers(2, **state).run(10, hangs=True) == pytest.approx(if_hung)
    assert Judged().followers(2, **state).run(10, apply=0.5) < 2, "no entry waits for a follower to apply it"


@pytest.mark.parametrize(("low", "successor"), [(2, 3), (3, 2)])
def test_a_follower_that_is_low_on_space_but_keeps_up_counts_for_the_quorum_only(low, successor):
    leader = Judged().followers(low, low_on_space=True)
    assert leader.run(10, sync=0.5) < 2
    assert leader.pace.last_handover.successor == successor


def test_a_wait_for_a_quorum_without_space_is_not_blamed_on_the_link():
    leader = Judged().followers(2, low_on_space=True)
    leader.core.report_health(DriverHealth(low_on_space=True))
    assert leader.run(20, is_unreplicated=True) == inf


@pytest.mark.parametrize(("delay", "seconds"), [(0.0, 1.2), (0.35, 1.2), (0.99, 3.05)])
def test_a_disk_hangs_only_in_comparison_with_a_follower(delay, seconds):
    assert Judged().followers(delay=delay).run(hangs=True, cpu=1.0) == pytest.approx(seconds)


def test_a_hung_leader_ignores_remembered_waits():
    assert Judged().followers(delay=60.0, delay_is_remembered=True).run(hangs=True) == pytest.approx(1.2)


@pytest.mark.parametrize(
    ("seconds", "storing", "delay", "probes"),
    [(1.15, [2], 20, 0), (1.3, [2], 20, 3), (10, [2], 20, 48), (10, [], 20, 0), (10, [2], 0, 0)],
)
def test_a_hung_leader_probes_for_a_while_if_an_idle_follower_reports_a_long_delay(
    seconds, storing, delay, probes
):
    leader = Judged().followers(delay=delay)
    assert [count_probes(leader, seconds, storing) for _ in range(2)] == [probes, probes]


def test_a_follower_that_has_only_just_finished_is_not_probed():
    leader = Judged().followers(delay=3.0)
    assert leader.run(2, hangs=True) == inf
    leader.followers(match_index=leader.core.log.last_index)
    leader.core.disk_stalled_ticks += 1
    leader.pace.tick(1, leader.now + TICK, 0.0)
    assert leader.core.log.last_index == 1


@pytest.mark.parametrize("fault", [{"sync": 2.0}, {"hangs": True}])
@pytest.mark.parametrize(
    ("state", "successor"), [({}, 3), ({"delay": 0.05}, 3), ({"delay": 0.06}, 2), ({"state_lost": True}, 2)]
)
def test_the_successor_has_the_longest_log_among_the_fast_followers(fault, state, successor):
    leader = Judged().followers(3, match_index=1, **state)
    leader.run(**fault)
    assert [(each.to, each.message) for each in leader.core.work()] == [(successor, TimeoutNow())]
    leader.core.pass_time(2 * leader.core.options.election_ticks)
    assert not isinstance(leader.core.role, Candidate), "the others' timeouts expire first"


def test_a_hung_leader_stays_if_no_follower_could_lead():
    assert Judged().followers(state_lost=True).run(10, hangs=True) == inf


def test_a_handover_is_remembered_for_longer_with_each_repetition():
    leader = Judged()
    for healthy_seconds, memory in (0, 120), (0, 480), (3500, 1920), (0, 3600), (0, 3600), (3600, 120):
        leader.now += healthy_seconds
        leader.run(TICK)
        assert 1 < leader.run(sync=0.5) < 2, "each leadership begins with a clean record"
        assert leader.core.delay == pytest.approx(0.5)
        leader.now += memory - 1
        leader.run(0.5)
        assert leader.core.delay == pytest.approx(0.5)
        leader.run(1)
        assert leader.core.delay == 0
        leader.lead()


@pytest.mark.parametrize(("later", "min_rtt"), [(3000, 0.0), (4000, 0.3)])
def test_a_link_that_has_become_slow_passes_for_distance_only_after_an_hour(later, min_rtt):
    leader = Judged()
    leader.run(is_unreplicated=True)
    leader.now += later
    leader.lead(rtt=0.3)
    leader.run(TICK)
    assert leader.peers[2].health.rtt.min_seconds == min_rtt


@pytest.mark.parametrize(
    ("sync", "late", "is_slow"), [(0.045, 0, False), (0.055, 0, True), (0.34, 0.1, False), (0.36, 0.1, True)]
)
def test_syncs_count_as_slow_unless_a_busy_event_loop_explains_them(sync, late, is_slow):
    replica = Judged()
    replica.run(0.2, sync=sync, late=late)
    assert replica.pace.has_slow_syncs == is_slow


@pytest.mark.parametrize(("is_blocked", "seconds"), [(True, 0.5), (False, 0.0)])
def test_committed_entries_count_as_waiting_only_while_applying_is_blocked(is_blocked, seconds):
    replica = Judged()
    core = replica.core
    core.work()
    core.commit_index = core.log.durable_index
    core.report_health(DriverHealth(apply_is_blocked=is_blocked))
    replica.waits.measure(core.commit_index - 1, 10.0)
    assert replica.waits.apply.low(10.5) == seconds


def test_a_rejection_reports_no_delay():
    core = Core()
    core.delay, core.delay_is_remembered = 0.5, True
    core.deliver(2, AppendEntries(7, 1, (), 0, 1), core.term + 1)
    [reply] = core.work()
    assert (reply.message.success, reply.message.delay, reply.message.delay_is_remembered) == (False, 0, False)


def test_a_follower_reports_the_sum_of_its_waits():
    replica = Judged()
    replica.core.become_follower(replica.core.term + 1)
    for waits, delay in ({"sync": 0.1, "apply": 0.2, "late": 0.4}, 0.7), ({"hangs": True}, 0.95), ({}, 0):
        replica.run(1, **waits)
        replica.core.deliver(2, AppendEntries(0, 0, (), 0, 1))
        [reply] = replica.core.work()
        assert reply.message.delay == pytest.approx(delay)


@pytest.mark.parametrize(("success", "seq", "delay"), [(True, 2, 0.0), (True, 1, 0.5), (False, 2, 0.5)])
def test_an_overtaken_reply_or_a_rejection_does_not_change_the_known_delay(success, seq, delay):
    core = Core()
    core.win()
    core.pass_time(2 * core.options.heartbeat_ticks)
    core.deliver(2, AppendReply(True, 0, 2, delay=0.5))
    core.deliver(2, AppendReply(success, 0, seq))
    assert core.role.progress[2].health.delay == delay


@pytest.mark.parametrize("lease_promised", [False, True])
@pytest.mark.parametrize(("sent", "received"), [(0.0039, 0), (0.004, 0.004), (0.3, 0.3), (7, 7), (1e6, 220)])
def test_a_delay_crosses_the_wire_beside_the_lease_promise(sent, received, lease_promised):
    fields = transport._reply_to_fields(AppendReply(True, 7, 9, lease_promised=lease_promised, delay=sent))
    layout, decode = transport.FIXED_SIZE_KINDS[transport.APPEND_REPLY]
    reply = decode(*layout.unpack(layout.pack(*fields)))
    assert reply == AppendReply(True, 7, 9, lease_promised=lease_promised, delay=reply.delay)
    assert reply.delay == pytest.approx(received, rel=0.1)


@pytest.mark.parametrize("lease_promised", [False, True])
@pytest.mark.parametrize("delay", [0.05, 0.06, 0.5, 0.6, 60, 200])
def test_a_remembered_delay_crosses_the_wire_with_its_flag(delay, lease_promised):
    sent = AppendReply(True, 7, 9, lease_promised=lease_promised, delay=delay, delay_is_remembered=True)
    layout, decode = transport.FIXED_SIZE_KINDS[transport.APPEND_REPLY]
    reply = decode(*layout.unpack(layout.pack(*transport._reply_to_fields(sent))))
    assert reply == replace(sent, delay=reply.delay)
    assert 0.9 * delay < reply.delay < 1.3 * delay


def test_a_wait_counts_while_it_lasts_and_for_two_seconds_afterwards():
    wait = Wait()
    for reached, goal, now, low, high in [
        (0, 0, 0, 0, 0),
        (0, 2, 1, 0, 0),
        (1, 3, 4, 3, 3),
        (2, 3, 5, 0, 4),
        (3, 3, 6, 1, 4),
        (3, 3, 7.9, 1, 4),
        (3, 3, 8, 0, 0),
    ]:
        wait.follow(reached, goal, now)
        assert (wait.low(now), wait.high(now)) == (low, high)


def test_an_rtt_lasts_from_the_oldest_unanswered_heartbeat_and_one_outlier_is_ignored():
    rtt = RoundTrips()
    for began, seconds, standing in (0, 50, 0), (100, 2, 0), (200, 4, 0), (300, 3, 2):
        rtt.on_heartbeat(began, began)
        rtt.on_heartbeat(began + 1, began + 1)
        rtt.on_reply(began + seconds)
        assert rtt.standing.seconds == standing
    assert rtt.min_seconds == 2


def test_quiescent_heartbeats_without_a_reply_are_not_timed():
    leader, follower = Core(1, (1, 2)), Core(2, (1, 2))
    leader.win()
    for _ in range(200):
        leader.pass_time()
        follower.receive(leader.take(2))
        leader.receive(follower.take(1))
    assert leader.role.quiescent and leader.role.progress[2].health.rtt.standing.seconds == 0


# ---- The leader's own traffic


@pytest.mark.parametrize(
    ("sizes", "now", "seconds"),
    [
        ([500_000, 500_000], 3.9, 4),
        ([500_000, 500_000], 4, 0),
        ([MIN_BULK_BYTES], 0, 0.0655),
        ([MIN_BULK_BYTES - 1] * 100, 0, 0),
        ([10**9], 14, 15),
    ],
)
def test_large_messages_keep_the_narrowest_healthy_link_busy_for_a_bounded_time(sizes, now, seconds):
    bulk = BulkTraffic()
    for size in sizes:
        bulk.on_sent(size)
    bulk.advance(0, max_seconds=15)
    bulk.advance(now, max_seconds=15)
    assert bulk.busy_seconds(now) == pytest.approx(seconds, abs=0.001)


@pytest.mark.parametrize(("later", "seconds"), [(1.9, 4), (2.1, 2)])
def test_a_busy_period_goes_on_unless_the_link_has_been_idle(later, seconds):
    bulk = BulkTraffic()
    for now in 0, later:
        bulk.on_sent(500_000)
        bulk.advance(now, max_seconds=15)
    assert bulk.busy_seconds(later) == pytest.approx(seconds)


@pytest.mark.parametrize(("size", "gives_way"), [(3_000_000, False), (100_000, True)])
def test_a_wait_for_the_link_counts_only_if_it_outlasts_the_leaders_own_messages(size, gives_way):
    leader = Judged()
    for _ in range(2):
        leader.core.bulk.on_sent(size)
    assert (leader.run(14, is_unreplicated=True) < inf) == gives_way


def test_a_chunk_of_a_transfer_explains_any_wait_for_a_bounded_time():
    bulk = BulkTraffic()
    bulk.on_chunk()
    bulk.advance(0, max_seconds=15)
    assert bulk.busy_seconds(1) == 15
    bulk.advance(15, max_seconds=15)
    assert bulk.busy_seconds(15) == 0


@pytest.mark.parametrize(("snapshots", "wait", "gives_way"), [(0, 0.5, True), (1, 0.5, False), (1, 5, False)])
def test_a_snapshot_explains_any_wait_for_the_link(snapshots, wait, gives_way):
    leader = Judged()
    for node in list(leader.peers)[:snapshots]:
        leader.followers(node, in_flight=True)
    for _ in range(12):
        for _ in range(2):
            record(leader.waits.reads, wait, leader.now)
        leader.run(1)
    assert leader.core.is_leader != gives_way


@pytest.mark.parametrize("fault", [{"sync": 0.5}, {"apply": 0.5}, {"late": 0.1}, {"hangs": True}])
def test_its_own_traffic_does_not_excuse_a_leaders_other_parts(fault):
    leader = Judged().followers(in_flight=True)
    leader.core.bulk.on_sent(10**9)
    assert leader.run(**fault) == Judged().run(**fault) < inf


# ---- Elections and transfers with slow disks or links


def ticks_until_new_role(core):
    role, ticks = core.role, 0
    while core.role is role:
        core.pass_time()
        ticks += 1
    return ticks


def start_election(core):
    core.deliver(2, RequestVoteReply(pre=True, granted=True), core.term + 1)
    assert not core.role.pre


@pytest.mark.parametrize("is_candidate", [True, False])
def test_failed_elections_double_the_timeout_until_there_is_a_leader(is_candidate):
    core = Core()
    ticks_until_new_role(core)
    for factor in 1, 2, 4, 8, 8:
        if is_candidate:
            start_election(core)
        else:
            core.become_follower(core.term + 1)
        assert 14 * factor <= ticks_until_new_role(core) < 28 * factor
    if is_candidate:
        core.win()
        assert ticks_until_new_role(core) == 14 * 8 + 14, "the first replies may take as long as the votes"
    else:
        core.deliver(2, AppendEntries(0, 0, (), 0, 1))
    assert ticks_until_new_role(core) < 28


@pytest.mark.parametrize(
    ("rounds", "reply_ticks", "factor"), [(1, 5, 1), (2, 2, 2), (3, 2, 4), (9, 2, 4), (9, 1, 1)]
)
def test_an_election_gets_longer_if_its_pre_votes_may_have_been_late(rounds, reply_ticks, factor):
    core = Core()
    for _ in range(5):
        ticks_until_new_role(core)
    core.deliver(2, AppendEntries(0, 0, (), 0, 1))  # The rounds before the last leader do not count.
    for _ in range(rounds):
        ticks_until_new_role(core)
    core.pass_time(reply_ticks)
    start_election(core)
    assert 14 * factor <= ticks_until_new_role(core) < 28 * factor


@pytest.mark.parametrize("waited_ticks", [0, 13])
def test_a_pre_candidate_that_yields_allows_for_the_delay_of_its_own_replies(waited_ticks):
    core = Core()
    ticks_until_new_role(core)
    core.pass_time(waited_ticks)
    core.deliver(2, RequestVote(True, core.log.last_index, core.log.last_term), core.term + 1)
    assert not isinstance(core.role, Candidate)
    assert 14 <= ticks_until_new_role(core) - 2 * waited_ticks < 28


@pytest.mark.parametrize("wins", [False, True])
def test_a_leader_that_gave_way_campaigns_last_even_after_its_successor_has_lost(wins):
    leader = Judged()
    leader.run(sync=0.5)
    core = leader.core
    core.become_follower(core.term + 1)
    assert 42 <= ticks_until_new_role(core) < 56
    if wins:
        core.win()
        core.become_follower(core.term)
    else:
        core.deliver(2, AppendEntries(0, 0, (), 0, 1))
    assert ticks_until_new_role(core) < 28


@pytest.mark.parametrize(("sync_ticks", "allowed"), [(1, 0), (41, 80), (1000, 196)])
def test_a_candidate_allows_its_voters_two_syncs_like_its_own(sync_ticks, allowed):
    core = Core()
    ticks_until_new_role(core)
    start_election(core)
    write = core.ready(core.now).write
    for _ in range(sync_ticks):
        core.tick(core.now)
    core.on_write_durable(write)
    assert 13 <= ticks_until_new_role(core) - allowed < 27


@pytest.mark.parametrize(("stalled_ticks", "extension"), [(1, 0), (2, 1)])
def test_a_write_that_is_in_flight_at_only_one_tick_does_not_stop_the_election_timer(stalled_ticks, extension):
    core = Core()
    core.disk_stalled_ticks, before = stalled_ticks, core.timer.elapsed_ticks
    elections.allow_for_sync(core, 1)
    assert before - core.timer.elapsed_ticks == extension


@pytest.mark.parametrize(("sync_ticks", "ticks"), [(0, 14), (100, 314), (101, 14)])
def test_a_transfer_waits_for_a_slow_disk_but_not_for_a_hung_one(sync_ticks, ticks):
    core = Core()
    core.win()
    core.transfer_leadership(2, sync_ticks)
    core.pass_time(ticks - 1)
    assert core.role.transferee == 2
    core.pass_time()
    core.propose(b"accepted again")


# ---- The operator's switch


@pytest.mark.parametrize("server", [["group", "--gid", "1", "--controllers", "127.0.0.1:2"], ["controller"]])
@pytest.mark.parametrize("switch", [[], ["--replace-leader", "hung"]])
def test_the_switch_reaches_the_replica_and_keeps_its_lease(server, switch, tmp_path, monkeypatch):
    started = []
    monkeypatch.setattr(serve, "_run", started.append)
    common = ["--id", "1", "--peers", "127.0.0.1:1", "--data", str(tmp_path), "--read-lease"]
    result = CliRunner().invoke(serve.serve, [*server, *common, *switch])
    assert result.exit_code == 0, result.output
    options = started[0].raft.node
    assert options.pace.only_if_hung == bool(switch) and options.core.lease_seconds > 0
