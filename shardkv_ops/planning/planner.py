"""The planner: a pure function from the state and the observations to the next steps, like TiKV's schedulers.

It decides which machines run the replicas of each Raft group. The controllers' leader calls `plan` once in each
*round*, commits the resulting change, and sends the requests (`executor.py`). Read these parts with it:

    survey.py        the input, as `Survey` and `PlacedGroup`, and the terms for the condition of a group
    placement.py     `Site`, which is a node with its counts, and `Targets`, which finds a node for a replica
    verdicts.py      when to give up a replica or a new group
    bookkeeping.py   `Edits`, and `reconcile`, which records what the groups have done

Each replica of a group takes one of its node's slots; controllers take none. A node with more replicas than
slots is *overcommitted*. A *domain* is a host or zone that may fail as a whole. The *map* (`config`) lists the
groups that serve shards. A group is *forming* until it joins the map, and *departed* once it has left. Its
`report` comes from its leader, and is None unless that has a majority.

The priorities are:

1. Replace replicas that are dead, have lost their directory, keep failing, or cannot follow.
2. Empty the nodes that are being decommissioned, whose state is DRAINING.
3. Repair unsafe placement, in which the loss of one domain would cost a group its majority.
4. Use free slots: make room in three domains, create a group, and join it. Then even out the nodes.
5. Spread the leaders.

A replica moves in steps, each of which follows from the committed state and the group's report, so any leader
can continue. Its *assignment* to a node is committed, the node creates the directory, the group adds it as a
learner, and joint consensus swaps it for the old voter. A group has one such change at a time. The usual
transitions of an assignment are below. This file creates assignments, as JOINING or for a new group as MEMBER,
and sets UNDECIDED. `bookkeeping.py` makes the other transitions.

    state       meaning                                       next
    JOINING     the group's *pending* replica, catching up    MEMBER if promoted, UNDECIDED if cancelled
    UNDECIDED   cancelled, but a promotion may be in flight   MEMBER if it was promoted, KEPT once it is out
    MEMBER      a voter; a new group's replicas begin here    REMOVED if the planner replaced it, or else KEPT
    REMOVED     replaced and stopped                          DELETING once its node is reachable
    DELETING    its node must delete the directory            forgotten once the directory is gone
    KEPT        given up; only an operator deletes its data   forgotten once the directory is gone

The moves of priority 4 cannot cycle while the nodes, the groups and the disks' room stay the same, because each
improves one of these measures, and worsens none above it:

1. Fewer replicas beyond their nodes' slots. A move for evenness (`_even_out`) leaves its target no fuller than
   its source. So it takes a node's last free slot only to relieve an overcommitted node, which improves this.
2. More domains with a free slot. A move for room (`_make_room`) adds one, and takes no domain's last slot.
   While such moves are in progress, further ones do the same for the slots that the next groups will leave.
3. More even nodes, as a lower sum of `load ** 2 / slots`. Every move for evenness improves this.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.constants import CONTROLLERS, RECOVERY_ADVICE
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, changed, describe_replica
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.status import START_SECONDS
from shardkv.wire.util.text import plural
from shardkv_ops.planning.bookkeeping import Edits, reconcile, register, retire
from shardkv_ops.planning.corrupt_logs import history_record
from shardkv_ops.planning.domains import Domain
from shardkv_ops.planning.lines import PlannerLine
from shardkv_ops.planning.monitor import WHOLE_GROUP, Observations
from shardkv_ops.planning.options import OPTIONS, REPLICAS, NodeOptions
from shardkv_ops.planning.placement import Site, conflict, groups_that_fit
from shardkv_ops.planning.survey import NO_MAJORITY, PlacedGroup, Survey, backed_off, is_dependable
from shardkv_ops.planning.verdicts import (
    cancel_reason,
    death,
    has_failed_to_start,
    hindrance,
    log_corruption,
    max_down_seconds,
    symptom,
)

State = pb.Assignment
NO_REPLICA = 0  # In place of the voter that a new replica replaces, this means that it is only added.
MAX_WAITS = 20  # A plan lists this many reasons for waiting.
RECOVERING = PlannerLine(RECOVERY_ADVICE)
PAUSED = PlannerLine("the planner is paused: run `shardkv admin node resume`")
JUST_LEFT = PlannerLine("it has only just left")  # The monitor has not looked at this departed group yet.


@dataclass(frozen=True, slots=True)
class MemberChange:
    """A request to a group's leader. It applies only to the membership in `report`."""

    report: pb.GroupReport
    # These are the members after the change, as addresses by replica number.
    voters: dict[int, str]
    learners: dict[int, str]
    incarnations: dict[int, int]  # For a new replica, the id of the directory that its node has created.


