"""A smoke test of an installation, on any system: `python tour.py client|cluster|offline`.

`client` uses the cluster in SHARDKV_CONTROLLERS. `cluster` starts its own first. `offline` needs none.
"""

import asyncio
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from shardkv import AsyncShardClerk, DeadlineExceeded, ShardClerk, Unavailable

SHARDKV = [sys.executable, "-P", "-m", "shardkv"]


def command(*arguments: str, status: int = 0, given: str = "") -> str:
    done = subprocess.run([*SHARDKV, *arguments], input=given, capture_output=True, text=True)
    assert done.returncode == status and "Traceback" not in done.stderr, (arguments, done.stderr)
    return done.stdout + done.stderr


async def use_async_client() -> None:
    async with AsyncShardClerk.from_env() as clerk, clerk.lock("tour-lock", wait=20):
        assert await clerk.get("tour/a") == b"1"


def use_client() -> None:
    with ShardClerk.from_env() as clerk:
        clerk.put("tour/a", "1", ttl=600)
        with clerk.mirror("tour/") as mirror, clerk.lock("tour-lock", wait=20) as lock:
            assert mirror["tour/a"] == b"1"
            with clerk.transaction() as tx:
                tx.require(lock)
                tx["tour/b"] = "line\n"
        assert any(getattr(event, "key", b"") == b"tour/b" for event in clerk.watch("tour/"))
    asyncio.run(use_async_client())


def use_data_commands() -> None:
    with tempfile.TemporaryDirectory() as folder:
        file = str(Path(folder, "keys.jsonl"))
        command("dump", "--prefix", "tour/", file)
        command("load", file)
    assert "1 key was loaded" in command("load", given='{"key": "tour/piped", "value": "1"}\n')
    with subprocess.Popen([*SHARDKV, "dump"], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as dump:
        dump.stdout.close()
        assert not dump.stderr.read(), "a closed pipe ends a dump silently"
    assert command("get", "tour/a").strip() == "1"
    assert "nobody holds it" in command("holder", "tour-lock", status=1)
    assert "put-if-absent" in command("--help")


def use_cluster() -> None:
    import grpc

    from shardkv import kv_pb2_grpc, shardkv_pb2
    from shardkv.testing import ThrowawayCluster

    with ThrowawayCluster(ephemeral=False) as cluster:
        os.environ.update(cluster.environment)
        use_client()
        processes = cluster.cluster().processes
        assert all(process.running for process in processes)
        with grpc.insecure_channel(processes[-1].address) as channel:
            stub = kv_pb2_grpc.KVStub(channel)
            assert stub.Get(shardkv_pb2.GetRequest(key=b"tour/a"), timeout=30).value == b"1"
        command("down", "--data", str(cluster.directory))
        assert not any(process.running or process.listens for process in processes)


def use_offline() -> None:
    """Connect to a port that never replies."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with ShardClerk([address], timeout=1) as clerk:
            try:
                clerk.get("key")
            except Unavailable, DeadlineExceeded:
                pass
            else:
                raise AssertionError("a silent port has replied")
        error = command("get", "key", "--controllers", address, "--timeout", "1", status=3)
        assert "no controller replied" in error, error
    assert "put-if-absent" in command("--help")


if __name__ == "__main__":
    steps = {"client": [use_client, use_data_commands], "cluster": [use_cluster], "offline": [use_offline]}
    for step in steps[sys.argv[1]]:
        step()
