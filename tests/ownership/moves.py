"""All that can happen next in a state: a task runs, the operator types a command, or a fault strikes."""

from functools import partial
from itertools import combinations
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.state.ownership import State as ShardState
from tests.ownership import writes
from tests.ownership.advice import (
    admin_task,
    advised_joins,
    advised_runs,
    advised_stops,
    advised_undos,
    drained_gids,
    join_task,
    move_task,
    repair_task,
    status_of,
)
from tests.ownership.cluster import (
    Cluster,
    DelayedReply,
    cluster_of,
    deliver_delayed,
    leader_tasks,
    replaced,
    run_task,
)
from tests.ownership.controllers import new_controllers
from tests.ownership.group import new_group
from tests.ownership.memo import memoized
from tests.ownership.process import CONTROLLERS, Change
from tests.ownership.scopes import KNOWN_OPERATIONS
from tests.ownership.writes import DELAYED_CHUNK, Copied, Effect, effect_of, survivor_of

MAX_ADVISED_COMMANDS = 6  # Advice that needs more commands does not help.


class Budget(NamedTuple):
    """How often each of these may still happen."""

    changes: int
    disasters: int
    repairs: int
    delays: int
    abandons: int
    elections: int
    undos: int
    stops: int
    advice: int = MAX_ADVISED_COMMANDS


class State(NamedTuple):
    cluster: Cluster
    ledger: tuple  # The protected writes of each key.
    survivors: tuple  # By group, the disk of a replica that has been cut off and will be recovered, or None.
    damaged: frozenset  # The groups that a disaster has struck.
    budget: Budget


class Move(NamedTuple):
    label: object  # A text, or a `Step`.
    cluster: Cluster
    effect: Effect
    costs: tuple = ()  # The names of the budgets that it spends.
    is_progress: bool = False  # It will happen if no fault does, and the operator follows the advice.
    survivor: tuple | None = None  # A group and its new entry in `State.survivors`.
    damages: int | None = None


class Step(NamedTuple):
    """What a trace shows of a run: its first `length` events, and how it was interrupted."""

    run: object
    length: int
    interruption: str = ""


def first_state(scope):
    """A healthy cluster in which nothing is going on."""
    gids = range(1, scope.groups + 1)
    cluster = cluster_of((new_controllers(scope.shards), *map(new_group, gids)), None)
    runs = [run_task(cluster, join_task(*gids[: scope.groups - scope.spare]))]
    while runs:
        cluster = _completed(cluster, runs[0]).cluster
        runs = [run for run in _background_runs(cluster, 0) if run.changes]
    ledger = effect_of((writes.check(cluster.states),)).apply(writes.NO_WRITES)
    budget = Budget(*(getattr(scope, name) for name in Budget._fields if name != "advice"))
    return State(cluster, ledger, (None,) * len(cluster.states), frozenset(), budget)


def state_after(state, move):
    """Raises Unsafe."""
    return State(
        move.cluster,
        move.effect.apply(state.ledger),
        replaced(state.survivors, *move.survivor) if move.survivor else state.survivors,
        state.damaged if move.damages is None else state.damaged | {move.damages},
        _spend(state.budget, move.costs) if move.costs else state.budget,
    )


@memoized
def _spend(budget, costs):
    return budget._replace(**{name: getattr(budget, name) - 1 for name in costs})


