"""After a split or merge, a shard copies session entries page by page, without any visible effect."""

from random import Random

import pytest

from shardkv.raft.protocol.messages import Entry
from shardkv.shardctrler.shard_map import Change, Merge, Move, Split
from shardkv.state import commands, deduplication, layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import SectionStatus, Status
from shardkv.wire.kv.transactions import Body, ParticipantList, Prepare, fingerprint, pack, pack_prepare
from tests.helpers.cases import cases
from tests.sim.environment.disk import SimDisk
from tests.sim.world import World, in_world
from tests.state.one_machine import CREATED, ONE, TWO, entry, learn, member

STEP = 3
VOTED = {b"b", b"y"}  # Keys for transactions, which no append writes.


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deduplication, "COPY_PAGE_SESSIONS", STEP)


def machine_of_one() -> ShardMachine:
    return member(MemoryEngine(SimDisk(Random(1)).open()))


def session(n: int) -> bytes:
    return b"%016d" % n


def append(shard: int, n: int, seq: int, key: bytes, acked_below: int = 0) -> bytes:
    section = frames.pack_section(shard, session(n), acked_below, bytes([frames.APPEND]), [seq], [key], [b"x"])
    return commands.frame(frames.pack_frame(frames.WRITE, 0, 1000, [section]), 1 << 20)


def vote(shard: int, n: int, number: int, key: bytes) -> bytes:
    """Prepare a participant whose condition is false. The session entry records the NO, and a retry only reads
    it.
    """
    body = pack(Body(expected=((key, fingerprint(b"other")),), writes=()))
    whole = ParticipantList(number, ((key, key + b"\0"), (b"zzz", b"zzz\0")))
    value = pack_prepare(Prepare(1000, whole, body))
    section = frames.pack_section(shard, b"t%015d" % n, 0, bytes([frames.PREPARE]), [number], [key], [value])
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
    return commands.frame(frame, 1 << 20)


SPLIT = learn(Change(2, split=Split(1, b"m", 2, holder=1)))
MERGE = learn(Change(3, merge=Merge(1, 2, holder=1)))
LOST = learn(Change(4, moves=(Move(1, b"", b"", ONE, TWO),)))


def step_of(machine: ShardMachine) -> bytes | None:
    """The leader's next proposal for a shard that is copying session entries."""
    for descriptor in machine.ownership.descriptors.values():
        if descriptor.session_source:
            return commands.copy_sessions(descriptor.shard, descriptor.session_cursor)
    return None


def random_history(rng: Random) -> list[bytes]:
    """Appends, votes, late retries at the key's current shard, a split, a merge and a migration, with copy
    steps between.
    """
    machine, history = machine_of_one(), [learn(CREATED)]
    machine.apply([entry(1, history[0])])
    done: list[tuple[int, int, bytes]] = []
    seqs = dict.fromkeys(range(12), 0)
    waiting = [SPLIT, MERGE, LOST]

    def log(command: bytes) -> None:
        history.append(command)
        machine.apply([entry(len(history), command)])
        machine.ownership.check()

    for _ in range(rng.randint(80, 160)):
        choice = rng.random()
        step = step_of(machine)
        if choice < 0.15 and step is not None:
            log(step)
            if rng.random() < 0.2:
                log(step)  # Repeat the step.
        elif choice < 0.2 and waiting:
            log(waiting.pop(0))
        elif choice < 0.35:
            key = rng.choice(sorted(VOTED))
            descriptor = machine.served_descriptor(key)
            if descriptor is not None:
                log(vote(descriptor.shard, rng.randrange(3), rng.randrange(6), key))
        else:
            if choice < 0.5 and done:
                n, seq, key = rng.choice(done)
            else:
                n = rng.randrange(12)
                seqs[n] += 1
                seq, key = seqs[n], rng.choice([b"a", b"l", b"m", b"z"])
                done.append((n, seq, key))
            descriptor = machine.served_descriptor(key)
            if descriptor is not None:
                log(append(descriptor.shard, n, seq, key))
    for command in waiting:
        log(command)
    while (last := step_of(machine)) is not None:
        log(last)
    return history


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(60), fast=4))
def test_each_write_is_applied_once_on_all_replicas_at_any_stage_of_the_session_copy(seed: int) -> None:
    rng = Random(seed)
    history = random_history(rng)
    entries = [entry(n, command) for n, command in enumerate(history, 1)]
    states = []
    for max_batch, restarts in ((1, 0.0), (2, 0.02), (7, 0.2), (1000, 0.2)):
        machine = machine_of_one()
        replies, position = [], 0
        while position < len(entries):
            count = rng.randint(1, max_batch)
            replies += machine.apply(entries[position : position + count])
            position += count
            if rng.random() < restarts:
                machine._load()  # As after a restart, nothing is cached.
        assert isinstance(machine.engine, MemoryEngine)
        states.append((machine.engine.dump(), replies))
    assert all(state == states[0] for state in states)
    descriptor = machine.ownership.descriptors[1]
    assert descriptor.state is State.LENDING, "the move came last, after all session entries were copied"
    asked = [section_of(command) for command in history if command[0] == commands.FRAME]
    for key in {key for _, _, key in asked} - VOTED:
        once = len({(who, seq) for who, seq, found in asked if found == key})
        assert machine.engine.get(layout.data_key(key)) == b"x" * once
    assert not list(machine.engine.scan(*layout.session_range(2))), (
        "the session entries of the merged shard are gone"
    )


