"""Checks that from every state, the groups' tasks and the advice of `status` lead to a healthy cluster.

Those moves are called *progress*. The check follows them backwards from the healthy clusters. It also finds
livelocks, and it covers advice that makes matters worse, because the state after any advice must pass it too.

Without a disaster, the operator repairs nothing, so every change must end by itself.
"""

from collections import defaultdict
from typing import NamedTuple

from tests.ownership.cluster import Cluster
from tests.ownership.writes import KEYS, copies_at

STUCK = "the advice does not lead to a healthy cluster"
FALSE_ALARM = "`status` reports a loss without a disaster"


class Vertex(NamedTuple):
    """All that progress depends on. The writes and the faults to come make no difference."""

    cluster: Cluster
    is_damaged: bool


def vertex_of(state):
    return Vertex(state.cluster, bool(state.damaged))


def ailment(cluster):
    """Why the cluster is not healthy, or an empty string."""
    if not cluster.groups:
        return ""  # Only a new group could help, which the search cannot create.
    if not cluster.controllers.is_intact:
        return "the map is in doubt"
    config = cluster.controllers.machine.config
    for position, key in enumerate(KEYS):
        owner = config.lookup(key).gid
        copy = owner and cluster.states[owner] and copies_at(cluster.states[owner])[position]
        if not copy or not copy.is_owned:
            return "a key is not served by its group in the map"
    for group in cluster.groups:
        descriptors = group.view.ownership.descriptors.values()
        if group.memory and (group.gid in config.groups or descriptors):
            return "a recovery does not end"
        if any(each.peer or each.queue or each.halted_for for each in descriptors):
            return "a change of a shard does not end"
    return ""


class ProgressGraph:
    def __init__(self):
        self._successors = {}

    def add(self, vertex, clusters):
        self._successors[vertex] = [Vertex(cluster, vertex.is_damaged) for cluster in clusters]

    def stuck_vertices(self):
        """The dead ends and livelocks in which the clusters end up that can never become healthy.

        A cluster that was not explored counts as healthy. The search has then failed for another reason.
        """
        predecessors = defaultdict(list)
        for vertex, successors in self._successors.items():
            for successor in successors:
                predecessors[successor].append(vertex)
        healthy = {vertex for vertex in self._successors if not ailment(vertex.cluster)}
        unexplored = predecessors.keys() - self._successors.keys()
        stuck = self._successors.keys() - _reachable(healthy | unexplored, predecessors)
        reach = {vertex: _reachable({vertex}, self._successors) for vertex in stuck}
        return {vertex for vertex in stuck if all(vertex in reach[later] for later in reach[vertex])}


def _reachable(vertices, edges):
    found, pending = set(vertices), list(vertices)
    while pending:
        for vertex in edges.get(pending.pop(), ()):
            if vertex not in found:
                found.add(vertex)
                pending.append(vertex)
    return found
