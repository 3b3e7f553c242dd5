"""A restore at one group: the effect does not depend on how entries are batched, and rejected steps change
nothing.
"""

import asyncio
import hashlib
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import Change, Merge, Move, Split
from shardkv.state import commands, layout
from shardkv.state.restore_steps import CHUNK_WINDOW
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv import frames
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring import cluster_writer
from tests.addons.backup.restoring import NEW, OTHER, everything, restore
from tests.sim.environment.disk import SimDisk
from tests.sim.world import World, in_world
from tests.state.one_machine import CREATED, ONE, TWO, entry, learn, member, write
from tests.state.restore_steps import BEAT, BEGIN, END, SEAL, chunk, outcome, step


def test_replicas_agree_on_a_restore_however_entries_are_batched() -> None:
    rng = Random(5)
    history = [learn(CREATED), write(1, frames.DELETE, b"a", b""), step(BEGIN, generation=1, name=OTHER)]
    history += [chunk(n, [(b"old%d" % n, b"1")]) for n in (0, 2, 1, 2)]
    history += [write(2, frames.PUT, b"a", b"refused")]
    history += [step(BEGIN, "b", generation=2, over_run="a", over_beat=0), chunk(3, [(b"old3", b"1")])]
    order = [n for n in range(30) for _ in range(2)]
    history += [chunk(n, [(b"new%02d" % n, b"1"), (b"new%02d+" % n, b"2")], "b") for n in shuffled(order, rng)]
    history += [learn(Change(2, split=Split(1, b"new15", 2, holder=1)))]
    history += [learn(Change(3, moves=(Move(2, b"new15", b"", ONE, TWO),)))]
    history += [
        step(SEAL, "b", chunks=30),
        step(END, "b"),
        write(3, frames.PUT, b"a", b"taken"),
        step(END, "b"),
    ]
    entries = [entry(n, command) for n, command in enumerate(history, 1)]
    states = []
    for max_batch in (1, 2, 7, 1000):
        machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        replies, position = [], 0
        while position < len(entries):
            count = rng.randint(1, max_batch)
            replies += machine.apply(entries[position : position + count])
            position += count
            machine.ownership.check()
        assert isinstance(machine.engine, MemoryEngine)
        states.append((machine.engine.dump(), replies))
        data = dict(machine.engine.scan(b"d", b"e"))
        assert data == {
            b"da": b"taken",
            **{b"dnew%02d" % n: b"1" for n in range(30)},
            **{b"dnew%02d+" % n: b"2" for n in range(30)},
        }
        assert machine.ownership.descriptors[2].peer == TWO, (
            "the split and the move took effect after the restore had ended"
        )
    assert all(state == states[0] for state in states)


def shuffled(numbers: list[int], rng: Random) -> list[int]:
    """Shuffle locally: each number stays near its position, as with retries and concurrent calls."""
    return sorted(numbers, key=lambda n: n + rng.uniform(0, 8))