class Moves:
    """The moves within one scope."""

    def __init__(self, scope):
        self._scope = scope
        self._kinds, self._operations = scope.kinds.split(","), scope.operations.split(",")
        self._script = [partial(self._scripted_change, command) for command in scope.commands]
        self._known = {}

    def of(self, state):
        cluster, budget = state.cluster, state.budget
        sources = [(self._background_runs, ())]
        if budget.changes:
            sources.append((self._script[-budget.changes] if self._script else self._map_changes, ("changes",)))
        if budget.repairs and state.damaged:
            sources.append((self._unadvised_repairs, ("repairs",)))
        if budget.undos:
            sources.append((self._undos, ("undos",)))
        if budget.abandons:
            sources.append((self._stalled_runs, ("abandons",)))
        may_delay = budget.delays and not cluster.delayed
        for source, costs in sources:
            yield from self._moves(cluster, source, costs, _completions)
            if may_delay:
                yield from self._moves(cluster, source, costs, _delays)
            if budget.disasters and self._scope.tails:
                tails = self._moves(cluster, source, costs, _tails)
                yield from (move for move in tails if self._may_cut_off(state, move.survivor[0]))
        if not any(move.is_progress for move in self._moves(cluster, *sources[0], _completions)):
            yield from self._advice(state)
        if budget.stops:
            yield from self._stops(cluster)
        yield from self._disasters(state)
        yield from self._restarts(state)

    def _moves(self, cluster, source, costs, variants):
        key = (cluster, source, costs, variants)
        if key not in self._known:
            self._known[key] = [move for run in source(cluster) for move in variants(cluster, run, costs)]
        return self._known[key]

    # ---- The operator

    def false_alarms(self, state):
        """The losses that `status` may report in this state, although there has been no disaster."""
        if state.damaged or not self._scope.watched:
            return []
        return [line for down in self._outages(state.cluster) for line in status_of(state.cluster, down).losses]

    def _advice(self, state):
        """What the operator does if nothing else can happen. Without a disaster, no repair may be needed."""
        cluster = state.cluster
        if not state.damaged:
            yield from self._moves(cluster, advised_joins, ("advice",), _completions)
            return
        yield from self._moves(cluster, advised_runs, ("advice",), _completions)
        yield from (_stop(cluster, gid, "advice") for gid in advised_stops(cluster))

    def _undos(self, cluster):
        tasks = [task for down in self._outages(cluster) for task in advised_undos(cluster, down)]
        return [run_task(cluster, task) for task in dict.fromkeys(tasks)]

    def _stops(self, cluster):
        drained = {gid for down in self._outages(cluster) for gid in drained_gids(cluster, down)}
        for gid in sorted(drained):
            move = _stop(cluster, gid, "stops")
            yield move._replace(damages=gid) if _strands_outdated_copy(cluster, gid) else move

    def _outages(self, cluster):
        """Each set of groups that may be down while the operator runs `status`. They come back later."""
        return [(), *_subsets([group.gid for group in cluster.groups], self._scope.silent)]

    # ---- Runs of tasks

    def _background_runs(self, cluster):
        return _background_runs(cluster, self._scope.silent)

    def _stalled_runs(self, cluster):
        for task in _idle_tasks(cluster):
            if task.name.startswith("release"):
                run = run_task(cluster, task, has_stalled=True)
                if any(change.state.gid != task.gid for change in run.changes):
                    yield run

    def _map_changes(self, cluster):
        return [run_task(cluster, task) for task in self._commands(cluster, self._operations)]

    def _scripted_change(self, command, cluster):
        tasks = self._commands(cluster, KNOWN_OPERATIONS.split(","))
        return [run_task(cluster, task) for task in tasks if task.name == f"admin {command}"]

    def _commands(self, cluster, operations):
        if not cluster.controllers.is_intact:
            return []
        config = cluster.controllers.machine.config
        tasks = _admin_tasks(tuple(shard.id for shard in config.in_order), tuple(self._gids(cluster)))
        return [task for operation in operations for task in tasks[operation]]

    def _gids(self, cluster):
        """Each group, and whether it may join. One whose disks are lost would be a new group."""
        return ((gid, bool(cluster.states[gid])) for gid in range(1, self._scope.groups + 1))

    def _unadvised_repairs(self, cluster):
        tasks = [repair_task(cluster, data_is_lost=False), repair_task(cluster)]
        for lost in _subsets(cluster.lost_gids, self._scope.groups):
            tasks += [repair_task(cluster, lost), repair_task(cluster, lost, has_timed_out=True)]
        for task in tasks:
            yield from _with_silence(
                lambda silent, task=task: run_task(cluster, task, silent), self._scope.silent
            )

    # ---- Faults

    def _may_cut_off(self, state, gid):
        kind = "recover-map" if gid == CONTROLLERS else "recover"
        return kind in self._kinds and state.cluster.states[gid] and not state.survivors[gid]

    def _disasters(self, state):
        for gid, survivor in enumerate(state.survivors):
            if survivor:
                yield _recovery(state.cluster, gid, survivor)
            elif state.budget.disasters:
                if self._may_cut_off(state, gid):
                    yield _cut_off(state.cluster, gid)
                if gid == CONTROLLERS and "lose-map" in self._kinds:
                    yield _loss(state.cluster, gid, new_controllers(self._scope.shards))
                if (
                    gid
                    and "lose" in self._kinds
                    and state.cluster.states[gid]
                    and len(state.cluster.groups) > 1
                ):
                    yield _loss(state.cluster, gid, None)

    def _restarts(self, state):
        cluster, budget = state.cluster, state.budget
        for gid, process in enumerate(cluster.states):
            if process and budget.elections:
                yield from _restart(cluster, process.with_new_leader(), "elects a new leader", "elections")
            if process and budget.repairs and gid in state.damaged:
                yield from _restart(cluster, process.recovered(), "is recovered again", "repairs")


