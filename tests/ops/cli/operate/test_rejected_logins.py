"""A process that runs with the wrong secret is never reported as dead, and cannot join."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from time import monotonic, sleep

import pytest

from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.local.processes import Process
from shardkv_ops.process.secret_file import fresh_secret, write_secrets

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]

ADVICE_FOR_DEAD_PROCESSES = ("does not answer", "no answer", "start it", "Start group", "--data-is-lost")


@pytest.fixture(scope="module")
def cluster() -> Iterator[ThrowawayCluster]:
    with ThrowawayCluster(shards=2) as started:
        yield started


def run(cluster: ThrowawayCluster, *arguments: str, anonymous: bool = False) -> tuple[int, str]:
    environment = os.environ | cluster.environment | ({"SHARDKV_SECRET_FILE": ""} if anonymous else {})
    done = subprocess.run([*SHARDKV, *arguments], env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


@contextmanager
def serve(cluster: ThrowawayCluster, gid: int, address: str, data: Path, secret: Path | None) -> Iterator[None]:
    """Run a group of one replica. The secret is passed as `shardkv up` suggests: in the environment."""
    command = [*SHARDKV, "serve", "group", "--gid", str(gid), "--id", "1", "--peers", address]
    command += ["--data", str(data), "--cluster", cluster.cluster().cluster]
    environment = os.environ | cluster.environment | {"SHARDKV_SECRET_FILE": str(secret or "")}
    with subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as child:
        try:
            deadline = monotonic() + 120
            while not Process("group", gid, 0, address, child.pid, "").listens:
                assert child.poll() is None and monotonic() < deadline
                sleep(0.05)
            yield
        finally:
            child.terminate()


@pytest.mark.parametrize(("gid", "has_secret"), [(2, False), (3, True)], ids=["no secret", "another secret"])
def test_a_wrong_secret_is_named(cluster: ThrowawayCluster, tmp_path: Path, gid: int, has_secret: bool) -> None:
    address, data = f"127.0.0.1:{free_port_base(1)}", tmp_path / "data"
    write_secrets(tmp_path / "secret", [fresh_secret()])
    wrong = tmp_path / "secret" if has_secret else None
    with serve(cluster, gid, address, data, wrong):
        before = cluster.run("admin", "query")
        status, output = run(cluster, "admin", "join", str(gid), address)
        assert status == 1 and "--secret-file" in output, output
        assert cluster.run("admin", "query") == before
        other_port = free_port_base(1)

    # Until its next dial, a controller remembers the rejected login at the first address.
    address, data = f"127.0.0.1:{other_port}", tmp_path / "other-data"
    cluster.run("admin", "join", str(gid), address, "--timeout", "4")  # A group may join before it runs.
    with serve(cluster, gid, address, data, wrong):
        outputs = [
            run(cluster, "status"),
            run(cluster, "status", anonymous=True),
            run(cluster, "top", "--count", "1"),
            run(cluster, "admin", "member", "list", str(gid)),
            run(cluster, "admin", "rebalance", "--wait", "--wait-timeout", "0.1"),
            run(cluster, "admin", "access", "renew-secret"),
            run(cluster, "admin", "leave", str(gid), "--data-is-lost"),
        ]
        for _, output in outputs:
            assert "--secret-file" in output, output
            assert not [advice for advice in ADVICE_FOR_DEAD_PROCESSES if advice in output], output
    assert "does not answer: start it" in cluster.run("status", check=False)

    with serve(cluster, gid, address, data, cluster.secret_file):
        cluster.run("admin", "rebalance", "--wait")
        cluster.run("admin", "leave", str(gid), "--wait")


def test_a_new_replica_says_who_rejects_its_secret(cluster: ThrowawayCluster, tmp_path: Path) -> None:
    write_secrets(tmp_path / "wrong", [fresh_secret()])
    replica = ["--gid", "4", "--id", "1", "--peers", f"127.0.0.1:{free_port_base(1)}"]
    files = ["--data", str(tmp_path / "data"), "--secret-file", str(tmp_path / "wrong")]
    status, output = run(cluster, "serve", "group", *replica, *files)
    assert status == 1 and "the controllers reject this replica's login" in output, output
