"""Digests of a replica's state are independent of batching and engine, and are taken exactly at the check's
entry.
"""

import asyncio
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.errors import Busy
from shardkv.raft.protocol.messages import Entry
from shardkv.server import state_views
from shardkv.server.state_views import Checks, Views
from shardkv.state import commands
from shardkv.state.digests import LENGTHS, Digest, Digester, DigestFormat, ShardRange
from shardkv.storage.engine import Engine, ViewGone
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv import frames
from shardkv_ops.observe.collecting.consistency_check import (
    GroupCheck,
    ReplicaDigests,
    StartedCheck,
    find_outliers,
)
from tests.helpers.runners import on_a_real_loop
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, LOST, entry, learn, member, write


def plain(pairs: list[tuple[bytes, bytes]]) -> Digest:
    text = b"".join(LENGTHS.pack(len(key), len(value)) + key + value for key, value in pairs)
    return Digest(len(pairs), blake2b(text, digest_size=16).digest())


def of_columns(pairs: list[tuple[bytes, bytes]]) -> Digest:
    lengths = blake2b(b"".join(LENGTHS.pack(len(key), len(value)) for key, value in pairs))
    data = blake2b(b"".join(key + value for key, value in pairs))
    return Digest(len(pairs), blake2b(lengths.digest() + data.digest(), digest_size=16).digest())


PARTS = [ShardRange(3, b"", b"g"), ShardRange(1, b"k", b"p"), ShardRange(2, b"p", b"")]
PAIRS = [(b"d" + key, key * 2) for key in (b"a", b"f", b"g", b"h", b"k", b"o", b"p", b"z")]
STATE = [(b"mclock", b"1"), (b"s1", b"x")]


@pytest.mark.parametrize(
    ("format", "digest"), [(DigestFormat.PAIRS, plain), (DigestFormat.COLUMNS, of_columns)]
)
@pytest.mark.parametrize("step", [1, 2, 3, 100])
def test_shard_and_remainder_digests_do_not_depend_on_how_pairs_are_added(step, format, digest) -> None:
    pairs, digester = PAIRS + STATE, Digester(PARTS, format)
    for start in range(0, len(pairs), step):
        digester.add(pairs[start : start + step])
    assert digester.shard_digests() == [digest(PAIRS[:2]), digest(PAIRS[4:6]), digest(PAIRS[6:])]
    assert digester.remainder() == digest(PAIRS[2:4] + STATE)


@pytest.mark.parametrize(
    "other",
    [
        [(b"da", b"b"), (b"db", b"")],  # One more byte, in the value here and in the key below.
        [(b"dab", b""), (b"db", b"")],
        [(b"da", b"a"), (b"db", b"")],  # Another value.
        [(b"da", b"")],  # Fewer pairs.
    ],
)
@pytest.mark.parametrize("format", DigestFormat)
def test_other_pairs_have_another_digest(other: list[tuple[bytes, bytes]], format) -> None:
    one, two = (Digester([ShardRange(1, b"", b"")], format) for _ in range(2))
    one.add([(b"da", b""), (b"db", b"")])
    two.add(other)
    assert one.shard_digests() != two.shard_digests()


def test_a_differing_replica_is_named_only_against_a_majority() -> None:
    a, b, c = (Digest(1, name) for name in (b"a", b"b", b"c"))
    assert find_outliers({"x": a, "y": a, "z": b}) == ["z"]
    assert find_outliers({"x": a, "y": a}) == []
    assert find_outliers({"x": a, "y": b}) == []
    assert find_outliers({"x": a, "y": b, "z": c}) == []


def test_a_member_that_did_not_reply_does_not_count_as_agreeing() -> None:
    begun = StartedCheck(b"1", 7, 1, (PARTS[0],), ("x", "y", "z"))
    whole = ReplicaDigests({PARTS[0]: Digest(1, b"a"), None: Digest(2, b"b")})
    assert GroupCheck(1, begun, dict.fromkeys("xyz", whole)).agrees
    assert not GroupCheck(1, begun, {"x": whole, "y": whole}).agrees, "one member was never queried"
    silent = GroupCheck(1, begun, {"x": whole, "y": whole, "z": ReplicaDigests(failure="no answer")})
    assert not silent.agrees and silent.not_compared == {"z": "no answer"}


# ---- Checks at one replica


ENGINES: dict[str, Callable[[Path], Engine]] = {
    "memory": lambda directory: MemoryEngine(SimDisk(Random(1)).open()),
    "rocks": lambda directory: RocksEngine(directory / "rocks"),
}

ID = b"i" * 16


def history() -> list[Entry]:
    """A group that gets all keys, is written to and loses a shard, and is checked at several points."""
    steps = [learn(CREATED)]
    steps += [write(n, frames.PUT, b"k%d" % n, b"%d" % n) for n in range(1, 20)]
    steps += [learn(LOST)]
    steps += [write(n, frames.APPEND, b"k%d" % (n % 7), b"+") for n in range(20, 40)]
    steps += [commands.check(ID)]
    steps += [write(n, frames.PUT, b"k%d" % (n % 7), b"later") for n in range(40, 60)]
    return [entry(n, step) for n, step in enumerate(steps, 1)]


