"""Shards that move as tables, in the simulator: crashes, corrupt tables, snapshots, backups and the archive."""

import asyncio
import zlib
from contextlib import closing
from dataclasses import replace
from itertools import groupby
from random import Random

import pytest

from shardkv.state.layout import data_key
from shardkv.state.ownership import DATA
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.sst import read_pairs
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from shardkv_ops.observe.diagnosing.migrations import describe_migrations
from tests.addons.backup.archived_logs import restored
from tests.addons.backup.in_memory import InMemory
from tests.cluster.sharded_data import rows
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.server.migration.migrations import partition
from tests.sim import table_moves
from tests.sim.cluster.engine import SimEngine, SimTableWriter, pack_table, unpack_table
from tests.sim.loop import world_time
from tests.sim.table_moves import KEYS, SHARD, SMALL_TABLES, Contents, check_replicas, owner
from tests.sim.world import START_MS, World, in_world

pytestmark = pytest.mark.costly


with_tables = in_world(controllers=1, shards=1, migration=SMALL_TABLES)


@pytest.mark.parametrize(
    ("crash", "replicas"),
    [
        ("all replicas", 1),
        *(pytest.param(crash, 3, marks=pytest.mark.more_cases) for crash in table_moves.CRASHES),
    ],
)
def test_a_move_survives_a_crash_between_every_two_steps(crash: str, replicas: int) -> None:
    counts = table_moves.run_seed(0, crash, replicas)
    assert counts["crashes"] >= 10 and counts["ingested tables"] >= counts["crashes"]


async def stop_amid_tables(world: World) -> int:
    """Begin a move, and partition the groups once the target has a table. Returns the target."""
    target = 3 - await owner(world)
    await world.move(SHARD, target)
    await eventually(lambda: world.tables["ingested tables"] > 0)
    partition(world, 1, 2)
    await asyncio.sleep(1.0)
    assert {rows(process)[SHARD].cursor.phase for process in world.of(target)} == {DATA}
    return target


