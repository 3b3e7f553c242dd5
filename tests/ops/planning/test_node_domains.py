"""Tests that the planner, the founding, the check of a decommission and `status` agree on safe placement."""

from random import Random

import pytest

from bench.node_planner import Model
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv_ops.node.founding import _place_controllers
from shardkv_ops.observe.diagnosing.node_summary import placement_problems
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.placement import Targets, make_sites
from shardkv_ops.planning.survey import Survey
from tests.ops.planning.node_models import running, settled


def problems(model):
    voters, listed = {}, pb.NodeList()
    for replica in running(model):
        voters.setdefault(replica.gid, []).append(replica.address)
    for id, node in model.table.nodes.items():
        listed.nodes.add(node=node, replicas=model.table.replicas_on(id))
    return placement_problems(voters, listed)


def on_hosts(hosts, slots=1, zones=""):
    """A settled cluster with a node for each letter. Its controllers begin on the first three."""
    model = Model([])
    for n, host in enumerate(hosts):
        node = model.nodes[model.add_node(slots, zones[n : n + 1].strip(), host)]
        model.table.nodes[node.id] = node
        if n < 3:
            model.table.replicas[node.id].address = f"{host}:{node.first_port}"
    model.settle()
    return model


def test_one_host_works_and_the_planner_spreads_the_voters_once_there_are_three():
    model = on_hosts("aaa", slots=2)
    assert len(model.config.groups) == 2 and not problems(model)
    model.add_node(2, host="b")
    model.settle()
    assert problems(model) and all("once there are nodes in at least three hosts" in p for p in problems(model))
    model.add_node(2, host="c")
    model.step()
    assert "The planner moves replicas, or says" in problems(model)[0]
    model.settle()
    assert not problems(model)


def test_the_founding_puts_the_controllers_on_three_hosts():
    founding, infos = pb.Founding(settings={"next_replica": 1}), {}
    for id, address in enumerate(["127.0.0.1:7400", "localhost:7500", "m:7400", "n:7400"], 1):
        node = pb.Node(id=id, address=address, slots=8 // id, first_port=7600, last_port=7610)
        infos[address] = pb.NodeInfo(heartbeat={"node": node, "spare_bytes": 1})
    _place_controllers(founding, infos, 3)
    assert [each.node for each in founding.controllers] == [1, 3, 4]


def test_a_decommission_may_not_give_a_host_a_majority():
    model = on_hosts("abca")
    model.decommission(3)
    survey = Survey(model.table, model.config, model.config.groups, model.observe(), OPTIONS)
    assert "would give host a a majority" in survey.decommission_obstacle(3)


def test_nodes_without_a_zone_count_as_one_zone_and_are_named():
    model = settled([1, 1, 1, 4, 4, 4], ["", "", "", "a", "b", "c"])
    (problem,) = problems(model)
    assert "n1:7400, n2:7400, n3:7400" in problem and "--zone" in problem


@pytest.mark.parametrize("seed", range(6))
def test_status_finds_no_vital_domain_after_the_planner_has_settled(seed):
    rng = Random(seed)
    hosts = rng.sample([*"abc", *rng.choices("abcde", k=4)], 7)
    zone_of = dict(zip("abcde", [*"xyz", *rng.choices("xyz ", k=2)], strict=True))
    model = on_hosts(hosts, rng.randint(1, 3), "".join(map(zone_of.get, hosts)) if seed % 2 else "")
    assert model.config.groups and not any("no majority" in each for each in problems(model))


def test_a_wait_for_unreachable_nodes_names_the_remedy():
    sites = list(make_sites(on_hosts("abc").table.nodes.values(), {}, ()).values())
    assert Targets(sites).explain(sites[:1], 3, 0).endswith("are gone for good, add new ones")
