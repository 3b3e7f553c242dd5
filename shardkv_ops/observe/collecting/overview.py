"""The cluster overview: the latest shard map and the status of every replica, collected by scatter-gather.

The statuses are requested concurrently, so they are not a consistent snapshot. diagnosis.py, migrations.py and
load.py derive their reports from an overview.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.nodes_pb2 import Node, NodeList
from shardkv.shardctrler.shard_map import Config, Gid, Shard, ShardId
from shardkv.wire.calls import BRIEF, WITHOUT_SIZES, Rejection
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.lookups import lookup_failure
from shardkv.wire.rpc.resolver import LookupFailure
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS, fetch_status
from shardkv.wire.status import (
    Arrival,
    NodeReport,
    ReplicaStatus,
    ShardStatus,
    Statuses,
    leader_among,
    reachable,
)
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.group_statuses import drop_non_members, gather_members, gather_statuses
from shardkv_ops.observe.collecting.leaving_groups import (
    departed_addresses,
    has_shards,
    is_trail_broken,
    on_trail,
    possibly_running,
)
from shardkv_ops.observe.collecting.node_reports import NodeReports, fetch_node_report
from shardkv_ops.observe.symptoms.login_problems import (
    describe_rejection,
    has_users_in_doubt,
    login_advice,
    role_if_rejected,
    secret_mismatch,
)
from shardkv_ops.observe.symptoms.replica_problems import disk_hangs, follower_of_unseen_leader
from shardkv_ops.planning.client import list_nodes
from shardkv_ops.planning.options import OPTIONS

# The timeout of a status request when another process waits for the overview.
STATUS_TIMEOUT_SECONDS = 1.0
# The minimum and maximum interval for polling overviews. Each overview takes server time away from clients.
POLL_INTERVAL_SECONDS = 0.1, 1.0
# Between those bounds, the interval is this fraction of the elapsed time, so it prolongs a wait only slightly.
POLL_FRACTION = 0.1
ELECTION_SECONDS = 5.0  # A wait skips an unrelated shard only if a new fault holds it up for this long.
# With more shards, the views for people and the metrics use brief statuses (`wire/brief_status.py`).
MAX_LISTED_SHARDS = 1000


@dataclass
class Overview:
    """The latest configuration, and the status of each replica. Group 0 stands for the controller."""

    config: Config
    controllers: Statuses = field(default_factory=dict)
    # The groups that hold data: those of the map, and the leaving ones (`leaving_groups.py`).
    groups: dict[Gid, Statuses] = field(default_factory=dict)
    # This maps the address of each process that rejected the status request to its reason.
    rejections: dict[str, Rejection] = field(default_factory=dict)
    # The addresses that did not reply, and whose host names could not be looked up
    # (`diagnosing/lookup_problems.py`).
    lookup_failures: dict[str, LookupFailure] = field(default_factory=dict)
    # The statuses of replicas that are catching up and are not in the map yet, by address.
    newcomers: Statuses = field(default_factory=dict)
    # The other departed groups that were asked. They hold no data, as far as any leader has reported.
    departed: dict[Gid, Statuses] = field(default_factory=dict)
    # The list is empty in a cluster that was started by hand.
    nodes: NodeList = field(default_factory=NodeList)
    # What the nodes themselves report. They are asked only if a replica or the map is missing.
    reports: NodeReports = field(default_factory=dict)
    # Why the controllers did not serve the map. The overview then has neither a map nor `nodes` (outage.py).
    failure: ControllerUnavailable | None = None
    is_brief: bool = False  # The statuses of the groups omit most shards.
    # The keys that both groups of a pair serve, and the leaders of such groups. See `double_owners.py`.
    double_owners: dict[tuple[Gid, Gid], KeyRanges] = field(default_factory=dict)
    double_owner_addresses: dict[Gid, str] = field(default_factory=dict)
    # The groups' other members, and the supervisors of the live nodes. See `levels.py`.
    learners: dict[Gid, Statuses] = field(default_factory=dict)
    supervisors: Statuses = field(default_factory=dict)

    @property
    def has_nodes(self) -> bool:
        statuses = reachable(self.controllers).values()
        return bool(self.nodes.nodes or self.reports) or any(status.has_nodes for status in statuses)

    @property
    def is_map_in_doubt(self) -> bool:
        """Whether `recover` has run on a controller, whose map may be outdated until `rebuild-map`."""
        return any(
            status.in_doubt if status else has_users_in_doubt(self.rejections.get(address))
            for address, status in self.controllers.items()
        )

    @property
    def awaits_rebuild(self) -> bool:
        """Whether the controllers wait for `rebuild-map`, after `recover` or `init --recover`."""
        # If the controllers have not sent their list of nodes, the nodes' own reports stand in for it.
        reports = self.reports.values() if self.failure is not None else ()
        nodes_know = any(report and report.is_recovering for report in reports)
        return self.is_map_in_doubt or nodes_know or self.nodes.is_recovering

    @property
    def leaving(self) -> set[Gid]:
        """The groups that have left the map, but still hold data."""
        if self.failure is not None:
            return set()  # The map is unknown.
        return self.groups.keys() & departed_addresses(self.config, self.controllers).keys()

    @property
    def replica_count(self) -> int:
        """The number of the groups' replicas, which determines the cost of an overview."""
        return sum(map(len, self.groups.values()))

    def is_last_group(self, gid: Gid) -> bool:
        """Whether the map is known to have no other group, which could take this one's shards."""
        return self.failure is None and self.config.groups.keys() <= {gid}

    def role(self, address: str, status: ReplicaStatus | None) -> str:
        """Like `format_role`, but distinguishes a rejected login and a failed lookup from a dead process."""
        if address in self.lookup_failures:
            return "lookup failed"
        return role_if_rejected(self.rejections[address]) if address in self.rejections else format_role(status)

    def replicas(self, gid: Gid) -> Statuses:
        """The statuses of a group's replicas."""
        return self.groups.get(gid, {}) if gid else self.controllers

    def leader(self, gid: Gid) -> ReplicaStatus | None:
        """The status of the group's leader, or None if no leader replied."""
        return leader_among(self.replicas(gid).values())

    def leaders(self) -> dict[Gid, ReplicaStatus]:
        """The statuses of the groups' leaders, as far as they replied."""
        return {gid: leader for gid in self.groups if (leader := self.leader(gid))}

    def shards(self, gid: Gid) -> dict[ShardId, ShardStatus]:
        """The shards that the group's leader reports. Empty if no leader replied."""
        leader = self.leader(gid)
        return leader.shards if leader else {}

    def all_shards(self) -> Iterator[tuple[Gid, ShardId, ShardStatus]]:
        """The shards that the leaders report, by group. A migrating shard appears in both of its groups."""
        for gid in sorted(self.groups):
            for shard, status in self.shards(gid).items():
                yield gid, shard, status

    def arrival(self, gid: Gid, shard: ShardId, epoch: int) -> Arrival | None:
        """The end of a recent migration to a group. The replica that reports it may no longer lead."""
        statuses = reachable(self.groups.get(gid) or self.departed.get(gid, {})).values()
        reported = [status.arrivals[shard] for status in statuses if shard in status.arrivals]
        matching = [each for each in reported if each.epoch == epoch]
        return max(matching, key=lambda each: each.bytes, default=None)

    def login_problems(self, gid: Gid) -> dict[str, str]:
        """Describe the login problems of a group's replicas, by address."""
        problems = {}
        for address, status in self.replicas(gid).items():
            if address in self.rejections:
                problems[address] = describe_rejection(self.rejections[address])
            elif status:
                mismatch = secret_mismatch(status, self.controllers.values())
                if mismatch:
                    problems[address] = mismatch
        return problems

    def login_advice(self, address: str) -> str:
        """The remedy for one of the `login_problems`."""
        return login_advice(self.rejections.get(address))

    def members(self) -> dict[Gid, dict[int, str]]:
        """Map replica numbers to addresses, by group.

        A group is included only if its leader replied, knows every address, and is not in joint consensus.
        """
        found = {}
        for gid in (*self.groups, 0):
            leader = self.leader(gid)
            if not leader or leader.members.outgoing:
                continue
            addresses = {int(number): address for number, address in leader.members.everyone()}
            if all(addresses.values()):
                found[gid] = addresses
        return found

    def voters(self) -> dict[Gid, list[str]]:
        """The voters' addresses by group, from its leader or else from the map."""
        found = {0: list(self.controllers)}
        found |= {gid: list(group.addresses) for gid, group in self.config.groups.items()}
        for gid in found:
            leader = self.leader(gid)
            voters = list(leader.members.voters.values()) if leader else []
            if voters and all(voters):  # An address is empty if the leader does not know it.
                found[gid] = voters
        return found

    def served_counts(self) -> tuple[int, int]:
        """Count the shards that their owners serve under the latest configuration, and all shards."""
        return len(self.config.by_id) - len(self.unserved()), len(self.config.by_id)

    def unserved(self, min_num: int | None = None) -> list[Shard]:
        """The shards that their owners do not serve yet under the latest configuration.

        With `min_num`, it is enough that an owner has learned that configuration.
        """
        min_num = self.config.num if min_num is None else min_num
        # A replica rejects every client until it has the users.
        ready = {
            gid: leader
            for gid, leader in self.leaders().items()
            if leader.knows_users and leader.config_num >= min_num
        }
        return [shard for shard in self.config.by_id.values() if not _is_served(shard, ready.get(shard.gid))]

    def is_other_incarnation(self, gid: Gid, status: ReplicaStatus) -> bool:
        """Whether this replica belongs to a group that has started on new disks since it joined."""
        registered = self.config.incarnations.get(gid, 0)
        return bool(registered) and status.incarnation not in ("", f"{registered:016x}")

    def has_lost_disks(self, gid: Gid) -> bool:
        """Whether the group runs on other disks than those with which it joined, and so serves nothing."""
        leader = self.leader(gid)
        return leader is not None and self.is_other_incarnation(gid, leader)

    def held_up_shards(self) -> set[ShardId]:
        """The shards whose owner or source is down or cut from the controllers, or whose migration is stuck."""
        down = {gid for gid in self.groups if self.leader(gid) is None or self.has_lost_disks(gid)}
        down |= {gid for gid, leader in self.leaders().items() if leader.map_overdue_seconds}
        held_up = {shard.id for shard in self.config.by_id.values() if shard.gid in down}
        for _, shard, status in self.all_shards():
            if status.stuck_seconds or (status.state == "PULLING" and status.peer in down):
                held_up.add(shard)
        return held_up

    def is_migrating(self) -> bool:
        """Whether any group is copying a shard from another group."""
        return any(status.state == "PULLING" for _, _, status in self.all_shards())

    def replicas_know_users(self) -> bool:
        """Whether all reachable replicas have the users. A replica without them rejects every client."""
        return all(status.knows_users for group in self.groups.values() for status in reachable(group).values())