def name_of(gid):
    return f"group {gid}" if gid else "the controllers' group"


def _subsets(items, max_size):
    return [subset for size in range(1, max_size + 1) for subset in combinations(items, size)]


def _idle_tasks(cluster):
    waiting = cluster.delayed and cluster.delayed.point.task
    return [task for group in cluster.groups for task in leader_tasks(group) if task != waiting]


def _background_runs(cluster, max_silent):
    for task in _idle_tasks(cluster):
        yield from _with_silence(lambda silent, task=task: run_task(cluster, task, silent), max_silent)
    if cluster.delayed:
        for run in _with_silence(lambda silent: deliver_delayed(cluster, silent), max_silent):
            yield run._replace(is_resumed=True)


def _with_silence(run_with, max_silent):
    """A run in which all groups reply, and those in which some do not. A stateless task would just wait."""
    run = run_with(())
    yield run
    if max_silent and not run.task.is_stateless and not run.task.needs_all_groups:
        yield from map(run_with, _subsets(sorted(run.called_gids - {CONTROLLERS, run.task.gid}), max_silent))


@memoized
def _admin_tasks(shards, groups):
    """The commands of each operation. Only the last group needs `--force` to leave."""
    gids = [gid for gid, _ in groups]
    return {
        "move": [move_task(shard, gid) for shard in shards for gid in gids],
        "split": [admin_task(f"split {id}", split={"shard": id, "key": writes.SPLIT_KEY}) for id in shards],
        "merge": [admin_task(f"merge {shard}", merge={"shard": shard}) for shard in shards],
        "join": [join_task(gid) for gid, may_join in groups if may_join],
        "leave": [admin_task(f"leave {gid}", leave={"gids": [gid]}) for gid in gids],
        "force": [admin_task(f"leave {gid} --force", leave={"gids": [gid], "force": True}) for gid in gids],
    }


# ---- From runs to moves


def _prefix(cluster, run, length):
    """The cluster after the first events of a run, and the events of the writes."""
    states, events = cluster.states, []
    delayed = None if run.is_resumed else cluster.delayed
    for position, change in enumerate(run.events[:length]):
        if delayed and type(change) is DelayedReply and _announces_to(delayed.point.task.gid, change):
            delayed = delayed._replace(announcement=change.point.call)
        if type(change) is Change:
            gid = change.state.gid
            before, states = states[gid], replaced(states, gid, change.state)
            if gid != CONTROLLERS:
                if change.dropped:
                    reported = cluster.delayed.copied_keys if run.is_resumed else frozenset()
                    copied = writes.copied_keys(replaced(states, gid, before))
                    events += writes.discards(before, change, copied | reported)
                events += writes.data_events(before, change, gid, _has_delayed_chunk(run, position))
                events.append(writes.check(states))
            elif "--data-is-lost" in run.task.name:
                lost_gids, *_ = run.task.arguments
                events.append(writes.Consented(writes.keys_in(run.result.lost_spans), is_leave=bool(lost_gids)))
    return cluster_of(states, delayed), events


def _announces_to(gid, event):
    """Whether this is a reply of that group to a recovered group's announcement."""
    call = event.point.call
    is_served = event.reply is not None and (call.gid, call.method) == (gid, "shard.serves")
    return is_served and not pb.ServesRequest.FromString(call.payload).gid


def _has_delayed_chunk(run, position):
    return run.is_resumed and not any(_is_chunk(event) for event in run.events[:position])


def _is_chunk(event):
    return type(event) is DelayedReply and event.point.call.method == "shard.pull"


def _effect(run, events):
    return effect_of((*events, Copied(None, DELAYED_CHUNK)) if run.is_resumed else tuple(events))


