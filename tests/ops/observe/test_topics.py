"""Problems and notes are grouped and filtered by their data, whatever their sentences say."""

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.calls import HandshakeFailed, Reason, Rejection
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.address import host_of
from shardkv_ops.observe.diagnosing.diagnosis import notes, problems
from shardkv_ops.observe.diagnosing.folding import fold_lines, fold_problems
from shardkv_ops.observe.diagnosing.migrations import describe_migrations
from shardkv_ops.observe.diagnosing.node_summary import node_problems
from shardkv_ops.observe.live.document import page_json
from shardkv_ops.observe.symptoms import replica_problems
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind
from tests.ops.observe.repeated_faults import FAULTS, FaultyCluster

DIGITS_AS_LETTERS = str.maketrans("0123456789", "abcdefghij")


def overview_with(fault, groups):
    cluster = FaultyCluster(groups)
    cluster.faults[cluster.hosts[0]] = fault
    return cluster.overview()


def messages(overview):
    return problems(overview), notes(overview) + describe_migrations(overview)


def count_folded(overview, found, lines):
    return len(fold_problems(overview, found)), len(fold_lines(overview, lines))


def reworded(message, text):
    """A message with the same data, and another sentence."""
    other = str.__new__(type(message), text)
    vars(other).update(vars(message))
    return other


@pytest.mark.parametrize("fault", FAULTS)
def test_similar_problems_are_grouped_whatever_their_wording(fault):
    overview = overview_with(fault, groups=15)
    found, lines = messages(overview)
    expected = count_folded(overview, found, lines)
    assert sum(expected) < len(found) + len(lines)
    # After the first rewording, no two sentences are alike. After the second, all are.
    for reword in (lambda text: text.translate(DIGITS_AS_LETTERS), lambda text: "something is wrong"):
        other_found = [reworded(each, reword(each)) for each in found]
        other_lines = [reworded(each, reword(each)) for each in lines]
        assert count_folded(overview, other_found, other_lines) == expected


def test_rejections_that_name_their_replicas_are_folded():
    class Rejecting(FaultyCluster):
        async def call(self, address, method, payload, timeout):
            gid = self.gid_at.get(address)
            if gid and host_of(address) == self.hosts[0]:
                raise HandshakeFailed(f"replica 1 of group {gid} replied, which belongs to another cluster")
            return await super().call(address, method, payload, timeout)

    overview = Rejecting(groups=15).overview()
    logins = [each for each in problems(overview) if each.kind is ProblemKind.LOGIN]
    assert len(logins) == 15 and len(fold_problems(overview, logins)) == 1


@pytest.mark.parametrize(("groups", "shown"), [(8, 8), (9, 1), (90, 1)])
def test_the_replicas_of_a_dead_machine_are_folded_in_a_cluster_without_nodes(groups, shown):
    class StartedByHand(FaultyCluster):
        def status(self, address):
            return super().status(address) | ReplicaStatus(has_nodes=False)

    cluster = StartedByHand(groups)
    cluster.dead.add(cluster.hosts[2])
    overview = cluster.overview()
    assert not overview.has_nodes
    silent = [each for each in problems(overview) if each.gid and "shardkv admin member replace" in each]
    assert len(fold_problems(overview, silent)) == shown
    assert len(fold_problems(overview, silent, is_piped=True)) == groups


def test_a_figure_may_be_written_in_any_way(monkeypatch):
    monkeypatch.setattr(
        replica_problems, "format_size", lambda size, *_, **__: str(size).translate(DIGITS_AS_LETTERS)
    )
    overview = overview_with("low space", groups=15)
    (problem,) = fold_problems(overview, problems(overview))
    assert " has baaaaaaa left " in problem and problem.endswith("14 similar problems of groups 2-15")


@pytest.mark.costly
@pytest.mark.parametrize("fault", FAULTS)
def test_ten_times_the_groups_give_no_more_lines(fault):
    small, large = overview_with(fault, groups=15), overview_with(fault, groups=150)
    assert count_folded(large, *messages(large)) == count_folded(small, *messages(small))


def test_different_causes_of_one_kind_stay_apart():
    cluster = FaultyCluster(10)
    cluster.extra = {gid: {"space": "LOW"} for gid in range(1, 5)} | {5: {"space": "FULL"}}
    overview = cluster.overview()
    shown = [each for each in fold_problems(overview, problems(overview)) if each.kind is ProblemKind.SPACE]
    assert (sum("(LOW)" in each for each in shown), sum("(FULL)" in each for each in shown)) == (3, 3)


def test_a_prefixed_problem_keeps_its_kind_group_and_address():
    problem = Problem(ProblemKind.SPACE, "is full", "a:1")
    problem.gid = 7
    named = problem.with_prefix("it ")
    assert (named, named.kind, named.gid, named.address) == ("it is full", ProblemKind.SPACE, 7, "a:1")


def test_the_page_gets_the_addresses_of_the_affected_replicas():
    cluster = FaultyCluster(2)
    cluster.faults[cluster.hosts[0]] = "slow sync"
    affected = [at for gid in (1, 2) for at in cluster.members[gid] if at.startswith(cluster.hosts[0])]
    assert page_json("name", cluster.overview(), 0.0, {})["problem_addresses"] == affected


def test_the_page_gets_the_address_of_a_replica_that_only_the_controllers_report():
    cluster = FaultyCluster(2)
    overview, address = cluster.overview(), cluster.members[1][0]
    overview.nodes.nodes[1].problems.append(f"replica 4 of group 1 at {address} has lost its directory")
    overview.nodes.nodes[1].problem_kinds.append(pb.NodeStatus.OTHER)
    assert page_json("name", overview, 0.0, {})["problem_addresses"] == [address]


# ---- The problems that the controllers report for a node


def add_node(listed, id, **fields):
    node = pb.Node(id=id, address="a:1", state=pb.Node.ACTIVE, since=id)
    return listed.nodes.add(node=node, **fields)


def test_a_known_invalid_certificate_replaces_only_the_report_of_failed_calls():
    text, kinds = "any words", [pb.NodeStatus.NO_REPLY_TO_CALLS, 0]
    listed = pb.NodeList()
    status = add_node(listed, 1, is_reachable=True, problems=[text, "its fan is loud"], problem_kinds=kinds)
    status.replicas.add(gid=1, replica=1, address="a:2")
    assert node_problems(listed) == [text, "its fan is loud"]
    rejections = {"a:2": Rejection("its certificate has expired", Reason.INVALID_SERVER_CERTIFICATE)}
    certificate, other = node_problems(listed, rejections=rejections)
    assert "certificate" in certificate and other == "its fan is loud"


def test_the_advice_for_a_new_disk_replaces_the_report_of_it():
    text, kinds = "any words", [pb.NodeStatus.NEW_DISK]
    listed = pb.NodeList()
    add_node(listed, 2, is_reachable=True, problems=[text], problem_kinds=kinds)
    assert node_problems(listed) == [text]
    add_node(listed, 1)
    (problem,) = node_problems(listed)
    assert "has returned without its old disk" in problem