def _is_served(shard: Shard, leader: ReplicaStatus | None) -> bool:
    """Whether a shard is served by the leader of its owner, which has the latest configuration."""
    if leader is None:
        return False
    status = leader.shards.get(shard.id)
    if status is None:
        return leader.brief.omitted > 0  # A leader omits only shards that it serves.
    return status.state == "SERVING" and status.epoch == shard.epoch and not status.waiting


def is_rejected_pull(row: ShardStatus) -> bool:
    """Whether a shard is stuck at its target, because the source has replied that it has no such migration."""
    return row.state == "PULLING" and bool(row.stuck_seconds) and row.reason in ("not_learned", "taken_back")


def has_many_shards(config: Config) -> bool:
    return len(config.by_id) > MAX_LISTED_SHARDS


def format_role(status: ReplicaStatus | None) -> str:
    """Format a replica's role for display, together with its most serious storage problem."""
    if status is None:
        return "no answer"
    if status.has_wrong_disk:
        return "REFUSED (disk)"
    if status.damage and status.damage.state_lost:
        return f"{status.role}, DAMAGED"
    if status.read_only:
        return f"{status.role}, READ-ONLY"
    if disk_hangs(status):
        return f"{status.role}, disk HANGS"
    return status.role if status.space == "ENOUGH" else f"{status.role}, disk space {status.space}"


