"""Under `ulimit -v`, a cluster either works or reports that the limit is too low."""

import os
import re
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from bench.live import LiveCluster
from shardkv import ShardClerk
from shardkv.testing import SHARDKV
from shardkv_ops.process.serving import address_space
from shardkv_ops.process.serving.address_space import LIMITS, RECOMMENDED_GROUP_MIB, fit_address_space

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")

VIRTUAL = LIMITS[resource.RLIMIT_AS]
MIN_GROUP_BYTES, MIN_CONTROLLER_BYTES = VIRTUAL.min_group_mib << 20, VIRTUAL.min_controller_mib << 20


@pytest.mark.processes
@pytest.mark.parametrize("role", ["controller", "group"])
def test_a_replica_names_a_limit_that_is_too_low(role: str, tmp_path: Path) -> None:
    needed = MIN_CONTROLLER_BYTES if role == "controller" else MIN_GROUP_BYTES
    line = [*SHARDKV, "serve", role, "--id", "1", "--peers", "127.0.0.1:1", "--data", str(tmp_path / "data")]
    line += ["--gid", "1", "--controllers", "127.0.0.1:1"] if role == "group" else []
    limited = ["sh", "-c", f'ulimit -v {(needed >> 10) - 1024}; exec "$@"', "sh", *line]
    done = subprocess.run(limited, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "Traceback" not in done.stderr
    assert "ulimit -v" in done.stderr and f"needs at least {needed >> 20} MiB" in done.stderr


@pytest.mark.parametrize(("kind", "mib"), [(resource.RLIMIT_AS, 600), (resource.RLIMIT_DATA, 224)])
def test_a_limit_under_which_0_3_ran_only_causes_a_warning(
    kind: int, mib: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    limits = {kind: mib << 20}
    monkeypatch.setattr(resource, "getrlimit", lambda asked: (limits.get(asked, resource.RLIM_INFINITY),) * 2)
    monkeypatch.setattr(address_space, "_use_one_malloc_arena", lambda: None)
    fit_address_space(is_controller=False)
    assert f"limited to {mib} MiB" in caplog.text and f"at least {RECOMMENDED_GROUP_MIB} MiB" in caplog.text


@pytest.mark.processes
def test_a_cluster_takes_large_writes_at_the_recommended_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    recommended = RECOMMENDED_GROUP_MIB << 20

    class Limited(subprocess.Popen):
        def __init__(self, line: list[str], *arguments, **options) -> None:
            limit = f'ulimit -v {recommended >> 10}; exec "$@"'
            super().__init__(["sh", "-c", limit, "sh", *line], *arguments, **options)

    monkeypatch.setattr(subprocess, "Popen", Limited)
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live:
        controller, group = live.cluster().processes
        assert resource.prlimit(group.pid, resource.RLIMIT_AS)[0] == recommended
        with ShardClerk([controller.address], timeout=60) as clerk:
            for round in range(15):
                with clerk.batch() as batch:
                    for number in range(40):
                        batch.put(f"{round}/{number}", os.urandom(200_000))
            assert clerk.count() == 600
        peak_kib = int(re.findall(r"VmPeak:\s+(\d+)", Path(f"/proc/{group.pid}/status").read_text())[0])
        assert peak_kib << 10 < 0.8 * recommended, "the limit leaves room for heavier loads"
