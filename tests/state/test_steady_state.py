"""Under a steady load with constant live data, a group's state levels off, whatever the rate of that load."""

from random import Random

import pytest

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.shard_map import Change, Retention
from shardkv.state import commands, layout
from shardkv.state.deduplication import SWEEP_PAGE_SESSIONS, SessionStore
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL, Feature
from tests.sim.environment.disk import SimDisk
from tests.state.moving_group import CLOSE_RIGHT, MIGRATE_RIGHT, SPLIT
from tests.state.one_machine import CREATED, learn, member

TTL_MS = 500
PACED = Feature.SESSION_SWEEP.level


def new_machine():
    return ShardMachine(1, member(MemoryEngine(SimDisk(Random(1)).open())).engine, TTL_MS)


class Group:
    def __init__(self, level=LEVEL):
        self.machine, self.entries, self.now_ms, self.rng = new_machine(), [], 1000, Random(1)
        self.log(commands.raise_level(level))
        self.log(learn(CREATED))

    def log(self, command):
        self.entries.append(
            Entry(len(self.entries) + 1, 1, EntryKind.COMMAND, STAMP.pack(self.now_ms, 0) + command)
        )
        self.machine.apply(self.entries[-1:])

    def put(self, clerks, after_ms=0):
        """Log one frame, in which each of so many new clerks overwrites the same key."""
        self.now_ms += after_ms
        sections = [
            frames.pack_section(1, self.rng.randbytes(16), 0, bytes([frames.PUT]), [1], [b"k"], [bytes(100)])
            for _ in range(clerks)
        ]
        self.log(commands.frame(frames.pack_frame(frames.WRITE, 0, self.now_ms, sections), 1 << 20))

    def stored(self, span):
        return [value for _, value in self.machine.engine.scan(*span)]


def record_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: (calls.append(arguments), original(*arguments)))
    return calls


@pytest.mark.costly
@pytest.mark.parametrize("per_second", [1000, 10_000])
def test_session_entries_level_off_under_a_steady_stream_of_clerks(per_second):
    group = Group()
    live_count = per_second * TTL_MS // 1000
    for _ in range(5):
        for _ in range(TTL_MS // 20):
            group.put(per_second // 50, after_ms=20)
        assert live_count <= len(group.stored(layout.ALL_SESSIONS)) < 1.5 * live_count + 2 * SWEEP_PAGE_SESSIONS


@pytest.mark.parametrize(
    ("level", "clerks", "after_ms", "pages"),
    [
        (PACED, 99, 0, 0),
        (PACED, 100, 0, 1),
        (PACED, 250, 0, 2),
        (PACED, 199, 100, 1),
        (PACED, 200, 100, 2),
        (PACED - 1, 250, 0, 0),
        (PACED - 1, 250, 100, 1),
    ],
)
def test_new_sessions_pay_for_the_pages_that_the_interval_lacks(monkeypatch, level, clerks, after_ms, pages):
    group = Group(level)
    group.put(clerks, after_ms=100)
    sweeps = record_calls(monkeypatch, SessionStore, "sweep")
    group.put(1, after_ms)
    assert len(sweeps) == pages
    assert (group.machine.engine.get(layout.SWEEP_DEBT) is not None) == (level == PACED)


def test_the_session_entries_that_a_split_copies_count_as_new(monkeypatch):
    group = Group()
    group.put(100)
    group.log(SPLIT)
    sweeps = record_calls(monkeypatch, SessionStore, "sweep")
    group.put(1)
    assert len(sweeps) == 1


@pytest.mark.parametrize("batch_entries", [1, 7])
def test_replicas_sweep_alike_however_they_batch_and_restart(batch_entries):
    group = Group()
    for step in range(20):
        group.put(70, after_ms=45)
        if step == 10:
            group.log(SPLIT)
    engine = new_machine().engine
    for at in range(0, len(group.entries), batch_entries):
        ShardMachine(1, engine, TTL_MS).apply(group.entries[at : at + batch_entries])
    assert engine.dump() == group.machine.engine.dump()


@pytest.mark.parametrize("clerks", [3, 30])
def test_the_change_log_stays_within_its_size_although_no_time_passes(clerks):
    group = Group()
    group.log(learn(Change(2, retention=Retention((b"k",), 60, 20_000))))
    for _ in range(60):
        group.put(clerks)
    assert 10_000 < sum(map(len, group.stored(layout.change_range(0)))) <= 20_000


def test_the_space_of_a_moved_shard_is_reclaimed_with_its_ttls_and_sessions(monkeypatch):
    group = Group()
    reclaimed = record_calls(monkeypatch, group.machine.engine, "reclaim")
    for command in SPLIT, MIGRATE_RIGHT, CLOSE_RIGHT, commands.release(2, 3):
        group.log(command)
    assert {layout.data_range(b"m", b""), layout.expiry_range(b"m", b""), layout.session_range(2)} <= set(
        reclaimed
    )
