"""The real leader tasks and state machine of a migration's target, between a scripted source and a fake log.

A test lists the chunks that the source sends, lets virtual time pass, and then reads when the target has sent
each pull and has proposed each entry.
"""

import asyncio
from collections import Counter
from contextlib import nullcontext
from random import Random
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

from shardkv import shardkv_pb2 as pb
from shardkv.raft.catch_up.retention import RetentionLeases
from shardkv.raft.protocol.membership import Membership
from shardkv.server.migration import tasks
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.shardctrler.shard_map import Change, Config, Move
from shardkv.state import commands, layout
from shardkv.state.codec import cursor_from_pb, cursor_to_pb, put_items, table_to_pb
from shardkv.state.machine import JOINS, ShardMachine
from shardkv.state.ownership import DATA, JOURNAL, START, Cursor
from shardkv.wire.kv.features import LEVEL
from tests.doubles import cluster_time_double
from tests.sim.cluster.engine import SimEngine, pack_table
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.slow_reads import ReadSpeed
from tests.state.one_machine import ONE, TWO, entry, learn

PULL_MS, COMMIT_MS = 10, 100
RANGES = {1: (b"a", b"m"), 2: (b"m", b"")}  # The source has these two shards.
# With these fields, a reply makes its shard qualify for tables.
LARGE = {"left_bytes": DEFAULT_OPTIONS.min_bytes_for_tables, "has_tables": True}


# ---- The source's replies


def item(number, shard=1):
    return layout.data_key(RANGES[shard][0] + b"%03d" % number)


def chunk(end, items=(), **fields):
    reply = pb.PullReply(ready=True, next=cursor_to_pb(end), **fields)
    put_items(reply, dict.fromkeys(items, b"value"))
    return reply.SerializeToString()


def page(number, shard=1, **fields):
    """A page of data that has only the item with this number."""
    return chunk(Cursor(DATA, item(number + 1, shard)), [item(number, shard)], **fields)


def pages(start, stop, **fields):
    return [page(number, **fields) for number in range(start, stop)]


def table(number, shard=1, end=None, **fields):
    """Like `page`, as a table."""
    packed = pack_table({item(number, shard): b"value"})
    reply = chunk(end or Cursor(DATA, item(number + 1, shard)), table=table_to_pb(packed), **LARGE | fields)
    return commands.with_table(packed.data, reply)


def changes(position, **fields):
    """A page that ends at this position of the journal."""
    return chunk(Cursor(JOURNAL, b"", position), [item(0)], **fields)


def not_ready(**fields):
    return pb.PullReply(incarnation=1, **fields).SerializeToString()


# ---- The target's surroundings


class Pull(NamedTuple):
    ms: int
    request: pb.PullRequest


class Source:
    """Stands in for the `PeerClient`. After the last chunk of a script, a pull waits for ever."""

    def __init__(self, now_ms):
        self._now_ms, self.scripts, self.pulls = now_ms, {}, list[Pull]()
        self.pull_ms, self.unreachable_shards = PULL_MS, set()
        self.replica_changes, self.rejecting_login = 0, set()

    async def call(self, gid, addresses, method, payload):
        request = pb.PullRequest.FromString(payload)
        self.pulls.append(Pull(self._now_ms(), request))
        await asyncio.sleep(self.pull_ms / 1000)
        if request.shard in self.unreachable_shards:
            return None
        start = START
        for body in self.scripts[request.shard]:
            if start == cursor_from_pb(getattr(request, "from")):
                return body
            start = cursor_from_pb(pb.PullReply.FromString(commands.split_table(body)[1]).next)
        await asyncio.Event().wait()

    def unanswered_lookup(self, addresses):
        return ""

    def try_another(self, gid, addresses):
        self.replica_changes += 1


class Controllers:
    def __init__(self):
        self.max_move_rate, self.lost, self.log, self.polls = 0, set(), list[Change](), 0

    async def changes(self, after, *timeouts, limit):
        self.polls += 1
        await asyncio.sleep(0.001)
        found = [change for change in self.log if change.num > after]
        return found or await asyncio.Event().wait()

    async def lost_joins(self, timeout):
        return self.lost

    async def query(self, num, timeout):
        return Config(num=max((change.num for change in self.log), default=0))


