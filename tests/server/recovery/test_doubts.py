"""What a recovered group concludes from statuses and from the map (`server/recovery/doubts.py`)."""

from types import SimpleNamespace

import pytest

from shardkv.server.recovery.doubts import (
    ForeignCopies,
    differences_from_map,
    without_changing_shards,
    without_doomed_copies,
)
from shardkv.state.ownership import State
from shardkv.wire.status import ReplicaStatus, ShardStatus


@pytest.mark.parametrize(
    ("state", "span", "unbounded"),
    [("FROZEN", None, {7}), ("FROZEN", (b"a", b"m"), set()), ("PULLING", None, set())],
)
def test_a_complete_copy_without_boundaries_is_known_by_its_id(state, span, unbounded):
    row = SimpleNamespace(
        state=state, span=span, epoch=3, peer=2, waiting=0, is_served=False, has_skipped_keys=False
    )
    status = SimpleNamespace(shards={7: row}, config_num=3, may_be_outdated=False)
    assert ForeignCopies([status], [], SimpleNamespace(num=3, by_id={})).unbounded == unbounded


@pytest.mark.parametrize(("config_num", "is_superseded"), [(3, False), (4, True)])
def test_a_copy_supersedes_a_migration_only_once_the_group_knows_its_change(config_num, is_superseded):
    row = SimpleNamespace(
        state="SERVING", span=(b"a", b"m"), epoch=4, peer=0, waiting=0, is_served=False, has_skipped_keys=False
    )
    status = SimpleNamespace(shards={7: row}, config_num=4, may_be_outdated=False)
    copies = ForeignCopies([status], [], SimpleNamespace(num=config_num, by_id={}))
    assert (
        copies.supersede(SimpleNamespace(epoch=3, state=State.PULLING, start=b"a", end=b"m")) == is_superseded
    )


@pytest.mark.parametrize(("stuck", "differences"), [({7}, [(b"a", b"m")]), (set(), [])])
def test_a_stuck_shard_that_the_group_lacks_is_disputed_with_the_keys_of_the_map(stuck, differences):
    projection = SimpleNamespace(assigned={}, extents={}, stuck=stuck)
    config = SimpleNamespace(in_order=[SimpleNamespace(id=7, start=b"a", end=b"m", holder=2)])
    assert differences_from_map(projection, 1, config) == differences


@pytest.mark.parametrize(("config_num", "kept"), [(3, {1}), (2, set())])
def test_any_replica_proves_only_the_shards_that_the_latest_map_leaves_alone(config_num, kept):
    rows = {
        1: ShardStatus(state="SERVING"),
        2: ShardStatus(state="SERVING", waiting=1),
        3: ShardStatus(state="FROZEN", peer=1),
    }
    status = ReplicaStatus(shards=rows, config_num=config_num)
    assert without_changing_shards(status, SimpleNamespace(num=3)).shards.keys() == kept


@pytest.mark.parametrize("has_span", [True, False])
@pytest.mark.parametrize(
    ("state", "arrivals", "counts"),
    [
        pytest.param("FROZEN", [(7, 5)], False, id="returns later"),
        pytest.param("LENDING", [(7, 5)], True, id="not frozen"),
        pytest.param("FROZEN", [(7, 3)], True, id="has arrived earlier"),
        pytest.param("FROZEN", [(7, 4), (7, 6)], True, id="frozen for us"),
        pytest.param("FROZEN", [(8, 5)], True, id="other keys return"),
    ],
)
def test_a_copy_frozen_for_a_third_group_does_not_count_if_its_keys_return(state, arrivals, counts, has_span):
    bounds = {"start": b"a".hex(), "end": b"m".hex()} if has_span else {}
    status = ReplicaStatus.parse({"shards": {"7": {"state": state, "epoch": 4, "peer": 3} | bounds}})
    starts = {7: b"a", 8: b"m"}
    incoming = [
        SimpleNamespace(id=(id, epoch), epoch=epoch, move=SimpleNamespace(shard=id, start=starts[id], end=b"z"))
        for id, epoch in arrivals
    ]
    (lasting,) = without_doomed_copies([status], incoming)
    assert (7 in lasting.shards) == counts
