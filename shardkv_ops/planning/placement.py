"""The placement constraints: which nodes may get a replica, and which of them is best. Pure.

No two voters of a group share a node, and no host or zone is vital to it (`domains.py`). A target has the disk
space and a free port. Among the legal targets, the best one has the lowest share of its slots in use. Counts
include the pending changes, so that one round can plan several steps.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv_ops.planning.domains import ZONE, Domain, domains_of, enforced_kinds, vital_domains
from shardkv_ops.planning.options import NodeOptions

MAX_EXPLAINED_NODES = 3  # If no node can take a replica, the text gives the reasons of this many.
UNREACHABLE = "is unreachable"
NEW_DISK = "has a new disk, and its old one is neither dead nor decommissioned yet"
REMOVED_ADVICE = (
    "is decommissioned, but still runs, and gets no replicas: stop it. To add it again, give it another --data "
    "or, in Kubernetes, delete its claim and its pod"
)


@dataclass(slots=True, eq=False)
class Site:
    """A node, with the counts by which it is chosen."""

    node: pb.Node
    address: str
    slots: int
    domains: tuple[Domain, ...] = ()  # Its host and its zone, as far as the cluster has enough of them.
    heartbeat: pb.Heartbeat | None = None  # It is None if the node is unreachable.
    obstacle: str = ""  # Why the node gets no replicas, as a phrase that follows its address.
    is_unusable: bool = False  # It sends heartbeats, but it or a new replica does not reply to calls.
    load: int = 0  # The group replicas that it has once the pending changes are done.
    leaving: int = 0  # The group replicas that pending changes move away.
    copies_in: int = 0  # The new replicas on it that are being copied.
    copies_out: int = 0  # The new replicas that its leaders are copying to.
    has_slow_copy: bool = False  # One of these copies, in or out, is not known to be fast.
    leaders: int = 0  # The groups that it leads.
    spare_bytes: float = 0.0
    ports: int = 0  # The number of ports for replicas.
    used_addresses: set[str] = field(default_factory=set)

    @property
    def free_slots(self) -> int:
        return max(0, self.slots - self.load)

    @property
    def domain(self) -> Domain:
        """The widest failure domain, in which a group of three may have one voter."""
        return self.domains[-1] if self.domains else Domain("node", self.address)

    @property
    def zones(self) -> tuple[Domain, ...]:
        return tuple(domain for domain in self.domains if domain.kind == ZONE)

    @property
    def share(self) -> float:
        return self.load / self.slots

    @property
    def share_with_one_more(self) -> float:
        """The share of its slots that would be in use if it got a replica."""
        return (self.load + 1) / self.slots

    @property
    def share_with_one_less(self) -> float:
        return (self.load - 1) / self.slots

    def rank(self) -> tuple[float, int, str]:
        """The order of the targets for a replica. The lowest is the best."""
        return self.share_with_one_more, self.copies_in, self.address

    def can_store(self, size: float) -> bool:
        return size < self.spare_bytes and len(self.used_addresses) < self.ports

    def max_copies(self, options: NodeOptions) -> int:
        """The present limit on `copies_in`, and on `copies_out`.

        A new copy counts as slow until it is measured. So the copies of a large node increase one at a time,
        and stop increasing when they slow each other down.
        """
        if self.has_slow_copy:
            return options.max_copies
        return max(options.max_copies, self.slots // options.slots_per_copy)

    def take_address(self, replica: int) -> str:
        """Reserve a free port. The choice rotates, so that a port that another program has is not retried."""
        host = self.address.rpartition(":")[0]
        for step in range(self.ports):
            port = self.node.first_port + (replica - 1 + step) % self.ports
            address = f"{host}:{port}"
            if address not in self.used_addresses:
                self.used_addresses.add(address)
                return address
        raise AssertionError("`can_store` has found a free port")


def make_sites(
    nodes: Collection[pb.Node], heartbeats: Mapping[int, pb.Heartbeat], used: Iterable[str]
) -> dict[int, Site]:
    """The sites of all nodes, by id. `used` has the addresses that replicas have or that the map lists."""
    kinds = enforced_kinds(nodes)
    ports_by_host: dict[str, dict[str, int]] = {}
    for address in used:
        host, _, port = address.rpartition(":")
        ports_by_host.setdefault(host, {})[address] = int(port)
    sites: dict[int, Site] = {}
    active_addresses: set[str] = set()  # Of several active nodes at one address, only the oldest is a target.
    for node in sorted(nodes, key=lambda node: (node.since, node.id)):
        domains = tuple(domain for domain in domains_of(node.address, node.zone) if domain.kind in kinds)
        site = sites[node.id] = Site(node, node.address, node.slots, domains)
        first, last = node.first_port, node.last_port
        on_host = ports_by_host.get(site.address.rpartition(":")[0], {})
        site.used_addresses = {address for address, port in on_host.items() if first <= port <= last}
        site.ports = last - first + 1
        site.heartbeat = heartbeats.get(node.id)
        if node.state in (pb.Node.DRAINING, pb.Node.REMOVED):
            site.obstacle = "is decommissioned"
        elif node.state == pb.Node.ACTIVE and site.address in active_addresses:
            # The old disk may only have failed to mount. Its replicas are intact if it returns.
            site.obstacle = NEW_DISK
        elif site.heartbeat is None or node.state == pb.Node.DEAD:
            site.obstacle = UNREACHABLE
        elif not site.heartbeat.failure:  # A disk that rejects writes may still report free space.
            site.spare_bytes = site.heartbeat.spare_bytes
        if node.state == pb.Node.ACTIVE:
            active_addresses.add(site.address)
    return sites


def conflict(site: Site, others: Collection[Site], voters: int) -> Domain | None:
    """The node, host or zone that would have too many voters with one on `site` and the rest on `others`."""
    if any(other.address == site.address for other in others):
        return Domain("node", site.address)
    return _first_vital(site.domains, others, voters)


def _first_vital(own: tuple[Domain, ...], others: Collection[Site], voters: int) -> Domain | None:
    """The first of a voter's `own` domains that would have too many voters, counting those on `others`."""
    shared = [domain for other in others for domain in other.domains if domain in own]
    if not shared:
        return None
    return next(iter(vital_domains([*own, *shared], voters)), None)