def test_a_rejected_step_changes_nothing() -> None:
    reply = pb.RestoreReply
    machine, index = member(MemoryEngine(SimDisk(Random(1)).open())), [0]
    assert outcome(machine, index, step(BEGIN, generation=1)) == reply.NOT_SERVED
    machine.apply([entry(2, learn(CREATED))])
    index[0] = 2
    assert outcome(machine, index, chunk(0, NEW)) == reply.OTHER_RUN
    assert outcome(machine, index, step(BEAT)) == reply.OTHER_RUN
    assert outcome(machine, index, step(BEGIN, generation=2)) == reply.DONE
    refused = {
        # The generation is not higher.
        step(BEGIN, "b", generation=2, over_run="a", over_beat=0): reply.OTHER_RUN,
        step(BEGIN, "b", generation=3, over_run="a", over_beat=1): reply.OTHER_RUN,  # The heartbeat differs.
        step(BEGIN, "b", generation=3, over_run="c"): reply.OTHER_RUN,
        chunk(0, NEW, "b"): reply.OTHER_RUN,
        chunk(CHUNK_WINDOW, NEW): reply.TOO_FAR,
        chunk(0, [(b"b", b""), (b"a", b"")]): reply.MALFORMED,
        chunk(0, [(b"a", b""), (b"a", b"")]): reply.MALFORMED,
        chunk(0, [(b"", b"")]): reply.MALFORMED,
        chunk(0, []): reply.MALFORMED,
        chunk(0, [], page=b"not a page"): reply.MALFORMED,
        step(SEAL, chunks=1): reply.INCOMPLETE,
        step(END): reply.INCOMPLETE,
    }
    before = {**dict(machine.engine.scan(b"d", b"e")), b"row": repr(machine.ownership.descriptors[1]).encode()}
    for command, expected in refused.items():
        assert outcome(machine, index, command) == expected, command
    after = {**dict(machine.engine.scan(b"d", b"e")), b"row": repr(machine.ownership.descriptors[1]).encode()}
    assert after == before
    assert outcome(machine, index, step(BEAT)) == reply.DONE
    assert outcome(machine, index, step(BEGIN, "b", generation=3, over_run="a", over_beat=0)) == reply.OTHER_RUN
    assert outcome(machine, index, chunk(0, NEW)) == reply.DONE
    assert outcome(machine, index, step(SEAL, chunks=1)) == reply.DONE
    assert outcome(machine, index, chunk(1, NEW)) == reply.MALFORMED, "all chunks were already installed"
    assert outcome(machine, index, step(END)) == reply.DONE
    machine.apply([entry(index[0] + 1, write(1, frames.DELETE, NEW[0][0], b""))])
    index[0] += 1
    assert outcome(machine, index, step(END)) == reply.DONE, "the restore had already ended"
    assert outcome(machine, index, step(BEGIN, generation=2)) == reply.OTHER_RUN, (
        "the step is from an earlier run"
    )
    assert outcome(machine, index, step(BEGIN, "b", generation=3)) == reply.HAS_DATA


@pytest.mark.parametrize("numbers", [[], [0], [1]], ids=["nothing", "a chunk", "an early chunk"])
def test_a_takeover_frees_the_space_of_what_the_interrupted_run_has_written(monkeypatch, numbers) -> None:
    machine, index = member(MemoryEngine(SimDisk(Random(1)).open())), [1]
    machine.apply([entry(1, learn(CREATED))])
    remaining = []  # The keys that are left in each range when its compaction is requested.
    monkeypatch.setattr(
        machine.engine, "reclaim_at_once", lambda *span: remaining.append((span, [*machine.engine.scan(*span)]))
    )
    history = [step(BEGIN, generation=1), *(chunk(number, NEW) for number in numbers)]
    history += [step(BEGIN, "b", generation=2, over_run="a", over_beat=0), step(BEAT, "b")]
    for command in history:
        assert outcome(machine, index, command) == pb.RestoreReply.DONE
    assert remaining == [(layout.data_range(b"", b""), [])] * len(numbers)


def test_a_merge_waits_for_both_shards() -> None:
    machine, index = member(MemoryEngine(SimDisk(Random(1)).open())), [2]
    halves = Change(2, split=Split(1, b"m", 2, holder=1))
    machine.apply([entry(1, learn(CREATED)), entry(2, learn(halves))])
    right = pb.RestoreStep(kind=BEGIN, shard=2, run="a", generation=1)
    assert outcome(machine, index, commands.restore(right.SerializeToString())) == pb.RestoreReply.DONE
    machine.apply([entry(4, learn(Change(3, merge=Merge(1, 2, holder=1))))])
    machine.ownership.check()
    assert (
        machine.ownership.descriptors[2].restore_lock is not None
        and machine.ownership.descriptors[1].end == b"m"
    )
    index[0] = 4
    for kind in (SEAL, END):
        right = pb.RestoreStep(kind=kind, shard=2, run="a")
        assert outcome(machine, index, commands.restore(right.SerializeToString())) == pb.RestoreReply.DONE
    assert machine.ownership.descriptors[1].end == b""


