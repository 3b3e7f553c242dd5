"""The Node client in examples/grpc_node/ has no routing code, and survives a silent machine, a dead
leader and a move.
"""

import os
import shutil
import subprocess
from contextlib import ExitStack
from importlib.resources import files
from pathlib import Path

import pytest

from bench.isolation import proxies_for_downloads
from bench.live import LiveCluster
from tests.gateway.grpc_example import EXAMPLE
from tests.gateway.silent_proxy import SilentProxy

pytestmark = pytest.mark.processes


@pytest.mark.skipif(not (shutil.which("node") and shutil.which("npm")), reason="node is not installed")
def test_the_node_client_counts_exactly_through_silence_a_leader_kill_and_a_move(tmp_path: Path) -> None:
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("node_modules"))
    install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
    environment = os.environ | proxies_for_downloads()
    subprocess.run(install, cwd=tmp_path, env=environment, check=True, capture_output=True, timeout=90)
    with LiveCluster(groups=2, shards=1, controllers=1, auto="off") as live, ExitStack() as stack:
        cluster = live.cluster()
        replicas = [process.address for process in cluster.processes if process.role == "group"]
        proxy = stack.enter_context(SilentProxy(replicas[0]))
        addresses = ",".join([proxy.address, *replicas[1:]])
        (shard,) = live.json("admin", "query")["shards"]
        command = ["node", "client.js", str(files("shardkv") / "kv.proto"), addresses, "1000000"]
        with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as node:
            seen = 0

            def read_past_the_current_count() -> None:
                """Check each number that the client prints, until it has called every replica again."""
                nonlocal seen
                assert node.stdout is not None
                with live.clerk() as clerk:
                    end = int(clerk.get("visits") or 0) + 20
                while seen < end:
                    seen += 1
                    assert node.stdout.readline() == f"{seen}\n"

            try:
                read_past_the_current_count()
                assert proxy.connections
                proxy.is_silent = True
                read_past_the_current_count()
                cluster.kill(live.leader(shard["gid"]))
                read_past_the_current_count()
                live.run("admin", "move", str(shard["id"]), str(3 - shard["gid"]), "--wait")
                read_past_the_current_count()
            finally:
                node.kill()
