"""A real replica tells its node that its log is corrupt, apart from the text of its error."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import directory_name
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.node.machine import RealMachine
from shardkv_ops.node.options import SupervisorOptions
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.file_names import IDENTITY

pytestmark = pytest.mark.processes


def test_only_a_corrupt_log_is_reported(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    port = free_port_base(2)
    replica = pb.Assignment(gid=1, replica=4, address=f"127.0.0.1:{port + 1}")
    directory = Path(directory_name(replica))
    directory.mkdir()
    options = SupervisorOptions("127.0.0.1", port, (), tmp_path, 1, has_metrics=False)
    machine = RealMachine(options, pb.Node(), mock.Mock())

    def run_without_a_log(owner):
        (directory / IDENTITY).write_bytes(Identity("c", replica.gid, owner, machine.engine, 7, {}).encode())
        return asyncio.run(machine.run(replica, "c", [f"127.0.0.1:{port}"]))

    reason = run_without_a_log(replica.replica)
    assert reason.corrupt_log.file == "wal-*.log"
    assert f"wal-*.log: {reason.corrupt_log.reason}." in reason

    reason = run_without_a_log(replica.replica + 1)
    assert "belongs to" in reason and reason.corrupt_log is None