def test_keys_of_other_shards_are_rejected() -> None:
    machine, index = member(MemoryEngine(SimDisk(Random(1)).open())), [2]
    halves = Change(2, split=Split(1, b"m", 2, holder=1))
    machine.apply([entry(1, learn(CREATED)), entry(2, learn(halves))])
    assert outcome(machine, index, step(BEGIN, generation=1)) == pb.RestoreReply.DONE
    assert outcome(machine, index, chunk(0, [(b"a", b""), (b"m", b"")])) == pb.RestoreReply.MALFORMED
    assert outcome(machine, index, chunk(0, [(b"a", b""), (b"l", b"")])) == pb.RestoreReply.DONE


@in_world(groups=(1,), controllers=1)
async def test_a_chunk_with_a_wrong_digest_is_not_logged(world: World) -> None:
    leader = await world.leader(1)
    page = frames.pack_page(True, b"", NEW)
    for digest in (b"", hashlib.sha256(page + b"x").digest()):
        message = pb.RestoreChunk(shard=1, run="a", number=0, page=page, digest=digest)
        answer = await world._dialer.call(leader.address, "kv.restore_chunk", message.SerializeToString(), 5.0)
        assert parse_reply(answer)[0] is Code.BAD_REQUEST


def test_chunks_are_bounded_by_pairs_and_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "chunk_bytes", 1000)
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "chunk_pairs", 10)
    pairs = [(b"%04d" % n, bytes(n % 400)) for n in range(1000)] + [(b"large", bytes(5000))]
    chunks = list(cluster_writer.chunks_of(pairs))
    assert [pair for found, _ in chunks for pair in found] == pairs
    assert all(len(found) <= 10 for found, _ in chunks)
    assert all(size - len(found[-1][0] + found[-1][1]) < 1000 for found, size in chunks)


def test_a_chunk_holds_only_data() -> None:
    machine, index = member(MemoryEngine(SimDisk(Random(1)).open())), [1]
    machine.apply([entry(1, learn(CREATED))])
    assert outcome(machine, index, step(BEGIN, generation=1)) == pb.RestoreReply.DONE
    for key in (layout.CLOCK, layout.session_key(1, b"s" * 16), b"a", b"d", b"e", b""):
        page = frames.pack_page(True, b"", [(key, b"x")])
        assert outcome(machine, index, chunk(0, [], page=page)) == pb.RestoreReply.MALFORMED, key


@pytest.mark.parametrize("is_done", [False, True])
@in_world(groups=(1, 2), controllers=1, replicas=1)
async def test_a_restore_waits_for_transactions_that_are_not_decided(world: World, *, is_done: bool) -> None:
    """The keys appear absent until the groups find that the transaction has committed. It must not overwrite
    restored values.
    """
    clerk, keys = world.clerk(), [NEW[0][0], NEW[-1][0]]
    there = [process.address for process in world.of((await world.config()).lookup(keys[1]).gid)]
    await clerk.get(keys[0])  # This loads the map.
    name = world.host_of(clerk).name
    if not is_done:
        world.network.isolate(name, there)  # This group cannot vote.
    begun = asyncio.ensure_future(clerk.atomic().put(keys[0], b"tx").put(keys[1], b"tx").commit())
    while not world.undecided():
        await asyncio.sleep(0.0001)
    if is_done:
        await begun
    world.host_of(clerk).alive = False  # The clerk's process dies.
    (result,) = await asyncio.gather(restore(world), return_exceptions=True)
    assert isinstance(result, BackupError) == is_done, result
    await world.decide_all(30)
    assert await everything(world) == (dict.fromkeys(keys, b"tx") if is_done else dict(NEW))
    begun.cancel()
