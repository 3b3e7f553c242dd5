"""Runs a real coroutine as a function of the replies that it gets.

A coroutine cannot be copied, but it is deterministic. So each *point* at which it waits is identified by how it
got there, and the points form a tree. A reply that is new at some point is found by a replay from the root.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.ownership.memo import memoized, on_forget
from tests.ownership.process import Call

_suspended = {}  # The process that has run last, by its point. It continues without a replay.


class Task(NamedTuple):
    """The call `function(process, *arguments)` at one process."""

    name: str
    gid: int
    function: object
    arguments: tuple = ()
    # Its next step depends only on the replicated state, so it may be started again after each entry.
    is_stateless: bool = False
    needs_all_groups: bool = False  # It is a command that the operator may run only if no group is just silent.


@dataclass(eq=False, slots=True)
class Point:
    """A task that waits for the reply to `call`, or has ended with a `result`."""

    task: Task
    # The process's first state. Then each reply, with the state that other tasks had left meanwhile, and
    # with the announcement that had arrived meanwhile, if any.
    inputs: tuple
    state: object  # That of its own process.
    changes: tuple  # Those of its own process since the previous point.
    call: Call | None
    result: object
    _following: dict = field(default_factory=dict)

    def after(self, reply, state, announcement=None):
        """The next point, if this reply arrives while the process has this state.

        `announcement` is a recovered group's call that the process has served since the task made its own.
        """
        point = self._following.get((reply, state, announcement))
        if point is None:
            process = _suspended.pop(self, None) or self._replay()
            arrival = reply, None if state is self.state else state, announcement
            _deliver(process, *arrival)
            point = self._following[reply, state, announcement] = _point(
                self.task, (*self.inputs, arrival), process
            )
        return point

    def _replay(self):
        first_state, *arrivals = self.inputs
        process = first_state.start()
        process.is_recording = False
        process.start(self.task.function(process, *self.task.arguments))
        for arrival in arrivals:
            _deliver(process, *arrival)
        process.is_recording, process.state = True, self.state
        return process


@memoized
def first_point(task, state):
    process = state.start()
    process.start(task.function(process, *task.arguments))
    return _point(task, (state,), process)


def _deliver(process, reply, new_state, announcement):
    if new_state:
        process.adopt(new_state)
    if announcement:  # It changes only what the running tasks remember, which no state has.
        with process.loop:
            process.loop.create_task(process.handlers[announcement.method](announcement.payload))
    process.reply(reply)


def _point(task, inputs, process):
    call, _ = process.calls[0] if process.calls else (None, None)
    changes = process.take_changes()
    point = Point(task, inputs, process.state, changes, call, process.result())
    if call is None:
        process.stop()
    else:
        _stop_suspended()
        _suspended[point] = process
    return point


@on_forget
def _stop_suspended():
    while _suspended:
        _, process = _suspended.popitem()
        process.stop()


@memoized
def serve(state, call, has_stalled):
    """The reply of a process to a call, and its changes. `has_stalled` says that its incoming copies have."""
    process = state.start()
    replies = []

    async def handle():
        replies.append(await process.handlers[call.method](call.payload))
        if has_stalled and call.method == "shard.serves":
            await process.run_requested_tasks()

    process.start(handle())
    while process.calls:
        assert process.calls[0][0].gid == call.gid, "a handler waits only for its own entries"
        process.reply(b"")
    process.result()
    return replies[0], process.take_changes()
