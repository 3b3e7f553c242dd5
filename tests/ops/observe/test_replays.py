"""`status` says that a replica is replaying its log, and does not blame its disk."""

import pytest

from shardkv.wire.status import PaceStatus, ReplicaStatus
from shardkv_ops.observe.symptoms.replica_problems import replica_notes, replica_problems
from shardkv_ops.observe.symptoms.slow_parts import slow_problems


@pytest.mark.parametrize(
    ("entries", "waited_seconds", "is_problem"), [(10_000, 3.0, False), (10_001, 0.0, True), (1, 3.1, True)]
)
def test_a_replay_is_a_note_until_it_is_long(entries, waited_seconds, is_problem):
    pace = PaceStatus(apply_seconds=waited_seconds)
    status = ReplicaStatus(role="leader", commit_index=entries, replay_entries=entries, pace=pace)
    replicas = {"a:1": status}
    problems = replica_problems(status, replicas) + slow_problems("group 1", replicas, has_nodes=False)
    (line,) = problems + replica_notes(status)
    assert f"is replaying its log after a restart, with {entries:,} entr" in line
    assert "disk" not in line
    assert bool(problems) == is_problem
