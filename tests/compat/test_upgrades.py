"""Rolling upgrades (`docs/formats.md`): clients and servers of each earlier release work with ours."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from bench.live import LiveCluster
from shardkv import ShardKVError
from shardkv.wire.kv.features import AUTOMATIC_LEVEL, Feature
from tests.check.sources import ROOT
from tests.compat.releases import COMMITS, code_of, run_with
from tests.compat.upgrading import upgrade

pytestmark = pytest.mark.processes

# One clerk runs every kind of operation. The keys lie in all shards.
PROGRAM = """
import sys
from shardkv import ShardClerk

name = sys.argv[2]
with ShardClerk(sys.argv[1].split(","), timeout=30.0) as clerk:
    keys = [bytes([n]) + b"/" + name.encode() for n in range(0, 256, 16)]
    with clerk.batch() as batch:
        for key in keys:
            batch.put(key, b"1")
    assert clerk.multi_get(keys) == dict.fromkeys(keys, b"1")
    assert clerk.incr(keys[0], 4) == 5 and clerk.cas(keys[1], b"1", b"2") and not clerk.cas(keys[1], b"1", b"3")
    clerk.append(keys[2], b"2")
    clerk.delete(keys[3])
    assert clerk.delete_range(keys[4], keys[4] + b"x") == 1
    with clerk.transaction() as transaction:  # over all groups
        assert transaction.get(keys[5]) == b"1"
        transaction.put(keys[5], b"out")
        transaction.put(keys[15], b"in")
    found = {key: value for key, value in clerk.scan() if key.endswith(name.encode())}
    wanted = dict.fromkeys(keys, b"1")
    wanted |= {keys[0]: b"5", keys[1]: b"2", keys[2]: b"12", keys[5]: b"out", keys[15]: b"in"}
    assert found == {key: value for key, value in wanted.items() if key not in keys[3:5]}, found
"""


# The features of 0.3: TTLs, also in a cross-group transaction, locks and watches.
PROGRAM_OF_0_3 = """
import sys
from shardkv import Change, ShardClerk

low, high = b"\\1ttl/" + sys.argv[2].encode(), b"\\xfettl/" + sys.argv[2].encode()
late = int(sys.argv[3])
with ShardClerk(sys.argv[1].split(","), timeout=30.0) as clerk:
    clerk.put(low, b"1", ttl=1000)
    assert clerk.incr(low) == 2 and 900 < clerk.ttl(low) <= 1000 + late
    fences = []
    for _ in range(2):
        with clerk.lock("job") as lock, clerk.transaction() as transaction:
            transaction.require(lock)
            transaction.put(low, transaction.get(low) + b"0", ttl=2000)
            transaction.put(high, b"2", ttl=3000)
            fences.append(lock.fence)
    assert fences[0] < fences[1], fences
    ttls = clerk.ttl(low), clerk.ttl(high)
    assert 1900 < ttls[0] <= 2000 + late and 2900 < ttls[1] <= 3000 + late, ttls
    changes = clerk.watch(high)
    assert next(each for each in changes if isinstance(each, Change)).value == b"2"
    clerk.expire(high, 1)
    assert next(each for each in changes if isinstance(each, Change) and each.value is None).key == high
    changes.close()
    with clerk.batch() as batch:  # A group below level 13 rejects the first frame of this.
        batch.incr(high)
        batch.expire(high, 500)
    assert clerk.get(high) == b"1" and 400 < clerk.ttl(high) <= 500 + late
"""


def work(cluster: LiveCluster, name: str, code: Path = ROOT, program: str = PROGRAM, late: int = 0) -> None:
    """Run the program with that code. A key may have `late` seconds more than its TTL."""
    if code != ROOT:
        # The client of 0.3 can crash while the interpreter shuts down. `tests/client/test_exit.py` covers ours.
        program += "import os; os._exit(0)"
    arguments = ",".join(cluster.controllers), name, str(late)
    done = run_with(code, [sys.executable, "-P", "-c", program, *arguments])
    assert done.returncode == 0, done.stderr


def levels(cluster: LiveCluster) -> set[int]:
    """Return the feature levels of the groups' leaders."""
    replicas = [each for group in cluster.json("admin", "status")["groups"].values() for each in group.values()]
    return {each.get("level", 0) for each in replicas if each["role"] == "leader"}


@pytest.mark.parametrize("release", COMMITS)
def test_old_clients_and_old_replicas_work_with_new_ones(
    release: str, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = code_of(release, tmp_path_factory)
    program = PROGRAM if release == "0.2" else PROGRAM + PROGRAM_OF_0_3

    def work_with_both_clients(name: str, late: int = 0) -> None:
        work(cluster, f"old {name}", old, program, late)
        work(cluster, f"new {name}", ROOT, program, late)

    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(shards=4) as cluster:
        work(cluster, "before", old, program)

        monkeypatch.delenv("PYTHONPATH")
        before = levels(cluster)
        upgrade(cluster, {0})
        for leader in ("2", "1"):  # An old replica leads first, and then a new one.
            for gid in ("0", "1", "2"):
                cluster.run("admin", "transfer-leader", gid, leader)
            work_with_both_clients(f"leader {leader}")
            if release == "0.2":
                with cluster.clerk(timeout=3.0) as clerk:
                    clerk.put(b"\0", "1")
                    with pytest.raises(ShardKVError, match="upgrade all servers first"):
                        clerk.put(b"\0", "2", ttl=1000)  # The old replicas would stop at this entry.
                    assert clerk.get(b"\0") == b"1"
        shard = cluster.json("admin", "query")["shards"][0]
        cluster.run("admin", "move", str(shard["id"]), str(3 - shard["gid"]), "--wait")
        cluster.run("admin", "check")  # All replicas hold the same state.
        assert levels(cluster) == before

        upgrade(cluster, {1, 2})
        # A key that is written just before its group gets exact deadlines lives a second longer, and `ttl`
        # then reports that (`docs/upgrading.md`).
        late = 1 if min(before) < Feature.EXACT_DEADLINES.level else 0
        work_with_both_clients("after", late)
        work(cluster, "last", ROOT, PROGRAM_OF_0_3, late)
        with cluster.clerk() as clerk:
            while min(levels(cluster)) < 3:  # A group's feature level is upgraded once it is sent a TTL.
                for first in range(0, 256, 16):
                    clerk.put(bytes([first]), "1", ttl=1000)
            with clerk.snapshot() as snapshot:
                assert snapshot.count() == clerk.count()
            assert levels(cluster) == {max(AUTOMATIC_LEVEL, *before)}
        cluster.run("admin", "check")
