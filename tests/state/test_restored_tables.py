"""A restore with tables: at one state machine on RocksDB, and from the command's side in the simulator."""

import asyncio
from contextlib import closing
from unittest.mock import Mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import Change, Split
from shardkv.state import commands, layout
from shardkv.state.codec import table_to_pb
from shardkv.state.machine import ShardMachine
from shardkv.storage import ingest, sst
from shardkv.storage.rocks import RocksEngine
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring import cluster_writer
from tests.addons.backup.restoring import NEW, everything, interrupted_restore, restore
from tests.doubles.dialling import Scripted
from tests.helpers.live_files import copy_open_database
from tests.sim.world import in_world
from tests.state.ingested_tables import accept_tables
from tests.state.one_machine import CREATED, entry, learn, member
from tests.state.restore_steps import BEGIN, END, SEAL, chunk, outcome, step

Reply = pb.RestoreReply


def table(number, *keys, run="a"):
    with closing(cluster_writer.table_writer()) as writer:
        writer.add({layout.data_key(key): run.encode() for key in keys})
        built = writer.finish()
    message = pb.RestoreChunk(shard=1, run=run, number=number, table=table_to_pb(built))
    return commands.with_table(built.data, commands.restore_chunk(message.SerializeToString()))


def state_of(machine):
    return dict(machine.engine.scan(b"b", b"\xff"))


@pytest.mark.costly
@pytest.mark.parametrize(
    ("as_pairs", "min_ahead"),
    [((), 4), ((5, 8), 2), ((6, 9), 2), ((5, 6, 8, 9), 0)],
    ids=["ingested", "first as pairs", "second as pairs", "all as pairs"],
)
def test_a_crash_after_any_step_leaves_the_state_of_the_applied_index(
    tmp_path, monkeypatch, as_pairs, min_ahead
):
    """A replica writes the pairs of a table instead of ingesting it if level 0 is crowded, as at `as_pairs`."""
    history = [learn(CREATED), commands.raise_level(5), step(BEGIN, generation=1)]
    history += [chunk(0, [(b"a", b"page")]), table(1, b"b", b"c"), table(2, b"x")]
    history += [step(BEGIN, "b", generation=2, over_run="a"), table(0, b"c", b"d", run="b")]
    history += [table(1, b"e", run="b"), step(SEAL, "b", chunks=2), step(END, "b")]
    entries = [entry(n, command) for n, command in enumerate(history, 1)]
    with closing(member(RocksEngine(tmp_path / "live"))) as machine:
        states, ingester = [{}], machine.engine._ingester
        monkeypatch.setattr(ingester, "_write_pairs", write_pairs := Mock(wraps=ingester._write_pairs))
        for each in entries:
            monkeypatch.setattr(ingest, "CROWDED_TABLES", 0 if each.index in as_pairs else 1000)
            machine.apply([each])
            states.append(state_of(machine))
            machine.engine._background.submit(lambda: None).result()
            copy_open_database(tmp_path / "live", tmp_path / str(each.index))
        assert dict(machine.engine.scan(b"d", b"e")) == {b"dc": b"b", b"dd": b"b", b"de": b"b"}
    assert write_pairs.call_count == len(as_pairs)
    monkeypatch.undo()
    were_ahead = 0
    for crashed in entries[4:]:
        engine = RocksEngine(tmp_path / str(crashed.index))
        applied = engine.applied.index
        were_ahead += any(key not in states[applied] for key in engine.keys(b"d", b"e"))
        with closing(ShardMachine(1, engine)) as machine:
            assert state_of(machine) == states[applied]
            machine.apply(entries[applied:])
            assert state_of(machine) == states[-1]
    assert were_ahead >= min_ahead


def test_a_table_must_continue_the_data_of_its_shard(tmp_path):
    with closing(member(RocksEngine(tmp_path))) as machine:
        halves = Change(2, split=Split(1, b"m", 2, holder=1))
        machine.apply([entry(1, learn(CREATED, halves)), entry(2, commands.raise_level(5))])
        index = [2]
        for command, expected in [
            (step(BEGIN, generation=1), Reply.DONE),
            (table(0, b""), Reply.MALFORMED),
            (table(1, b"d"), Reply.TOO_FAR),
            (table(0, b"b", b"c"), Reply.DONE),
            (table(0, b"b", b"c"), Reply.DONE),
            (step(BEGIN, generation=1), Reply.DONE),
            (table(1, b"c", b"d"), Reply.MALFORMED),
            (table(1, b"d", b"m"), Reply.MALFORMED),
            (table(1, b"d", run="b"), Reply.OTHER_RUN),
            (step(SEAL, chunks=1), Reply.DONE),
            (table(1, b"d"), Reply.MALFORMED),
        ]:
            assert outcome(machine, index, command) == expected, index
        assert list(machine.engine.keys(b"d", b"e")) == [b"db", b"dc"]


@pytest.mark.parametrize("level", [4, 5])
def test_a_restart_keeps_the_pages_of_a_restore(tmp_path, level):
    history = [learn(CREATED), commands.raise_level(level), step(BEGIN, generation=1)]
    history += [chunk(1, [(b"b", b"")]), chunk(0, [(b"a", b"")]), commands.raise_level(5)]
    with closing(member(RocksEngine(tmp_path))) as machine:
        machine.apply([entry(n, command) for n, command in enumerate(history, 1)])
    with closing(ShardMachine(1, RocksEngine(tmp_path))) as machine:
        assert list(machine.engine.keys(b"d", b"e")) == [b"da", b"db"]
        assert outcome(machine, [6], table(2, b"c")) == (Reply.DONE if level == 5 else Reply.MALFORMED)


# ---- The command and the leader


@pytest.fixture
def small_tables(monkeypatch):
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "chunk_pairs", 20)
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "table_pairs", 40)


@pytest.mark.costly
@pytest.mark.usefixtures("small_tables")
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_tables_that_overtake_each_other_replace_an_interrupted_restore_and_keep_ttls(world):
    ingested, chunks = accept_tables(world), []
    await interrupted_restore(world, after=0.3)
    assert ingested
    ingested.clear()

    async def delay_some(address, method, *_):
        if method == "kv.restore_chunk":
            chunks.append(method)
            await asyncio.sleep(0.5 if len(chunks) in (1, 8) else 0)

    dialer = Scripted(delay_some, world._dialer)
    assert (await restore(world, dialer=dialer, left={NEW[-1][0]: 60_000}))[0] == len(NEW)
    assert 8 <= len(ingested) < len(chunks) - 1, "some tables were resent"
    assert await everything(world) == dict(NEW)
    await asyncio.sleep(120)
    assert await everything(world) == dict(NEW[:-1])


@pytest.mark.usefixtures("small_tables")
@pytest.mark.parametrize("fault", [{"crc": 1}, {"last": b"d\xff\xff"}, {"data": b"not a table"}])
def test_a_corrupt_table_is_not_logged(monkeypatch, fault):
    finish = sst.SstWriter.finish
    monkeypatch.setattr(sst.SstWriter, "finish", lambda writer: finish(writer)._replace(**fault))

    @in_world(groups=(1,), controllers=1, replicas=1, shards=1)
    async def scenario(world):
        ingested = accept_tables(world)
        with pytest.raises(BackupError, match="is corrupt"):
            await restore(world)
        assert not ingested
        assert await cluster_writer.abort(world.controller, world._dialer) == 1
        assert await everything(world) == {}

    scenario()
