"""The duration of an expiry tick, from which the leader sizes the next one."""

from shardkv.state import commands
from tests.state.versioned_groups import Groups


def test_the_wait_for_a_prefetch_counts_towards_the_duration_of_that_tick_only():
    groups = Groups(6)
    machine = groups.machine(1)
    machine.now_ms, machine.tick_began_ms = lambda: 5000, 4970
    groups.log(1, commands.tick(100, 10))
    assert machine.tick_ms == 30
    groups.log(1, commands.tick(100, 10))
    assert machine.tick_ms == 30
