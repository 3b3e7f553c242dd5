"""A group, which runs the real state machine, leader tasks, reconciler, gate and services.

Its shards have no data, so a migration has two chunks: a partial copy, and the final one after the freeze.
`writes.py` follows the writes that each of these chunks would carry.
"""

import pickle
from dataclasses import dataclass, is_dataclass, replace
from functools import cached_property
from random import Random
from types import SimpleNamespace

from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.membership import Membership
from shardkv.server.holdings import HoldingsService
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.service import MigrationService
from shardkv.server.migration.tasks import LeaderTasks
from shardkv.server.recovery.tail import unproven_takeovers
from shardkv.server.reports.shard_status import ShardStatusService
from shardkv.server.service import StatusRequest
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.queries.visibility import ALL_KEYS
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import DropShard
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.status import Members, ReplicaStatus
from tests.ownership.memo import memoized, table
from tests.ownership.process import OneAttemptClient, Process, address_of

# Every timer of a stalled migration may have expired.
OPTIONS = MigrationOptions(stuck_seconds=0, lost_poll_seconds=0, abandon_seconds=0)
ADDRESS_TASKS = ("register", "relocate")  # No address ever changes here.
NO_UPGRADE = SimpleNamespace(is_below_min_level=lambda: False)  # Each group begins at the newest level.
NO_SIZES = SimpleNamespace(outgoing=dict)

_disks, _memories = table(), table()


@dataclass(frozen=True, eq=False)
class Disk:
    """The replicated state. Equal ones are the same object, like all other parts of a state."""

    pairs: bytes


@dataclass(frozen=True, eq=False)
class Memory:
    """The membership of a recovering group, and what its leader has found out."""

    membership: Membership
    pickled: bytes


@dataclass(frozen=True, eq=False)
class GroupState:
    gid: int
    disk: Disk
    memory: Memory | None  # It is None unless the group is recovering.
    stalls: tuple  # Only the states that `status` sees have the stalls of their tasks.

    def start(self):
        return Group(self)

    @cached_property
    def view(self):
        """What the search needs to know about the group."""
        group = Group(self)
        return SimpleNamespace(
            ownership=group.machine.ownership,
            is_closed=group.tasks.gate.is_closed,
            task_keys=tuple(group.due_tasks()),
            poll=(group.last_join().SerializeToString(), group.machine.ownership.config_num),
        )

    def with_stalls(self, stalls):
        return _state(self.gid, self.disk, self.memory, stalls)

    def with_new_leader(self):
        return _with_new_leader(self)

    def recovered(self, *tail):
        """The state after `shardkv recover` on a replica with this state, and further commands in its log."""
        return _recovered(self, tail)


@memoized
def _state(gid, disk, memory, stalls):
    return GroupState(gid, disk, memory, stalls)


@memoized
def _with_new_leader(state):
    group = Group(state)
    group.tasks.reconciler.reset()
    return group.capture(has_applied=False)


@memoized
def _recovered(state, tail):
    group = Group(state.with_new_leader())
    takeovers = unproven_takeovers(group.machine.ownership, [group.entry_of(command) for command in tail])
    unproven = group.membership.unproven.union(takeovers)
    group.membership = replace(group.membership, is_recovering=True, unproven=unproven)
    for command in (*tail, commands.skip_tokens(commands.Skip.PROVISIONAL)):
        group.apply(command)
    return group.capture(has_applied=True)


def new_group(gid):
    group = Group(_state(gid, Disk(b""), None, ()))
    group.apply(commands.begin(100 + gid))
    group.apply(commands.raise_level(LEVEL))
    return group.capture(has_applied=True)


async def _has_vote():
    """The search has no clocks to wait for."""


VOTED_TIME = SimpleNamespace(has_voted=True, require_vote=_has_vote, observe=lambda time_ms: None)


class Engine(MemoryEngine):
    def __init__(self, disk):
        super().__init__(None)
        self.load(disk.pairs)

    def recover(self):
        """There is no directory to read."""


class Machine(ShardMachine):
    """Records which ranges it deletes."""

    dropped = ()

    def _apply_effect(self, effect, may_copy_sessions):
        if isinstance(effect, DropShard):
            self.dropped += ((effect.start, effect.end),)
        return super()._apply_effect(effect, may_copy_sessions)


class Tasks(LeaderTasks):
    """Lists the tasks that it would start, so that the search can run them in any order."""

    def __init__(self, *args):
        super().__init__(*args)
        self.due = {}

    def _start(self, key, work):
        self.due[key] = work