# ---- Collecting statuses


async def fetch_overview(
    controller: ControllerClient,
    dialer: Dialer,
    controllers: Sequence[str],
    timeout: float,
    status_timeout: float = STATUS_TIMEOUT_SECONDS,
    with_sizes: bool = True,
    may_be_brief: bool = False,
    config: Config | None = None,
) -> Overview:
    """Fetch the shard map and the status of every process. Raises ControllerUnavailable within `timeout`.

    `status_timeout` limits each status request. With `with_sizes=False`, the groups do not measure the sizes
    of their shards, which a caller that polls does not need. With `may_be_brief`, a cluster with many shards
    sends brief statuses. A caller that has the latest map passes it as `config`.
    """
    overview = Overview(config or await controller.query(None, timeout))
    overview.is_brief = may_be_brief and has_many_shards(overview.config)
    if controllers and controller.last_address not in controllers:
        # The addresses may be those of nodes. Calling the controllers instead saves a wait for a silent one.
        status = await fetch_status(dialer, controller.last_address, "ctl.status", status_timeout)
        if status and status.has_nodes:
            controllers = [address for _, address in status.members.everyone()] or controllers
    payload = b"" if with_sizes else WITHOUT_SIZES
    if overview.is_brief:
        payload += BRIEF
    fan_out = FanOut(dialer)
    redirects: dict[str, str] = {}

    collector = GroupCollector(overview, dialer, fan_out, status_timeout, payload)
    overview.controllers, _ = await asyncio.gather(
        _fetch_controllers(dialer, controllers, status_timeout, overview.rejections, redirects),
        collector.add_groups_of_map(),
    )
    if not reachable(overview.controllers):  # The addresses may be those of nodes, which can be down or stale.
        redirects[""] = controller.last_address
    await _add_other_controllers(overview.controllers, redirects, dialer, status_timeout, overview.rejections)
    await collector.add_leaving_groups()
    await collector.refresh_rejected_targets()
    if overview.has_nodes:
        try:
            overview.nodes = await list_nodes(controller, timeout)
        except ControllerUnavailable:
            # Only the leader lists the nodes. If just this machine is cut off from it, the rest is still true.
            if follower_of_unseen_leader(overview.controllers) is None:
                raise
        await _add_node_reports(overview, dialer, fan_out, status_timeout)
    subtract_median_clock(overview)
    await _add_newcomers(overview, dialer, status_timeout)
    add_lookup_failures(overview, dialer)
    return overview


