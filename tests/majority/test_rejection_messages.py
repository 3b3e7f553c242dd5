"""The other sides of the table's refusals, and those of its real processes that the simulator can show."""

import asyncio
from unittest import mock

import pytest

from shardkv.state.digests import Digest
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS
from shardkv.wire.status import leader_among
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.members.founding import POLL_SECONDS, retry_while_starting
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.operate.check import _explain_disagreement
from shardkv_ops.node.founding import CannotFound, NodeUnreachable
from shardkv_ops.observe.collecting.consistency_check import GroupCheck, ReplicaDigests, StartedCheck
from shardkv_ops.process.cluster_wide.secret_renewal import UNREACHABLE_SECONDS, renew
from tests.majority.cells import Condition, Kind
from tests.majority.cluster import CommandFailed
from tests.majority.simulated import SimulatedNodes
from tests.sim.environment.network import SimDialer
from tests.sim.loop import run, world_time
from tests.sim.nodes.node_world import with_nodes
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import in_world


def test_a_check_says_that_replicas_differ_only_if_they_do():
    def group(gid: int, second_digest: bytes) -> GroupCheck:
        replicas = {
            f"a:{gid}": ReplicaDigests({None: Digest(0, b"x")}),
            f"b:{gid}": ReplicaDigests({None: Digest(0, second_digest)}),
            f"c:{gid}": ReplicaDigests(failure="no reply"),
        }
        return GroupCheck(gid, StartedCheck(b"", 1, 1, (), tuple(replicas)), replicas)

    assert _explain_disagreement([group(1, b"x"), group(2, b"y")]) == "the replicas of group 2 differ"
    assert "no difference was found, but c:1 could not be compared" in _explain_disagreement([group(1, b"x")])


async def renewal(world) -> str:
    """Returns the reason why the secret was not renewed, if any."""
    server = (await world.leader(CONTROLLER)).controller
    code, text = parse_reply(await renew(mock.AsyncMock(), server, world._dialer, ""))
    return "" if code is Code.OK else text.decode()


@pytest.mark.costly
@with_nodes()
async def test_a_renewal_advises_a_decommission_only_if_another_machine_can_take_over(world):
    await world.admin(pause=True)
    command = f"`shardkv admin node decommission {world.nodes[0].agent.node.id:016x}`"
    world.crash_node(world.nodes[0])
    await asyncio.sleep(3)
    assert "add another machine" in (reason := await renewal(world)) and "`" not in reason
    world.add_node()
    await world.until(lambda: len(world.table.nodes) == 4)
    assert command in await renewal(world)


@in_world(groups=[1])
async def test_a_renewal_waits_briefly_for_a_replica_that_restarts_or_is_frozen(world):
    replica = world.of(1)[0]
    world.kill(replica)
    asyncio.get_running_loop().call_later(UNREACHABLE_SECONDS / 2, world.start_soon, replica)
    assert await renewal(world) == ""

    replica.host.pause()
    began = world_time()
    assert (await renewal(world)).endswith("start it first")
    assert world_time() - began <= UNREACHABLE_SECONDS + INTERACTIVE_TIMEOUT_SECONDS
    replica.host.resume()


@in_world(groups=[1])
async def test_the_mode_of_the_balancer_is_shown_without_a_majority_of_controllers(world):
    await world.set_auto("dry-run")
    await asyncio.sleep(1)
    for controller in world.of(CONTROLLER)[:2]:
        world.kill(controller)
    await asyncio.sleep(3)
    assert "mode: dry-run" in (await Console(world).type("admin", "auto")).stdout


@in_world(groups=[1])
async def test_the_statuses_of_controllers_are_found_under_the_names_that_the_user_gave(world):
    class Translating(SimDialer):
        async def call(self, address, *arguments):
            return await super().call(
                address.removeprefix("outside-") if "outside" in address else "-", *arguments
            )

    names = tuple(f"outside-{address}" for address in world.controllers)
    for first in range(len(names)):
        session = Session(names, Translating(world.network, "console:1"))
        session.controller._leader.on_reply(names[first])
        assert leader_among((await session.controller_statuses(10.0)).values())


def test_a_founding_shows_which_node_it_waits_for_and_advises_only_to_start_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with SimulatedNodes(Kind.UNFOUNDED, Condition.DEAD) as cluster:
        cluster.impair()
        with pytest.raises(CommandFailed, match=r"^waiting: .*n1:7400.*Start it, and repeat the command$"):
            cluster.run("init --no-access-control --timeout 2")


@pytest.mark.parametrize(("error", "seconds"), [(CannotFound, 0), (NodeUnreachable, 10 - POLL_SECONDS)])
def test_init_waits_only_for_a_node_that_may_still_start(error, seconds) -> None:
    async def attempt():
        raise error("the reason")

    async def main():
        with pytest.raises(Failed, match="the reason"):
            await retry_while_starting(attempt, world_time() + 10, "Start it", print)
        return world_time()

    assert run(main()) == seconds
