"""The renewal of the cluster secret: a controller finds all processes, and drives the rotation at them."""

import asyncio

from shardkv.shardctrler.nodes_pb2 import Node
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import Code, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS
from shardkv.wire.security.secret_rotation import RETRY_SECONDS, RotationFailed, SecretRotation
from shardkv_ops.observe.symptoms.login_problems import LOGIN_ADVICE
from shardkv_ops.planning.options import REPLICAS
from shardkv_ops.planning.planner import RECOVERING
from shardkv_ops.process.cluster_wide.process_list import take_census

# A required process counts as unreachable once the status calls to it have failed for this long.
UNREACHABLE_SECONDS = 2.0


async def renew(rotation: SecretRotation, server: ControllerServer, dialer: Dialer, own: str) -> bytes:
    """Rotate the secret, and return the reply to `ctl.renew_secret`."""
    try:
        await rotation.rotate(await _all_process_addresses(server, dialer), own)
    except RotationFailed as error:
        advice = _advice_for_absent_node(server, error.unreachable)
        return reject(Code.BAD_REQUEST, f"the cluster's secret was not renewed: {error}{advice}")
    return ok_reply(b"")


def _advice_for_absent_node(server: ControllerServer, address: str) -> str:
    """What to do if the process at `address` is a node, or runs on one. Otherwise an empty string."""
    present = _present_nodes(server)
    hosts = {each.node for each in server.machine.nodes.replicas.values() if each.address == address}
    gone = [node for node in present if node.address == address or node.id in hosts]
    if not gone:
        return ""
    advice = ". Start that node or, if its machine is gone for good,"
    if len(present) - len(gone) < REPLICAS:
        return f"{advice} add another machine, and then decommission this one"
    commands = " and ".join(f"`shardkv admin node decommission {node.id:016x}`" for node in gone)
    return f"{advice} run {commands}"


def _present_nodes(server: ControllerServer) -> list[Node]:
    """The nodes that need the secret. That includes the dead ones, because they may return."""
    return [node for node in server.machine.nodes.nodes.values() if node.state != Node.REMOVED]


async def _all_process_addresses(server: ControllerServer, dialer: Dialer) -> set[str]:
    """The addresses of all processes. Raises RotationFailed if one that the cluster needs is unreachable."""
    machine = server.machine
    if machine.nodes.is_recovering:  # The controllers do not know all nodes and groups yet.
        raise RotationFailed(RECOVERING)
    clock = asyncio.get_running_loop().time
    deadline = clock() + UNREACHABLE_SECONDS
    while True:
        began = clock()
        census = await take_census(server, dialer, INTERACTIVE_TIMEOUT_SECONDS)
        # The rotation itself reports a controller or a supervisor that it cannot reach.
        always_called = census.processes.controllers | census.processes.supervisors
        silent = [address for address in census.silent if address not in always_called]
        if not silent:
            return always_called | census.statuses.keys() | census.members
        address = silent[0]
        # Old connections are rejected after a rotation. That happens at once, however long the census takes.
        failed_at = began if address in census.rejections else clock()
        if failed_at >= deadline:
            break
        await asyncio.sleep(RETRY_SECONDS)
    if address in census.rejections:
        raise RotationFailed(f"{address} rejects the login ({census.rejections[address]}). {LOGIN_ADVICE}")
    raise RotationFailed(
        f"{address} does not answer, so it would be locked out after the renewal: start it first",
        unreachable=address,
    )
