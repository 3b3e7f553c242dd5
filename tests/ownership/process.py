"""The surroundings in which the production code runs: they replace Raft, the network and the clock.

A Raft group is one process, which always leads, and commits each proposal at once. Its calls wait in a queue
until the search replies to them. No timer ever fires, so a task that sleeps has ended: the search starts it
again later, as a new leader would.
"""

import asyncio
from collections import deque
from contextlib import nullcontext
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.raft.replica import Replica
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Code, Unreachable, parse_reply
from shardkv.wire.rpc.interface import Dialer

CONTROLLERS = 0  # The controllers' place among the groups.


def address_of(gid):
    return f"10.0.0.{gid}:1"


def gid_at(address):
    return int(address.removeprefix("10.0.0.").removesuffix(":1"))


class Call(NamedTuple):
    gid: int
    method: str
    payload: bytes = b""


class Change(NamedTuple):
    """A new state of a process. Without an `entry` of the log, only its leader's memory has changed."""

    state: object
    entry: bytes = b""
    dropped: tuple = ()  # The key ranges whose data was deleted.


class SteppedLoop(asyncio.BaseEventLoop):
    """An event loop whose time stands still."""

    def time(self):
        return 1000.0

    def call_at(self, when, callback, *args, context=None):
        return asyncio.TimerHandle(when, callback, args, self, context)

    def call_exception_handler(self, context):
        """Ignore abandoned tasks. `Process.result` raises the exceptions of those that matter."""

    def __enter__(self):
        asyncio._set_running_loop(self)
        return self

    def __exit__(self, *_):
        """Run until every task waits."""
        try:
            while self._ready:
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(None)

    def __del__(self):
        """There is nothing to close."""


class Process(Dialer):
    """One Raft group in memory. It is the `Replica` and the `Dialer` of the code that it runs.

    A subclass has a `machine` and `handlers`, and defines `apply`, `capture` and `adopt`.
    """

    is_leader = True
    term = 1
    voters, committed_voters = Replica.voters, Replica.committed_voters
    all_addresses, has_space_for = Replica.all_addresses, Replica.has_space_for
    last_log_index, unapplied_commands = Replica.last_log_index, Replica.unapplied_commands
    backlog = SimpleNamespace(size_bytes=0, has_lagging_reader=False, leases=SimpleNamespace(positions=dict))

    def __init__(self, state):
        self.state, self.gid = state, state.gid
        self.loop = SteppedLoop()
        self.calls = deque()  # Each call that awaits its reply, with its future.
        self.changes = []
        self.is_recording = True  # A replay needs no `changes`.
        self.membership = Membership.of({1: address_of(self.gid)})
        self.node = SimpleNamespace(disk_space=SimpleNamespace(spare_bytes=None))
        self.is_disk_full = False
        self.core = SimpleNamespace(
            id=1,
            role=None,
            health=SimpleNamespace(low_on_space=False),
            membership=self.membership,
            memberships=SimpleNamespace(index=0),
            commit_index=0,
            log=SimpleNamespace(slice=lambda *_: [], last_index=0, size_bytes=0),
        )
        self._task = None

    # ---- For the search

    def start(self, work):
        with self.loop:
            self._task = self.loop.create_task(work)

    def reply(self, reply):
        """End the oldest call. None stands for no reply."""
        _, future = self.calls.popleft()
        with self.loop:
            if not future.done():
                future.set_result(reply)

    def result(self):
        """What the task has returned, or None while it waits."""
        return self._task.result() if self._task.done() else None

    def take_changes(self):
        self.record()
        changes, self.changes = tuple(self.changes), []
        return changes

    def record(self, entry=b"", dropped=()):
        if not self.is_recording:
            return
        state = self.capture(has_applied=bool(entry))
        if state is not self.state:
            self.state = state
            self.changes.append(Change(state, entry, dropped))

    def stop(self):
        with self.loop:
            self._task.cancel()

    # ---- The dialer

    async def call(self, address, method, payload, timeout):
        gid = gid_at(address)
        if gid == self.gid:
            return await self.handlers[method](payload)
        reply = await self._wait_for(Call(gid, method, payload))
        if reply is None:
            raise Unreachable(f"{address} is silent", was_sent=False)
        return reply

    def _wait_for(self, call):
        future = self.loop.create_future()
        self.calls.append((call, future))
        return future

    # ---- The replica

    async def propose(self, command):
        self.record()  # The leader may have changed its memory before this entry.
        reply, dropped = self.apply(command)
        self.record(command, dropped)
        await self._wait_for(Call(self.gid, "commit"))  # Other tasks may run before this one continues.
        return reply

    def entry_of(self, command):
        index = self.machine.applied.index + 1
        return Entry(index=index, term=1, kind=EntryKind.COMMAND, data=STAMP.pack(0, 0) + command)

    def apply_entry(self, command):
        (reply,) = self.machine.apply([self.entry_of(command)])
        return reply

    async def read_barrier(self):
        pass

    def check_leader(self):
        pass

    check_serving = on_chunk_sent = check_leader

    def guard_read(self):
        return nullcontext()

    def wall_ms(self):
        return 0


class OneAttemptClient(ControllerClient):
    """The controllers' client without its retries, for which the search starts a task again."""

    def __init__(self, process):
        super().__init__([address_of(CONTROLLERS)], process, Random(0))
        self._process = process

    async def call(self, method, request, timeout, *_, **__):
        reply = await self._process.call(address_of(CONTROLLERS), method, request.SerializeToString(), timeout)
        code, body = parse_reply(reply)
        if code is not Code.OK:
            raise ControllerUnavailable(body.decode())
        return body