@dataclass(frozen=True, slots=True)
class Transfer:
    """A request to a group's leader to transfer the leadership."""

    report: pb.GroupReport
    to: int  # The number of the replica that should lead.


@dataclass
class Plan:
    """The next steps. The change must be committed before the requests are sent."""

    change: pb.NodeChange | None = None
    requests: list[MemberChange | Transfer] = field(default_factory=list)
    doing: list[PlannerLine] = field(default_factory=list)  # The changes in progress.
    waits: list[PlannerLine] = field(default_factory=list)  # What the planner cannot do now, and why.


def plan(
    table: NodeTable,
    config: Config,
    known_groups: Collection[Gid],
    seen: Observations,
    lost_groups: Collection[Gid] = (),
    options: NodeOptions = OPTIONS,
    omitted_groups: Collection[Gid] = (),
) -> Plan:
    """Plan one round. `known_groups` have ever joined, and an admin has given up the data of `lost_groups`."""
    if table.is_recovering:
        return Plan(waits=[RECOVERING])
    edits = Edits(table)
    register(edits, seen.heartbeats, known_groups)
    if table.settings.is_paused:
        return Plan(edits.as_change(), waits=[PAUSED])
    # A survey sees only the committed state, so what the heartbeats have added is committed first.
    unknown_replicas = edits.replicas.keys() - table.replicas.keys()
    if edits.nodes or unknown_replicas or edits.settings != table.settings:
        return Plan(edits.as_change(), doing=[PlannerLine("registering nodes")])
    return _Round(Survey(table, config, known_groups, seen, options), edits, lost_groups, omitted_groups).run()


def _departed_group_advice(gid: Gid, config: Config, is_omitted: bool) -> str:
    """The remedies for a departed group without a majority. `status` has none once its shards have left."""
    advice = (
        "start its replicas. Only if their disks are lost for good, run `shardkv recover DIRECTORY "
        "--writes-may-be-lost` on the survivor with the newest log"
    )
    if is_omitted:
        return (
            f"{advice}, if there is one. The rebuilt map does not depend on this group, so you can stop a "
            "decommissioning node once it has only this group's replica left"
        )
    first_step = "" if config.groups else "add a group, and then run "
    return f"{advice}, or if there is none, {first_step}`shardkv admin leave {gid} --data-is-lost`"


