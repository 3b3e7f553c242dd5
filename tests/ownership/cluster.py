"""The states of all processes, and what one task does among them while nothing else happens."""

from dataclasses import dataclass
from typing import NamedTuple

from tests.ownership.group import Group
from tests.ownership.memo import memoized
from tests.ownership.process import CONTROLLERS, Call, Change
from tests.ownership.tasks import Point, Task, first_point, serve


class DelayedReply(NamedTuple):
    """A reply that is on its way to a task."""

    point: Point
    reply: bytes | None
    copied_keys: frozenset = frozenset()  # Some group had a complete copy of these when it was sent.
    announcement: Call | None = None  # A recovered group has announced itself to the task's group since.


@dataclass(frozen=True, eq=False, slots=True)
class Cluster:
    """Equal clusters are the same object."""

    states: tuple  # By group. A group whose disks are lost has None.
    delayed: DelayedReply | None

    @property
    def controllers(self):
        return self.states[CONTROLLERS]

    @property
    def groups(self):
        """The states of the groups that run."""
        return [state for state in self.states[1:] if state]

    @property
    def lost_gids(self):
        return tuple(gid for gid, state in enumerate(self.states) if not state)

    def after_disaster(self, gid, state):
        """No reply of the controllers outlives them, because its call times out long before any rebuild."""
        cluster = self.with_new_process(gid, state)
        is_expired = gid == CONTROLLERS and cluster.delayed and cluster.delayed.point.call.gid == CONTROLLERS
        return cluster_of(cluster.states, None) if is_expired else cluster

    def with_new_process(self, gid, state):
        """The group's leader has stopped, and so has the task to which a reply was on its way."""
        is_interrupted = self.delayed and self.delayed.point.task.gid == gid
        return cluster_of(replaced(self.states, gid, state), None if is_interrupted else self.delayed)


@memoized
def cluster_of(states, delayed):
    return Cluster(states, delayed)


def replaced(items, position, item):
    return (*items[:position], item, *items[position + 1 :])


@memoized
def leader_tasks(state):
    """The tasks that a group's leader runs in this state."""
    return [
        Task(_task_name(*key), state.gid, Group.run_task, (key,), is_stateless=key[0] != "recover")
        for key in state.view.task_keys
    ]


def _task_name(kind, shard, epoch):
    return f"{kind} {shard}@{epoch}" if shard else kind


class Run(NamedTuple):
    task: Task
    silent: tuple  # The running groups that do not get its calls.
    events: list  # Each is a `Change`, or a `DelayedReply` that in this run arrives at once.
    result: object
    is_resumed: bool = False  # It began with the arrival of the delayed reply.

    @property
    def changes(self):
        return [event for event in self.events if type(event) is Change]

    @property
    def called_gids(self):
        return {event.point.call.gid for event in self.events if type(event) is DelayedReply}


def run_task(cluster, task, silent=(), has_stalled=False):
    return _run_from(first_point(task, cluster.states[task.gid]), cluster, silent, has_stalled)


def deliver_delayed(cluster, silent=()):
    point, reply, _, announcement = cluster.delayed
    return _run_from(point.after(reply, cluster.states[point.task.gid], announcement), cluster, silent, False)


def _run_from(point, cluster, silent, has_stalled):
    """Run a task until it ends or sleeps. A stateless one stops at the first change that it causes anywhere."""
    task, states, events = point.task, list(cluster.states), []
    while True:
        for change in point.changes:
            states[task.gid] = change.state
            events.append(change)
        call = point.call
        if call is None or (task.is_stateless and point.changes):
            return Run(task, silent, events, point.result)
        if call.gid == task.gid:
            reply = b""  # Its entry is committed.
        elif call.gid in silent or not states[call.gid]:
            reply = None
        else:
            reply, changes = serve(states[call.gid], call, has_stalled)
            for change in changes:
                states[call.gid] = change.state
                events.append(change)
            if task.is_stateless and changes:
                return Run(task, silent, events, None)
        events.append(DelayedReply(point, reply))
        assert len(events) < 200, f"the task {task.name} never pauses"
        point = point.after(reply, states[task.gid])
