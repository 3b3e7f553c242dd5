"""Counters and ranges: incr, put_if_absent, delete_range, count, reverse scans and keys-only scans."""

import asyncio
import re
from contextlib import nullcontext
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.client import (
    AsyncShardClerk,
    BadRequest,
    DeadlineExceeded,
    OutcomeUnknown,
    PartlyDeleted,
    TransactionClosed,
)
from shardkv.client.core import requests
from shardkv.client.core.requests import OnProgress
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind, SnapshotMeta
from shardkv.server.reads import pages as paging
from shardkv.state import commands, writes
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor
from shardkv.storage.engine import Engine, WriteBatch
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.calls import Code
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import DELETE_RANGE, INCR, PUT, Limits, MalformedFrame, Status
from shardkv.wire.kv.user_sessions import with_user_sessions
from shardkv.wire.util.time_slice import SLICE_MS, TimeSlice
from shardkv_ops.cli.data import keys as cli_ranges
from shardkv_ops.cli.data import keys as data
from shardkv_ops.cli.main import main
from tests.client.one_group import DONE, MUTE, NOW_MS, Fate, OneGroup
from tests.doubles.dialling import Scripted
from tests.helpers.cases import examples
from tests.server.four_shards import against_one_group
from tests.sim.environment.disk import SimDisk
from tests.sim.loop import run
from tests.sim.world import World, in_world

KEYS = sorted(bytes([letter]) + b"%02d" % n for letter in b"!5BUmz" for n in range(7))


async def fill(clerk: AsyncShardClerk, keys: list[bytes] = KEYS) -> None:
    await asyncio.gather(*(clerk.put(key, b"v" + key) for key in keys))


# ---- Convenience methods of the clerk


@against_one_group
async def test_calls_are_convenient_and_mistakes_raise_at_once(group: OneGroup, clerk: AsyncShardClerk) -> None:
    await clerk.put("k", "1")
    assert await clerk.get("none", b"0") == b"0" and await clerk.get("k", b"0") == b"1"
    assert await clerk.multi_get(["k", "none"]) == {"k": b"1", "none": None}
    assert await clerk.multi_get([b"k"]) == {b"k": b"1"}
    assert repr(clerk) == "AsyncShardClerk(['c:1'], timeout=10)"
    with pytest.raises(ValueError, match="leader, any, stale"):
        await clerk.get("k", consistency="strong")  # type: ignore[call-overload]
    for wrong in ("c", [], ["c"]):
        with pytest.raises(ValueError, match="host:port"):
            AsyncShardClerk(wrong, dialer=group)
    group.fate = lambda frame: Code.BUSY
    with pytest.raises(TimeoutError):
        await clerk.get("k", timeout=0.1)
    group.fate = lambda frame: DONE
    batch = clerk.batch()
    batch.put("k", "2")
    batch.delete("none")
    assert await batch.execute() == [None, False] and group.value(b"k") == b"2"
    batch = clerk.batch()
    batch.put("k", "3")
    with pytest.warns(ResourceWarning, match="a batch of 1 writes was never executed"):
        del batch


@against_one_group
async def test_a_batch_rejects_writes_after_its_block_and_warns_of_unsent_ones(group, clerk):
    async with clerk.batch() as batch:
        pass
    async with batch:
        batch.put("k", "1")
        await batch.execute()
        batch.put("k", "2")
        batch.append("k", "3")
    assert group.value(b"k") == b"23"
    async with clerk.batch() as batch:
        pass
    with pytest.raises(TransactionClosed, match="the block of this batch has ended"):
        batch.put("k", "late")
    assert await batch.execute() == []
    batch = clerk.batch()
    await batch.execute()
    batch.put("k", "late")
    with pytest.warns(RuntimeWarning, match="never sent 1 of its writes, because they were added after"):
        del batch
    assert group.value(b"k") == b"23"


# ---- Ranges


