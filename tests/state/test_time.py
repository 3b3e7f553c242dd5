"""Replicated time and the deduplication of retries: with any clocks, no write is applied twice and none is
rejected.
"""

import asyncio
from collections.abc import Iterator
from functools import cache
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv import shardkv_pb2 as kv
from shardkv.client.errors import SessionExpired
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind, SnapshotMeta
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.shard_map import Change, Group, Merge, Move, Split
from shardkv.state import commands, layout
from shardkv.state.codec import cursor_to_pb
from shardkv.state.deduplication import SWEEP_PAGE_SESSIONS, SessionStore
from shardkv.state.machine import JOINS, ShardMachine
from shardkv.state.ownership import State
from shardkv.storage.engine import WriteBatch
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import APPEND, NO_SESSION, PUT, Status
from shardkv.wire.sessions import SessionClock, SessionEntry
from tests.helpers.cases import cases, examples
from tests.sim.environment.disk import SimDisk
from tests.sim.world import World, in_world

TTL_MS = 4000
START_MS = 1_700_000_000_000
YEAR_MS = 365 * 24 * 3600 * 1000
ONE, TWO = Group(1, ("a:1",), 1), Group(2, ("b:1",), 1)
CREATED = Change(1, moves=(Move(1, b"", b"", None, ONE),))


def memory_engine() -> MemoryEngine:
    return MemoryEngine(SimDisk(Random(1)).open())


def member(engine: MemoryEngine) -> ShardMachine:
    """The machine of a group that has joined, and has learnt nothing yet."""
    engine.write([], {layout.JOINS: JOINS.pack(1, 1, 0)}, engine.applied)
    return ShardMachine(1, engine, TTL_MS)


def learn(change: Change) -> bytes:
    return commands.learn([change_to_pb(change).SerializeToString()])


def frame(
    session: bytes,
    seq: int,
    issued_ms: int,
    max_seen_ms: int = 0,
    kind: int = APPEND,
    key: bytes = b"k",
    value: bytes = b"x",
    shard: int = 1,
) -> bytes:
    section = frames.pack_section(shard, session, 0, bytes([kind]), [seq], [key], [value])
    return commands.frame(frames.pack_frame(frames.WRITE, 0, issued_ms, [section], max_seen_ms), 1 << 20)


def entry(index: int, clock_ms: int, command: bytes) -> Entry:
    return Entry(index, 1, EntryKind.COMMAND, STAMP.pack(clock_ms, 0) + command)


@cache
def one_of(*values: Any) -> st.SearchStrategy[Any]:
    """Validating a new strategy for each draw would cost more than the test."""
    return st.sampled_from(values)


def status_of(reply: bytes) -> int:
    return frames.unpack_reply(reply)[1][0].statuses[0]


# ---- Replicas agree, however entries are batched


SESSIONS = [bytes([n]) * 16 for n in range(1, 5)] + [NO_SESSION]


