"""A clerk that reaches every replica except the leaders can read, but not write (docs/guarantees.md)."""

import pytest

from shardkv.client import ShardKVError
from tests.majority.cells import Condition, Kind
from tests.majority.cluster import HIGH, KEYS, LOW
from tests.majority.simulated import CLIENT, SimulatedNodes


def first_event(clerk):
    with clerk.watch("data/") as events:
        return events.next(timeout=clerk.timeout)


def use(block):
    with block:
        pass


READS = {
    "get": lambda clerk: clerk.get(LOW),
    "multi_get": lambda clerk: clerk.multi_get(KEYS),
    "get_entry": lambda clerk: clerk.get_entry(LOW),
    "get_entries": lambda clerk: clerk.get_entries(KEYS),
    "ttl": lambda clerk: clerk.ttl(LOW),
    "ttls": lambda clerk: list(clerk.ttls()),
    "scan": lambda clerk: list(clerk.scan()),
    "scan_entries": lambda clerk: list(clerk.scan_entries()),
    "list_keys": lambda clerk: list(clerk.list_keys("data/")),
    "count": lambda clerk: clerk.count(),
    "holder": lambda clerk: clerk.holder("job"),
    "watch": first_event,
    "mirror": lambda clerk: use(clerk.mirror("data/")),
    "history": lambda clerk: list(clerk.history("data/", since=0, allow_gaps=True)),
    "read_atomic": lambda clerk: clerk.read_atomic([LOW, HIGH]),
    "transact": lambda clerk: clerk.transact(lambda tx: tx.multi_get([LOW, HIGH])),
}
NEED_THE_LEADER = {
    "put": lambda clerk: clerk.put(LOW, "1"),
    "lock": lambda clerk: use(clerk.lock("data/00-lock")),
    "snapshot": lambda clerk: use(clerk.snapshot(prefix=LOW)),
}


@pytest.mark.costly
def test_every_read_but_a_snapshot_works_and_a_write_names_the_leader(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with SimulatedNodes(Kind.FOR_CLERKS, Condition.HEALTHY) as cluster:
        cluster.run("admin node pause")  # The planner would move the leaders.
        leaders = {gid: cluster.wait(cluster.world.leader(gid)).address for gid in (1, 2)}
        leader_of_low = leaders[cluster.shard_of(LOW)["gid"]]
        cluster.world.network.may_connect = lambda source, target: (
            source != CLIENT or target not in leaders.values()
        )
        clerk = cluster.new_clerk()
        for read in READS.values():
            read(clerk)
        for call in NEED_THE_LEADER.values():
            with pytest.raises(ShardKVError, match=leader_of_low):
                call(clerk)