@against_one_group
async def test_scans_go_both_ways_with_and_without_values(group: OneGroup, clerk: AsyncShardClerk) -> None:
    await fill(clerk)
    for start, end in (
        (b"", b""),
        (b"5", b""),
        (b"", b"U03"),
        (b"503", b"P"),
        (b"P", b"h"),
        (b"x", b"a"),
        (b"P", b"P"),
    ):
        inside = [key for key in KEYS if key >= start and (not end or key < end)]
        pairs = [(key, b"v" + key) for key in inside]
        assert [pair async for pair in clerk.scan(start, end)] == pairs
        assert [pair async for pair in clerk.scan(start, end, reverse=True)] == pairs[::-1]
        assert [key async for key in clerk.scan(start, end, keys_only=True)] == inside
        assert [key async for key in clerk.scan(start, end, keys_only=True, reverse=True)] == inside[::-1]
        assert [key async for key in clerk.scan(start, end, 9, reverse=True, keys_only=True)] == inside[::-1][
            :9
        ]
        assert await clerk.count(start, end) == len(inside)
    assert [key async for key in clerk.scan(prefix="B", keys_only=True)] == [k for k in KEYS if k[:1] == b"B"]
    assert await clerk.count(prefix=b"m0") == 7
    with pytest.raises(ValueError, match="prefix"):
        await clerk.count("a", prefix="b")


@pytest.mark.costly
@against_one_group
async def test_pages_are_small_and_none_is_lost_between_them(group: OneGroup, clerk: AsyncShardClerk) -> None:
    keys = [b"%c%05d" % (letter, n) for letter in b"!5Bm" for n in range(1300)]
    await fill(clerk, keys)
    group.frames.clear()
    assert [key async for key in clerk.scan(reverse=True, keys_only=True)] == keys[::-1]
    assert len(group.frames) >= 8
    assert await clerk.count() == len(keys)
    group.frames.clear()
    assert await clerk.delete_range("!00007", "m00500") == 3 * 1300 - 7 + 500
    assert len(group.frames) >= 6, "no page takes more than a thousand keys"
    assert [key async for key in clerk.scan(keys_only=True)] == keys[:7] + keys[-800:]
    assert await clerk.delete_prefix("m") == 800
    assert await clerk.delete_range(None, None) == 7 and await clerk.count() == 0
    assert await clerk.delete_range("a", "a") == 0 and await clerk.delete_range("b", "a") == 0
    with pytest.raises(ValueError, match="every key"):
        await clerk.delete_prefix("")


@against_one_group
async def test_a_deleted_range_ends_with_its_last_key(group: OneGroup, clerk: AsyncShardClerk) -> None:
    keys = [b"5%05d" % n for n in range(500)]
    longer = keys[-1] + b"x"
    await fill(clerk, [*keys, longer])
    assert await clerk.delete_range(keys[0], longer) == 500
    assert [key async for key in clerk.scan(keys_only=True)] == [longer]


@against_one_group
async def test_a_delete_that_ends_early_reports_its_progress(group: OneGroup, clerk: AsyncShardClerk) -> None:
    keys = [b"5%05d" % n for n in range(2500)]
    await fill(clerk, keys)
    script: list[Fate] = [DONE, Code.OUT_OF_SPACE]
    group.fate = lambda frame: script.pop(0) if script else DONE
    with pytest.raises(PartlyDeleted, match="1000 keys were deleted") as raised:
        await clerk.delete_range("5", "6")
    assert (raised.value.deleted, raised.value.rest) == (1000, keys[1000])
    assert [key async for key in clerk.scan(keys_only=True)] == keys[1000:]
    group.fate = lambda frame: Code.BUSY
    with pytest.raises(DeadlineExceeded) as late:
        await clerk.delete_range("5", "6", timeout=0.1)
    assert not isinstance(late.value, OutcomeUnknown), "nothing was deleted, so the outcome is known"