@st.composite
def histories(draw: st.DrawFn) -> list[tuple[int, bytes]]:
    """The (time, command) pairs of a log: writes and retries of several sessions, and changes of the owner, as
    time passes.
    """
    now, history = START_MS, [(START_MS, learn(CREATED))]
    seqs = dict.fromkeys(SESSIONS, 0)
    steps = [learn(Change(2, split=Split(1, b"m", 2, holder=1)))]
    if draw(st.booleans()):
        steps.append(learn(Change(3, moves=(Move(1, b"", b"m", ONE, TWO),))))
    for _ in range(draw(st.integers(1, 40))):
        now += draw(one_of(0, 1, 60, 150, TTL_MS // 3, TTL_MS, 3 * TTL_MS))
        if steps and draw(st.integers(0, 9)) == 0:
            history.append((now, steps.pop(0)))
            continue
        session = draw(one_of(*SESSIONS))
        seqs[session] += draw(one_of(0, 1, 1))
        kind = draw(one_of(PUT, APPEND, frames.DELETE))
        issued = now - draw(one_of(0, 0, 10, TTL_MS, 2 * TTL_MS))
        seen_ms = draw(one_of(0, now, now + TTL_MS))
        key = draw(one_of(b"a", b"k", b"z"))
        history.append(
            (now, frame(session, max(1, seqs[session]), issued, seen_ms, kind, key, b"%d;" % len(history)))
        )
    return history


@pytest.mark.costly
@settings(max_examples=examples(150), deadline=None)
@given(histories(), st.lists(st.integers(1, 6), min_size=1, max_size=8))
def test_any_partition_of_a_log_into_batches_gives_the_same_bytes_and_replies(
    history: list[tuple[int, bytes]], sizes: list[int]
) -> None:
    entries = [entry(index, clock_ms, command) for index, (clock_ms, command) in enumerate(history, 1)]
    outcomes = []
    for pattern in ([1], [len(entries)], sizes):
        engine = memory_engine()
        machine = member(engine)
        replies, position, turn = [], 0, 0
        while position < len(entries):
            size = pattern[turn % len(pattern)]
            replies += machine.apply(entries[position : position + size])
            position, turn = position + size, turn + 1
        outcomes.append((engine.dump(), replies))
    assert outcomes[0] == outcomes[1] == outcomes[2]


def test_a_session_entry_that_expires_within_a_batch_is_gone_for_the_remainder() -> None:
    """Otherwise replicas would permanently reply "1;" or "1;2;", depending on their batches."""
    late = START_MS + 10 * TTL_MS
    commands_ = [
        (START_MS, learn(CREATED)),
        (START_MS, frame(b"s" * 16, 1, START_MS, value=b"1;")),
        (START_MS + TTL_MS // 2, frame(b"o" * 16, 1, START_MS + TTL_MS // 2)),
        (START_MS + TTL_MS, frame(b"o" * 16, 2, START_MS + TTL_MS)),
        (START_MS + 3 * TTL_MS // 2, frame(b"o" * 16, 3, START_MS + 3 * TTL_MS // 2)),
        (late, frame(b"o" * 16, 4, late)),
        (late, frame(b"s" * 16, 2, late, value=b"2;")),
    ]
    entries = [entry(index, *stamped) for index, stamped in enumerate(commands_, 1)]
    # So many entries are in a batch of their own, after which the engine has the old session entry.
    for before in (0, 2, 6):
        machine = member(memory_engine())
        for batch in (entries[:before], entries[before:]):
            replies = machine.apply(batch) if batch else []
        assert status_of(replies[-1]) == Status.OK
        record = machine.engine.get(layout.session_key(1, b"s" * 16))
        assert record is not None and SessionEntry.decode(record).empty_seqs.tolist() == [2], (
            "the session entry is a new one"
        )


# ---- No write is applied twice, or rejected because of a clock


class Scenario:
    """One group's machine, a session that retries, and a clock that the test sets."""

    def __init__(self) -> None:
        self.machine = member(memory_engine())
        self.index = 0
        self.now_ms = START_MS
        self.apply(learn(CREATED))

    def apply(self, command: bytes) -> bytes:
        self.index += 1
        return self.machine.apply([entry(self.index, self.now_ms, command)])[0]

    def pass_time(self, passed_ms: int) -> None:
        """Let this much time pass. Other sessions are active, so expired session entries are deleted."""
        step = TTL_MS // 4
        for _ in range(0, passed_ms, step):
            self.now_ms += min(step, passed_ms)
            self.apply(frame(b"o" * 16, 1, self.now_ms, kind=PUT, key=b"other"))

    def has_record(self, session: bytes) -> bool:
        return self.machine.engine.get(layout.session_key(1, session)) is not None

    @property
    def value(self) -> bytes | None:
        return self.machine.engine.get(layout.data_key(b"k"))


def test_a_retry_from_before_the_session_entry_expired_is_rejected() -> None:
    scenario = Scenario()
    write = frame(b"s" * 16, 1, scenario.now_ms)
    assert status_of(scenario.apply(write)) == status_of(scenario.apply(write)) == Status.OK
    scenario.pass_time(3 * TTL_MS)
    assert not scenario.has_record(b"s" * 16)
    assert status_of(scenario.apply(write)) == Status.SESSION_EXPIRED
    assert scenario.value == b"x"


def test_a_late_put_is_rejected_even_if_its_session_has_a_newer_entry() -> None:
    """Puts are checked as a batch, against a session entry that may no longer cover them."""
    scenario = Scenario()
    old = frame(b"s" * 16, 1, scenario.now_ms, kind=PUT, value=b"old")
    scenario.apply(old)
    scenario.pass_time(3 * TTL_MS)
    scenario.apply(frame(b"s" * 16, 2, scenario.now_ms, kind=PUT, value=b"new"))
    assert status_of(scenario.apply(old)) == Status.SESSION_EXPIRED
    assert scenario.value == b"new"


def test_a_session_in_use_does_not_expire() -> None:
    """An entry's TTL counts from its last use. Otherwise the retry of an old session's new write would be
    applied again.
    """
    scenario = Scenario()
    scenario.apply(frame(b"s" * 16, 1, scenario.now_ms, value=b"1"))
    scenario.pass_time(TTL_MS * 3 // 4)
    write = frame(b"s" * 16, 2, scenario.now_ms, value=b"2")
    scenario.apply(write)
    scenario.pass_time(TTL_MS * 3 // 4)
    assert scenario.has_record(b"s" * 16)
    assert status_of(scenario.apply(write)) == Status.OK
    assert scenario.value == b"12"


@pytest.mark.parametrize("ahead_ms", cases([1, TTL_MS // 2, TTL_MS, 900_000, YEAR_MS], fast=3))
def test_a_write_issued_by_a_clock_that_is_ahead_is_applied_once(ahead_ms: int) -> None:
    """The write's session entry lives until its issue time has come, and for one TTL after that."""
    scenario = Scenario()
    issued = scenario.now_ms + ahead_ms
    write = frame(b"s" * 16, 1, issued, issued)
    assert status_of(scenario.apply(write)) == Status.OK, "the write is never rejected"
    assert scenario.machine.clock_ms == scenario.now_ms, "another clock does not advance ours"
    while scenario.now_ms < START_MS + 4 * TTL_MS or (
        ahead_ms < YEAR_MS and scenario.now_ms < issued + 3 * TTL_MS
    ):
        assert status_of(scenario.apply(write)) in (Status.OK, Status.SESSION_EXPIRED)
        scenario.pass_time(TTL_MS // 2 if ahead_ms < 900_000 else 300 * TTL_MS)
    assert scenario.value == b"x"


def test_an_impossible_time_counts_as_now() -> None:
    """An admin or a foreign client sends microseconds. Its session lives as long as any other, and no clock
    moves.
    """
    scenario = Scenario()
    assert status_of(scenario.apply(frame(b"s" * 16, 1, START_MS * 1000, START_MS * 1000))) == Status.OK
    assert scenario.machine.clock_ms == START_MS
    scenario.pass_time(3 * TTL_MS)
    assert not scenario.has_record(b"s" * 16)
    assert status_of(scenario.apply(frame(b"n" * 16, 1, scenario.now_ms))) == Status.OK, (
        "new clerks are accepted"
    )


def test_no_session_is_lost_when_the_time_jumps() -> None:
    """A shard arrives from a group whose time is a day ahead. The group still has all outstanding writes on
    record.
    """
    scenario = Scenario()
    write = frame(b"s" * 16, 1, scenario.now_ms)
    scenario.apply(write)
    scenario.now_ms += 24 * 3600 * 1000
    scenario.apply(frame(b"o" * 16, 1, scenario.now_ms, kind=PUT, key=b"other"))
    scenario.now_ms += TTL_MS // 2
    assert status_of(scenario.apply(write)) == Status.OK, "the reply comes from the session entry"
    scenario.pass_time(3 * TTL_MS)
    assert not scenario.has_record(b"s" * 16), "the session entry expires normally later"
    assert scenario.value == b"x"


@pytest.mark.costly
@settings(max_examples=examples(300), deadline=None)
@given(st.data())
def test_no_write_is_applied_twice_with_any_clocks_and_delays(data: st.DataObject) -> None:
    """Attempts of a few writes arrive in any order and number. Between them, time passes and jumps."""
    scenario = Scenario()
    sent: list[bytes] = []
    for seq in range(1, data.draw(st.integers(1, 4)) + 1):
        issued = scenario.now_ms + data.draw(one_of(-2 * TTL_MS, -10, 0, 5, TTL_MS, 5 * TTL_MS))
        seen_ms = max(issued, scenario.now_ms) + data.draw(one_of(0, TTL_MS))
        session = data.draw(one_of(b"s" * 16, b"t" * 16))
        sent.append(frame(session, seq, issued, seen_ms, value=b"<%d>" % seq))
        for _ in range(data.draw(st.integers(1, 8))):
            if data.draw(st.booleans()):
                scenario.apply(data.draw(st.sampled_from(sent)))
            elif data.draw(st.booleans()):
                scenario.pass_time(data.draw(one_of(100, TTL_MS // 2, TTL_MS, 2 * TTL_MS)))
            else:
                scenario.now_ms += data.draw(one_of(1, TTL_MS, 10 * TTL_MS))
    value = scenario.value or b""
    for seq in range(1, len(sent) + 1):
        assert value.count(b"<%d>" % seq) <= 1


def test_a_write_without_an_identity_leaves_no_session_entry() -> None:
    scenario = Scenario()
    for _ in range(3):
        assert status_of(scenario.apply(frame(NO_SESSION, 0, scenario.now_ms))) == Status.OK
    assert scenario.value == b"xxx", "without a session entry, each attempt is a new write"
    assert list(scenario.machine.engine.scan(*layout.ALL_SESSIONS)) == []


# ---- Expiry does bounded work


@pytest.fixture(params=["memory", "rocks"])
def batch(request: pytest.FixtureRequest, tmp_path) -> Iterator[WriteBatch]:  # type: ignore[no-untyped-def]
    engine = memory_engine() if request.param == "memory" else RocksEngine(tmp_path / "rocks")
    yield WriteBatch(engine)
    engine.close()


@pytest.mark.costly
def test_all_expired_session_entries_are_deleted_in_small_steps(
    batch: WriteBatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of 100,000 entries, all but a few have expired. No step scans many, and no entry is missed."""
    count, now = 100_000, START_MS + 10 * TTL_MS
    young = SessionEntry(1, now).encode()
    old = SessionEntry(1, START_MS).encode()
    for n in range(count):
        batch.put(layout.session_key(n % 7, n.to_bytes(16, "big")), young if n % 1000 == 0 else old)
    batch.commit(SnapshotMeta(1, 1))
    records, clock = SessionStore(batch), SessionClock(TTL_MS, now)
    looked_at = list[int]()
    first = WriteBatch.first

    def look(self: WriteBatch, *ends: Any) -> list[tuple[bytes, bytes]]:
        found = first(self, *ends)
        looked_at.append(len(found))
        return found

    monkeypatch.setattr(WriteBatch, "first", look)
    reclaimed: list[tuple[bytes, bytes]] = []
    monkeypatch.setattr(type(batch._engine), "reclaim", lambda self, *ends: reclaimed.append(ends))
    while True:
        records.sweep(clock)
        batch.commit(SnapshotMeta(1, 1))
        if batch.get(layout.SWEEP_CURSOR) == layout.ALL_SESSIONS[0]:
            break
    left = list(batch._engine.scan(*layout.ALL_SESSIONS))
    assert len(left) == count // 1000
    assert len(looked_at) <= count // SWEEP_PAGE_SESSIONS + 1
    assert max(looked_at) == SWEEP_PAGE_SESSIONS, "no entry blocks the event loop for long"
    # A scan from the beginning crosses all tombstones until they are compacted, which takes 70 ms for 200,000
    # entries.
    assert 8 <= len(reclaimed) <= 12 and all(low < high for low, high in reclaimed)
    assert (
        min(reclaimed)[0]
        <= layout.session_key(0, (7).to_bytes(16, "big"))
        < layout.session_key(6, bytes(16))
        < max(reclaimed)[1]
    )


@pytest.mark.costly
@settings(max_examples=examples(200), deadline=None)
@given(st.data())
def test_the_first_of_a_batch_are_the_first_of_its_scan(data: st.DataObject) -> None:
    keys = st.binary(min_size=1, max_size=2)
    engine = memory_engine()
    engine.write([], data.draw(st.dictionaries(keys, st.just(b"e"), max_size=20)), SnapshotMeta(1, 1))
    batch = WriteBatch(engine)
    if data.draw(st.booleans()):
        batch.delete_range(*sorted([data.draw(keys), data.draw(keys)]))
    for key in data.draw(st.lists(keys, max_size=10)):
        batch.delete(key) if data.draw(st.booleans()) else batch.put(key, b"b")
    start, end = sorted([data.draw(keys), data.draw(keys)])
    most = data.draw(st.integers(1, 30))
    assert batch.first(start, end, most) == batch.scan(start, end)[:most]


# ---- The content and the owner of a session entry


def sections_of(scenario: Scenario, kind: int, seq: int, acked_below: int) -> bytes:
    section = frames.pack_section(1, b"s" * 16, acked_below, bytes([kind]), [seq], [b"k"], [b"%d" % seq])
    return commands.frame(frames.pack_frame(frames.WRITE, 0, scenario.now_ms, [section]), 1 << 20)


@pytest.mark.parametrize(("kind", "value"), [(APPEND, b"12"), (PUT, b"2")])
def test_a_late_duplicate_of_an_acknowledged_write_is_not_applied_again(kind: int, value: bytes) -> None:
    scenario = Scenario()
    scenario.apply(sections_of(scenario, kind, 1, 1))
    scenario.apply(sections_of(scenario, kind, 2, 2))
    assert status_of(scenario.apply(sections_of(scenario, kind, 1, 1))) == Status.SESSION_EXPIRED
    assert scenario.value == value


def test_cas_distinguishes_an_absent_key_from_an_empty_value() -> None:
    scenario = Scenario()

    def cas(seq: int, expected: bytes | None, new: bytes) -> int:
        packed = frames.pack_cas(expected, new)
        return status_of(
            scenario.apply(frame(b"s" * 16, seq, scenario.now_ms, kind=frames.CAS_OP, value=packed))
        )

    assert cas(1, b"", b"x") == Status.CAS_FAILED, "the key is absent, not empty"
    assert cas(2, None, b"") == Status.OK
    assert cas(3, None, b"x") == Status.CAS_FAILED, "the value is empty, not absent"
    assert cas(4, b"", b"x") == Status.OK


def test_a_merge_keeps_what_both_shards_remember_of_one_session() -> None:
    scenario = Scenario()
    scenario.apply(learn(Change(2, split=Split(1, b"m", 2, holder=1))))
    left = frame(b"s" * 16, 1, scenario.now_ms, key=b"a", value=b"l")
    right = frame(b"s" * 16, 2, scenario.now_ms, key=b"z", value=b"r", shard=2)
    scenario.apply(left)
    scenario.apply(right)
    scenario.apply(learn(Change(3, merge=Merge(1, 2, holder=1))))
    retry_of_right = frame(b"s" * 16, 2, scenario.now_ms, key=b"z", value=b"r")
    assert status_of(scenario.apply(left)) == status_of(scenario.apply(retry_of_right)) == Status.OK
    engine = scenario.machine.engine
    assert engine.get(layout.data_key(b"a")) == b"l" and engine.get(layout.data_key(b"z")) == b"r"


def test_a_retry_at_the_next_owner_is_too_old_by_the_sources_time() -> None:
    """The source's time is ahead, and the entry expired there. The target must not mistake the retry for a new
    write.
    """
    scenario = Scenario()
    write = frame(b"s" * 16, 1, scenario.now_ms)
    scenario.apply(learn(Change(2, moves=(Move(1, b"", b"", ONE, TWO),))))
    scenario.apply(commands.freeze(1, 2))
    scenario.apply(commands.release(1, 2))
    scenario.apply(learn(Change(3, moves=(Move(1, b"", b"", TWO, ONE),))))
    descriptor = scenario.machine.ownership.descriptors[1]
    assert descriptor.state is State.PULLING
    chunk = kv.Install(shard=1, epoch=3, final=True, clock_ms=scenario.now_ms + 3 * TTL_MS)
    getattr(chunk, "from").CopyFrom(cursor_to_pb(descriptor.cursor))
    chunk.next.CopyFrom(cursor_to_pb(descriptor.cursor))
    assert scenario.apply(commands.install(chunk)) == b"1"
    assert status_of(scenario.apply(write)) == Status.SESSION_EXPIRED
    assert scenario.value is None


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, session_ttl_ms=4000)
async def test_a_clerk_partitioned_until_its_session_expired_applies_nothing_twice(world: World) -> None:
    """The clerk's write was applied, but the reply was lost. When the clerk is back, the write keeps its first
    issue time.
    """
    clerk, other = world.clerk(), world.clerk()
    await clerk.append("k", "1")
    world.network.blocked_links |= {(process, "clerk-0:1") for process in world.processes}
    sent = asyncio.ensure_future(clerk.append("k", "2"))
    while await other.get("k") != b"12":
        await asyncio.sleep(0.001)
    world.network.partition(["clerk-0:1"], list(world.processes))
    assert not sent.done()
    for _ in range(40):
        await asyncio.sleep(0.5)
        await other.put("other", "y")
    world.network.heal()
    with pytest.raises(SessionExpired):
        await sent
    assert await other.get("k") == b"12"
    await clerk.append("k", "3")
    assert await other.get("k") == b"123"