CHECKED_AT = 42


async def complete(checks: Checks, id: bytes = ID) -> pb.CheckReply:
    while (reply := checks.handle(pb.CheckRequest(id=id))).state == pb.COMPUTING:
        await asyncio.sleep(0)
    return reply


def test_digests_do_not_depend_on_the_engine_or_on_which_entries_are_applied_together(tmp_path: Path) -> None:
    entries, rng = history(), Random(5)

    async def scenario(engine: Engine, max_batch: int) -> tuple[bytes, bytes, list[bytes]]:
        machine = member(engine)
        checks, replies, at = Checks(machine), [], 0
        while at < len(entries):
            count = rng.randint(1, max_batch)
            replies += machine.apply(entries[at : at + count])
            at += count
        reply = await complete(checks)
        assert reply.state == pb.COMPLETE and reply.index == CHECKED_AT
        assert [shard.pairs for shard in reply.shards] == [20] and reply.rest.pairs > 0
        await checks.stop()
        machine.close()
        return reply.shards[0].digest, reply.rest.digest, replies

    found = []
    for n, max_batch in enumerate((1, 3, 1000)):
        for open_engine in ENGINES.values():
            found.append(asyncio.run(scenario(open_engine(tmp_path / str(n)), max_batch)))
    assert all(other == found[0] for other in found)


@pytest.mark.parametrize("engine", ENGINES)
@on_a_real_loop
async def test_a_check_sees_the_state_at_its_entry_whatever_shares_its_batch(
    tmp_path: Path, engine: str
) -> None:
    """The digest includes the write just before the check, and not the write just after it."""
    machine = member(ENGINES[engine](tmp_path))
    checks = Checks(machine)
    machine.apply(history())
    moment = checks.acquire_view(ID)
    assert moment.view.applied.index == CHECKED_AT
    held = dict(moment.view.scan(b""))
    before = member(ENGINES["memory"](tmp_path))
    before.apply(history()[:CHECKED_AT])
    assert held == dict(before.engine.scan(b"", b"\xff"))
    assert machine.engine.get(b"dk0") == b"later" != held[b"dk0"]
    moment.release()
    await checks.stop()
    machine.close()


def test_a_reply_does_not_depend_on_whether_a_view_was_opened(tmp_path: Path) -> None:
    class NoViews(MemoryEngine):
        def view(self, fills_cache: bool = True) -> Any:
            raise OSError("too many open files")

    async def scenario() -> None:
        machine, other = (member(kind(SimDisk(Random(1)).open())) for kind in (NoViews, MemoryEngine))
        checks = Checks(machine)
        assert machine.apply(history()) == other.apply(history())
        assert list(machine.engine.scan(b"", b"\xff")) == list(other.engine.scan(b"", b"\xff"))
        assert checks.handle(pb.CheckRequest(id=ID)).state == pb.GONE

    asyncio.run(scenario())


@pytest.mark.costly
def test_checks_are_limited_and_expire_unless_they_are_polled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(state_views.OPTIONS), "idle_seconds", 0.05)

    async def scenario() -> None:
        machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        checks = Checks(machine)
        machine.apply(history()[:CHECKED_AT])
        ids = [bytes([n]) * 16 for n in range(6)]
        for n, id in enumerate(ids):
            machine.apply([entry(CHECKED_AT + 1 + n, commands.check(id))])
        states = [checks.handle(pb.CheckRequest(id=id)).state for id in ids]
        assert states == [pb.GONE] * 2 + [pb.COMPUTING] * 4, (
            "the digests that no caller had requested were dropped first"
        )
        with pytest.raises(Busy):
            checks.check_capacity()
        machine.apply([entry(CHECKED_AT + 7, commands.check(ID))])
        assert checks.handle(pb.CheckRequest(id=ID)).state == pb.GONE, "a check that is in use is not evicted"
        moment = checks.acquire_view(ids[5])
        await asyncio.sleep(0.2)
        assert all(checks.handle(pb.CheckRequest(id=id)).state == pb.GONE for id in ids)
        assert list(moment.view.scan(b"")), "a view that is still in use stays open"
        moment.release()
        with pytest.raises(ViewGone):
            list(moment.view.scan(b""))
        checks.check_capacity()

    asyncio.run(scenario())


@on_a_real_loop
async def test_a_view_of_a_check_is_what_the_check_holds(tmp_path: Path) -> None:
    machine = member(RocksEngine(tmp_path))
    checks = Checks(machine)
    views = Views(machine, checks)
    machine.apply(history())
    reply = views.handle(pb.ViewRequest(check=ID))
    assert reply.applied_index == CHECKED_AT
    checks.handle(pb.CheckRequest(id=ID, close=True))
    _, _, pairs = frames.unpack_page(views.handle(pb.ViewRequest(id=reply.id)).page)
    assert dict(pairs)[b"dk0"] != b"later"
    with pytest.raises(ViewGone):
        views.handle(pb.ViewRequest(check=ID))
    views.close()
    await checks.stop()
    machine.close()
