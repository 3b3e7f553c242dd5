"""`status` says when corrupt replicas prevent an election, and names the remedy that loses the least."""

import pytest

from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.status import HostedReplica, NodeReport
from shardkv_ops.observe.diagnosing.diagnosis import problems
from tests.ops.observe.statuses import overview_of

DAMAGE = {"state_lost": True, "found": 1, "history": [{"file": "000008.sst", "why": "W", "found_ms": 1}]}
WAIT = "wait some seconds"
RECOVER = "`shardkv recover DATA --writes-may-be-lost --force` with the directory of a:4 as DATA"
START = "start the replicas that are down. Only if that is impossible"


def intact(last_index, last_term=1):
    return {"last_term": last_term, "last_index": last_index, "applied_index": last_index}


def corrupt(last_index, base_index=1):
    return intact(last_index) | {"damage": DAMAGE | {"log_base": base_index}}


def shown(replies, has_nodes, gid=1, outgoing=None):
    voters = {str(number): f"{host}:4" for number, host in enumerate("abcde"[: len(replies)], 1)}
    members = {"voters": voters, "outgoing": outgoing or {}}
    replicas = {
        address: reply
        and reply | {"gid": gid, "replica": int(number), "members": members, "leader_seconds": 600}
        for (number, address), reply in zip(voters.items(), replies, strict=True)
    }
    config = Config.of(1, [Shard(1, b"", b"", 1, 1, 1)], [Group(1, tuple(voters.values()))])
    leader = {"z:3": {"role": "leader"}}
    overview = overview_of(config, leader, {1: replicas}) if gid else overview_of(config, replicas, {1: leader})
    for address in replicas if has_nodes else ():
        hosted = [HostedReplica(gid=gid, address=address, directory=f"/data/{address[0]}")]
        if replicas[address]:
            node = f"{address[0]}:1"
            overview.reports[node] = NodeReport(address=node, is_member=True, replicas=hosted)
    return "\n".join(problems(overview))


@pytest.mark.parametrize("has_nodes", [False, True])
@pytest.mark.parametrize(
    ("replies", "phrases"),
    [
        ((intact(10), corrupt(10), corrupt(10)), [WAIT]),
        ((intact(10), corrupt(10), corrupt(11)), [WAIT]),
        ((intact(10), intact(9), corrupt(11)), [WAIT]),
        ((intact(10, last_term=2), corrupt(11), corrupt(11)), [WAIT]),
        ((intact(10), corrupt(12, 10), corrupt(12, 10)), ["database of a:4 to b:4", "This loses nothing"]),
        ((intact(10), corrupt(12, 11), corrupt(12, 10)), ["database of a:4 to c:4"]),
        ((intact(10), corrupt(12, 11), corrupt(12, 11)), [RECOVER, "This loses the writes that it lacks"]),
        ((intact(10), corrupt(11, 10), corrupt(12, 11)), ["database of a:4 to b:4"]),
        ((intact(10), corrupt(11), None), [START, "database of a:4 to b:4"]),
        # A copy would not help b, because only two of five voters would vote for it.
        ((intact(10), corrupt(11), corrupt(13, 12), corrupt(13, 12), corrupt(13, 12)), [RECOVER]),
        ((corrupt(10), corrupt(10), corrupt(10)), ["every replica that replies is corrupt"]),
        ((corrupt(10), corrupt(10), None), ["every replica that replies is corrupt", START]),
        ((corrupt(10),), ["every replica that replies is corrupt"]),
    ],
)
def test_the_advice_follows_from_the_logs(replies, phrases, has_nodes):
    text = shown(replies, has_nodes)
    assert all(phrase in text for phrase in phrases), text
    assert (WAIT in text) == (WAIT in phrases)
    assert (START in text) == (START in phrases)


def test_the_controllers_have_no_database_to_copy():
    assert RECOVER in shown((intact(10), corrupt(11), corrupt(11)), has_nodes=False, gid=0)


def test_the_old_voters_of_a_membership_change_count_too():
    replies = (intact(10), corrupt(10), corrupt(11))
    assert WAIT not in shown(replies, has_nodes=False, outgoing={"1": "a:4", "3": "c:4"})


@pytest.mark.parametrize(("has_nodes", "survivor"), [(False, "stop the replica at a:4"), (True, "/data/a")])
def test_a_corrupt_replica_is_not_chosen_for_a_recovery(has_nodes, survivor):
    text = shown((intact(10), corrupt(11), None, None, None), has_nodes)
    assert survivor in text and "has the newest log" not in text
