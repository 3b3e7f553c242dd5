"""Runs a real coroutine as a function of the replies that it gets.

A coroutine cannot be copied, but it is deterministic. So each *point* at which it waits is identified by how it
got there, and the points form a tree. A reply that is new at some point is found by a replay from the root.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.ownership.memo import memoized, table
from tests.ownership.process import Call

_suspended = table()  # The process that has run last, by its point. It continues without a replay.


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
    inputs: tuple  # The process's first state, and then each reply with the state in which it arrived.
    changes: tuple  # Those of its own process since the previous point.
    call: Call | None
    result: object
    _following: dict = field(default_factory=dict)

    def after(self, reply, state):
        """The next point, if this reply arrives while the process has this state."""
        point = self._following.get((reply, state))
        if point is None:
            process = _suspended.pop(self, None) or self._replay()
            _deliver(process, reply, state)
            point = self._following[reply, state] = _point(self.task, (*self.inputs, (reply, state)), process)
        return point

    def _replay(self):
        first_state, *replies = self.inputs
        process = _start(self.task, first_state)
        for reply, state in replies:
            _deliver(process, reply, state)
            process.take_changes()
        return process


@memoized
def first_point(task, state):
    return _point(task, (state,), _start(task, state))


def _start(task, state):
    process = state.start()
    process.start(task.function(process, *task.arguments))
    return process


def _deliver(process, reply, state):
    process.take_changes()
    if state is not process.state:
        process.adopt(state)
    process.reply(reply)


def _point(task, inputs, process):
    call, _ = process.calls[0] if process.calls else (None, None)
    point = Point(task, inputs, process.take_changes(), call, process.result())
    if call is None:
        process.stop()
        return point
    for previous in _suspended.values():
        previous.stop()
    _suspended.clear()
    _suspended[point] = process
    return point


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
