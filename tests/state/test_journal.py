"""The migration journal is complete, hardly larger than the shard, and independent of how entries are
batched.
"""

from collections.abc import Iterator
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.source import FreezePolicy
from shardkv.state import commands, journal, layout
from shardkv.state.codec import cursor_from_pb, cursor_to_pb, items_of
from shardkv.state.machine import JOINS, ShardMachine
from shardkv.state.ownership import DATA, JOURNAL, Cursor, State
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.frames import pack_range
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    pack,
    pack_prepare,
    pack_resolve,
)
from shardkv.wire.kv.ttl import pack_ttl, pack_with_ttl
from tests.helpers.cases import examples
from tests.sim.environment.disk import SimDisk
from tests.state.moving_group import SMALL_CHUNKS
from tests.state.one_machine import CREATED, LOST, entry, learn, write
from tests.state.source_group import Source

MAX_GROUPED = 9
levels = pytest.mark.parametrize("level", [Feature.TTLS.level, Feature.PACKED_PAGES.level])


@pytest.fixture(autouse=True, scope="module")
def few_repeated() -> Iterator[None]:
    """Lower the limit for grouped changes, so that a short history has journal entries of both kinds."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(journal, "MAX_GROUPED_CHANGES", MAX_GROUPED)
        yield


def test_a_source_closes_only_when_the_remaining_changes_are_also_small() -> None:
    """Clients wait while the remainder is copied, and a thousand large values may take seconds."""
    source_group, value, options = Source(), bytes(40_000), MigrationOptions()
    source_group.apply([write(n, frames.PUT, b"%03d" % n, value) for n in range(1, 301)])
    machine, closing, cursor = source_group.machine, FreezePolicy(options), Cursor(JOURNAL)
    descriptor = machine.ownership.descriptors[1]
    while True:
        request = pb.PullRequest(shard=1, epoch=2, gid=1, joined=1, can_finish=True, level=LEVEL)
        getattr(request, "from").CopyFrom(cursor_to_pb(cursor))
        if closing.should_freeze(descriptor, request, machine.engine):
            break
        cursor = cursor_from_pb(source.pull(machine, request, options).next)
    rest = [
        machine.engine.get(item) or b"" for place, item in source_group.journal() if place >= cursor.position
    ]
    assert 0 < sum(map(len, rest)) <= 4 * options.chunk_bytes


@pytest.mark.costly
@levels
def test_a_hot_key_is_in_the_journal_once(level: int) -> None:
    """Otherwise the target would have to read, and the source to delete, one item for every write."""
    source_group = Source(level=level)
    for n in range(200):
        source_group.apply([write(5 * n + k + 1, frames.PUT, b"hot", b"%d" % n) for k in range(5)])
        source_group.apply([write(5 * n + 1, frames.PUT, b"key-%d" % (n % 7), b"")])
    repeated = MAX_GROUPED + 1 if level == Feature.PACKED_PAGES.level else -1
    items = [item for place, item in source_group.journal() if place > repeated]
    assert sorted(items) == sorted(set(items)) and len(items) <= 1 + 7 + 1, (
        "the journal has only the keys and the session entry"
    )
    descriptor = source_group.machine.ownership.descriptors[1]
    assert descriptor.journal_length > 2000, "positions keep growing, because they show the progress of a copy"
    places = dict(source_group.machine.engine.scan(*layout.journal_index_range(1)))
    assert {int.from_bytes(place, "big") for place in places.values()} == {
        place for place, _ in source_group.journal() if place > repeated
    }


def test_a_chunk_may_end_in_the_middle_of_a_frame() -> None:
    source_group, taken, cursor = (
        Source(level=Feature.PACKED_PAGES.level),
        dict[bytes, bytes | None](),
        Cursor(JOURNAL),
    )
    keys = [b"%d" % n for n in range(2 * SMALL_CHUNKS.chunk_items)]
    section = frames.pack_section(
        1, b"s" * 16, 0, bytes([frames.PUT]) * len(keys), range(1, len(keys) + 1), keys, [b"new"] * len(keys)
    )
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
    source_group.apply([commands.frame(frame, 1 << 20)])
    for _ in keys:
        reply = source_group.pull(cursor)
        taken |= items_of(reply)
        cursor = cursor_from_pb(reply.next)
    assert [*taken] == [*map(layout.data_key, keys), layout.session_key(1, b"s" * 16)]


def test_the_last_item_of_the_largest_frame_is_found() -> None:
    source_group, count = Source(level=Feature.PACKED_PAGES.level), frames.MAX_OPERATIONS
    keys = [b"%d" % n for n in range(count)]
    section = frames.pack_section(1, b"s" * 16, 0, bytes(count), range(1, count + 1), keys, [b""] * count)
    source_group.apply([commands.frame(frames.pack_frame(frames.WRITE, 0, 1000, [section]), 1 << 20)])
    found = list(journal.since(source_group.machine.engine, 1, count))
    assert found == [(count, layout.session_key(1, b"s" * 16))]


def test_a_hot_key_neither_keeps_a_shard_from_closing_nor_a_request_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The key may be in the journal a million times."""
    monkeypatch.setattr(journal, "MAX_GROUPED_CHANGES", 1 << 20)
    source_group = Source(level=Feature.PACKED_PAGES.level)
    source_group.apply(
        [write(n, frames.PUT, b"hot", bytes(SMALL_CHUNKS.freeze_at_once_bytes // 2)) for n in range(1, 100)]
    )
    request, options = (
        pb.PullRequest(shard=1, epoch=2, gid=1, joined=1, can_finish=True, level=LEVEL),
        MigrationOptions(chunk_items=3),
    )
    getattr(request, "from").CopyFrom(cursor_to_pb(Cursor(JOURNAL)))
    assert (
        source.pull(source_group.machine, request, options).next.position
        <= SMALL_CHUNKS.scan_factor * options.chunk_items
    )
    assert FreezePolicy(options).should_freeze(
        source_group.machine.ownership.descriptors[1], request, source_group.machine.engine
    )


def test_a_journal_is_deleted_when_its_migration_ends() -> None:
    source_group = Source()
    source_group.apply([write(1, frames.PUT, b"a", b"1")])
    source_group.machine.ownership.freeze(1, 2, 0)
    released = source_group.machine.ownership.release(1, 2)
    for effect in released:
        source_group.machine._apply_effect(effect, may_copy_sessions=True)
    source_group.machine._commit(source_group.machine.applied)
    assert not list(source_group.machine.engine.scan(b"d", b"e")) + source_group.journal()
    assert not list(source_group.machine.engine.scan(*layout.journal_index_range(1)))


steps = st.lists(
    st.one_of(
        st.tuples(
            st.sampled_from([b"a", b"b", b"c", b"d", b"e"]),
            st.sampled_from([frames.PUT, frames.DELETE, frames.DELETE_RANGE]),
        ),
        st.sampled_from(["pull", "pull", "restart", "rise"]),
    ),
    max_size=60,
)


@pytest.mark.costly
@settings(max_examples=examples(300), deadline=None)
@given(steps, st.integers(1, 9), st.integers(0, 12), st.integers(0, Feature.PACKED_PAGES.level))
def test_a_copy_by_the_journal_ends_with_the_items_of_the_source(
    history: list[object], at_once: int, items: int, level: int
) -> None:
    """Pulls and writes come in any order. When nothing is left to copy, both have the same items."""
    source_group, taken, cursor = Source(items, level), dict[bytes, bytes](), Cursor()
    waiting: list[bytes] = []
    seq = items

    def pull() -> None:
        nonlocal cursor
        reply = source_group.pull(cursor)
        following = cursor_from_pb(reply.next)
        assert following >= cursor, "the cursor never moves back"
        found = items_of(reply)
        assert len(found) <= SMALL_CHUNKS.chunk_items, (
            "a chunk is limited in items too, because small items cost time"
        )
        for key, value in found.items():
            taken.pop(key, None) if value is None else taken.update({key: value})
        cursor = following

    for step in history:
        if isinstance(step, tuple):
            seq += 1
            value = pack_range(b"d", 2) if step[1] == frames.DELETE_RANGE else b"%d" % seq
            waiting.append(write(seq, step[1], step[0], value))
            if len(waiting) >= at_once:
                source_group.apply(waiting)
                waiting = []
        elif step == "pull":
            pull()
        elif step == "rise":
            waiting.append(commands.raise_level(Feature.PACKED_PAGES.level))
        else:
            source_group.machine = ShardMachine(1, source_group.machine.engine)
    if waiting:
        source_group.apply(waiting)
    end = Cursor(JOURNAL, b"", source_group.machine.ownership.descriptors[1].journal_length)
    for _ in range(200):
        if cursor == end:
            break
        pull()
    assert cursor == end
    engine = source_group.machine.engine
    held = dict(engine.scan(*layout.data_range(b"", b""))) | dict(engine.scan(*layout.session_range(1)))
    assert taken == held


def test_a_lagging_replica_does_not_move_a_copy_backwards() -> None:
    source_group = Source()
    source_group.apply([write(1, frames.PUT, b"a", b"1")])
    ahead = Cursor(JOURNAL, b"", 1000)
    reply = source_group.pull(ahead)
    assert cursor_from_pb(reply.next) == ahead and not items_of(reply) and not reply.final


def test_a_source_serves_only_the_attempt_that_may_be_installed() -> None:
    """A frozen source that served a later attempt would learn of that attempt, thaw, and serve beside the
    target.
    """
    source_group = Source(3)

    def ask(attempt: int = 0, joined: int = 1, can_finish: bool = True) -> pb.PullReply:
        request = pb.PullRequest(
            shard=1, epoch=2, gid=1, joined=joined, attempt=attempt, can_finish=can_finish, level=LEVEL
        )
        return source.pull(source_group.machine, request, SMALL_CHUNKS)

    assert ask().ready and items_of(ask()) and items_of(ask(attempt=1))
    assert ask(can_finish=False).ready and not items_of(ask(can_finish=False)), (
        "the target has no space for them"
    )
    assert not ask(joined=9).ready, "this replica does not know that group yet"
    source_group.apply([commands.freeze(1, 2, 0)])
    assert items_of(ask()) and not ask(attempt=1).ready
    source_group.apply([commands.thaw(1, 2, 1)])
    assert items_of(ask(attempt=1)) and not ask().ready


@levels
def test_a_copy_does_not_chase_keys_that_only_grow(level: int) -> None:
    """Otherwise the copy would never end while clients insert ascending keys faster than the target copies
    them.
    """
    source_group, cursor, seq = Source(level=level), Cursor(), 0
    requests = 0
    while requests < 60:
        requests += 1
        new = [
            write(seq + n, frames.PUT, b"%06d" % (seq + n), b"") for n in range(1, SMALL_CHUNKS.chunk_items + 2)
        ]
        seq += len(new)
        source_group.apply(new)
        if cursor.phase == JOURNAL:
            break
        cursor = cursor_from_pb(source_group.pull(cursor).next)
    assert cursor.phase == JOURNAL and requests < 10, (
        "the rest comes with the journal, after which the source closes"
    )


def test_a_request_scans_few_items_even_if_it_copies_none() -> None:
    """All of them are in the journal already."""
    source_group, cursor, scanned = Source(), Cursor(), 0
    source_group.apply([write(n, frames.PUT, b"%06d" % n, b"") for n in range(1, 500)])
    scan = source_group.machine.engine.scan

    def counted(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        nonlocal scanned
        for pair in scan(start, end):
            scanned += 1
            yield pair

    source_group.machine.engine.scan = counted  # type: ignore[method-assign]
    source_group.machine.engine.estimate_bytes = lambda start, end: 0  # type: ignore[method-assign]
    for _ in range(1000):
        scanned = 0
        reply = source_group.pull(cursor)
        assert scanned <= 3 * SMALL_CHUNKS.scan_factor * SMALL_CHUNKS.chunk_items
        cursor = cursor_from_pb(reply.next)
        if cursor.phase == JOURNAL:
            break
    assert cursor.phase == JOURNAL


def test_a_request_reads_few_bytes_even_if_it_copies_none() -> None:
    """Reading thousands of large values only to skip them would block the event loop."""
    source_group, cursor, read = Source(), Cursor(DATA), 0
    size = SMALL_CHUNKS.chunk_bytes
    source_group.apply([write(n, frames.PUT, b"%06d" % n, bytes(size)) for n in range(1, 50)])
    scan = source_group.machine.engine.scan

    def counted(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        nonlocal read
        for pair in scan(start, end):
            read += len(pair[1])
            yield pair

    source_group.machine.engine.scan = counted  # type: ignore[method-assign]
    source_group.machine.engine.estimate_bytes = lambda start, end: 0  # type: ignore[method-assign]
    while cursor.phase != JOURNAL:
        read = 0
        following = cursor_from_pb(source_group.pull(cursor).next)
        assert following > cursor and read <= (SMALL_CHUNKS.scan_factor + 2) * size
        cursor = following


def participant_entry(kind: int, number: int, key: bytes) -> bytes:
    """An entry that prepares or commits a participant. The transaction's other participant is in another
    group.
    """
    whole = ParticipantList(number, ((key, key + b"\0"), (b"zz", b"zz\0")))
    body = pack(Body(writes=((frames.PUT, key, b"by transaction %d" % number),)))
    value = (
        pack_prepare(Prepare(1000, whole, body))
        if kind == frames.PREPARE
        else pack_resolve(ResolveAction.COMMIT, 1000)
    )
    section = frames.pack_section(1, b"t" * 16, 0, bytes([kind]), [number], [key], [value])
    return commands.frame(frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION), 1 << 20)


class Migration:
    """A source, one of its replicas that lags behind, and the target, which may get replies late and
    repeatedly.
    """

    def __init__(self, items: int, level: int, target_level: int) -> None:
        self.ahead, self.behind = Source(items, level), Source(items, level)
        self.log: list[bytes] = []  # The entries that `behind` has yet to apply.
        engine = MemoryEngine(SimDisk(Random(1)).open())
        engine.write([], {layout.JOINS: JOINS.pack(1, 1, 0)}, engine.applied)
        self.target, self.index = ShardMachine(2, engine), 0
        self.take(commands.raise_level(target_level))
        self.take(learn(CREATED, LOST))
        assert self.target.ownership.descriptors[1].state is State.PULLING
        self.answers: list[pb.Install] = []
        self.attempt = 0  # The attempt of the chunk that arrived last.

    def give(self, *entries: bytes) -> None:
        self.ahead.apply(list(entries))
        self.log += entries

    def follow(self, count: int) -> None:
        self.behind.apply(self.log[:count])
        del self.log[:count]

    def take(self, command: bytes) -> None:
        self.index += 1
        self.target.apply([entry(self.index, command)])

    def ask(self, source_group: Source) -> None:
        descriptor = self.target.ownership.descriptors[1]
        request = pb.PullRequest(
            shard=1, epoch=2, gid=1, joined=1, can_finish=True, attempt=descriptor.attempt, level=LEVEL
        )
        getattr(request, "from").CopyFrom(cursor_to_pb(descriptor.cursor))
        reply = source.pull(source_group.machine, request, SMALL_CHUNKS)
        if reply.ready:
            chunk = pb.Install(shard=1, epoch=2, attempt=descriptor.attempt, next=reply.next)
            if self.target.level >= Feature.PACKED_PAGES.level:
                chunk.page, chunk.gone[:] = reply.page, reply.gone
            else:  # The logs of older releases have single items.
                for key, value in items_of(reply).items():
                    chunk.items.add(key=key, value=value or b"", absent=value is None)
            getattr(chunk, "from").CopyFrom(getattr(request, "from"))
            chunk.final, chunk.clock_ms = reply.final, reply.clock_ms
            chunk.left_ms.extend(reply.left_ms)
            self.answers.append(chunk)

    def arrive(self, late: int) -> None:
        """Deliver a reply, where 0 is the latest. It is kept, because it may be delivered again."""
        if late < len(self.answers) and not self.has_ended():
            self.attempt = self.answers[-1 - late].attempt
            self.take(commands.install(self.answers[-1 - late]))

    def close(self) -> None:
        self.give(commands.freeze(1, 2, self.target.ownership.descriptors[1].attempt))

    def abandon(self) -> None:
        """The target starts over. The source learns of it later."""
        self.take(commands.abandon(1, 2, self.target.ownership.descriptors[1].attempt))

    def rise(self) -> None:
        self.give(commands.raise_level(Feature.PACKED_PAGES.level))

    def raise_target_level(self) -> None:
        self.take(commands.raise_level(Feature.PACKED_PAGES.level))

    def thaw(self) -> None:
        self.give(commands.thaw(1, 2, self.target.ownership.descriptors[1].attempt))

    def has_ended(self) -> bool:
        return self.target.ownership.descriptors[1].state is State.SERVING


some_key = st.sampled_from([b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h"])
events = st.lists(
    st.one_of(
        st.tuples(st.sampled_from([frames.PUT, frames.PUT, frames.DELETE, frames.DELETE_RANGE]), some_key),
        st.tuples(st.sampled_from([frames.PREPARE, frames.WITH_TTL, frames.WITH_TTL, frames.EXPIRE]), some_key),
        st.tuples(st.sampled_from(["tick", "rise", "raise_target_level"]), st.just(0)),
        st.tuples(st.sampled_from(["settle", "close", "abandon", "thaw", "restart"]), st.just(0)),
        st.tuples(st.sampled_from(["pull", "pull behind", "ask", "ask behind"]), st.just(0)),
        st.tuples(st.sampled_from(["arrive", "follow"]), st.integers(0, 5)),
    ),
    max_size=80,
)


@pytest.mark.costly
@settings(max_examples=examples(400), deadline=None)
@given(
    st.integers(0, 12),
    events,
    st.integers(0, Feature.PACKED_PAGES.level),
    st.integers(1, Feature.PACKED_PAGES.level),
)
def test_a_target_gets_the_state_of_the_source_from_lagging_replicas(
    items: int,
    history: list[tuple],  # type: ignore[type-arg]
    level: int,
    target_level: int,
) -> None:
    """Replies are stale, late or repeated, come from different replicas, and belong to several attempts.

    Both groups begin at any feature level, and raise it in the middle of the copy.
    """
    world, seq, prepared = Migration(items, level, target_level), items, dict[int, bytes]()
    for what, value in history:
        if world.has_ended():
            break
        seq += 2
        if what == frames.PREPARE:
            world.give(participant_entry(what, seq, value))
            prepared[seq] = value
        elif isinstance(what, int):
            arguments = {
                frames.DELETE_RANGE: pack_range(b"z", 2),
                frames.WITH_TTL: pack_with_ttl(1000 + 500 * (seq % 5), frames.PUT, b"%d" % seq),
                frames.EXPIRE: pack_ttl(1000 * (seq % 4)),
            }
            world.give(write(seq, what, value, arguments.get(what, b"%d" % seq)))
        elif what == "tick":
            world.give(commands.tick(1000, 2))
        elif what == "settle" and prepared:
            world.give(participant_entry(frames.SETTLE, *prepared.popitem()))
        elif what in ("pull", "pull behind", "ask", "ask behind"):
            world.ask(world.behind if "behind" in what else world.ahead)
            if "pull" in what:
                world.arrive(0)
        elif what == "restart":
            world.ahead.machine = ShardMachine(1, world.ahead.machine.engine)
        elif what in ("close", "abandon", "thaw", "rise", "raise_target_level"):
            getattr(world, what)()
        elif what in ("arrive", "follow"):
            getattr(world, what)(value)
    if not world.has_ended():
        world.thaw()
        world.close()
    for _ in range(200):
        if world.has_ended():
            break
        world.ask(world.ahead)
        world.arrive(0)
    assert world.has_ended()
    outgoing = world.ahead.machine.ownership.descriptors[1]
    assert (outgoing.state, outgoing.attempt) == (State.FROZEN, world.attempt), (
        "otherwise the source would serve again"
    )
    ranges = (layout.data_range(b"", b""), layout.session_range(1), layout.participant_range(1))
    source_group, target = world.ahead.machine.engine, world.target.engine
    assert [list(target.scan(*each)) for each in ranges] == [list(source_group.scan(*each)) for each in ranges]
    there, here = (
        {key: left for key, left, _ in machine.expiry.within(b"", b"")}
        for machine in (world.ahead.machine, world.target)
    )
    assert there.keys() == here.keys() and all(there[key] <= here[key] for key in there), (
        "no key expires early at the target"
    )
    assert not world.target.change_buffer.summary_after(0).keys, "watchers are not notified of copied keys"