class Levels:
    """Stands in for the `LevelUpgrader`."""

    def is_below_min_level(self):
        return False


class Proposal(NamedTuple):
    ms: int
    command: bytes

    @property
    def install(self):
        """The chunk that the entry installs, or None if it has another command."""
        command = commands.split_table(self.command)[1]
        return pb.Install.FromString(command[1:]) if command[0] == commands.INSTALL else None


def target_machine(level=LEVEL):
    """The machine of group 2, which knows that group 1 has both shards."""
    engine = SimEngine(SimDisk(Random(1)).open(), Random(1), Counter(), ReadSpeed())
    engine.write([], {layout.JOINS: JOINS.pack(1, 1, 0)}, engine.applied)
    machine = ShardMachine(2, engine)
    created = Change(1, moves=tuple(Move(shard, *span, None, ONE) for shard, span in RANGES.items()))
    machine.apply(
        [entry(1, commands.begin(7)), entry(2, commands.raise_level(level)), entry(3, learn(created))]
    )
    return machine


class Target:
    """The leader of group 2. It also stands in for its `Replica`. Use it with `async with`."""

    is_leader, guard_read = True, nullcontext
    is_disk_full = False
    membership = Membership.of(dict(enumerate(TWO.addresses, 1)))

    def __init__(self, options=DEFAULT_OPTIONS, level=LEVEL):
        self.options, self.machine = options, target_machine(level)
        self.source, self.controllers, self.levels = Source(self.now_ms), Controllers(), Levels()
        self.backlog = SimpleNamespace(size_bytes=0, has_lagging_reader=False, leases=RetentionLeases())
        self.has_space, self.proposals = True, list[Proposal]()
        self.on_applied = lambda: None

    async def __aenter__(self):
        self._began = asyncio.get_running_loop().time()
        self._patch = mock.patch.object(tasks, "PeerClient", return_value=self.source)
        self._patch.start()
        self.tasks = tasks.LeaderTasks(
            self,
            self.machine,
            self.controllers,
            None,
            Random(1),
            self.levels,
            self.options,
            cluster_time_double(),
        )
        self.tasks.reconcile()
        return self

    async def __aexit__(self, *_):
        await self.tasks.stop()
        self._patch.stop()

    def now_ms(self):
        return round(1000 * (asyncio.get_running_loop().time() - self._began))

    async def propose(self, command):
        self.proposals.append(Proposal(self.now_ms(), command))
        await asyncio.sleep(COMMIT_MS / 1000)
        return self.apply(command)

    def committed_voters(self):
        return TWO.addresses

    def has_space_for(self, size):
        return self.has_space

    def on_chunk_sent(self):
        pass

    def apply(self, command):
        (reply,) = self.machine.apply([entry(self.machine.applied.index + 1, command)])
        self.tasks.reconcile()
        self.on_applied()
        return reply

    def move(self, shard, source, to):
        number = self.machine.ownership.config_num + 1
        self.apply(learn(Change(number, moves=(Move(shard, *RANGES[shard], source, to),))))

    async def copy(self, *script, shard=1, seconds=1.0):
        """Begin to copy a shard whose source sends these chunks, and let this much time pass."""
        self.source.scripts[shard] = list(script)
        self.move(shard, ONE, TWO)
        await asyncio.sleep(seconds)

    def descriptor(self, shard=1):
        return self.machine.ownership.find(shard)

    def status(self, shard=1):
        return self.tasks.status(self.descriptor(shard)).as_json()

    def pulls(self, shard=1):
        return [pull for pull in self.source.pulls if pull.request.shard == shard]

    def installs(self, shard=1):
        return [each for each in self.proposals if each.install is not None and each.install.shard == shard]

    def other_commands(self):
        return [each.command for each in self.proposals if each.install is None]
