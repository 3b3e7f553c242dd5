"""Diagnoses the processes that an overview lacks because the lookup of their host names has failed.

Such a process must not be reported as dead: the advice for a dead process (restart it, replace its disk, give
its data up) does not help, and can destroy data. So a group is *hidden* if it shows no leader while a lookup
for one of its replicas has failed. Its only problem is then that lookup.

There is one exception. In Kubernetes and in some clouds, the name of a machine disappears with the machine. So
a name that does not exist hides nothing if the cluster itself confirms the loss.
"""

from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.rpc.resolver import LookupFailure
from shardkv.wire.status import reachable
from shardkv_ops.observe.collecting.node_reports import node_of
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind

LOOKUP_ADVICE = "Check the name and this machine's name servers. If they are only slow, raise --timeout"


def lookup_problems(overview: Overview) -> list[Problem]:
    """One problem for each failed lookup, with the addresses that it affects."""
    addresses_by_failure: dict[LookupFailure, list[str]] = {}
    for address, failure in sorted(overview.lookup_failures.items()):
        addresses_by_failure.setdefault(failure, []).append(address)
    return [
        Problem(
            ProblemKind.LOOKUP,
            f"{failure.text}, so it is unknown what runs at {', '.join(addresses)}. {LOOKUP_ADVICE}",
        )
        for failure, addresses in addresses_by_failure.items()
    ]


def is_hidden(overview: Overview, gid: Gid) -> bool:
    """Whether failed lookups may be the only reason why a group shows no leader."""
    failures = [overview.lookup_failures[at] for at in overview.replicas(gid) if at in overview.lookup_failures]
    if not failures or overview.leader(gid):
        return False
    are_names_gone = all(failure.is_missing for failure in failures)
    return not (are_names_gone and _is_loss_confirmed(overview, gid))


def _is_loss_confirmed(overview: Overview, gid: Gid) -> bool:
    """Whether processes of the cluster also lack a group's leader."""
    replicas = overview.replicas(gid)
    statuses = reachable(replicas).values()
    if statuses:
        return not any(status.leader for status in statuses)
    if overview.failure is not None:
        # Without controllers, a survivor may be unable to check our login, or to start. Its node replies.
        return any(overview.reports.get(node_of(overview.reports, address)) for address in replicas)
    silent_nodes = {status.node.address for status in overview.nodes.nodes if not status.is_reachable}
    unresolved = [address for address in replicas if address in overview.lookup_failures]
    return all(node_of(overview.reports, address) in silent_nodes for address in unresolved)