class _Round:
    """The decisions of one round.

    Each decision updates the counts in the survey, so that later decisions take it into account. A group gets
    at most one change: the first step that takes it up sets `is_busy`, so earlier priorities win.
    """

    def __init__(
        self, survey: Survey, edits: Edits, lost_groups: Collection[Gid], omitted_groups: Collection[Gid]
    ) -> None:
        self._survey = survey
        self._seen = survey.seen
        self._options = survey.options
        self._targets = survey.targets
        self._edits = edits  # The change of the state, which is committed at the end of the round.
        self._lost_groups = lost_groups
        self._omitted_groups = omitted_groups  # `rebuild-map` has left them out.
        self._plan = Plan()
        self._steps = 0  # The moves and new groups that this round has begun.
        leaving_states = (pb.Node.DRAINING, pb.Node.REMOVED)
        self._leaving = {site for site in survey.sites.values() if site.node.state in leaving_states}
        # The new groups that need a free slot in place of a voter that does not start, with that voter.
        self._stuck: list[tuple[PlacedGroup, int]] = []

    def run(self) -> Plan:
        with_majority = []  # Only these groups can change their members.
        for group in self._survey.groups.values():
            if self._advance(group):
                with_majority.append(group)
        joined = [group for group in with_majority if group.gid in self._survey.config.groups]
        self._update_nodes()

        for group in with_majority:
            self._repair(group)
        self._free_stuck_slots()
        if self._leaving:
            for group in with_majority:
                self._drain(group)
        for group in (self._survey.groups[CONTROLLERS], *joined):
            self._make_safe(group)
        self._use_slots(joined)
        if not self._plan.doing:
            self._spread_leaders(joined)

        self._plan.change = self._edits.as_change()
        return self._plan

    @property
    def _has_steps_left(self) -> bool:
        return self._steps < self._options.max_steps

    def _wait(self, text: str, gids: Collection[Gid] = (), short_text: str = "") -> None:
        """Report why something cannot be done now. See `PlannerLine` for the arguments."""
        # A `PlannerLine` is a `str` with extra fields, so it compares equal to its text.
        if len(self._plan.waits) < MAX_WAITS and text not in self._plan.waits:
            self._plan.waits.append(PlannerLine(text, gids, short_text=short_text))

    def _report_addition(self, replica: pb.Assignment) -> None:
        adding = f"adding {describe_replica(replica)}"
        # A replica that replaces none is added because its group has too few voters, which its reason says.
        short_text = adding if replica.replaces == NO_REPLICA else ""
        line = PlannerLine(f"{adding}: {replica.reason}", [replica.gid], pb.LineFields.ADDING, short_text)
        self._plan.doing.append(line)

    # ---- Changes in progress

    def _advance(self, group: PlacedGroup) -> bool:
        """Record what the group has done, and continue its change.

        Returns whether the group stays in the cluster and has a majority.
        """
        survey, edits, gid = self._survey, self._edits, group.gid
        # Edits only accumulate, and each change of an assignment's state adds to one of these two collections.
        counts_before = len(edits.replicas), len(edits.events)
        if self._retire(group):
            group.is_busy = True
            return False
        reconcile(survey, edits, group)
        if group.pending is not None:
            self._report_addition(group.pending)
        if group.report is None:
            if survey.is_forming(group):
                self._describe_start(group)
            elif group.voters and survey.has_departed(gid) and self._is_past_start(gid):
                advice = _departed_group_advice(gid, survey.config, gid in self._omitted_groups)
                self._wait(f"{group.name} {NO_MAJORITY}: {advice}", [gid])
            elif group.voters or gid in survey.config.groups:
                self._wait(f"{group.name} {NO_MAJORITY}, so its replicas stay as they are", [gid])
            return False
        has_new_edits = counts_before != (len(edits.replicas), len(edits.events))
        if has_new_edits:
            group.is_busy = True  # Its assignments have just changed, which the survey does not show yet.
        if not group.is_busy:
            self._continue_change(group)
        return True

    def _is_past_start(self, gid: Gid) -> bool:
        """Whether a group has had no report for longer than a start and an election take."""
        return self._survey.seen.down_seconds.get((gid, WHOLE_GROUP), 0.0) >= START_SECONDS

    def _describe_start(self, group: PlacedGroup) -> None:
        """Say that a new group is starting, or which replica keeps it from joining."""
        for replica in group.replicas:
            if replica.state != State.MEMBER:
                continue
            reason = hindrance(self._survey, group, replica)
            if reason:
                self._wait(f"{group.name} joins once {describe_replica(replica)} works: {reason}", [group.gid])
                return
        self._plan.doing.append(PlannerLine(f"starting {group.name}", [group.gid]))

    def _retire(self, group: PlacedGroup) -> bool:
        """Stop a group that is no longer wanted. Returns whether it did."""
        survey, table, gid = self._survey, self._survey.table, group.gid
        if not group.voters or gid == CONTROLLERS or gid in survey.config.groups:
            return False
        may_delete = False
        if gid in self._lost_groups:
            reason = "an admin has declared its data lost"
        elif gid in survey.known_groups:
            # The group has left the map. `departed` has the reason why it must keep running, which is empty
            # once it has been unneeded for `departed_seconds` (`departures.py`). It is *needed* while it has
            # shards or snapshots, another group may ask it about a migration, an archiver has yet to read its
            # log, or it has no leader to tell (`retention.py`).
            needed = self._seen.departed.get(gid, JUST_LEFT)
            if needed:
                self._wait(f"{group.name} has left, but keeps running: {needed}", [gid, *needed.gids])
                return False
            # After `leave --force` or `recover`, these directories may have data that exists nowhere else.
            # `report.abandoned` counts the replicas that `shardkv recover` has given up.
            is_never_recovered = group.report is not None and group.report.abandoned == 0
            may_delete = gid not in table.forced and is_never_recovered
            reason = "its group has left, and nothing needs it"
        elif gid < table.settings.first_gid:  # It was created before the controllers were recovered.
            reason = "its group is not in the rebuilt map"
        elif table.settings.HasField("groups") and len(survey.config.groups) >= table.settings.groups:
            reason = "the number of groups was fixed before its group joined"
        elif has_failed_to_start(survey, group):
            reason = "its group has never started"
        else:
            return False
        retire(survey, self._edits, group, reason, may_delete)
        return True

    def _continue_change(self, group: PlacedGroup) -> None:
        """Add or promote the pending replica, cancel it, or remove a learner that was cancelled."""
        assert group.report is not None
        # These are the members that stay. A learner stays only if it runs and has no assignment, because then
        # it is an operator's.
        voters: dict[int, str] = {}
        learners: dict[int, str] = {}
        for number, member in group.members.items():
            if member.is_voter:
                voters[number] = member.address
            elif member.is_reached and number not in self._survey.table.replicas:
                learners[number] = member.address

        pending = group.pending
        if pending is None:
            has_unwanted_learner = len(voters) + len(learners) < len(group.members)
            if has_unwanted_learner:
                group.is_busy = True
                self._plan.requests.append(MemberChange(group.report, voters, learners, {}))
            return

        group.is_busy = True
        reason = cancel_reason(self._survey, group, pending, voters)
        if reason:
            self._cancel(pending, reason)
            return
        if not self._is_ready(group, pending):
            failure = hindrance(self._survey, group, pending)
            if failure:
                self._wait(f"{describe_replica(pending)} cannot catch up: {failure}", [group.gid])
            return
        if pending.replica in group.members:  # It is a learner that has caught up.
            if self._must_stay(group, pending.replaces):
                return
            voters.pop(pending.replaces, None)
            voters[pending.replica] = pending.address
        else:
            learners[pending.replica] = pending.address
        incarnations = {pending.replica: pending.incarnation}
        self._plan.requests.append(MemberChange(group.report, voters, learners, incarnations))

    def _is_ready(self, group: PlacedGroup, pending: pb.Assignment) -> bool:
        """Whether a new replica can take its next step: to become a learner, or from there a voter."""
        if self._survey.is_too_old(pending, group):
            return False
        if pending.replica in group.members:
            return is_dependable(group.members[pending.replica])
        has_directory = bool(pending.incarnation)
        is_silent = (pending.node, pending.replica) in self._seen.unanswered_seconds
        return has_directory and not is_silent

    def _must_stay(self, group: PlacedGroup, number: int) -> bool:
        """Whether replacing a voter would cost its group the majority. If so, this reports the wait."""
        obstacle = group.obstacle_to_replace(number)
        if obstacle:
            self._wait(f"{group.name} {obstacle}", [group.gid])
        return bool(obstacle)

    def _cancel(self, pending: pb.Assignment, reason: str) -> None:
        # The replica keeps running, because its promotion may be in flight. As a *probe*, it runs even when it
        # is KEPT, to show when its node works again. That is decided and committed now, because another leader
        # would not know for how long it has been silent.
        needs_probe = self._survey.needs_probe(pending)
        self._edits.update(pending, state=State.UNDECIDED, reason=reason, is_probe=needs_probe)
        self._edits.record(f"the addition of {describe_replica(pending)} is cancelled", reason)

    def _update_nodes(self) -> None:
        """Finish decommissions, and declare nodes dead. A node without a heartbeat is unreachable."""
        for site in self._survey.sites.values():
            if site.node.state == pb.Node.DRAINING:
                self._finish_decommission(site)
            elif site.node.state == pb.Node.ACTIVE and site.heartbeat is None and not self._survey.outage:
                self._check_if_dead(site.node)

    def _finish_decommission(self, site: Site) -> None:
        """Mark a draining node as decommissioned once it is empty."""
        awaited_states = set(RUNNING)
        if site.heartbeat is not None:  # Only a reachable node can delete the directories of its old replicas.
            awaited_states |= {State.REMOVED, State.DELETING}
        left = [each for each in self._survey.table.replicas_on(site.node.id) if each.state in awaited_states]
        if left:
            text = f"decommissioning {site.address}: {plural(len(left), 'replica')} left"
            self._plan.doing.append(PlannerLine(text, kind=pb.LineFields.DECOMMISSIONING))
        else:
            self._edits.nodes[site.node.id] = changed(site.node, state=pb.Node.REMOVED)
            self._edits.record(f"node {site.address} is decommissioned")

    def _check_if_dead(self, node: pb.Node) -> None:
        """Mark an unreachable node as dead if it is not expected to return."""
        edits = self._edits
        silent_seconds = self._seen.silent_seconds.get(node.id, 0.0)
        if silent_seconds >= self._survey.replace_after:
            edits.nodes[node.id] = changed(node, state=pb.Node.DEAD)
            edits.record(f"node {node.address} is dead", f"it was unreachable for {silent_seconds:.0f} s")
        elif self._is_leftover(node):
            edits.nodes[node.id] = changed(node, state=pb.Node.DEAD)
            edits.record(f"the empty node {node.id:016x} is dead", f"{node.address} has its own disk again")

    def _is_leftover(self, node: pb.Node) -> bool:
        """Whether an unreachable node was only an empty mount point, and the real disk runs again."""
        table = self._survey.table
        if table.replicas_on(node.id):
            return False
        reachable = [table.nodes[id] for id in self._seen.heartbeats]
        at_same_address = [other for other in reachable if other.address == node.address]
        # The real disk has registered earlier (`since`), or has replicas.
        return any(other.since < node.since or table.replicas_on(other.id) for other in at_same_address)

    # ---- Priorities 1 to 3: necessary moves

    def _repair(self, group: PlacedGroup) -> None:
        voters = [number for number, member in group.members.items() if member.is_voter]
        for number in voters:
            down_seconds = self._seen.down_seconds.get((group.gid, number))
            if down_seconds is not None:
                self._repair_voter(group, number, down_seconds)
        if len(voters) < group.wanted:
            self._must_move(group, NO_REPLICA, f"{group.name} has only {plural(len(voters), 'voter')}")

    def _repair_voter(self, group: PlacedGroup, number: int, down_seconds: float) -> None:
        """Replace a voter that is down, or report why that waits."""
        survey = self._survey
        if survey.outage:  # At least half of the nodes with replicas are unreachable.
            self._wait(survey.outage)
            return
        site = group.voters.get(number)
        if survey.is_forming(group) and site is not None and site.heartbeat is not None:
            # A new group has no data to copy, so its voters get only the time that a start takes.
            if down_seconds >= backed_off(self._options.start_seconds, group.replicas):
                self._replace_founder(group, number, site)
            return
        name = f"replica {number} of {group.name}"
        reason = death(survey, group, number)
        if reason:
            self._must_move(group, number, f"{name} {reason}")
            return
        is_being_replaced = group.pending is not None and group.pending.replaces == number
        # The description needs a costly search for a target, so it is skipped if it would not be shown.
        if not is_being_replaced and len(self._plan.waits) < MAX_WAITS:
            prospect = self._describe_replacement(group, number, down_seconds)
            self._wait(f"{name} {symptom(survey, group, number)}, and {prospect}", [group.gid])

    def _describe_replacement(self, group: PlacedGroup, number: int, down: float) -> str:
        """When a voter that has been down for `down` seconds is replaced, or why it cannot be."""
        others, outdated = group.others(number), self._survey.outdated_sites(group)
        if self._targets.best(others, group.wanted, group.size, outdated) is None:
            return f"cannot be replaced: {self._targets.explain(others, group.wanted, group.size, outdated)}"
        return f"is replaced in {max_down_seconds(self._survey, group, number) - down:.0f} s"

    def _replace_founder(self, group: PlacedGroup, number: int, site: Site) -> None:
        """Move a voter that does not start. Its group is new and has no data, so it waits for a free slot."""
        if group.is_busy:
            return
        survey, others = self._survey, group.others(number)
        target = self._targets.best(others, group.wanted, group.size, [site, *survey.outdated_sites(group)])
        # The successor may go to a full node only if the map has no group yet, or their number is fixed. Unlike
        # the rule for creating a group (`_use_slots`), this holds even if the group is within the capacity.
        if target is not None and not target.free_slots and not survey.may_overcommit:
            target = None
        local = survey.local.get(number)
        is_broken = local is not None and (local.failure or local.is_missing)
        if target is None and is_broken and not site.obstacle and site.can_store(group.size):
            target = site  # Another port or directory of the same node may work.
        if target is not None:
            self._move(group, number, target, f"replica {number} of the new {group.name} does not work")
        else:
            self._stuck.append((group, number))

    def _free_stuck_slots(self) -> None:
        """Give up one of the new groups that wait for a slot, if another of them can use what it frees.

        Otherwise they would hold each other's slots. Say that all nodes are full, group 2 is on the nodes a, b
        and c, group 3 is on d, e and f, and the voters on c and f do not start. Then group 3 is given up, and
        in a later round group 2 moves its voter from c to d. None of these groups has data, so any could give
        way. Only the last is considered, which is the newest, because the groups are in the order of their ids.
        """
        if len(self._stuck) < 2:
            return
        *earlier, (last, broken) = self._stuck
        # `load` still includes the voter of `last`. An overcommitted node would be full even without that.
        freed = [site for site in last.others(broken) if not site.obstacle and site.load <= site.slots]
        for group, number in earlier:
            for site in freed:
                # A successor may share the host or zone of the voter that it replaces, but not its node.
                if site is group.voters[number]:
                    continue
                if site.can_store(group.size) and not conflict(site, group.others(number), REPLICAS):
                    last.is_busy = True
                    retire(self._survey, self._edits, last, "another new group needs its slots")
                    return

    def _drain(self, group: PlacedGroup) -> None:
        has_departed = self._survey.has_departed(group.gid)
        for number, site in list(group.voters.items()):
            # A departed group is deleted once its shards have left, so moving a working replica would be
            # wasted. Until then it has their only copy, so a replica that is down moves like any other.
            is_worth_moving = not has_departed or (group.gid, number) in self._seen.down_seconds
            if site in self._leaving and is_worth_moving and self._is_in_map(group):
                reason = f"node {site.address} is being decommissioned"
                self._must_move(group, number, reason, names_group=False)

    def _make_safe(self, group: PlacedGroup) -> None:
        """Move a voter out of a host or zone that has too many. The one on the fullest node goes first."""
        crowded = []
        for number, site in group.voters.items():
            domain = conflict(site, group.others(number), group.wanted)
            if domain:
                crowded.append((site.rank(), number, domain))
        if crowded and self._is_calm(group):
            for _, number, domain in sorted(crowded, reverse=True):
                self._must_move(group, number, f"{domain} has too many voters of {group.name}")

    def _is_in_map(self, group: PlacedGroup) -> bool:
        """Whether the map has caught up with the group's last change, so that clients can follow the next."""
        listed = self._survey.config.groups.get(group.gid)
        voters = {member.address for member in group.members.values() if member.is_voter}
        return listed is None or voters == set(listed.addresses)

    def _is_calm(self, group: PlacedGroup) -> bool:
        """Whether a change that is not urgent may begin."""
        return not group.is_busy and group.is_well and self._is_in_map(group)

    def _must_move(self, group: PlacedGroup, number: int, reason: str, names_group: bool = True) -> None:
        """Replace a voter, or add one if `number` is `NO_REPLICA`, even if that overcommits the target.

        If the reason does not name the group, several groups may share one line about the wait.
        """
        if group.is_busy or self._must_stay(group, number):
            return
        others = group.others(number)
        replica = self._survey.table.replicas.get(number)
        # `best` never returns a node in its last argument. The first search excludes all troubled nodes: those
        # whose release is too old for the group (`outdated`), those where it has a KEPT replica, and that of
        # the old voter, unless that has only lost its directory. The second excludes only the outdated ones.
        outdated = self._survey.outdated_sites(group)
        avoid = self._survey.troubled_sites(group)
        if replica is not None and not self._survey.is_missing(replica):
            avoid.append(self._survey.sites[replica.node])
        target = self._targets.best(others, group.wanted, group.size, avoid)
        if target is None and avoid:
            target = self._targets.best(others, group.wanted, group.size, outdated)
        if target is not None:
            self._move(group, number, target, reason)
        elif len(self._plan.waits) < MAX_WAITS:
            obstacle = self._targets.explain(others, group.wanted, group.size, outdated)
            gids = [group.gid] if names_group else []
            # If no voter is replaced, the reason is the group's number of voters.
            short_text = obstacle if number == NO_REPLICA else ""
            self._wait(f"{reason}, but {obstacle}", gids, short_text)

    def _move(self, group: PlacedGroup, number: int, target: Site, reason: str) -> bool:
        """Begin to replace a voter by a replica on `target`. Returns False if a limit is reached."""
        assert group.report is not None and not group.is_busy
        # Even if a limit postpones this move, no move of a lower priority may become the group's one change.
        group.is_busy = True
        if not self._has_steps_left:
            return False
        sender = group.leader
        can_send = sender is None or sender.copies_out < sender.max_copies(self._options)
        if not can_send or not self._can_receive(target):
            self._wait("further moves wait for the copies in progress")
            return False
        self._steps += 1
        target.copies_in += 1
        target.has_slow_copy = True
        if sender is not None:
            sender.copies_out += 1
            sender.has_slow_copy = True
        source = group.voters.pop(number, None)
        if source is not None and group.slots_per_replica:
            source.leaving += 1
            self._targets.reserve(source, -1)
        replica = self._assign(group.gid, target, group.size)
        replica.state = State.JOINING
        replica.replaces = number
        replica.reason = reason
        # If this count differs later, `shardkv recover` has run meanwhile, and the move is cancelled.
        replica.abandoned = group.report.abandoned
        group.voters[replica.replica] = target
        what = "is added" if number == NO_REPLICA else f"replaces replica {number}"
        corruption = log_corruption(self._survey, group, number)
        if corruption is not None:
            reason = history_record(group.gid, group.members[number], corruption)
        self._edits.record(f"{describe_replica(replica)} {what}", reason)
        self._report_addition(replica)
        return True

    def _can_receive(self, site: Site) -> bool:
        return site.copies_in < site.max_copies(self._options)

    def _assign(self, gid: Gid, site: Site, size: float) -> pb.Assignment:
        """Create the assignment of a new replica that needs `size` bytes. Its state is the default, MEMBER."""
        number = self._edits.settings.next_replica
        self._edits.settings.next_replica += 1
        self._targets.reserve(site, 0 if gid == CONTROLLERS else 1, size)  # Controllers use no slots.
        replica = pb.Assignment(gid=gid, replica=number, node=site.node.id, address=site.take_address(number))
        self._edits.replicas[number] = replica
        return replica

    # ---- Priority 4: free slots

    def _use_slots(self, joined: list[PlacedGroup]) -> None:
        """Create groups until there are as many as wanted, and even out the nodes.

        The *capacity* is the number of groups that fit into all slots, with each voter in another domain. Three
        hosts with 4, 4 and 2 slots have a capacity of 2. That many are wanted, but at least one, unless an
        operator has fixed the number. Only a group beyond the capacity, or the successor of the last group to
        leave, is created on nodes without free slots.
        """
        survey, settings = self._survey, self._survey.table.settings
        forming = [group for group in survey.groups.values() if survey.is_forming(group)]
        self._join(forming)
        capacity = self._targets.capacity(REPLICAS)
        count = len(survey.config.groups) + len(forming)
        wanted = settings.groups if settings.HasField("groups") else max(capacity, 1)
        for site in survey.sites.values():
            # This finds an active node that is unreachable, or has a new disk beside its old one.
            if site.node.state == pb.Node.ACTIVE and site.obstacle and not site.is_unusable:
                self._wait(f"no groups are created or evened out while node {site.address} {site.obstacle}")
                return
        if any(site.node.state == pb.Node.DRAINING for site in self._leaving):
            return  # The replicas that must move get the free slots first.
        while count < wanted and self._has_steps_left:
            # This is stricter than `survey.may_overcommit`: a group that fits waits for `_make_room` instead.
            if not self._create_group(may_overcommit=count >= capacity):
                break
            count += 1
        # The last group to leave keeps its slots until another has its shards, so waiting would never end.
        if count == 0 < wanted and survey.known_groups and self._create_group(may_overcommit=True):
            count = 1
        lacks_groups = count < wanted
        if lacks_groups and self._has_steps_left:
            self._make_room(joined, min(wanted, capacity) - count)
        # Missing groups come first: while there are any, evening out waits until no change is in progress.
        if not lacks_groups or not self._plan.doing:
            self._even_out(joined)
        if lacks_groups and not self._plan.doing:
            reason = f"{REPLICAS} nodes in different failure domains need a free slot and disk space"
            self._wait(f"the cluster has {count} of {plural(wanted, 'group')}: for another one, {reason}")

    def _join(self, forming: list[PlacedGroup]) -> None:
        """Join the groups whose voters all work. Groups that start together wait, so that shards move once."""
        ready = []
        is_any_starting = False  # Whether a group is not ready, but has not had the time to start either.
        for group in forming:
            # `WHOLE_GROUP` has the time for which the group has had no report.
            keys = [(group.gid, number) for number in (WHOLE_GROUP, *group.members)]
            down_seconds = [self._seen.down_seconds[key] for key in keys if key in self._seen.down_seconds]
            if group.is_well and not down_seconds and len(group.members) >= group.wanted:
                ready.append(group)
                continue
            if not group.is_busy:
                self._describe_start(group)
            if max(down_seconds, default=0.0) < self._options.unreachable_seconds:
                is_any_starting = True
        if is_any_starting:
            return
        settings = self._survey.table.settings
        room = len(forming)  # This many groups may join.
        if settings.HasField("groups"):
            room = settings.groups - len(self._survey.config.groups)
        for group in ready:
            if not group.is_busy and len(self._edits.joins) < room:
                self._edits.joins.append(group.gid)
                self._edits.record(f"{group.name} joins", "all of its voters work")
                self._plan.doing.append(PlannerLine(f"joining {group.name}", [group.gid]))

    def _free_by_domain(self) -> dict[Domain, int]:
        free: dict[Domain, int] = {}
        for site in self._targets.sites:
            usable_slots = site.free_slots if site.can_store(0) else 0
            free[site.domain] = free.get(site.domain, 0) + usable_slots
        return free

    def _create_group(self, may_overcommit: bool) -> bool:
        """Create a group in the domains with the most free slots. Returns False if there is no room."""
        free = self._free_by_domain()
        chosen: list[Site] = []
        for site in sorted(self._targets.sites, key=lambda site: (-free[site.domain], site.rank())):
            # `free_slots` includes those of replicas that are only about to leave.
            has_room = site.can_store(0) and (may_overcommit or site.free_slots > site.leaving)
            if len(chosen) < REPLICAS and has_room and not conflict(site, chosen, REPLICAS):
                chosen.append(site)
        if len(chosen) < REPLICAS:
            return False
        gid = self._edits.settings.next_gid
        self._edits.settings.next_gid += 1
        self._steps += 1
        replicas = [self._assign(gid, site, 0) for site in chosen]
        for replica in replicas:
            replica.first_members.update({each.replica: each.address for each in replicas})
        reason = "the cluster needs more groups than fit" if may_overcommit else "there are free slots"
        self._edits.record(f"group {gid} is created at {', '.join(each.address for each in replicas)}", reason)
        self._plan.doing.append(PlannerLine(f"starting group {gid}", [gid]))
        return True

    def _movable(
        self, joined: list[PlacedGroup], sources: Collection[Site]
    ) -> Iterator[tuple[PlacedGroup, int, Site]]:
        """The voters on these nodes that may move now, fullest node first, and then smallest group first."""
        if not sources:
            return
        on_site: dict[Site, list[tuple[PlacedGroup, int]]] = {site: [] for site in sources}
        for group in sorted(joined, key=lambda group: group.size):
            for number, site in group.voters.items():
                if site in on_site:
                    on_site[site].append((group, number))
        for site in sorted(sources, key=lambda site: -site.share):
            for group, number in on_site[site]:
                if not group.is_busy and self._has_steps_left:
                    yield group, number, site

    def _make_room(self, joined: list[PlacedGroup], missing_groups: int) -> None:
        """Spread the free slots over the domains, until the missing groups fit once all moves are done."""
        while True:
            free = self._free_by_domain()
            fitting = groups_that_fit(free.values(), REPLICAS)
            if fitting >= missing_groups:
                return
            if fitting and not any(site.leaving for site in self._targets.sites):
                return  # A group fits already and was not created, so more room would not help.
            if not self._move_for_room(joined, free, fitting + 1):
                return

    def _move_for_room(self, joined: list[PlacedGroup], free: dict[Domain, int], groups: int) -> bool:
        """Begin one move towards room for this many new groups. Returns whether it did.

        They can use one slot each in a domain. So a replica moves from a domain with fewer to one with more.
        """
        sites = self._targets.sites
        # A move frees no slot on an overcommitted node. Those are left to `_even_out`.
        sources = [site for site in sites if free[site.domain] < groups and site.load <= site.slots]
        roomy = [site for site in sites if free[site.domain] > groups and site.free_slots]
        roomy.sort(key=lambda site: not self._can_receive(site))
        for group, number, source in self._movable(joined, sources):
            target = self._first_legal(group, number, roomy) if self._is_calm(group) else None
            if target is None:
                continue
            if self._move(group, number, target, f"node {source.address} makes room for a new group"):
                return True
            if not self._can_receive(target):
                break  # Otherwise only this group's leader is at its limit.
        return False

    def _first_legal(self, group: PlacedGroup, number: int, sites: list[Site]) -> Site | None:
        """The first of these nodes to which a voter may move."""
        others = group.others(number)
        avoid = self._survey.troubled_sites(group)
        for site in sites:
            if site not in avoid and site.can_store(group.size) and not conflict(site, others, group.wanted):
                return site
        return None

    def _even_out(self, joined: list[PlacedGroup]) -> None:
        """Move replicas to nodes that are no fuller afterwards than their sources."""
        sites = self._targets.sites
        lowest_share = min((site.share_with_one_more for site in sites if site.can_store(0)), default=None)
        if lowest_share is None:
            return
        sources = [site for site in sites if site.share_with_one_less >= lowest_share]
        # A node gives up one replica in a round, and none while a fuller one has more for the same zone.
        # Otherwise it would give up too many, and later moves would have to fill it again.
        relieved: set[Site] = set()
        fullest_by_zone: dict[tuple[Domain, ...], float] = {}
        for group, number, source in self._movable(joined, sources):
            if source in relieved:
                continue
            avoid = self._survey.troubled_sites(group)
            target = self._targets.best(group.others(number), group.wanted, group.size, avoid)
            if target is None or target.share_with_one_more > source.share_with_one_less:
                continue
            fullest = fullest_by_zone.get(target.zones, 0.0)
            if source.share < fullest or not self._is_calm(group):
                continue
            reason = f"node {source.address} has {source.load} replicas for {plural(source.slots, 'slot')}"
            if self._move(group, number, target, reason):
                relieved.add(source)
            fullest_by_zone[target.zones] = max(fullest, source.share)

    # ---- Priority 5: leaders

    def _spread_leaders(self, joined: list[PlacedGroup]) -> None:
        """Transfer leaderships to nodes that afterwards lead no more groups per slot than the old leader's."""
        for group in joined:
            report, source = group.report, group.leader
            if report is None or source is None:
                continue
            if report.preferred_leader or group.gid in self._seen.transferred:
                continue  # An operator has chosen the leader, or it has moved only recently.
            slow = {member.replica for member in report.members if member.is_slow}
            candidates = [
                ((site.leaders + 1) / site.slots, number)
                for number, site in group.voters.items()
                if not site.obstacle and number not in slow
            ]
            if not candidates:
                continue
            target_share, number = min(candidates)
            source_share = (source.leaders - 1) / source.slots
            if target_share > source_share or not self._is_calm(group):
                continue
            # Transfers do not count in `_steps`, but each adds an event to the round's log entry, whose size
            # `max_steps` bounds. So the same number limits them here, together with the round's other requests.
            if len(self._plan.requests) >= self._options.max_steps:
                return
            reason = f"node {source.address} leads {source.leaders} groups"
            source.leaders -= 1
            group.voters[number].leaders += 1
            self._edits.record(f"the leadership of {group.name} moves to replica {number}", reason)
            self._plan.requests.append(Transfer(report, number))
