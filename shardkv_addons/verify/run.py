"""A run of `shardkv verify`: it keeps owners at work in every shard, and gives a verdict in bounded time."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from math import ceil
from random import Random

from shardkv import AsyncShardClerk, PermissionDenied, ShardInfo, ShardKVError, ShardMap
from shardkv.client.core.operations import Consistency
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.verify.judge import Accounts, Counter, Register
from shardkv_addons.verify.owners import Environment, Owner, Pacer, now
from shardkv_addons.verify.placement import fits, place_site, range_below
from shardkv_addons.verify.report import OUTAGE_SECONDS, Report, name_group, name_shards
from shardkv_ops.admin.api.internal import Administration

TICK_SECONDS = 0.1  # Outages are measured to this precision.
MAP_SECONDS = 1.0  # The interval at which the run looks for a new shard map.
# The interval between two progress lines is a tenth of the run so far, within these bounds.
PROGRESS_SECONDS = (5.0, 3600.0)
# The final reads and deletes get this long, for a group to return, and three timeouts for their calls.
FINISH_SECONDS = 45.0
# A *team* has this many owners of registers, one of a counter, and two of accounts. One team keeps up with this
# many calls per second, if a call takes up to 50 ms. A site gets more teams for a higher rate, up to a limit.
TEAM_REGISTER_OWNERS, TEAM_RATE, MAX_TEAMS = 4, 100, 32
# An owner has up to this many registers, or fewer if the run would have more than the total, but at least two.
OWNER_REGISTERS, TOTAL_REGISTERS = 16, 16_384
PARTNER_CANDIDATES = 32  # The other site of a transfer is the best of this many random ones.
TOO_NARROW = "too narrow for the run's keys"


@dataclass(frozen=True, slots=True)
class Plan:
    name: str  # It must be random, and match `NAME_PATTERN`.
    seconds: float
    rate: float = 200.0  # In calls per second.
    prefix: bytes = b""
    consistency: Consistency = "leader"
    has_transfers: bool = True
    timeout: float = 10.0  # That of the clerks, in seconds.


@dataclass(slots=True)
class _Site:
    number: int
    prefix: bytes
    owners: list[Owner] = field(default_factory=list)


class Verification:
    """One run. Any thread or signal handler may call `stop` and `abandon`."""

    _shared: Environment  # `run` creates it.

    def __init__(self, plan: Plan, rng: Random, print_line: Callable[[str], None]) -> None:
        self.report = Report(plan.name, print_line)
        self._plan, self._rng = plan, rng
        self._is_stopped = self._is_abandoned = False
        self._sites: dict[int, list[_Site]] = {}  # Those of each checked shard, from the oldest.
        self._site_count = 0
        self._tasks: dict[Owner, asyncio.Task[None]] = {}  # The owners that have not finished.

    def stop(self, accident: str = "") -> None:
        """End the load, and go on to the final reads. An `accident` that cuts it short prevents a pass."""
        if accident and not self._is_stopped:
            self.report.obstacles.append(accident)
        self._is_stopped = True

    def abandon(self) -> None:
        """End the run at once, even if that leaves keys unread or undeleted."""
        self._is_stopped = self._is_abandoned = True

    async def run(
        self, clerks: Sequence[AsyncShardClerk], admin: Administration, shard_map: ShardMap
    ) -> Report:
        """This needs at least two clerks, and does not close them. `shard_map` is the current one."""
        plan = self._plan
        self._shared = Environment(
            clerks, plan.consistency, self._rng, Pacer(plan.rate), self.report, shard_map
        )
        self._cover(shard_map)
        following = asyncio.create_task(self._follow_map(admin))
        try:
            await self._run_load()
            self.stop()
            if not following.cancel():
                following.result()  # Only a bug can have ended it.
            await self._finish()
        finally:
            await cancel_and_wait(following, *self._tasks.values())
        self.report.obstacles += [*self._explain_unwritten(), *self._explain_unfinished()]
        if not self.report.obstacles:
            self.report.obstacles += [*self._explain_missing_kinds(), *self._explain_missing_groups()]
        self.report.may_have_left_keys = any(owner.may_have_keys for owner in self._tasks)
        return self.report

    async def _run_load(self) -> None:
        report, began = self.report, now()
        min_interval, max_interval = PROGRESS_SECONDS
        next_progress = min_interval
        while (
            report.seconds < self._plan.seconds and self._tasks and not (self._is_stopped or self._is_denied())
        ):
            await asyncio.sleep(TICK_SECONDS)
            self._observe_owners()
            report.seconds = now() - began
            if next_progress <= report.seconds < self._plan.seconds:
                report.announce_progress()
                next_progress = report.seconds + min(max(report.seconds / 10, min_interval), max_interval)

    async def _finish(self) -> None:
        seconds = FINISH_SECONDS + 3 * self._plan.timeout
        self.report.announce(
            f"the load has ended: reading and deleting all its keys, for up to {seconds:,.0f} s"
        )
        for owner in self._tasks:
            owner.is_ending = True
        self._shared.pacer.release()
        deadline = now() + seconds
        while self._tasks and now() < deadline and not self._is_abandoned:
            await asyncio.sleep(TICK_SECONDS)
            self._observe_owners()

    def _is_denied(self) -> bool:
        """Whether the user may not write. Later denials count as outages, since an admin may undo them."""
        return not self.report.counts.writes and any(
            isinstance(owner.last_error, PermissionDenied) for owner in self._tasks
        )

    def _observe_owners(self) -> None:
        """Forget the owners that have finished, and find the groups for which the others wait."""
        waiting_since: dict[int, float] = {}
        for owner, task in list(self._tasks.items()):
            if task.done():
                self._tasks.pop(owner).result()
            # A transfer that waits does not show which of its two groups is down.
            elif len(owner.prefixes) == 1 and (since := owner.waiting_since) is not None:
                if now() - since >= OUTAGE_SECONDS:
                    (gid,) = owner.groups()
                    waiting_since[gid] = min(since, waiting_since.get(gid, since))
        self.report.update_outages(waiting_since, now())

    # ---- Reaching every shard

    async def _follow_map(self, admin: Administration) -> None:
        is_reachable = True
        while True:
            await asyncio.sleep(MAP_SECONDS)
            try:
                if changed := await admin.query_if_changed(self._shared.shard_map.num):
                    self._cover(changed)
            except ShardKVError as error:
                if is_reachable:
                    self.report.announce_event(f"outage: the controllers do not send the shard map: {error}")
                is_reachable = False
            else:
                if not is_reachable:
                    self.report.announce_event("the outage of the controllers has ended")
                is_reachable = True

    def _cover(self, shard_map: ShardMap) -> None:
        """Give each shard a site. A site moves with its shard, so only splits and merges change anything."""
        self._shared.shard_map = shard_map
        by_shard = defaultdict[int, list[_Site]](list)
        for site in sorted((site for sites in self._sites.values() for site in sites), key=lambda s: s.number):
            by_shard[shard_map.shard_for(site.prefix).id].append(site)
        left_out: dict[int, str] = {}
        for shard in shard_map.shards:
            if reason := self._cover_shard(shard, by_shard[shard.id]):
                left_out[shard.id] = reason
            elif shard.gid:
                self.report.longest_outages.setdefault(shard.gid, 0.0)
        self._sites = {shard: sites for shard, sites in by_shard.items() if sites}
        self.report.groups = set(shard_map.groups)
        self.report.update_coverage(len(shard_map.shards) - len(left_out), left_out)
        all_sites = [site for sites in self._sites.values() for site in sites]
        reached: set[int] = set()
        for site in all_sites:
            if not site.owners:
                gid = shard_map.shard_for(site.prefix).gid
                self._start_owners(site, all_sites, is_first_in_group=gid not in reached)
                reached.add(gid)

    def _cover_shard(self, shard: ShardInfo, sites: list[_Site]) -> str:
        """Update the shard's list of sites. Return why the shard is left out, or "" if it is not."""
        # Merges would collect ever more sites in a shard. The oldest stays, because it has the oldest keys.
        for site in sites[1:-1]:
            for owner in site.owners:
                owner.is_ending = True
        del sites[1:-1]
        bounds = range_below(self._plan.prefix, shard.start, shard.end)
        if bounds is None:
            return "outside the prefix"
        if not any(fits(site.prefix, *bounds) for site in sites):
            prefix = place_site(*bounds, self._plan.name, self._site_count + 1)
            if prefix is None:
                return TOO_NARROW
            self._site_count += 1
            sites.append(_Site(self._site_count, prefix))
        return ""

    def _start_owners(self, site: _Site, all_sites: list[_Site], is_first_in_group: bool) -> None:
        shared, site_count = self._shared, len(all_sites)
        teams = min(ceil(self._plan.rate / (TEAM_RATE * site_count)), MAX_TEAMS)
        fair_share = TOTAL_REGISTERS // (site_count * teams * TEAM_REGISTER_OWNERS)
        registers = min(max(fair_share, 2), OWNER_REGISTERS)
        for number in range(teams * TEAM_REGISTER_OWNERS):
            site.owners.append(Owner(shared, Register, (b"%sr%d." % (site.prefix, number),), registers))
        for team in range(teams):
            site.owners.append(Owner(shared, Counter, (b"%sc%d." % (site.prefix, team),)))
            # A transaction within one group takes another path through the servers than one across groups.
            payees = (site, self._choose_partner(site, all_sites)) if self._plan.has_transfers else ()
            for index, payee in enumerate(payees):
                label = b"%d-%d." % (site.number, 2 * team + index)
                site.owners.append(
                    Owner(shared, Accounts, (site.prefix + b"a" + label, payee.prefix + b"b" + label))
                )
        # So that even a short, slow run checks everything, a put in each shard does not wait for its turn, nor
        # does a write of each other kind in each group.
        first_of_kind = {owner.kind_of_write(): owner for owner in reversed(site.owners)}
        at_once = list(first_of_kind.values()) if is_first_in_group else site.owners[:1]
        for owner in site.owners:
            self._tasks[owner] = asyncio.create_task(owner.run(starts_at_once=owner in at_once))

    def _choose_partner(self, site: _Site, all_sites: list[_Site]) -> _Site:
        """Prefer a site in another group, and then any other site, which a move may take to another group."""
        lookup = self._shared.shard_map.shard_for
        gid = lookup(site.prefix).gid
        candidates = self._rng.sample(all_sites, min(len(all_sites), PARTNER_CANDIDATES))
        return max(candidates, key=lambda other: (lookup(other.prefix).gid != gid, other is not site))

    # ---- Why there is no verdict

    def _explain_unwritten(self) -> Iterator[str]:
        owners = {
            shard: [owner for site in sites for owner in site.owners] for shard, sites in self._sites.items()
        }
        unwritten = [
            shard for shard in owners if not any(each.has_acknowledged_write for each in owners[shard])
        ]
        if not owners:
            yield "no shard has room for the run's keys"
        elif unwritten:
            place = f" in {name_shards(unwritten)}" if self.report.counts.writes else ""
            yield f"no write was acknowledged{place}{_quote_error(owners[unwritten[0]])}"

    def _explain_missing_kinds(self) -> Iterator[str]:
        by_kind = defaultdict[str, list[Owner]](list)
        for owner in (owner for sites in self._sites.values() for site in sites for owner in site.owners):
            by_kind[owner.kind_of_write()].append(owner)
        for kind in sorted(by_kind.keys() - self._shared.acknowledged):
            errors = [owner.first_error for owner in by_kind[kind] if owner.first_error is not None]
            yield f"no {kind} was acknowledged ({errors[0] if errors else 'give more --seconds or --rate'})"

    def _explain_missing_groups(self) -> Iterator[str]:
        """The user has excluded the shards outside the prefix, but not those that are too narrow."""
        shards, report = self._shared.shard_map.shards, self.report
        gids = {shard.gid for shard in shards if report.left_out.get(shard.id) == TOO_NARROW}
        for gid in sorted(gids - report.longest_outages.keys()):
            yield f"the shards of {name_group(gid)} are {TOO_NARROW} (move a wider one there)"

    def _explain_unfinished(self) -> Iterator[str]:
        unfinished = [owner for owner in self._tasks if owner.may_have_keys]
        if unfinished and self._is_abandoned:
            yield "the final reads and deletes were interrupted"
            return
        # Transfers wait for either of their groups, so they are named only if nothing else explains the delay.
        by_group = defaultdict[int, list[Owner]](list)
        for owner in [each for each in unfinished if len(each.prefixes) == 1] or unfinished:
            for gid in owner.groups():
                by_group[gid].append(owner)
        for gid, owners in sorted(by_group.items()):
            step = "deletes" if all(owner.has_read_all for owner in owners) else "reads"
            yield f"the final {step} did not succeed in {name_group(gid)}{_quote_error(owners)}"


def _quote_error(owners: list[Owner]) -> str:
    errors = [owner.last_error for owner in owners if owner.last_error is not None]
    return f" ({errors[0]})" if errors else ""
