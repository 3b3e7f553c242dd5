"""The two ends of an order: the executor plans from current state, and a node deletes only what is named."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import changed
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.file_names import IDENTITY
from tests.sim.environment.disk import SimDisk
from tests.sim.nodes.node_world import OPTIONS, with_nodes
from tests.sim.processes import CONTROLLER


@pytest.mark.costly
@with_nodes()
async def test_a_node_keeps_a_directory_of_another_incarnation_under_the_name_that_it_must_delete(world):
    """An operator may have put a copy there, for example from a backup of the disk."""
    node = world.nodes[0]
    own = next(each for each in node.agent.replicas if each.gid != CONTROLLER)
    identity = Identity.decode(bytes(node.directories[own.replica].files[IDENTITY]))
    other = SimDisk(world.rng)
    await other.open().replace(IDENTITY, replace(identity, incarnation=own.incarnation ^ 1).encode())
    node.directories[own.replica] = other
    orders = pb.Orders(controllers=["n1:7401"], replicas=[changed(own, state=pb.Assignment.DELETING)])
    async with node.agent._lock:
        await node.agent._obey(orders)
    assert node.directories.get(own.replica) is other and IDENTITY in other.names


@pytest.mark.costly
@with_nodes()
async def test_the_executor_polls_the_groups_only_after_it_has_applied_all_committed_changes(world):
    """A report from before a change would make that change's new voter look as if it had been removed."""
    executor = (await world.leader(CONTROLLER)).controller.nodes.executor
    replica, is_applied = executor._replica, asyncio.Event()
    barrier = replica.read_barrier

    async def slow_barrier():
        await is_applied.wait()
        await barrier()

    with mock.patch.object(replica, "read_barrier", slow_barrier):
        await asyncio.sleep(OPTIONS.busy_round_seconds)  # A round that has passed its barrier ends.
        with mock.patch.object(executor, "poll", wraps=executor.poll) as poll:
            await asyncio.sleep(3 * OPTIONS.idle_round_seconds)
            assert not poll.called
            is_applied.set()
            await world.until(lambda: poll.called)
