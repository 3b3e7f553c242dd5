"""A controller saves its state when it is stopped, so that its next start has little to replay."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from bench.live import LiveCluster
from shardkv.raft.machine import STATE_FILE
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.rpc.dialer import TcpDialer
from tests.sim.checks.raft_files import unpack_state

pytestmark = pytest.mark.processes

ENTRIES = AgingOptions().replay_entries + 1


async def log_entries(cluster):
    dialer = TcpDialer(login=cluster.operator)
    controller = ControllerClient(cluster.controllers, dialer, Random(1))
    try:
        for _ in range(ENTRIES):
            await controller.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode="off")), 30)
    finally:
        await dialer.close()


def test_a_stopped_controller_has_saved_its_state():
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as cluster:
        asyncio.run(log_entries(cluster))
        controller = cluster.leader(0)
        cluster.cluster().stop([controller])
        saved, _ = unpack_state(Path(controller.data, STATE_FILE).read_bytes())
        assert saved.index > ENTRIES