class GroupCollector:
    """Adds the statuses of groups to an overview. `timeout` and `payload` are those of each request."""

    def __init__(
        self, overview: Overview, dialer: Dialer, fan_out: FanOut, timeout: float, payload: bytes
    ) -> None:
        self._overview, self._dialer, self._fan_out = overview, dialer, fan_out
        self._timeout, self._payload = timeout, payload

    async def add_groups_of_map(self) -> None:
        addresses = {gid: group.addresses for gid, group in self._overview.config.groups.items()}
        self._overview.groups = await self._fetch_groups(addresses, self._timeout)

    async def add_leaving_groups(self) -> None:
        """The overview must have the controllers and the groups of the map."""
        overview = self._overview
        addresses = departed_addresses(overview.config, overview.controllers)
        if not addresses:
            return
        await self._follow_trail(addresses)
        if is_trail_broken(overview.config, overview.groups):
            running = possibly_running(overview.controllers) & addresses.keys()
            await self.add_departed({gid: addresses[gid] for gid in sorted(running)})
            await self._follow_trail(addresses)

    async def refresh_rejected_targets(self) -> None:
        """Ask the targets of migrations that their sources have rejected again, now that those have replied.

        If such a migration ends between the target's status and the source's, neither shows a copy of the
        shard, and it would be reported as lost. A source deletes its copy only after the target has one.
        """
        overview = self._overview
        targets = {gid for gid, _, row in overview.all_shards() if is_rejected_pull(row)}
        addresses = {gid: list(overview.groups[gid]) for gid in sorted(targets)}
        overview.groups |= await self._fetch_groups(addresses, self._timeout)

    async def add_departed(self, addresses: Mapping[Gid, Sequence[str]]) -> None:
        """Ask those of these groups that were not asked yet. Their hosts may be gone, so the wait is short."""
        overview = self._overview
        asked = overview.groups.keys() | overview.departed.keys()
        new = {gid: each for gid, each in addresses.items() if gid not in asked}
        found = await self._fetch_groups(new, min(self._timeout, STATUS_TIMEOUT_SECONDS))
        for gid, replicas in found.items():
            if has_shards(replicas):
                overview.groups[gid] = replicas
            else:
                overview.departed[gid] = replicas

    async def _follow_trail(self, departed: Mapping[Gid, Sequence[str]]) -> None:
        overview = self._overview
        while gids := on_trail(overview.config, overview.groups) & (departed.keys() - overview.groups.keys()):
            addresses = {gid: departed[gid] for gid in sorted(gids)}
            overview.groups |= await self._fetch_groups(addresses, self._timeout)
            for gid in gids:
                overview.departed.pop(gid, None)

    async def _fetch_groups(
        self, addresses: Mapping[Gid, Sequence[str]], timeout: float
    ) -> dict[Gid, Statuses]:
        replies = await asyncio.gather(*(self._fetch_group(gid, addresses[gid], timeout) for gid in addresses))
        return dict(zip(addresses, replies, strict=True))

    async def _fetch_group(self, gid: Gid, addresses: Sequence[str], timeout: float) -> Statuses:
        rejections = self._overview.rejections
        has_departed = gid not in self._overview.config.groups

        async def fetch_replica(address: str) -> ReplicaStatus | None:
            status = await fetch_status(self._dialer, address, "kv.status", timeout, self._payload, rejections)
            is_reused = has_departed and status is not None and status.gid != gid
            return None if is_reused else status

        async with self._fan_out.admit(addresses):
            return await gather_members(addresses, fetch_replica, rejections)


