"""Tests which identities an operator means by a host, an address or an id."""

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.rejections import AdminRejection
from shardkv_ops.planning.names import choose_node, stopped_with

ACTIVE, DRAINING, REMOVED = pb.Node.ACTIVE, pb.Node.DRAINING, pb.Node.REMOVED


def disks(*states):
    """The identities 1, 2 and so on, which have registered in this order at one address."""
    nodes = [pb.Node(id=id, since=id, address="a:7400", state=state) for id, state in enumerate(states, 1)]
    return pb.NodeList(nodes=[{"node": node} for node in reversed(nodes)])


@pytest.mark.parametrize(
    ("states", "is_cancel", "chosen"),
    [
        ((ACTIVE, REMOVED), False, 1),
        ((REMOVED, REMOVED), False, 2),
        ((DRAINING, ACTIVE), True, 1),
        ((ACTIVE, ACTIVE), True, 2),
    ],
)
def test_a_name_means_the_only_identity_that_the_command_can_change_or_else_the_newest(
    states, is_cancel, chosen
):
    assert choose_node(disks(*states), "a", is_cancel).node.id == chosen


@pytest.mark.parametrize(("states", "is_cancel"), [((DRAINING, ACTIVE), False), ((DRAINING, DRAINING), True)])
def test_an_ambiguous_name_is_rejected_but_an_id_is_not(states, is_cancel):
    with pytest.raises(AdminRejection, match=r"a:7400 has 2 nodes.*0 replicas, being decommissioned"):
        choose_node(disks(*states), "a:7400", is_cancel)
    assert choose_node(disks(*states), f"{1:016x}", is_cancel).node.id == 1


def test_an_unknown_name_is_rejected():
    with pytest.raises(AdminRejection, match="there is no node 'a:7500'"):
        stopped_with(disks(ACTIVE), "a:7500")


@pytest.mark.parametrize(
    ("name", "ids"),
    [("[::1]", [1, 2, 3]), ("localhost", [1, 2, 3]), ("[::1]:7400", [1, 2]), (f"{2:016x}", [1, 2])],
)
def test_a_host_stops_with_all_its_nodes_and_a_node_with_all_its_disks(name, ids):
    addresses = ["[::1]:7400", "[::1]:7400", "localhost:7500", "b:7400"]
    listed = pb.NodeList(nodes=[{"node": {"id": id, "address": at}} for id, at in enumerate(addresses, 1)])
    assert [each.node.id for each in stopped_with(listed, name)] == ids
