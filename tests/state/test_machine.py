"""The state machine of a group and its session entries: replicas agree, however they batch log entries."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.shardctrler.shard_map import Change, Move, Split
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import APPEND, DELETE, INCR, PUT, TRANSACT, Status
from shardkv.wire.kv.transactions import Body, fingerprint_of_pairs, pack
from shardkv.wire.sessions import SessionClock, SessionEntry
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, LOST, ONE, TWO, entry, learn, member, write

# ---- The state machine


def test_a_frozen_source_serves_again_only_after_the_target_has_given_up() -> None:
    """A KEEP that was proposed before the freeze may be logged after it, when the target may already serve."""
    machine = member(MemoryEngine(SimDisk(Random(1)).open()))
    back = Change(3, moves=(Move(1, b"", b"", TWO, ONE),))
    history = [learn(CREATED, LOST, back), commands.freeze(1, 2), commands.take_back_unfrozen(1, 2)]
    assert machine.apply([entry(n, command) for n, command in enumerate(history, 1)]) == [b"1", b"1", b""]
    assert machine.served_descriptor(b"a") is None
    assert machine.apply([entry(4, commands.take_back(1, 2))]) == [b"1"]
    assert machine.served_descriptor(b"a") is not None


def test_replicas_agree_however_entries_are_batched() -> None:
    """This includes the journal of a migrating shard."""
    rng = Random(47)
    history = [learn(CREATED), write(1, frames.PUT, b"a", b"1"), learn(LOST)]
    for seq in range(2, 60):
        kind = rng.choice([frames.PUT, frames.APPEND, frames.DELETE])
        history.append(write(seq, kind, rng.choice([b"a", b"b", b"c"]), b"%d;" % seq))
    entries = [entry(n, command) for n, command in enumerate(history, 1)]
    states = []
    for max_batch in (1, 2, 7, 1000):
        machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        replies, position = [], 0
        while position < len(entries):
            count = rng.randint(1, max_batch)
            replies += machine.apply(entries[position : position + count])
            position += count
        assert isinstance(machine.engine, MemoryEngine)
        states.append((machine.engine.dump(), replies))
        assert machine.ownership.descriptors[1].journal_length > 0
    assert all(state == states[0] for state in states)


@pytest.mark.costly
@pytest.mark.parametrize("is_migrating_out", [False, True])
def test_transactions_do_the_same_however_they_share_frames(is_migrating_out: bool) -> None:
    """The transactions of a frame share reads of the engine, and each builds on the earlier ones."""
    rng = Random(5)
    names = [b"a", b"b", b"c", b"d", b"e", b"f"]
    bodies: list[Body] = []
    for number in range(400):
        expected = [
            (key, rng.choice([None, b"1", b"2"])) for key in rng.sample(names, rng.choice([0, 1, 1, 1, 2, 5]))
        ]
        kinds = rng.choices([PUT, APPEND, DELETE, INCR], [4, 1, 3, 4], k=rng.randint(1, 2))
        changed = [
            (kind, rng.choice(names), b"\1" if kind == INCR else b"%d" % rng.randint(1, 2)) for kind in kinds
        ]
        ranges = [(b"b", b"d", fingerprint_of_pairs([(b"c", b"1")]))] if number % 9 == 0 else []
        bodies.append(Body(tuple(expected), tuple(ranges), tuple(changed)))
    outcomes = []
    for size in (1, 3, 50, 400):
        machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        machine.apply([entry(1, learn(CREATED, LOST) if is_migrating_out else learn(CREATED))])
        statuses, items = b"", list[bytes]()
        for start in range(0, len(bodies), size):
            some = bodies[start : start + size]
            seqs = rng.sample(range(start, start + len(some)), len(some))  # Their order must not matter.
            section = frames.pack_section(
                1,
                b"s" * 16,
                0,
                bytes([TRANSACT] * len(some)),
                seqs,
                [body.primary_key for body in some],
                [pack(body) for body in some],
            )
            frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
            (reply,) = machine.apply([entry(machine.applied.index + 1, commands.frame(frame, 1 << 20))])
            (result,) = frames.unpack_reply(reply)[1]
            statuses += result.statuses
            items += result.values
        held = list(machine.engine.scan(b"d", b"e"))
        journal = {value for _, value in machine.engine.scan(*layout.journal_range(1))}
        outcomes.append((statuses, items, held, journal))
    assert (
        statuses.count(Status.OK) > 50 < statuses.count(Status.CAS_FAILED) and bool(journal) == is_migrating_out
    )
    assert all(outcome == outcomes[0] for outcome in outcomes)


def test_a_frame_of_the_first_version_has_no_transactions() -> None:
    """If replicas differed here, their states would differ, too."""
    machine = member(MemoryEngine(SimDisk(Random(1)).open()))
    body = pack(Body(writes=((PUT, b"a", b"1"),)))
    section = frames.pack_section(1, b"s" * 16, 0, bytes([TRANSACT]), [1], [b"a"], [body])
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.FIRST_VERSION)
    replies = machine.apply([entry(1, learn(CREATED)), entry(2, commands.frame(frame, 1 << 20))])
    assert frames.unpack_reply(replies[1])[1][0].statuses == bytes([Status.BAD_OPERATION])


def test_a_rejected_key_is_not_in_the_journal() -> None:
    """Otherwise a stale clerk's write to a key of another shard would make the target delete that key."""
    machine = member(MemoryEngine(SimDisk(Random(1)).open()))
    halves = Change(2, split=Split(1, b"m", 2, holder=1))
    lost = Change(3, moves=(Move(1, b"", b"m", ONE, TWO),))
    machine.apply([entry(1, learn(CREATED)), entry(2, learn(halves)), entry(3, learn(lost))])
    machine.apply(
        [entry(4, write(1, frames.PUT, b"z", b"refused")), entry(5, write(2, frames.PUT, b"a", b"done"))]
    )
    named = {value for _, value in machine.engine.scan(*layout.journal_range(1))}
    assert named == {layout.data_key(b"a"), layout.session_key(1, b"s" * 16)}


