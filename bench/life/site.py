"""The benchmark's processes and directories.

Unlike a `LiveCluster`, this cluster keeps its data after a failure, and its commands have no time limit.
"""

import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

from bench.live import SHARDKV, free_port_base
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.processes import Process
from shardkv_ops.process.secret_file import MANIFEST

POLL_SECONDS = 0.05


class Site:
    """A cluster with default settings, one controller and groups of one replica, and a store for backups."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store = directory / "store"
        data = directory / "cluster"
        self.cluster = Cluster.load(data) if (data / MANIFEST).exists() else Cluster(data)
        self.command_pid = 0  # It is 0 while no command runs.

    @property
    def controllers(self) -> list[str]:
        return self.cluster.addresses("controller", 0)

    def run(self, *arguments: str) -> Any:
        """Run a `shardkv` command, and return its JSON output. Raises ClusterError."""
        environment = os.environ | {
            "SHARDKV_CONTROLLERS": ",".join(self.controllers),
            "SHARDKV_SECRET_FILE": str(self.cluster.secret_file),
        }
        line = [*SHARDKV, *arguments, "-o", "json"]
        with subprocess.Popen(line, env=environment, stdout=subprocess.PIPE, text=True) as command:
            self.command_pid = command.pid
            try:
                output, _ = command.communicate()
            finally:
                self.command_pid = 0
                command.terminate()
        if command.returncode:
            raise ClusterError(f"shardkv {' '.join(arguments)} exited with {command.returncode}: {output}")
        return json.loads(output)

    def start(self) -> None:
        """Start the processes that are down, and wait until they listen. Raises ClusterError."""
        for process in self.cluster.start_all():
            while not process.listens:
                if not process.running:
                    raise ClusterError(f"{process.data} did not start: {self.cluster.exit_reason(process)}")
                time.sleep(POLL_SECONDS)

    def replace_cluster(self) -> None:
        """Delete the cluster if there is one, and start an empty one with group 1."""
        self.cluster.stop_all()
        data = self.cluster.directory
        shutil.rmtree(data, ignore_errors=True)
        data.mkdir()
        self.cluster = Cluster(data)
        self.cluster.make_secret()
        self.join_group(1)

    def join_group(self, gid: int) -> None:
        """Start a group, and wait until it serves its share of the shards."""
        self.cluster.plan(1, gid, 1, free_port_base(2))
        self.start()
        self.run("admin", "join", str(gid), *self.cluster.addresses("group", gid), "--if-new", "--wait")

    def start_second_replica(self, first: Process) -> Process:
        """Start replica 2 of the group of `first`, ready for `admin member add`."""
        if self.cluster.replicas("group", first.gid) == [first]:
            address = f"127.0.0.1:{free_port_base(1)}"
            data = self.cluster.directory / f"group-{first.gid}-1"
            second = Process("group", first.gid, 1, address, 0, str(data))
            command = self.cluster.command(second)
            peers = command.index("--peers")
            second.started_as = [*command[:peers], "--join", address, *command[peers + 2 :]]
            self.cluster.processes.append(second)
            self.start()
        return self.cluster.replicas("group", first.gid)[1]

    def discard(self, replica: Process) -> None:
        """Stop a replica for good, and delete its data."""
        replica.retired = True
        self.cluster.stop([replica])
        shutil.rmtree(replica.data)
