"""Corrupts the files of real replicas, and waits until the corruption is found and repaired."""

import time
from pathlib import Path
from typing import Any

from bench.live import LiveCluster
from shardkv_ops.local.processes import Process


def flip(path: Path, offset: int, count: int = 16) -> None:
    """Corrupt these bytes of a file on disk, bypassing the process."""
    with path.open("r+b") as file:
        file.seek(offset)
        data = file.read(count)
        file.seek(offset)
        file.write(bytes(byte ^ 0x55 for byte in data))


def corrupt_table(process: Process) -> Path:
    """Flip bytes all over the largest table of a stopped replica."""
    tables = list((Path(process.data) / "rocks").rglob("*.sst"))
    table = max(tables, key=lambda path: path.stat().st_size)
    for part in range(1, 20):
        flip(table, part * table.stat().st_size // 20)
    return table


def stop(live: LiveCluster, *processes: Process) -> None:
    cluster = live.cluster()
    cluster.stop([p for p in cluster.processes if p.address in {stopped.address for stopped in processes}])


def corruption_of(live: LiveCluster, process: Process) -> dict[str, Any]:
    status = live.json("admin", "status")
    replicas = status["groups"].get(str(process.gid), {}) if process.gid else status["controllers"]
    replica_status = replicas.get(process.address)
    return (replica_status or {}).get("damage") or {}


def until_found(live: LiveCluster, *processes: Process) -> None:
    """Any read of a table detects its corruption. Here the read is a comparison of the replicas."""
    deadline = time.monotonic() + 120
    while not all(corruption_of(live, process).get("found") for process in processes):
        live.run("admin", "check", check=False)
        assert time.monotonic() < deadline, "16 flipped bytes were not found"


def until_repaired(live: LiveCluster, *processes: Process) -> None:
    deadline = time.monotonic() + 120
    while True:
        found = [corruption_of(live, process) for process in processes]
        if all(damage.get("repaired") and not damage["state_lost"] for damage in found):
            return
        assert time.monotonic() < deadline, found
        time.sleep(0.2)