async def fetch_controller_statuses(dialer: Dialer, controllers: Sequence[str]) -> Statuses:
    """Fetch the statuses of these controllers and of the other members that they report."""
    redirects: dict[str, str] = {}
    statuses = await _fetch_controllers(dialer, controllers, INTERACTIVE_TIMEOUT_SECONDS, None, redirects)
    await _add_other_controllers(statuses, redirects, dialer, INTERACTIVE_TIMEOUT_SECONDS, {})
    return statuses


async def _fetch_controllers(
    dialer: Dialer,
    addresses: Sequence[str],
    timeout: float,
    rejections: dict[str, Rejection] | None,
    redirects: dict[str, str] | None = None,
    known: Iterable[ReplicaStatus | None] = (),
) -> Statuses:
    async def fetch(address: str) -> ReplicaStatus | None:
        return await fetch_status(
            dialer, address, "ctl.status", timeout, rejections=rejections, redirects=redirects
        )

    return await gather_statuses(addresses, fetch, known)


async def _add_other_controllers(
    known: Statuses, redirects: dict[str, str], dialer: Dialer, timeout: float, rejections: dict[str, Rejection]
) -> None:
    """Make `known` match the membership, since a user may name one controller, a removed one, or a node."""
    candidates = [each for address in known for each in dialer.candidates(address)]
    for address in redirects:
        known.pop(address, None)
    known |= await _fetch_controllers(dialer, sorted({*redirects.values()} - {*known}), timeout, rejections)
    if not reachable(known):  # A name may have led to a machine that knows no live controller.
        named = await _controllers_named_by(dialer, candidates, timeout)
        known |= await _fetch_controllers(dialer, sorted(named - {*known}), timeout, rejections)
    # Compare replica numbers too, because one controller may have two host names.
    numbers = {str(status.replica) for status in reachable(known).values()}
    others = dict.fromkeys(
        address
        for status in reachable(known).values()
        for number, address in status.members.everyone()
        if address and number not in numbers and address not in known
    )
    known |= await _fetch_controllers(dialer, list(others), timeout, rejections, known=known.values())
    drop_non_members(known, rejections)


