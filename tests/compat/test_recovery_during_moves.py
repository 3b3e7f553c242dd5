"""A recovery restarts the copy at a target of the last release."""

import pytest

from bench.live import LiveCluster
from shardkv.wire.kv.features import MIN_LEVEL
from tests.compat.feature_levels import upgrade, wait_for_levels
from tests.compat.releases import LAST_RELEASE, code_of
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

PAIRS = {b"k%04d" % n: b"%04d" % n * 250 for n in range(3000)}


def test_a_source_that_is_recovered_during_a_move_to_the_last_release_keeps_its_survivors_keys(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(pairs: dict[bytes, bytes]) -> None:
        with clerk.batch() as batch:
            for key, value in pairs.items():
                batch.put(key, value)

    def replicas(gid: int) -> list[dict]:
        return list(filter(None, cluster.json("admin", "status")["groups"][str(gid)].values()))

    def copied_bytes() -> int:
        return max(each["shards"].get("1", {}).get("copied_bytes", 0) for each in replicas(2))

    def states(gid: int) -> set[str | None]:
        return {each["shards"].get("1", {}).get("state") for each in replicas(gid)}

    monkeypatch.setenv("PYTHONPATH", str(code_of(LAST_RELEASE, tmp_path_factory)))
    with LiveCluster(shards=1, controllers=1) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        wait_for_levels(cluster, {"1": {MIN_LEVEL}, "2": {MIN_LEVEL}})
        upgrade(cluster, {(1, 0), (1, 1), (1, 2)})
        write(PAIRS)
        cluster.run("admin", "move-rate", "0.1")
        cluster.run("admin", "move", "1", "2")
        until(lambda: copied_bytes() and states(1) == {"LENDING"}, seconds=30)

        plan = cluster.cluster()
        survivor, *others = [process for process in plan.processes if process.gid == 1]
        plan.stop([survivor])
        # The copy skips these keys, and relies on a journal that the survivor lacks.
        write(dict.fromkeys(list(PAIRS)[::3], b"lost"))
        before = copied_bytes()
        until(lambda: copied_bytes() > before + 200_000, seconds=30)
        for process in others:
            plan.kill(process)
        assert states(2) == {"PULLING"}
        cluster.run("recover", survivor.data, "--writes-may-be-lost", "--address", survivor.address)
        plan.start(survivor)

        until(lambda: states(1) == {"LENDING"}, seconds=60, describe=lambda: cluster.run("status", check=False))
        later = dict.fromkeys(list(PAIRS)[::100], b"after the recovery")
        write(later)
        cluster.run("admin", "move-rate", "0")
        until(lambda: states(2) == {"SERVING"} and states(1) == {None}, seconds=30)
        assert dict(clerk.scan()) == PAIRS | later
        assert {each["level"] for gid in (1, 2) for each in replicas(gid)} == {MIN_LEVEL}, (
            "a rollback is still possible"
        )
