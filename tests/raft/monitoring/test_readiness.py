"""Each condition of a replica's readiness on its own.

`tests/sim/suite/test_node_readiness.py` has whole clusters.
"""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.errors import Stopped
from shardkv.raft.monitoring.readiness import ReplicaReadiness
from shardkv.raft.protocol.messages import NO_NODE
from shardkv.wire.calls import Code, parse_reply

HEALTHY = {
    "check_running.side_effect": None,
    "state_lost": False,
    "leader": 2,
    "is_voter": True,
    "core.has_leader_contact": True,
    "core.health.low_on_space": False,
    "core.disk_stalled_ticks": 9,
    "core.options.max_awaited_sync_ticks": 10,
    "node.monitor.disk_status": "the disk hangs",
}


@pytest.mark.parametrize(
    ("fault", "phrase", "must_catch_up"),
    [
        ({"check_running.side_effect": Stopped("it has stopped")}, b"stopped", True),
        ({"state_lost": True}, b"corrupt", True),
        ({"leader": NO_NODE}, b"no contact with a leader", True),
        # A follower remembers a silent leader until it campaigns.
        ({"core.has_leader_contact": False}, b"no contact with a leader", True),
        ({"is_voter": False}, b"does not vote", False),
        ({"core.health.low_on_space": True}, b"nearly full", False),
        ({"core.disk_stalled_ticks": 10}, b"the disk hangs", False),
    ],
)
def test_one_fault_makes_a_replica_unready_while_it_lasts(fault, phrase, must_catch_up):
    replica = mock.Mock(read_barrier=mock.AsyncMock(), **HEALTHY)
    readiness = ReplicaReadiness(replica)

    def check():
        return parse_reply(asyncio.run(readiness.handle()))

    assert check() == (Code.OK, b"")
    replica.configure_mock(**fault)
    code, reason = check()
    assert code is Code.RETRY and phrase in reason
    replica.configure_mock(**HEALTHY)
    assert check() == (Code.OK, b"")
    assert replica.read_barrier.await_count == (2 if must_catch_up else 1)
