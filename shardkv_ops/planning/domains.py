"""Failure domains, and the rule of safe placement: a group keeps a majority without any one host or zone. Pure.

`vital_domains` is the rule. `status` reports its violations, and the planner, the founding and the check of a
decommission obey it for each kind of domain of which the cluster has enough.
"""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.wire.util.address import host_of
from shardkv_ops.planning.options import MIN_DOMAINS

HOST, ZONE = "host", "zone"


class Domain(NamedTuple):
    """Machines that may fail together. The nodes without a zone may all be in one place, so they form one."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" if self.name else "the zone of the nodes without --zone"


def domains_of(address: str, zone: str = "") -> tuple[Domain, Domain]:
    """The host and the zone of a process."""
    host = host_of(address).lower().removesuffix(".")
    return Domain(HOST, "127.0.0.1" if host in ("localhost", "::1") else host), Domain(ZONE, zone)


def vital_domains(domains: Iterable[Domain], voters: int) -> dict[Domain, int]:
    """The domains whose failure would stop a group, with the number of its voters in each.

    `domains` lists the domains of each voter. No placement helps against the loss of a single voter.
    """
    return {domain: count for domain, count in Counter(domains).items() if count > 1 and 2 * count >= voters}


def enforced_kinds(nodes: Iterable[pb.Node]) -> set[str]:
    """The kinds of domain over which the planner spreads the voters. Dead nodes count until their removal."""
    present = (node for node in nodes if node.state != pb.Node.REMOVED)
    named = {domain for node in present for domain in domains_of(node.address, node.zone) if domain.name}
    return {kind for kind, count in Counter(domain.kind for domain in named).items() if count >= MIN_DOMAINS}
