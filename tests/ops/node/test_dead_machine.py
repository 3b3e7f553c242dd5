"""One of three real nodes dies for good under load, and no job of an operator waits for it."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime
from threading import Event

import pytest

from shardkv import ShardClerk
from shardkv.testing import SHARDKV, ThrowawayCluster
from tests.helpers.waiting import until
from tests.ops.node.command_line import (
    elsewhere,  # noqa: F401
    files,
    succeed,
    tls,
)
from tests.ops.node.loopback_nodes import HOSTS, Nodes

pytestmark = pytest.mark.processes

PREFIXES = ("0", "z")  # A new cluster's first and last shards have these keys.
MEGABYTES_FOR_A_COMPACTION = 70


@contextmanager
def load(clerk):
    """Write new keys to both ends of the key space, and yield those that were acknowledged so far."""
    acknowledged, stop = {}, Event()

    def write(prefix):
        number = 0
        while not stop.wait(0.01):
            key, value = f"{prefix}/{number}".encode(), b"%d" % number
            clerk.put(key, value)
            acknowledged[key] = value
            number += 1

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, prefix) for prefix in PREFIXES]
        try:
            yield acknowledged
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def fill_logs(clerk):
    for prefix in PREFIXES:
        for _ in range(MEGABYTES_FOR_A_COMPACTION):
            clerk.put(f"{prefix}/large", bytes(1_000_000))
        clerk.delete(f"{prefix}/large")


@pytest.mark.timeout(400)
def test_backups_moves_and_drains_end_without_a_dead_node(tmp_path):
    succeed(f"certs pki --node {','.join(HOSTS[:3])}")
    succeed("certs pki --client --name root")
    with Nodes(lambda n: files(f"pki/{HOSTS[n]}/node")) as nodes:
        login = f"--controllers {nodes.join} {files('pki/root')}"

        def admin(line):
            return succeed(f"{line} {login}")

        def shards():
            return json.loads(admin("admin query -o json"))["shards"]

        def log_sizes():
            groups = json.loads(admin("admin status -o json"))["groups"]
            return [status["log_bytes"] for replicas in groups.values() for status in replicas.values()]

        for n in range(3):
            nodes.start(n, slots=2)
        assert nodes.run("init --admin root").exit_code == 0
        until(lambda: len({shard["gid"] for shard in shards()}) == 2, seconds=90)
        clerk = nodes.enter_context(ShardClerk(nodes.addresses, timeout=60.0, tls=tls("pki/root")))
        fill_logs(clerk)
        until(lambda: max(log_sizes()) < 60_000_000, seconds=60)
        admin("backup create ./store")
        nodes.spawn([*SHARDKV, *f"backup archive ./store {login}".split()], stdout=subprocess.DEVNULL)

        with load(clerk) as acknowledged:
            until(lambda: len(acknowledged) > 100)
            nodes.kill(2)
            fill_logs(clerk)
            admin("backup create ./store")
            first, *_, last = shards()
            admin(f"admin move {first['id']} {last['gid']} --wait")
            admin(f"admin move {last['id']} {first['gid']} --wait")
            assert "no longer needed" in admin(f"admin leave {last['gid']} --wait")
            admin("backup create ./second")
        clerk.put(b"last", b"write")
        acknowledged[b"last"] = b"write"
        last_write = datetime.now(UTC)

        def is_archived(store):
            *_, newest = json.loads(succeed(f"backup list ./{store} -o json"))
            until_time = newest["archived_until"]
            return until_time is not None and datetime.fromisoformat(until_time) > last_write

        until(lambda: is_archived("store"), seconds=60)

        # At its first start, an archiver finds logs whose beginning only the dead node may still have.
        admin("backup archive ./second --once")
        assert is_archived("second")

    for store in ("store", "second"):
        with ThrowawayCluster(groups=1) as empty, empty.clerk() as restored:
            empty.run("restore", str(tmp_path / store), "--at", "latest")
            empty.run("admin", "access", "disable")  # The restore has turned it on.
            assert dict(restored.scan()) == acknowledged
