"""Clusters of earlier releases that were killed during a move, with prepared transactions, lose nothing.

`stored/killed/make.py` has made the sets, and `stored/killed/contents.py` says what they contain.
"""

import json
from math import inf

import pytest

from shardkv import ShardClerk
from shardkv.state import layout
from shardkv.state.ownership import State
from shardkv.state.txn.participant import ParticipantState
from tests.compat.stored.killed.contents import ABORTED, BEFORE, COMMITTED, DURING, EXPIRING
from tests.compat.stored.killed.replay import digests, replayed_group
from tests.compat.stored_clusters import STORED, run, run_json, unpack, up
from tests.helpers.waiting import until

# The code of 0.17 has computed these digests.
DIGESTS = json.loads((STORED / "killed/digests.json").read_text())
SOURCE, TARGET, MOVING_SHARD = 1, 2, 1

pytestmark = pytest.mark.parametrize("release", DIGESTS)


def prepared_keys(machine):
    participants = [each for shard in machine.participants.by_shard.values() for each in shard]
    return {key for each in participants if each.state is ParticipantState.PREPARED for key in each.writes}


@pytest.mark.costly
def test_the_logs_still_lead_to_the_same_states(release, tmp_path):
    data = unpack("killed", release, tmp_path)
    assert digests(data) == DIGESTS[release], "a log entry must keep its effect for ever"

    with replayed_group(data, SOURCE) as source:
        assert source.ownership.descriptors[MOVING_SHARD].state is State.LENDING
        assert list(source.engine.keys(*layout.journal_range(MOVING_SHARD)))
        assert prepared_keys(source) == {min(COMMITTED), min(ABORTED)}
    with replayed_group(data, TARGET) as target:
        assert target.ownership.descriptors[MOVING_SHARD].state is State.PULLING
        assert target.engine.get(layout.data_key(b"\1moved/00-changed")).endswith(b"old")
        assert target.engine.get(layout.data_key(b"\1moved/99-changed")) is None
        assert prepared_keys(target) == {max(COMMITTED)}


@pytest.mark.processes
def test_the_move_and_the_transactions_finish(release, tmp_path):
    def shard_states():
        groups = run_json(tmp_path, "admin", "status")["groups"]
        replicas = [(gid, each) for gid, group in groups.items() for each in group.values() if each]
        return [(int(gid), shard["state"]) for gid, each in replicas for shard in each["shards"].values()]

    data = unpack("killed", release, tmp_path)
    controllers = json.loads((data / "cluster.json").read_text())["controllers"]
    with up(tmp_path), ShardClerk(controllers, timeout=30) as clerk:
        until(lambda: shard_states() == [(TARGET, "SERVING")] * 2, seconds=30, describe=shard_states)
        found = dict(clerk.scan())
        wanted = {key: value for key, value in (BEFORE | DURING | COMMITTED).items() if value is not None}
        assert [key for key in found | wanted if found.get(key) != wanted.get(key)] == []
        assert [86400 < clerk.ttl(key) < inf for key in EXPIRING] == [release != "0.2"] * len(EXPIRING)
        with clerk.transaction() as transaction:  # No key is locked any more.
            for key in COMMITTED | ABORTED:
                transaction.put(key, b"later")
        run(tmp_path, "admin", "check")
