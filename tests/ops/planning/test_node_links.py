"""`admin node can-stop` needs the voters that stay to reach each other."""

import asyncio

import pytest

from shardkv.wire.calls import Code, Unreachable, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.relayed_calls import RelayedCall
from shardkv_ops.planning.links import find_missing_link
from tests.sim.loop import run
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console


class Network(Dialer):
    """Each letter is a replica. `broken` has the directed links, and `silent` the sources that do not reply."""

    def __init__(self, broken="", silent="", reply=None):
        self._broken, self._silent, self._reply = broken.split(), silent, reply or ok_reply(b"")

    async def call(self, address, method, payload, timeout):
        if address in self._silent:
            raise Unreachable(address)
        call = RelayedCall.unpack(payload)
        assert timeout > call.timeout
        return reject(Code.RETRY, "timeout") if address + call.address in self._broken else self._reply


@pytest.mark.parametrize(
    ("voters", "quorum", "network", "link"),
    [
        ("a", 1, Network(), None),
        ("ab", 2, Network(), None),
        ("ab", 2, Network("ab"), ("a", "b")),
        ("ab", 2, Network("ba"), ("a", "b")),
        ("ab", 2, Network(silent="a"), None),
        ("ab", 2, Network(silent="ab"), ("a", "b")),
        ("abcd", 3, Network("ab ac ad bc"), None),
        ("abcd", 3, Network("ac ad bc bd"), ("a", "c")),
        # Releases before 0.11 lack the call.
        ("ab", 2, Network(reply=reject(Code.BAD_REQUEST, "a group has no call")), None),
        ("ab", 2, Network(reply=reject(Code.DENIED, "processes may not make this call")), None),
    ],
)
def test_some_voter_must_reach_a_quorum(voters, quorum, network, link):
    assert run(find_missing_link(network, voters, quorum, 1.0)) == link


@pytest.mark.costly
@pytest.mark.parametrize(("controllers", "name"), [(3, "the controller group"), (5, "group 1")])
def test_can_stop_waits_for_the_link_between_two_followers(controllers, name):
    """Five controllers can elect a leader without that link."""

    @with_nodes(slots=(1,) * controllers, controllers=controllers)
    async def scenario(world):
        await world.admin(pause=True)  # The planner would move the leaders.
        one, other, node = map(world.node_of, world.of(1))
        for process in (each for each in world.running() if world.node_of(each) is node):
            if (leader := await world.leader(process.gid)) is not process:
                leader.raft.node.transfer_leadership(process.replica)
        await asyncio.sleep(5)
        world.block([one], [other])
        world.block([other], [one])
        await asyncio.sleep(60)  # The group is idle by now.

        can_stop = "admin", "node", "can-stop", node.address
        refused = await Console(world).type(*can_stop)
        assert refused.exit_code == 1 and f"{name} could not elect a leader" in refused.stderr
        assert await world.can_stop(other.address)

        asyncio.get_running_loop().call_later(20, world.network.blocked_links.clear)
        assert (await Console(world).type(*can_stop, "--wait")).exit_code == 0
        assert not world.network.blocked_links

    scenario()