@pytest.mark.costly
def test_a_long_call_has_a_timeout_for_each_page_and_reports_its_progress(monkeypatch) -> None:
    """Ten pages of half a second each take longer than the clerk's timeout."""
    monkeypatch.setattr(paging, "COUNT_PAGE_KEYS", 4096)

    async def delay(*_: object) -> None:
        await asyncio.sleep(0.5 if is_slow else 0.0)

    async def scenario() -> None:
        nonlocal is_slow
        group, reported = Scripted(delay, OneGroup()), list[tuple[int, bytes]]()
        async with AsyncShardClerk(["c:1"], timeout=2.0, dialer=group, rng=Random(1)) as clerk:
            keys = [b"5%05d" % n for n in range(10_000)]
            await fill(clerk, keys)
            is_slow = True
            assert await clerk.count("5", "6", on_progress=lambda *page: reported.append(page)) == 10_000
            assert [found for found, _ in reported] == [4096, 8192, 10_000]
            with pytest.raises(PartlyDeleted):
                await clerk.delete_range("5", "6", timeout=1.3)
            reported.clear()
            left = await clerk.delete_range("5", "6", on_progress=lambda *page: reported.append(page))
            assert (
                left >= 7000
                and reported[0] == (1000, keys[10_000 - left + 1000])
                and reported[-1] == (left, b"")
            )

    is_slow = False
    run(scenario())