def _completed(cluster, run, costs=()):
    after, events = _prefix(cluster, run, len(run.events))
    is_progress = costs in ((), ("advice",)) and not run.silent and after is not cluster
    return Move(Step(run, len(run.events)), after, _effect(run, events), costs, is_progress)


def _completions(cluster, run, costs):
    if run.is_resumed or run.changes:
        yield _completed(cluster, run, costs)


def _delays(cluster, run, costs):
    """The run stops at one of its replies, which is still on its way."""
    for position, event in enumerate(run.events):
        if type(event) is DelayedReply:
            after, events = _prefix(cluster, run, position)
            if _is_chunk(event):
                events.append(Copied(event.point.call.gid, DELAYED_CHUNK))
            delayed = cluster_of(after.states, event._replace(copied_keys=writes.copied_keys(after.states)))
            yield Move(Step(run, position + 1, "delay"), delayed, effect_of(tuple(events)), (*costs, "delays"))


def _tails(cluster, run, costs):
    """A replica is cut off with one of the run's entries at the end of its log."""
    for position, change in enumerate(run.events):
        if type(change) is Change and change.entry:
            yield from _tail_moves(cluster, run, position, (*costs, "disasters"))


def _tail_moves(cluster, run, position, costs):
    change = run.events[position]
    gid, holder = change.state.gid, survivor_of(change.state.gid)
    after, events = _prefix(cluster, run, position)
    before = after.states[gid]
    survivor = before.recovered(change.entry)

    # It was the leader, and the others go on without the entry.
    if gid != CONTROLLERS:
        events.append(Copied(gid, holder))
        events += writes.data_events(before, change, holder, _has_delayed_chunk(run, position))
    after = after.with_new_process(gid, before.with_new_leader())
    yield Move(Step(run, position + 1, "tail"), after, _effect(run, events), costs, survivor=(gid, survivor))

    # The entry is committed, but the survivor cannot know that. Mostly, that makes no difference.
    if survivor is not change.state.recovered():
        after, events = _prefix(cluster, run, position + 1)
        effect = _effect(run, [*events, Copied(gid, holder)])
        yield Move(Step(run, position + 1, "last"), after, effect, costs, survivor=(gid, survivor))


def _stop(cluster, gid, cost):
    after = cluster.with_new_process(gid, None)
    effect = effect_of((writes.Deleted(gid), writes.check(after.states)))
    label = f"the operator stops group {gid}, and empties it"
    return Move(label, after, effect, (cost,), is_progress=cost == "advice")


def _strands_outdated_copy(cluster, gid):
    """Whether a group that has left has yet to hear from this one that its frozen copy has arrived.

    This is the only stop that may need a repair. While that source is down, `leave` cannot tell it from a group
    that was stopped for good, and no other group names it. No key waits for it.
    """
    target = cluster.states[gid].view.ownership
    return any(
        copy.peer.gid == gid and target.serves_epoch(copy.shard, copy.epoch)
        for source in cluster.groups
        if source.gid not in cluster.controllers.machine.config.groups
        for copy in source.view.ownership.in_state(ShardState.FROZEN)
    )


# ---- Faults


def _cut_off(cluster, gid):
    effect = effect_of((Copied(gid, survivor_of(gid)),) if gid else ())
    survivor = (gid, cluster.states[gid].recovered())
    return Move(f"a follower of {name_of(gid)} is cut off", cluster, effect, ("disasters",), survivor=survivor)


def _recovery(cluster, gid, survivor):
    after = cluster.after_disaster(gid, survivor)
    data = (Copied(survivor_of(gid), gid), Copied(None, survivor_of(gid))) if gid else ()
    effect = effect_of((*data, writes.check(after.states, is_disaster=True)))
    label = f"{name_of(gid)} LOSES ITS MAJORITY, and is recovered from the replica that was cut off"
    return Move(label, after, effect, survivor=(gid, None), damages=gid)


def _loss(cluster, gid, replacement):
    after = cluster.after_disaster(gid, replacement)
    data = (Copied(None, gid),) if gid else ()
    effect = effect_of((*data, writes.check(after.states, is_disaster=True)))
    return Move(f"{name_of(gid)} LOSES ALL DISKS", after, effect, ("disasters",), damages=gid)


def _restart(cluster, process, what, cost):
    after = cluster.with_new_process(process.gid, process)
    if after is not cluster:
        yield Move(f"{name_of(process.gid)} {what}", after, effect_of((writes.check(after.states),)), (cost,))
