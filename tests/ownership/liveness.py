"""Checks that from every state, the groups' tasks and the advice of `status` lead to a healthy cluster.

Those moves are called *progress*. The check follows them backwards from the healthy clusters. It also finds
livelocks, and it covers advice that makes matters worse, because the state after any advice must pass it too.
"""

from collections import defaultdict

from tests.ownership.writes import KEYS, copies_at

STUCK = "the advice does not lead to a healthy cluster"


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
    """Progress depends on neither the writes nor the faults to come, so the vertices are only clusters."""

    def __init__(self):
        self._successors = {}

    def add(self, cluster, successors):
        self._successors[cluster] = successors

    def stuck_clusters(self):
        """The dead ends and livelocks in which the clusters end up that can never become healthy.

        A cluster that was not explored counts as healthy. The search has then failed for another reason.
        """
        predecessors = defaultdict(list)
        for cluster, successors in self._successors.items():
            for successor in successors:
                predecessors[successor].append(cluster)
        healthy = {cluster for cluster in self._successors if not ailment(cluster)}
        unexplored = predecessors.keys() - self._successors.keys()
        stuck = self._successors.keys() - _reachable(healthy | unexplored, predecessors)
        reach = {cluster: _reachable({cluster}, self._successors) for cluster in stuck}
        return {cluster for cluster in stuck if all(cluster in reach[later] for later in reach[cluster])}


def _reachable(clusters, edges):
    found, pending = set(clusters), list(clusters)
    while pending:
        for cluster in edges.get(pending.pop(), ()):
            if cluster not in found:
                found.add(cluster)
                pending.append(cluster)
    return found