def test_a_half_sees_what_the_previous_entry_did_at_the_other_half() -> None:
    """This holds even if both entries are applied in one batch. Otherwise replicas would diverge."""
    history = [learn(CREATED), *(append(1, n, 1, b"a") for n in range(2 * STEP)), SPLIT]
    history += [append(1, 5, 2, b"a"), append(2, 5, 3, b"z")]  # Session 5 is not copied yet.
    apart, together = machine_of_one(), machine_of_one()
    for number, command in enumerate(history, 1):
        apart.apply([entry(number, command)])
    together.apply([entry(number, command) for number, command in enumerate(history, 1)])
    assert isinstance(apart.engine, MemoryEngine) and isinstance(together.engine, MemoryEngine)
    assert apart.engine.dump() == together.engine.dump()


def section_of(command: bytes) -> tuple[bytes, int, bytes]:
    (section,) = frames.unpack_sections(command[commands.FRAME_HEADER.size :])
    return section.session, section.seqs[0], section.keys[0]


def test_no_entry_writes_more_than_one_page_of_session_entries() -> None:
    machine = machine_of_one()
    history = [learn(CREATED), *(append(1, n, 1, b"z") for n in range(100)), SPLIT, MERGE]
    peak = 0
    write = machine.engine.write

    def counted(deleted, changes, applied):  # type: ignore[no-untyped-def]
        nonlocal peak
        peak = max(peak, len([key for key in changes if key[:1] == b"s"]))
        assert not any(low <= b"s" <= high for low, high in deleted)
        write(deleted, changes, applied)

    machine.engine.write = counted  # type: ignore[method-assign]
    index = 0
    for command in history:
        index += 1
        machine.apply([entry(index, command)])
    steps = 0
    while (step := step_of(machine)) is not None:
        index, steps = index + 1, steps + 1
        machine.apply([entry(index, step)])
    assert 60 < steps < 80 and peak == 2 * STEP, (
        "a merge writes each session entry of a step, and deletes the original"
    )
    assert len(list(machine.engine.scan(*layout.session_range(1)))) == 100


def test_a_retry_is_deduplicated_before_and_after_its_session_entry_is_copied() -> None:
    machine = machine_of_one()
    history: list[Entry] = []

    def log(command: bytes) -> bytes:
        history.append(entry(len(history) + 1, command))
        return machine.apply(history[-1:])[0]

    log(learn(CREATED))
    for n in range(20):
        log(append(1, n, 1, b"z"))
    log(SPLIT)
    assert machine.ownership.descriptors[2].session_source == 1
    for n in (0, 19):
        _, (reply,) = frames.unpack_reply(log(append(2, n, 1, b"z")))
        assert reply.status is SectionStatus.OK and reply.statuses == bytes([Status.OK])
    while (step := step_of(machine)) is not None:
        log(step)
    for n in range(20):
        log(append(2, n, 1, b"z"))
    assert machine.engine.get(b"dz") == b"x" * 20