@against_one_group
async def test_large_calls_leave_room_for_others(group: OneGroup, clerk: AsyncShardClerk) -> None:
    """One call uses only a fraction of the outstanding operations that the clerk allows."""
    clerk._core._overflow.limit = 100
    keys = [b"%d" % n for n in range(1000)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(requests, "MAX_OUTSTANDING_PER_CALL", 60)
        async with clerk.batch() as batch:
            for key in keys:
                batch.put(key, b"1")
                batch.append(key, b"2")
        assert batch.results == [None] * 2000
        assert await clerk.multi_get(keys) == dict.fromkeys(keys, b"12")


@pytest.mark.parametrize("line", ["delete-range a b", "delete --prefix a", "count a b"])
def test_an_interrupted_command_reports_its_progress(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(*_: object, on_progress: OnProgress) -> int:
        on_progress(831_000, b"a831")
        raise KeyboardInterrupt

    clerk = SimpleNamespace(delete_range=work, delete_prefix=work, count=work)
    for module in (data, cli_ranges):
        monkeypatch.setattr(module, "open_clerk", lambda *_: nullcontext(clerk))
    result = CliRunner().invoke(main, line)
    assert result.exit_code == 130
    assert "interrupted: 831,000 keys were" in result.output
    assert ("repeat the command to delete the rest" in result.output) == ("delete" in line)


@against_one_group
async def test_a_retried_delete_of_a_range_counts_what_it_deleted_and_no_later_key(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    await fill(clerk)
    script: list[Fate] = [MUTE]

    def fate(frame: bytes) -> Fate:
        if not script:
            return DONE
        script.pop()
        return MUTE

    group.fate = fate
    deleting = asyncio.ensure_future(clerk.delete_range("B", "C"))
    while script:
        await asyncio.sleep(0)
    while any(group.value(key) for key in KEYS if key[:1] == b"B"):
        await asyncio.sleep(0)
    group.machine.engine.write([], {b"dB03": b"newer"}, group.machine.applied)
    assert await deleting == 7 and group.value(b"B03") == b"newer"


def command(*operations: tuple[int, bytes, bytes], version: int | None = None, first: int = 1) -> bytes:
    kinds = bytes(kind for kind, _, _ in operations)
    section = frames.pack_section(
        1, b"s" * 16, 0, kinds, range(first, first + len(operations)),
        [key for _, key, _ in operations], [value for _, _, value in operations],
    )  # fmt: skip
    version = frames.version_for(kinds) if version is None else version
    return frames.pack_frame(frames.WRITE, 0, NOW_MS, [section], version=version)


def statuses(reply: bytes) -> list[int]:
    (section,) = frames.unpack_reply(reply)[1]
    return list(section.statuses)


def test_a_frame_has_the_lowest_sufficient_version() -> None:
    """So old servers accept all frames that they support, and all replicas reject the others alike."""
    assert frames.read_header(command((PUT, b"k", b""))).version == 2
    assert frames.read_header(command((PUT, b"k", b""), (INCR, b"k", frames.pack_delta(1)))).version == 3
    group = OneGroup()
    old = command((INCR, b"k", frames.pack_delta(1)), (PUT, b"l", b"1"), version=2)
    assert statuses(group.arrive(old)) == [Status.BAD_OPERATION, Status.OK]
    assert group.value(b"k") is None
    for version in (0, 1, 8):
        with pytest.raises(
            MalformedFrame, match="this server reads 2 to 7" if version > 7 else "upgrade its package"
        ):
            frames.read_header(command((PUT, b"k", b""), version=version))
    for version in (2, 3, 4, 5):
        owned = with_user_sessions(command((PUT, b"k", b""), version=version), "ada")
        assert next(frames.unpack_sections(owned)).session != b"s" * 16, "sessions are scoped to the user"
    # A frame in which the server rejects something keeps its version.
    limited = group.limits = Limits(key_bytes=4)
    mixed = command((PUT, b"k" * 5, b""), (INCR, b"n", frames.pack_delta(1)), first=10)
    assert not frames.check_frame(mixed, frames.WRITE, limited).plain
    assert statuses(OneGroup().arrive(mixed)) == [Status.OK, Status.OK]
    assert statuses(group.arrive(mixed)) == [Status.KEY_SIZE, Status.OK] and group.value(b"n") == b"1"


@against_one_group
async def test_malformed_arguments_are_rejected_one_by_one(group: OneGroup, clerk: AsyncShardClerk) -> None:
    group = OneGroup()
    assert statuses(group.arrive(command((PUT, b"k", b"5")))) == [Status.OK]
    bad = command(
        (INCR, b"k", b""), (INCR, b"k", bytes(9)), (DELETE_RANGE, b"k", b"x"), (99, b"l", b""), first=7
    )
    assert statuses(group.arrive(bad)) == [Status.BAD_OPERATION] * 4
    flag_of_reads = command((DELETE_RANGE, b"k", frames.pack_range(b"", 0, frames.ENTRIES)), first=11)
    assert statuses(group.arrive(flag_of_reads)) == [Status.BAD_OPERATION]
    assert group.value(b"k") == b"5"
    for kind, value in (
        (frames.RANGE, b""),
        (frames.RANGE, frames.pack_range(b"", 0, frames.FLAGS + 1)),
        (frames.RANGE_BACK, b"x"),
    ):
        with pytest.raises(BadRequest):
            await clerk._submit(kind, b"k", value, 1, None)


@pytest.mark.costly
def test_one_frame_of_deletes_does_a_bounded_part_of_them() -> None:
    group = OneGroup()
    everything: dict[bytes, bytes | None] = {b"d%06d" % n: b"v" for n in range(30_000)}
    group.machine.engine.write([], everything, group.machine.applied)
    frame = command(*[(DELETE_RANGE, b"\0", frames.pack_range(b"", 0))] * 40)
    results = statuses(group.arrive(frame))
    done = results.count(Status.OK)
    assert results == [Status.OK] * done + [Status.NOT_ANSWERED] * (40 - done)
    assert 10 <= done <= 20, "a frame may do 16 MB of work, and each key counts as 1 KB"
    left = [key for key, _ in group.machine.engine.scan(b"d", b"e")]
    assert left == sorted(everything)[done * writes.DELETE_PAGE_KEYS :]
    large: dict[bytes, bytes | None] = {b"d%06d" % n: bytes(1 << 20) for n in range(10)}
    group.machine.engine.write([(b"d", b"e")], large, group.machine.applied)
    group.arrive(command((DELETE_RANGE, b"\0", frames.pack_range(b"", 0)), first=100))
    assert len(list(group.machine.engine.keys(b"d", b"e"))) == 6, "one frame examines 4 MB"


def entry(index: int, frame: bytes) -> Entry:
    return Entry(
        index, 1, EntryKind.COMMAND, STAMP.pack(NOW_MS + index, NOW_MS) + commands.frame(frame, 1 << 20)
    )


step = st.one_of(
    st.tuples(st.just(PUT), st.integers(0, 30), st.just(0)),
    st.tuples(st.just(frames.DELETE), st.integers(0, 30), st.just(0)),
    st.tuples(st.just(INCR), st.integers(0, 30), st.integers(-5, 5)),
    st.tuples(st.just(DELETE_RANGE), st.integers(0, 30), st.integers(0, 31)),
)


def as_operation(kind: int, at: int, argument: int) -> tuple[int, bytes, bytes]:
    packed = {
        INCR: frames.pack_delta(argument),
        DELETE_RANGE: frames.pack_range(b"k%02d" % argument, 3),
        PUT: b"7",
    }
    return kind, b"k%02d" % at, packed.get(kind, b"")


@pytest.mark.costly
@settings(max_examples=examples(150), deadline=None)
@given(st.lists(st.lists(step, min_size=1, max_size=6), max_size=12), st.randoms(use_true_random=False))
def test_entries_have_the_same_effect_and_replies_however_they_are_batched(
    history: list[list[tuple[int, int, int]]], rng: Random
) -> None:
    one, many = OneGroup().machine, OneGroup().machine
    entries, seq = [], 1
    for number, operations in enumerate(history):
        frame = command(*(as_operation(*operation) for operation in operations), first=seq)
        entries.append(entry(one.applied.index + 1 + number, frame))
        seq += len(operations)
    replies = [reply for each in entries for reply in one.apply([each])]
    together: list[bytes] = []
    at = 0
    while at < len(entries):
        size = rng.randint(1, 5)
        together += many.apply(entries[at : at + size])
        at += size
    assert together == replies
    assert list(one.engine.scan(b"", b"\xff")) == list(many.engine.scan(b"", b"\xff"))


# ---- Engines


@pytest.fixture(params=["memory", "rocks"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Engine:
    if request.param == "memory":
        return MemoryEngine(SimDisk(Random(1)).open())
    return RocksEngine(tmp_path / "db")


def test_engines_support_reverse_and_keys_only_scans(engine: Engine) -> None:
    keys = [b"d%02d" % n for n in range(20)]
    engine.write([], {key: key * 2 for key in [*keys, b"c", b"e", b"dd"]}, SnapshotMeta(1, 1))
    engine.write([(b"d05", b"d08")], {b"d10": None, b"d06": b"new"}, SnapshotMeta(2, 1))
    for start, end in ((b"d", b"e"), (b"d03", b"d12"), (b"d06", b"d06"), (b"a", b"b"), (b"d19", b"d2")):
        pairs = list(engine.scan(start, end))
        assert list(engine.scan_back(start, end)) == pairs[::-1]
        assert list(engine.keys(start, end)) == [key for key, _ in pairs]
    assert b"d06" in list(engine.keys(b"d", b"e")) and b"d10" not in list(engine.keys(b"d", b"e"))
    batch = WriteBatch(engine)
    batch.delete_range(b"d11", b"d13")
    batch.put(b"d05", b"put")
    batch.put(b"d12", b"put")
    batch.delete(b"d14")
    assert list(batch.walk(b"d", b"e")) == batch.scan(b"d", b"e")
    assert batch.first(b"d", b"e", 7) == batch.scan(b"d", b"e")[:7]
    engine.close()


def test_both_engines_do_the_same(engine: Engine) -> None:
    """A group's machine runs with the engine: counters, deletes and pages."""
    source = OneGroup()
    first = dict(source.machine.engine.scan(b"", b"\xff"))
    engine.write([], {key: value for key, value in first.items() if key != b"a"}, source.machine.applied)
    machine = ShardMachine(1, engine)
    operations = [(PUT, b"k%02d" % n, b"v") for n in range(40)] + [
        (INCR, b"n", frames.pack_delta(5)),
        (DELETE_RANGE, b"k10", frames.pack_range(b"k30", 15)),
        (INCR, b"n", frames.pack_delta(-7)),
    ]
    frame = command(*operations)
    (reply,) = machine.apply([entry(machine.applied.index + 1, frame)])
    assert reply == source._log(commands.frame(frame, 1 << 20))
    descriptor = machine.ownership.descriptors[1]
    results = [paging.reverse_scan_page(machine, descriptor, b"k05", b"k35", 4, flags=frames.KEYS_ONLY)[0]]
    results += [paging.count_page(machine, descriptor, b"", b"", 0)[0]]
    assert frames.unpack_page(results[0])[2] == [(b"k%02d" % n, b"") for n in (34, 33, 32, 31)]
    assert frames.unpack_tally(results[1]) == (True, b"", 26)
    machine.close()


# ---- While shards move, split and merge


@pytest.mark.costly
@in_world()
async def test_counters_and_deletes_survive_moves_and_splits(world: World) -> None:
    """Clients count keys and delete them page by page while every shard moves. Nothing is counted or deleted
    twice.
    """
    clerk = world.clerk()
    keys = [b"%c%04d" % (letter, n) for letter in b"!5Bm" for n in range(1100)]
    await fill(clerk, keys)
    answers: list[int] = []

    async def count_up() -> None:
        for _ in range(60):
            answers.append(await clerk.incr("zcounter"))
            await asyncio.sleep(0.02)

    counting = [asyncio.create_task(count_up()) for _ in range(3)]
    deleting = asyncio.create_task(clerk.delete_range("!", "m"))
    for shard in sorted((await world.config()).by_id):
        await world.move(shard, 3 - (await world.config()).by_id[shard].gid)
        await asyncio.sleep(0.05)
    await world.split((await world.config()).lookup(b"zcounter").id, b"zcounter")
    assert await deleting == 3300
    await asyncio.gather(*counting)
    assert sorted(answers) == list(range(1, 181)) and await clerk.get("zcounter") == b"180"
    await world.settle()
    assert [key async for key in clerk.scan(keys_only=True, reverse=True)] == [b"zcounter", *keys[:3299:-1]]
    assert await clerk.count(None, "z") == 1100
    world.compare_replicas()


@given(
    st.lists(st.lists(st.sampled_from([frames.PUT, frames.INCR, DELETE_RANGE]), min_size=1), min_size=1),
    st.data(),
)
def test_a_kind_is_found_by_the_headers_alone(kinds: list[list[int]], data: st.DataObject) -> None:
    """This also holds if keys and values have the same bytes."""
    sections = [
        frames.pack_section(
            1,
            bytes(16),
            0,
            bytes(each),
            list(range(len(each))),
            [b"\x09"] * len(each),
            [b"\x08\x09"] * len(each),
        )
        for each in kinds
    ]
    frame = frames.pack_frame(frames.WRITE, 0, 0, sections, version=frames.VERSION)
    kind = data.draw(st.sampled_from([frames.PUT, frames.INCR, DELETE_RANGE]))
    assert frames.has_kind(frame, re.compile(re.escape(bytes([kind])))) == any(kind in each for each in kinds)


def test_a_page_ends_when_its_time_is_up(engine: Engine) -> None:
    """Keys with large values are slow to count, so a page without a time limit would delay all other
    callers.
    """
    engine.write([], {b"d%05d" % n: b"v" for n in range(300)}, SnapshotMeta(1, 1))
    machine, descriptor, passed = (
        SimpleNamespace(has_versions=False, engine=engine),
        ShardDescriptor(1),
        iter(range(10**9)),
    )
    total, start, pages = 0, b"", 0
    while start or not pages:
        time = TimeSlice(lambda: next(passed))
        page, scanned = paging.count_page(machine, descriptor, start, b"", 0, time)  # type: ignore[arg-type]
        assert 0 < scanned <= SLICE_MS
        _, start, count = frames.unpack_tally(page)
        total, pages = total + count, pages + 1
    assert total == 300 and pages > 3
    for scan in (paging.scan_page, paging.reverse_scan_page):
        time = TimeSlice(lambda: next(passed))
        _, scanned = scan(machine, descriptor, b"", b"", 0, time=time)  # type: ignore[arg-type]
        assert 0 < scanned <= SLICE_MS and time.is_over
    engine.close()


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(5))
def test_a_batch_shows_its_changes_in_order_however_they_came(seed: int) -> None:
    """Reads and changes alternate, and each read reuses what earlier ones have sorted."""
    rng, engine = Random(seed), MemoryEngine(SimDisk(Random(1)).open())
    batch = WriteBatch(engine)
    for turn in range(60):
        for _ in range(rng.choice([1, 3, 100])):
            key = b"%03d" % rng.randrange(500)
            rng.choice([batch.put, batch.put, lambda key, value: batch.delete(key), batch.changes.__setitem__])(
                key, b"%d" % turn
            )
        if rng.random() < 0.1:
            batch.delete_range(b"100", b"2")
        if rng.random() < 0.1:
            batch.single_delete(b"new")
        if rng.random() < 0.05:
            batch.commit(engine.applied)
        start, end = sorted(b"%03d" % rng.randrange(500) for _ in range(2))
        assert list(batch.walk(start, end)) == batch.scan(start, end)