async def _controllers_named_by(dialer: Dialer, addresses: Sequence[str], timeout: float) -> set[str]:
    """The controllers that the nodes or controllers at these addresses know."""
    redirects: dict[str, str] = {}
    statuses = reachable(await _fetch_controllers(dialer, addresses, timeout, None, redirects)).values()
    members = {address for status in statuses for _, address in status.members.everyone()}
    return {*members, *redirects.values()} - {""}


async def _add_node_reports(overview: Overview, dialer: Dialer, fan_out: FanOut, timeout: float) -> None:
    """If a replica or the map is missing, ask the nodes, which know why and where the data is."""

    async def fetch_report(address: str) -> NodeReport | None:
        async with fan_out.admit([address]):
            return await fetch_node_report(dialer, address, timeout)

    async def fetch_replica(address: str) -> ReplicaStatus | None:
        async with fan_out.admit([address]):
            return await fetch_status(dialer, address, "kv.status", timeout, WITHOUT_SIZES)

    listed = overview.nodes
    groups = (overview.controllers, *overview.groups.values())
    all_have_replied = all(status for replicas in groups for status in replicas.values())
    if all_have_replied and not listed.is_recovering:
        return
    present = [status for status in listed.nodes if status.node.state != Node.REMOVED]
    # A node whose heartbeats have stopped would only cost another timeout.
    alive = sorted({each.node.address for each in present if each.silent_ms < 1000 * OPTIONS.call_seconds})
    reports = await asyncio.gather(*map(fetch_report, alive))
    overview.reports = dict.fromkeys(each.node.address for each in present)
    overview.reports.update(zip(alive, reports, strict=True))
    if listed.is_recovering and not overview.config.groups:  # A rebuild needs the groups' leaders.
        hosted = [each for report in reports if report for each in report.replicas if each.gid]
        statuses = await asyncio.gather(*(fetch_replica(each.address) for each in hosted))
        for replica, status in zip(hosted, statuses, strict=True):
            overview.groups.setdefault(replica.gid, {})[replica.address] = status


async def _add_newcomers(overview: Overview, dialer: Dialer, timeout: float) -> None:
    """Fetch the statuses of learners whose snapshots fail, because only they know why."""
    addresses = []
    for gid, replicas in overview.groups.items():
        leader = overview.leader(gid)
        if not leader:
            continue
        for number, address in leader.members.everyone():
            progress = leader.catching_up.get(number)
            if address not in replicas and progress and progress.failed_snapshots:
                addresses.append(address)
    statuses = await asyncio.gather(
        *(fetch_status(dialer, address, "kv.status", timeout, WITHOUT_SIZES) for address in addresses)
    )
    overview.newcomers = dict(zip(addresses, statuses, strict=True))


def add_lookup_failures(overview: Overview, dialer: Dialer) -> None:
    """Record which of the silent replicas and nodes may only be silent because of the name server."""
    groups = (overview.controllers, *overview.groups.values())
    silent = [address for replicas in groups for address, status in replicas.items() if status is None]
    silent += [address for address, report in overview.reports.items() if report is None]
    for address in silent:
        failure = lookup_failure(dialer.resolver, address)
        if failure and address not in overview.rejections:
            overview.lookup_failures[address] = failure


def subtract_median_clock(overview: Overview) -> None:
    """Make each `wall_ahead_ms` relative to the median wall clock of the cluster."""
    statuses = [
        status
        for replicas in (overview.controllers, *overview.groups.values())
        for status in reachable(replicas).values()
        if status.wall_ms
    ]
    median_ms = median(status.wall_ahead_ms for status in statuses) if statuses else 0
    for status in statuses:
        status.wall_ahead_ms -= median_ms


