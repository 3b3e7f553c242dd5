"""The cooldowns of a long history are computed in steps."""

import pytest

from shardkv.shardctrler.balance.cooldowns import RECORDS_PER_STEP, Cooldowns
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.wire.util.steps import run_at_once


@pytest.mark.parametrize(("records", "pauses"), [(RECORDS_PER_STEP, 0), (RECORDS_PER_STEP + 1, 1)])
def test_a_cooldown_is_inherited_across_steps(records, pauses):
    auto = BalancerState()
    auto.operations.append(OperationRecord(0, 1, "move", 0, source=1))
    auto.operations += [OperationRecord(0, 1 + shard, "split", shard - 1, shard) for shard in range(1, records)]
    assert len(list(Cooldowns.in_steps(auto, 1))) == pauses
    assert run_at_once(Cooldowns.in_steps(auto, 1)).moved == set(range(records))
