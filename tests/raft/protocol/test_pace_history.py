"""How the rule for slow leaders (`test_pace.py`) accounts for time: hangs, load, traffic and past handovers."""

from math import inf

import pytest

from shardkv.raft.protocol.bulk import HEALTHY_BYTES_PER_SECOND
from shardkv.raft.protocol.ready import DriverHealth
from shardkv.wire.handover_reasons import Reason
from tests.raft.protocol.bare import TICK
from tests.raft.protocol.judged_leader import Judged, count_probes
from tests.raft.protocol.roles import acknowledge_all


def impatient(**options):
    """Return a leader whose average follows its excess within a few ticks."""
    return Judged(average_seconds=0.25, **options)


def test_applying_hangs_only_if_it_is_blocked_without_any_progress():
    leader = Judged(hang_seconds=1.0, only_if_hung=True)
    leader.core.report_health(DriverHealth(apply_is_blocked=True))
    assert leader.run(1.0) == inf
    leader.core.propose(b"applied at the next tick")
    assert leader.run(2.0) == pytest.approx(TICK + 1.0)
    assert leader.pace.last_handover.reason is Reason.APPLY


def test_a_disk_that_hangs_for_both_syncs_and_reads_is_reported_as_a_hung_sync():
    leader = Judged()
    leader.core.report_health(DriverHealth(apply_is_blocked=True))
    leader.run(TICK)
    leader.run(2.0, hangs=True)
    assert leader.pace.last_handover.reason is Reason.SYNC


@pytest.mark.parametrize(("seconds", "probes"), [(0.95, 0), (1.0, 1), (2.95, 40), (3.0, 40)])
def test_probes_begin_with_a_hang_and_end_after_three_times_its_threshold(seconds, probes):
    leader = Judged(hang_seconds=1.0).followers(delay=20)
    assert count_probes(leader, seconds, storing=[2]) == probes


def test_the_time_for_probes_does_not_pass_while_the_followers_are_no_quorum():
    leader = Judged(hang_seconds=1.0).followers(delay=20).followers(3, is_disconnected=True)
    assert count_probes(leader, 4.0, storing=[2]) == 0
    leader.followers(3, is_disconnected=False)
    leader.pace.tick(round(1.0 / TICK), leader.now + 1.0, cpu_seconds=0.0)
    assert leader.core.log.last_index == 2


def test_a_follower_that_is_closed_to_clients_appends_no_probe():
    replica = Judged()
    replica.core.step_down()
    replica.core.report_health(DriverHealth(closed_to_clients=True))
    replica.pace.probe_open_followers()
    assert replica.core.log.last_index == 1


def test_a_busy_cpu_excuses_slow_applying_only_while_the_load_lasts():
    leader = impatient()
    leader.run(1.0, cpu=1.0)
    assert leader.run(1.0, cpu=1.0, apply=0.5) == inf
    assert leader.run(2.0, apply=0.5) < inf


def test_a_large_entry_excuses_the_link_for_as_long_as_a_healthy_one_needs():
    leader = Judged(average_seconds=2.0)
    acknowledge_all(leader.core)
    leader.core.propose(bytes(HEALTHY_BYTES_PER_SECOND))  # Two copies take 2 s.
    leader.core.work()
    assert 3.0 < leader.run(4.0, is_unreplicated=True) < inf


def test_a_follower_that_lags_but_has_space_can_replace_a_slow_leader():
    leader = impatient()
    leader.core.acknowledge(2)
    leader.followers(2, low_on_space=True).run(1.0, sync=0.5)
    assert leader.pace.last_handover.successor == 3


def test_a_leader_that_has_given_way_for_its_syncs_does_so_again_for_moderately_slow_followers():
    leader = impatient()
    for _ in range(2):
        assert leader.followers(delay=0.5).run(1.0, sync=5.0) < inf
        leader.lead()


def test_a_wait_is_reported_from_the_handover_until_its_memory_ends():
    leader = impatient(memory_seconds=(10.0,))
    leader.run(1.0, is_unreplicated=True)
    handover = leader.pace.last_handover
    assert leader.core.delay == handover.wait_seconds
    assert leader.pace.remembered_wait(handover.at + 9.9) == handover.wait_seconds
    assert leader.pace.remembered_wait(handover.at + 10.0) == 0