def test_a_machine_reloaded_from_its_engine_continues_identically() -> None:
    engine = MemoryEngine(SimDisk(Random(1)).open())
    machine = member(engine)
    machine.apply([entry(1, learn(CREATED)), entry(2, write(1, frames.APPEND, b"k", b"x"))])
    again = ShardMachine(1, engine)
    assert again.ownership.descriptors == machine.ownership.descriptors and again.clock_ms == machine.clock_ms
    again.apply([entry(3, write(1, frames.APPEND, b"k", b"x"))])
    assert engine.get(layout.data_key(b"k")) == b"x", "the session entry was in the engine"


# ---- Sessions and quorums


@given(
    st.dictionaries(st.integers(1, 1 << 40), st.binary(max_size=5)),
    st.integers(0, 1 << 40),
    st.integers(0, 1 << 40),
)
@settings(deadline=None)
def test_session_entries_survive_encoding(replies: dict[int, bytes], below: int, used: int) -> None:
    record = SessionEntry(0, used)
    for seq, reply in replies.items():
        assert record.reply_to(seq) is None
        record.add(seq, reply)
    record.acknowledge(below)
    again = SessionEntry.decode(record.encode())
    assert again == record
    assert again.count == sum(seq >= below for seq in replies)
    assert all(again.reply_to(seq) == (reply if seq >= below else None) for seq, reply in replies.items())
    record.acknowledge(0)
    assert record.acked_below == below, "the low-water mark never decreases"


def test_a_write_older_than_its_session_may_not_begin() -> None:
    clock = SessionClock(ttl_ms=100, now_ms=199)
    assert clock.may_begin(issued_ms=100)
    clock.advance(200)
    assert not clock.may_begin(issued_ms=100)
