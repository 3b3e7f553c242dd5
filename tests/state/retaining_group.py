"""A state machine with a change log, whose entries have the times that the test gives them."""

from dataclasses import replace

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.shard_map import Change
from shardkv.state import commands, layout
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import PUT
from tests.state.logged_writes import RULE, new_machine, rows, writes
from tests.state.one_machine import CREATED, learn

START_MS = 1_790_000_000_000
NOW_MS = START_MS + 1000  # The time at which the tests read the log.
NOTHING = commands.learn([])


class Group:
    """A group that retains the keys under a/. The times of its entries count from its creation."""

    def __init__(self, level=Feature.VERSIONS.level, created=CREATED, **rule):
        self.machine = new_machine()
        self.log = self.machine.change_log
        self.apply(commands.raise_level(level))
        self.apply(learn(replace(created, retention=replace(RULE, **rule))))

    def apply(self, command, at_ms=0, wall_ms=0, term=1):
        stamp = STAMP.pack(START_MS + at_ms, START_MS + wall_ms)
        entry = Entry(self.machine.applied.index + 1, term, EntryKind.COMMAND, stamp + command)
        return self.machine.apply([entry])[0]

    def put(self, key, size=0, **entry):
        self.apply(writes((PUT, key, bytes(size))), **entry)

    def retain(self, *prefixes, **entry):
        num = self.machine.ownership.config_num + 1
        self.apply(learn(Change(num, retention=replace(RULE, prefixes=prefixes))), **entry)

    def stored_rows(self):
        return len(list(self.machine.engine.scan(*layout.change_range(0))))

    def logged_keys(self):
        return [key for row in rows(self.machine) for key in row.keys]


def row_bytes(value_bytes):
    """The size of the row of a put that creates a key of three bytes."""
    group = Group()
    group.put(b"a/1", value_bytes)
    return group.log.size_bytes