@pytest.mark.parametrize("is_early", [True, False], ids=["while records come", "after the last one"])
def test_a_session_entry_that_was_only_read_is_read_again_while_the_other_half_changes_it(
    is_early: bool,
) -> None:
    """A cached copy would make a running replica diverge from a restarted one."""
    before = [learn(CREATED), *(append(1, n, 1, b"a") for n in range(2 * STEP)), vote(1, 0, 7, b"y"), SPLIT]
    # The first one is a retry, at the half that has the key now.
    before += [
        vote(2, 0, 7, b"y"),
        vote(1, 0, 9, b"b"),
    ]
    states = []
    for restarts in (False, True):
        machine, history = machine_of_one(), list(before)
        for number, command in enumerate(before, 1):
            machine.apply([entry(number, command)])
        if restarts:
            machine._load()
        late = vote(2, 0, 11, b"y")
        if is_early:
            history.append(late)
            machine.apply([entry(len(history), late)])
        while (step := step_of(machine)) is not None:
            history.append(step)
            machine.apply([entry(len(history), step)])
        if not is_early:
            machine.apply([entry(len(history) + 1, late)])
        assert isinstance(machine.engine, MemoryEngine)
        states.append(machine.engine.dump())
    assert states[0] == states[1]


@pytest.mark.parametrize("is_known", [True, False])
def test_the_new_half_sees_what_the_same_batch_has_changed_at_the_old_one(is_known: bool) -> None:
    """Reading the stored entry instead would make the state depend on how the log is batched."""
    others = [append(1, n, 1, b"a") for n in range(10, 16)]  # One page cannot copy this many sessions.
    history = [learn(CREATED), *others, *([append(1, 99, 1, b"a")] if is_known else []), SPLIT]
    writes = [append(1, 99, 2, b"a"), append(2, 99, 2, b"z"), append(2, 99, 3, b"z")]
    states = []
    for size in (1, 3):
        machine = machine_of_one()
        for n, command in enumerate(history, 1):
            machine.apply([entry(n, command)])
        entries = [entry(n, command) for n, command in enumerate(writes, len(history) + 1)]
        replies = [reply for at in range(0, 3, size) for reply in machine.apply(entries[at : at + size])]
        assert isinstance(machine.engine, MemoryEngine)
        states.append((machine.engine.dump(), replies))
    assert states[0] == states[1]


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1)
async def test_the_next_leader_continues_a_session_copy(world: World) -> None:
    clerks = [world.clerk() for _ in range(30)]
    for clerk in clerks:
        await clerk.append(b"\x01k", b"x")
    first = (await world.config()).lookup(b"\x01")
    await world.split(first.id, b"\x01")
    leader = await world.leader(first.gid)
    await world.crash(leader)
    await world.merge(first.id)
    await world.restart(leader)
    await world.move(first.id, 3 - first.gid)
    await world.settle()
    for clerk in clerks:
        await clerk.append(b"\x01k", b"x")
    assert await clerks[0].get(b"\x01k") == b"x" * 60
    await world.converge(30.0)
    world.check_leftovers()


def test_a_write_acknowledged_at_either_half_is_not_applied_again_after_a_merge() -> None:
    machine, last = machine_of_one(), 0

    def log(command: bytes) -> bytes:
        nonlocal last
        last += 1
        return machine.apply([entry(last, command)])[0]

    late = append(2, 1, 2, b"z")
    for command in (
        learn(CREATED),
        append(1, 1, 1, b"a"),
        SPLIT,
        late,
        append(2, 1, 3, b"z", acked_below=3),
        MERGE,
    ):
        log(command)
        while step := step_of(machine):
            log(step)
    _, (reply,) = frames.unpack_reply(log(append(1, 1, 2, b"z")))
    assert list(reply.statuses) == [Status.SESSION_EXPIRED]
    assert machine.engine.get(layout.data_key(b"z")) == b"xx"