@pytest.mark.parametrize(
    "fault", cases(["bit", "bit with its CRC", "first key", "key of another shard"], fast=2)
)
def test_a_corrupt_table_is_pulled_again(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    finish, spoiled = SimTableWriter.finish, []

    def spoil(writer: SimTableWriter):
        if len(spoiled) == 2:
            return finish(writer)
        spoiled.append(writer)
        if fault == "key of another shard":
            writer.add({b"mrow": b""})
            return finish(writer)
        table = finish(writer)
        if fault == "first key":
            return table._replace(first=table.first + b"\0")
        data = table.data[:9] + bytes([table.data[9] ^ 1]) + table.data[10:]
        return table._replace(data=data, crc=table.crc if fault == "bit" else zlib.crc32(data))

    monkeypatch.setattr(SimTableWriter, "finish", spoil)

    @with_tables
    async def scenario(world: World) -> None:
        await (contents := Contents(world)).fill()
        await world.move(SHARD, 3 - await owner(world))
        await world.settle()
        await contents.verify()
        await check_replicas(world)
        assert len(spoiled) == 2 and world.tables["ingested tables"] and not world.deaths

    scenario()


@pytest.mark.parametrize("foreign", [b"a", b"z"], ids=["below", "above"])
def test_a_table_with_a_key_of_the_next_shard_is_pulled_again(foreign: bytes, monkeypatch) -> None:
    finish, spoiled = SimTableWriter.finish, []

    def spoil(writer: SimTableWriter):
        if not spoiled and (table := finish(writer)) is not None:
            spoiled.append(table)
            return pack_table(dict(sorted((unpack_table(table) | {data_key(foreign): b"foreign"}).items())))
        return finish(writer)

    @with_tables
    async def scenario(world: World) -> None:
        await world.split(SHARD, b"y")
        await world.split(SHARD, b"b")
        await world.settle()
        middle, clerk = (await world.config()).lookup(b"k"), world.clerk()
        pairs = {key: key for key in (b"a", *KEYS[1:-1], b"z")}
        await asyncio.gather(*(clerk.put(key, value) for key, value in pairs.items()))
        monkeypatch.setattr(SimTableWriter, "finish", spoil)
        await world.move(middle.id, 3 - middle.gid)
        await world.settle()
        assert spoiled and not world.deaths and dict([pair async for pair in clerk.scan()]) == pairs

    scenario()


@with_tables
async def test_a_cancelled_move_leaves_no_key_for_the_next_one(world: World) -> None:
    await (contents := Contents(world)).fill()
    target = await stop_amid_tables(world)
    await world.move(SHARD, 3 - target)
    await contents.change(60)
    world.network.heal()
    await world.settle()
    await world.move(SHARD, target)
    await world.settle()
    for process in world.of(target):
        await world.restart(process)
    await contents.verify()
    await check_replicas(world)


def test_tables_skip_the_keys_that_follow_with_the_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.state.journal.MAX_GROUPED_CHANGES", 0)
    add, sent = SimTableWriter.add, set()
    monkeypatch.setattr(SimTableWriter, "add", lambda self, pairs: (sent.update(pairs), add(self, pairs)))

    @with_tables
    async def scenario(world: World) -> None:
        await (contents := Contents(world)).fill()
        await stop_amid_tables(world)
        await world.clerk().put(b"new", b"value")
        contents.values[b"new"] = b"value"
        world.network.heal()
        await world.settle()
        await contents.verify()
        assert b"d" + KEYS[-1] in sent and b"dnew" not in sent

    scenario()


@with_tables
async def test_a_read_snapshot_from_the_middle_of_a_move_outlives_it(world: World) -> None:
    await (contents := Contents(world)).fill()
    await stop_amid_tables(world)
    snapshot, before = await world.clerk().snapshot(), sorted(contents.values.items())
    world.network.heal()
    await contents.change(10)
    await world.settle()
    assert [pair async for pair in snapshot.scan()] == before != sorted(contents.values.items())
    await contents.verify()


def test_a_table_of_large_values_is_no_larger_than_its_pages_allow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Eight pages of one 16 MiB value each would exceed the largest message."""
    finish, sizes = SimTableWriter.finish, []
    monkeypatch.setattr(
        SimTableWriter, "finish", lambda self: (sizes.append(len(self._pairs)), finish(self))[1]
    )

    @in_world(controllers=1, replicas=1, shards=1, migration=replace(SMALL_TABLES, chunk_bytes=100))
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        await asyncio.gather(*(clerk.put(key, bytes(1000)) for key in KEYS[:12]))
        await world.move(SHARD, 3 - await owner(world))
        await world.settle()

    scenario()
    assert max(sizes) == 1


def test_a_restore_replays_the_tables_in_the_archive(tmp_path, monkeypatch) -> None:
    async def inline(work, *arguments):
        return work(*arguments)

    def read_as_sst(table):
        replayed.append(table)
        with closing(RocksEngine(tmp_path / "writer")) as engine, closing(engine.table_writer()) as writer:
            writer.add(unpack_table(table))
            return list(read_pairs(writer.finish()))

    store, replayed, times = InMemory(), [], []
    monkeypatch.setattr("shardkv.storage.scratch_database.read_pairs", read_as_sst)
    pairs = {f"k{n:02}": str(n) for n in range(70)}

    @with_tables
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        await asyncio.gather(*(clerk.put(key, value) for key, value in pairs.items()))
        await Backup(world.controller, world._dialer, store, Random(1)).create()
        await stop_amid_tables(world)
        await clerk.put("k69", "later")
        world.network.heal()
        await world.settle()
        await asyncio.sleep(10.0)
        times.append(START_MS + int(world_time() * 1000))
        await asyncio.sleep(10.0)
        archiver = Archiver(world.controller, world._dialer, store, lambda: START_MS + int(world_time() * 1000))
        await archiver.start()
        await archiver.run_round()

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "to_thread", inline)
        scenario()
    assert asyncio.run(restored(store, tmp_path / "backup", None)) == pairs
    assert asyncio.run(restored(store, tmp_path / "later", times[0])) == pairs | {"k69": "later"}
    assert replayed


async def begin_two_moves(world: World) -> None:
    """Begin to move a shard of group 1 and one of group 2 to group 3."""
    await world.join(3)
    await world.split(SHARD, KEYS[31])
    shards = sorted((await world.config()).by_id)
    for gid, shard in enumerate(shards, start=1):
        if (await world.config()).by_id[shard].gid != gid:
            await world.move(shard, gid)
    await world.settle()
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(key + b"%d" % n, key) for key in KEYS for n in range(3)))
    for shard in shards:
        await world.move(shard, 3)


def test_shards_send_their_tables_one_after_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    ingest, ranges = SimEngine.ingest, []
    monkeypatch.setattr(SimEngine, "ingest", lambda *given: (ranges.append(given[2]), ingest(*given)))

    @in_world(controllers=1, replicas=1, shards=1, migration=SMALL_TABLES)
    async def scenario(world: World) -> None:
        await begin_two_moves(world)
        await eventually(lambda: ranges)
        lines = describe_migrations(await world.overview())
        assert sum("waiting for its turn" in line for line in lines) == 1, lines
        await world.settle()
        await check_replicas(world)

    scenario()
    assert len(ranges) > 6 and len(list(groupby(ranges))) == 2, ranges


@in_world(controllers=1, replicas=1, shards=1, migration=SMALL_TABLES)
async def test_an_unreachable_source_does_not_block_the_tables_of_another(world: World) -> None:
    await begin_two_moves(world)
    await eventually(lambda: world.tables["ingested tables"] > 0)
    (target,) = world.of(3)
    copy, _ = (fetcher := target.group.leader_tasks._fetcher)._tables.admitted
    ((stalled, _),) = [key for key, each in fetcher.copies.items() if each is copy]
    partition(world, rows(target)[stalled].peer.gid, 3)
    await eventually(lambda: sum(row.serves for row in rows(target).values()) == 1)
    assert rows(target)[stalled].cursor.phase == DATA