class Targets:
    """The nodes that may get replicas, ranked within each zone."""

    def __init__(self, sites: Collection[Site]) -> None:
        self._all = sites
        self.sites = [site for site in sites if not site.obstacle]
        self._by_zone: dict[tuple[Domain, ...], list[Site]] = {}
        for site in sorted(self.sites, key=Site.rank):
            self._by_zone.setdefault(site.zones, []).append(site)

    def reserve(self, site: Site, load: int, size: float = 0.0) -> None:
        """Count a replica that arrives at a site, or with a negative `load` one that leaves."""
        site.load += load
        site.spare_bytes -= size
        self._by_zone.get(site.zones, []).sort(key=Site.rank)

    def best(
        self, others: Sequence[Site], voters: int, size: float, avoid: Collection[Site] = ()
    ) -> Site | None:
        """The best legal node for one of `voters` voters, whose other voters are on `others`."""
        found = []
        for zones, sites in self._by_zone.items():
            if _first_vital(zones, others, voters):
                continue
            for site in sites:
                if site.can_store(size) and site not in avoid and not conflict(site, others, voters):
                    found.append(site)
                    break
        return min(found, key=Site.rank, default=None)

    def explain(self, others: Sequence[Site], voters: int, size: float, outdated: Collection[Site] = ()) -> str:
        """Why `best` finds no node, if it avoids the `outdated` ones."""
        taken = {other.address for other in others}
        candidates = [
            site for site in self._all if site.address not in taken and site.node.state == pb.Node.ACTIVE
        ]
        if not candidates:
            return "there are too few nodes, since each voter needs one of its own: add a node"
        reasons = []
        names_unreachable = False
        for site in candidates[:MAX_EXPLAINED_NODES]:
            domain = conflict(site, others, voters)
            if domain:
                reason = f"would give {domain} a majority"
            elif site in outdated:
                reason = "runs a version that is too old for the group: upgrade it"
            elif site.heartbeat is not None and site.heartbeat.failure:
                reason = f"cannot carry out its orders: {site.heartbeat.failure}"
            elif site.obstacle:
                reason = site.obstacle
                names_unreachable |= site.obstacle == UNREACHABLE
            elif size >= site.spare_bytes:
                reason = f"has less than {size:,.0f} bytes to spare"
            else:
                reason = "has no free port"
            reasons.append(f"{site.address} {reason}")
        if len(candidates) > MAX_EXPLAINED_NODES:
            reasons.append("and so on")
        text = "; ".join(reasons)
        return f"{text}. If those machines are gone for good, add new ones" if names_unreachable else text

    def capacity(self, voters: int) -> int:
        """The number of groups that fit into the slots, with each voter in another failure domain."""
        slots: dict[Domain, int] = {}
        for site in self._all:
            if site.is_unusable or not site.obstacle:
                usable = min(site.load, site.slots) if site.is_unusable else site.slots
                slots[site.domain] = slots.get(site.domain, 0) + usable
        return groups_that_fit(slots.values(), voters)


def groups_that_fit(slots_by_domain: Iterable[int], voters: int) -> int:
    """The number of groups that fit into these slots, with each voter in another failure domain."""
    # A domain holds at most one replica of each group, so the largest ones may have slots left over. If each
    # group has a voter in each of the `large` largest domains, the others must hold its other voters. That
    # gives one upper bound for each value of `large`, and the lowest of them can be reached.
    ranked = sorted(slots_by_domain, reverse=True)
    return min(sum(ranked[large:]) // (voters - large) for large in range(voters))