class AwaitedShards:
    """The shards that a wait still needs to see served.

    The balancer's moves may overlap without end, so there may be no moment at which all shards are served. Once
    the map has changed during a wait, keys that were seen served therefore stay done.

    `is_own` selects the shards that the waiting command concerns, among those of the first overview. Any other
    shard is awaited only while no fault holds it up. By default, the command concerns all shards. With
    `only_own`, no other shard is awaited.
    """

    def __init__(self, is_own: Callable[[Shard], bool] | None = None, only_own: bool = False) -> None:
        self.ids: set[ShardId] = set()
        self.skipped: set[ShardId] = set()  # These are not served, but held up and not the command's own.
        self._is_own = is_own
        self._only_own = only_own
        self._own: set[ShardId] = set()
        self._first_num: int | None = None
        self._config = Config()  # The map to which the sets of ids refer.

    def update(self, overview: Overview) -> None:
        """A repeated call with the same overview changes nothing."""
        config = overview.config
        if self._first_num is None:
            self._own = {shard.id for shard in config.by_id.values() if self._is_own and self._is_own(shard)}
        elif config.num != self._config.num:
            self._own = self._successors(self._own, config)
        if self._first_num is None or config.num < self._first_num:  # A recovery may set the map back.
            self._first_num = config.num
        unserved = {shard.id for shard in overview.unserved(self._first_num)}
        if config.num > self._first_num:
            unserved &= self._successors(self.ids | self.skipped, config)
        if self._only_own:
            unserved &= self._own
        self.skipped = (unserved - self._own) & overview.held_up_shards() if self._is_own else set()
        self.ids = unserved - self.skipped
        self._config = config

    def require(self, shards: Collection[ShardId]) -> None:
        """From the next update on, treat these shards as the command's own."""
        self._own.update(shards)

    def _successors(self, ids: Collection[ShardId], config: Config) -> set[ShardId]:
        """The shards of `config` that have keys of the shards `ids` of the previous map.

        Splits and merges change the ids, so this goes by keys. Of two overlapping shards, one has the first key
        of the other.
        """
        previous = self._config
        with_first_keys = {config.lookup(previous.by_id[id].start).id for id in ids}
        split_off = {shard.id for shard in config.by_id.values() if previous.lookup(shard.start).id in ids}
        return with_first_keys | split_off


async def wait_until_served(
    fetch: Callable[[], Awaitable[Overview]],
    timeout: float,
    on_progress: Callable[[int, int], None],
    all_replicas: bool = False,
    awaited: AwaitedShards | None = None,
) -> bool:
    """Poll until every shard has been seen served. Returns whether that happened in time.

    With `all_replicas`, also wait until every reachable replica admits clients, including the followers.
    `awaited` continues an earlier wait.
    """
    awaited = awaited or AwaitedShards()
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    skipped_from: dict[ShardId, float] = {}  # Until then, the wait still includes each skipped shard.
    grace_seconds = 0.0  # Only a fault that begins during the wait may be a mere election.
    while True:
        overview = await fetch()
        serving, total = overview.served_counts()
        on_progress(serving, total)
        awaited.update(overview)
        grace_end = min(loop.time() + grace_seconds, started_at + timeout)
        skipped_from = {shard: skipped_from.get(shard, grace_end) for shard in awaited.skipped}
        grace_seconds = ELECTION_SECONDS
        is_done = not awaited.ids and all(at <= loop.time() for at in skipped_from.values())
        if is_done and (not all_replicas or overview.replicas_know_users()):
            return True
        elapsed = loop.time() - started_at
        if elapsed >= timeout or not overview.config.groups:  # Without a group, waiting cannot help.
            return False
        min_interval, max_interval = POLL_INTERVAL_SECONDS
        interval = min(max(min_interval, elapsed * POLL_FRACTION), max_interval)
        await asyncio.sleep(min(interval, timeout - elapsed))