class Group(Process):
    def __init__(self, state):
        super().__init__(state)
        self.machine = machine = Machine(self.gid, Engine(state.disk))
        self.node.change_membership = self._end_recovery
        controller = OneAttemptClient(self)
        controller.member = self.last_join
        with self.loop:
            self.tasks = tasks = Tasks(
                self, machine, controller, self, Random(0), NO_UPGRADE, OPTIONS, VOTED_TIME
            )
            migration = MigrationService(self, machine, tasks, OPTIONS)
        holdings = HoldingsService(self, machine, SimpleNamespace(users_copy=bytes), tasks)
        self.handlers = migration.handlers() | holdings.handlers() | {"kv.status": self._on_status}
        tasks._tracker.stalls.update(state.stalls)
        self._load_memory(state.memory)

    def now_ms(self):
        return self.machine.clock_ms

    def last_join(self):
        return ctl.Claim(
            gid=self.gid,
            incarnation=self.machine.incarnation,
            joined=self.machine.ownership.joins[1],
            addresses=[address_of(self.gid)],
        )

    def due_tasks(self):
        with self.loop:
            self.tasks.reconcile()
        return [key for key in self.tasks.due if key[0] not in ADDRESS_TASKS]

    async def run_task(self, key):
        self.tasks.reconcile()
        await self.tasks._run(key, self.tasks.due[key])

    async def run_requested_tasks(self):
        """Run what a call has started because the target's copy has stalled."""
        for work in list(self.tasks.due.values()):
            await work()

    def result(self):
        """The stalls that the task has recorded, as they will be a minute later."""
        super().result()
        stalls = self.tasks._tracker.stalls
        return tuple((id, stall._replace(since=stall.since - 60)) for id, stall in stalls.items())

    def _end_recovery(self, membership, ends_recovery):
        assert ends_recovery
        self.membership = Membership.of(membership.addresses)

    async def _on_status(self, payload):
        machine, address = self.machine, address_of(self.gid)
        shards = ShardStatusService(self, machine, self.tasks, NO_SIZES)
        status = ReplicaStatus(
            gid=self.gid,
            replica=1,
            role="leader",
            leader=address,
            members=Members(voters={"1": address}),
            level=machine.level,
            knows_level=LEVEL,
            incarnation=f"{machine.incarnation:016x}",
            joined=machine.ownership.joins[1],
            config_num=machine.ownership.config_num,
        )
        return ok_reply((status | shards.status(StatusRequest(False, ALL_KEYS))).encode())

    # ---- The state

    def apply(self, command):
        self.machine.dropped = ()
        reply = self.apply_entry(command)
        self.machine.ownership.check()
        return reply, self.machine.dropped

    def capture(self, has_applied):
        disk = self._capture_disk() if has_applied else self.state.disk
        memory = self._capture_memory() if self.membership.is_recovering else None
        return _state(self.gid, disk, memory, self.state.stalls)

    def _capture_disk(self):
        engine = self.machine.engine
        pairs = engine.scan(*layout.ALL_METADATA)
        key = tuple((name, _without_versions(name, value)) for name, value in pairs)
        return _disks.setdefault((self.gid, key), Disk(engine.dump()))

    def _capture_memory(self):
        gate = {name: value for name, value in vars(self.tasks.gate).items() if value is not self}
        parts = gate, self.tasks.reconciler._found
        key = self.membership, _hashable(parts)
        if key not in _memories:
            _memories[key] = Memory(self.membership, pickle.dumps(parts))
        return _memories[key]

    def _load_memory(self, memory):
        self.membership = memory.membership if memory else Membership.of(self.membership.addresses)
        if memory:
            gate, found = pickle.loads(memory.pickled)
            vars(self.tasks.gate).update(gate)
            vars(self.tasks.reconciler._found).update(vars(found))

    def adopt(self, state):
        """Take over what other tasks have done while this one was waiting.

        The state machine changes its descriptors in place, and a task may hold one.
        """
        held = self.machine.ownership
        self.machine.engine.load(state.disk.pairs)
        self.machine._load()
        loaded = self.machine.ownership
        for shard, descriptor in held.descriptors.items():
            current = loaded.find(shard)
            for name in descriptor.__slots__:
                setattr(descriptor, name, getattr(current, name))
            if shard in loaded.descriptors:
                loaded.descriptors[shard] = descriptor
        held.__dict__ = loaded.__dict__
        self._load_memory(state.memory)
        self.state = state


def _without_versions(name, value):
    """A stored value without the versions of keys and the times of TTLs, on which no ownership depends."""
    if name.startswith(layout.DESCRIPTOR):
        row = pb.ShardRow.FromString(value)
        row.ClearField("floors")
        row.ClearField("rests_until")
        return row.SerializeToString()
    return b"" if name == layout.LAST_TOKEN else value


def _hashable(value):
    if isinstance(value, int):
        return value
    if isinstance(value, ReplicaStatus):  # The reconciler keeps a leader's status only for what that serves.
        return frozenset(row.span for row in value.shards.values() if row.is_served)
    if isinstance(value, KeyRanges):
        return tuple(value)
    if isinstance(value, dict):
        return frozenset((key, _hashable(each)) for key, each in value.items())
    if isinstance(value, set):
        return frozenset(value)
    if isinstance(value, list | tuple):
        return tuple(map(_hashable, value))
    return _hashable(vars(value)) if is_dataclass(value) and value.__hash__ is None else value
