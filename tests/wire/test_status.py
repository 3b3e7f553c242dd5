"""A status has exactly the keys that its producer has set, and a reader gets only the declared types."""

import pytest

from shardkv.shardctrler.shard_map import Config
from shardkv.wire.status import (
    BalancerChange,
    ReplicaStatus,
    ShardStatus,
    Undecided,
    documents,
    leader_among,
    reachable,
)
from shardkv_ops.observe.diagnosing.diagnosis import notes, problems
from tests.ops.observe.statuses import overview_of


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
        {"term": 1 << 64},
        {"term": -(1 << 64)},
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


def test_the_largest_number_of_64_bits_is_accepted():
    assert ReplicaStatus.parse({"term": (1 << 64) - 1}).term == (1 << 64) - 1


def test_documents_are_equal_only_if_their_types_and_all_their_keys_are():
    assert Undecided(shard=1) == Undecided.parse({"shard": 1})
    others = [Undecided(), Undecided(shard=2), Undecided.parse({"shard": 1, "new": 1}), BalancerChange(shard=1)]
    assert Undecided(shard=1) not in [*others, {"shard": 1}]


@pytest.mark.parametrize(
    ("reply", "position"),
    [
        ({"term": 9, "last_term": 8, "last_index": 30, "applied_index": 20}, (8, 30)),
        ({"term": 9, "last_term": 0, "last_index": 0}, (0, 0)),
    ],
)
def test_the_position_of_a_log_is_its_last_entry(reply, position):
    assert ReplicaStatus.parse(reply).log_position == position


@pytest.mark.parametrize(
    ("reply", "is_partial"),
    [
        ({"state": "SERVING", "bytes": 0}, False),
        ({"state": "SERVING", "bytes": 5, "partial": True}, True),
        ({"state": "SERVING"}, True),
        ({"state": "PULLING"}, False),
        ({"state": "ABSENT", "partial": True}, False),
    ],
)
def test_a_size_is_partial_while_data_that_is_here_has_not_been_measured(reply, is_partial):
    assert ShardStatus.parse(reply).is_size_partial == is_partial


def test_the_leader_is_the_one_with_the_highest_term_among_those_that_claim_to_lead():
    deposed, leader = (ReplicaStatus(role="leader", term=term) for term in (1, 2))
    candidate = ReplicaStatus(role="follower", term=3)
    assert leader_among([None, deposed, leader, candidate]) is leader
    assert leader_among([None, candidate]) is None


def test_an_empty_status_counts_as_a_reply():
    replicas = {"a:1": ReplicaStatus(), "b:1": None}
    assert list(reachable(replicas)) == ["a:1"]
    assert documents(replicas) == {"a:1": {}, "b:1": None}
