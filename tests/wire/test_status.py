"""A status has exactly the keys that its producer has set, and a reader gets only the declared types."""

import pytest

from shardkv.observe.diagnosis import notes, problems
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.status import BalancerChange, ReplicaStatus, ShardStatus, Undecided
from tests.observe.statuses import overview_of


def test_only_the_fields_that_were_set_become_keys():
    status = ReplicaStatus(term=0, damage=None, undecided=Undecided(), shards={3: ShardStatus(epoch=1)})
    status.shards[3].keys = 0
    expected = {"term": 0, "damage": None, "undecided": {}, "shards": {"3": {"epoch": 1, "keys": 0}}}
    assert status.as_json() == expected and status.knows_users


def test_unknown_keys_and_nulls_survive_a_change_and_hide_no_method():
    reply = {"encode": 1, "is_leader": 1, "term": None, "auto": {"done": [{"new": [1], "reason": "a"}]}}
    status = ReplicaStatus.parse(reply)
    assert status.as_json() == reply and status.term == 0 and not status.is_leader
    assert (status.auto.done[0] | BalancerChange(reason="b")).as_json() == {"new": [1], "reason": "b"}


@pytest.mark.parametrize(
    "reply",
    [
        {"term": "1"},
        {"term": True},
        {"term": 10**400},
        {"users_age_seconds": float("nan")},
        {"incarnation": "xyz"},
        {"members": {"voters": {"one": "a:1"}}},
        {"damage": {"history": [None]}},
        {"catching_up": {"2": []}},
        {"lacks": "TLS"},
        {"damage": {"history": [{"found_ms": 1 << 63}]}},
        {"certificates": {"expires_at": -1e18}},
    ],
)
def test_a_value_of_another_type_is_rejected(reply):
    with pytest.raises(ValueError):
        ReplicaStatus.parse(reply)


@pytest.mark.parametrize(
    "fields",
    [
        {"damage": {"state_lost": True}},
        {"damage": {"found": 1}, "log_cut": {"bytes": 1}, "catching_up": {"2": {"is_sending": True}}},
        {"certificates": {"expires_at": 253_402_300_799}, "connections": {"places": [0]}},
        {"auto": {"done": [{}]}, "undecided": {"count": 1}, "strangers": [{}], "disks": {"known_as": "1"}},
    ],
)
def test_incomplete_documents_are_diagnosed_without_a_crash(fields):
    replicas = {"a:1": {"role": "leader", **fields}}
    overview = overview_of(Config(), replicas, {1: replicas})
    assert all(isinstance(line, str) for line in [*problems(overview), *notes(overview)])
