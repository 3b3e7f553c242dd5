"""Upgrades the processes of a cluster, and waits for their feature levels."""

import time

from bench.live import LiveCluster


def upgrade(cluster: LiveCluster, replicas: set[tuple[int, int]]) -> None:
    """Restart these replicas, given as group and index, with our code."""
    plan = cluster.cluster()
    plan.stop([each for each in plan.processes if (each.gid, each.index) in replicas])
    cluster.up()


def wait_for_levels(cluster: LiveCluster, expected: dict[str, set[int]]) -> None:
    deadline = time.monotonic() + 30
    while True:
        groups = cluster.json("admin", "status")["groups"]
        found = {gid: {each and each["level"] for each in group.values()} for gid, group in groups.items()}
        if found == expected:
            return
        assert time.monotonic() < deadline, found
        time.sleep(0.2)
