"""An interrupted snapshot transfer keeps the tables that have arrived, and the next one skips them."""

import asyncio
import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from shardkv.raft.catch_up.snapshot import SnapshotReceiver, SnapshotSender, StreamOptions
from shardkv.raft.protocol.messages import InstallSnapshot, SnapshotMeta
from shardkv.raft.protocol.space import Space
from shardkv.server.space import SpaceReclaimer
from shardkv.storage import checkpoint
from shardkv.storage.rocks import RocksEngine
from tests.doubles import replica_double
from tests.helpers.live_files import sizes
from tests.storage.rocks_files import check_all, flip

TABLE_BYTES = 200_000


class Pair:
    """A sender with three tables, and a receiver."""

    def __init__(self, path: Path) -> None:
        self.path, self.streams = path / "receiver", 0
        self.sender, self.receiver = RocksEngine(path / "sender"), RocksEngine(self.path)
        self.sender._db.set_options({"disable_auto_compactions": "true"})
        self.space_requests: list[int] = []

    async def add_table(self) -> None:
        index = self.sender.applied.index + 1
        self.sender.write([], {b"d%d" % index: Random(index).randbytes(TABLE_BYTES)}, SnapshotMeta(index, 1))
        await self.sender.flush()

    async def transfer(self, stop_after: int = 1 << 30) -> int:
        """Send a snapshot until it is installed, or `stop_after` bytes were sent. Returns the bytes sent."""
        engine, chunks, sent = self.receiver, asyncio.Queue[InstallSnapshot | None](), 0
        receiver = SnapshotReceiver(
            lambda index: index > engine.applied.index,
            engine.open_sink,
            engine.install,
            lambda size: self.space_requests.append(size) or "",
        )
        self.streams += 1
        options = StreamOptions(chunk_bytes=10_000, reply_timeout_seconds=60)
        source = await self.sender.open_snapshot()
        sender = SnapshotSender(2, source, lambda _, chunk: chunks.put_nowait(chunk), options, self.streams)
        sending = asyncio.create_task(sender.run())
        sending.add_done_callback(lambda _: chunks.put_nowait(None))
        while sent < stop_after and engine.applied != source.meta:
            chunk = await chunks.get()
            assert chunk is not None, f"the transfer has failed: {receiver.rejection_reason}"
            sent += len(chunk.data)
            reply = await receiver.receive(chunk, 1)
            while not reply.done and reply.offset == chunk.total:  # The receiver is still verifying.
                reply = await receiver.receive(chunk, 1)
            sender.on_reply(reply)
        sender.abort()
        receiver.abort()
        await sending
        return sent

    def arrived(self) -> list[Path]:
        return list(sizes(self.path, "arrived-*/*"))


def run(path: Path, scenario) -> Pair:
    pair = Pair(path)

    async def main() -> None:
        for _ in range(3):
            await pair.add_table()
        await scenario(pair)

    try:
        asyncio.run(main())
        assert list(pair.receiver.scan(b"d", b"e")) == list(pair.sender.scan(b"d", b"e"))
        check_all(pair.receiver)
        assert not pair.arrived()
    finally:
        pair.sender.close()
        pair.receiver.close()
    return pair


@pytest.mark.costly
@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_snapshot_skips_the_tables_that_have_arrived(tmp_path: Path, restarts: bool) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.transfer(stop_after=int(2.5 * TABLE_BYTES))
        if restarts:
            pair.receiver.close()
            while list(pair.path.glob("incoming-*")):  # A real restart ends the thread that removes it.
                await asyncio.sleep(0.005)
            pair.receiver = RocksEngine(pair.path)
        await pair.add_table()
        assert 2 * TABLE_BYTES < await pair.transfer() < 2.3 * TABLE_BYTES
        assert pair.space_requests[-1] < 2.3 * TABLE_BYTES, "the kept tables need no more space"

    run(tmp_path, scenario)


def test_a_second_snapshot_reuses_the_tables_of_the_first(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.transfer()
        await pair.add_table()
        assert await pair.transfer() < 1.3 * TABLE_BYTES

    run(tmp_path, scenario)


def test_a_kept_table_that_is_corrupt_is_sent_again(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.transfer(stop_after=int(2.5 * TABLE_BYTES))
        table = pair.arrived()[0]
        flip(table, table.stat().st_size - 900, 1)  # No read of a key covers this byte.
        assert 2 * TABLE_BYTES < await pair.transfer() < 2.6 * TABLE_BYTES

    run(tmp_path, scenario)


def test_a_corrupt_table_of_the_receivers_own_database_is_sent_again(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.transfer()
        await pair.add_table()
        table = min(pair.receiver._path.glob("*.sst"))
        flip(table, 1000, 1)
        assert 2 * TABLE_BYTES < await pair.transfer() < 2.6 * TABLE_BYTES

    run(tmp_path, scenario)


def test_kept_tables_are_deleted_when_the_log_overtakes_them(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.transfer(stop_after=int(2.5 * TABLE_BYTES))
        pair.receiver.write([], {}, SnapshotMeta(2, 1))
        assert len(pair.arrived()) == 2
        pair.receiver.write([], dict(pair.sender.scan(b"d", b"e")), SnapshotMeta(3, 1))

    run(tmp_path, scenario)


@pytest.mark.costly
def test_a_full_disk_gives_up_the_kept_tables(tmp_path: Path) -> None:
    """A FULL replica accepts neither entries nor snapshots, so nothing else would ever delete them."""

    async def reclaim(pair: Pair, space: Space) -> None:
        replica = replica_double(is_disk_full=space is Space.FULL, spawn=lambda work: work.close())
        SpaceReclaimer(replica, pair.receiver).start()
        while pair.arrived() and not pair.receiver._reusable.index:  # A thread deletes them.
            await asyncio.sleep(0.005)

    async def scenario(pair: Pair) -> None:
        await pair.transfer(stop_after=int(2.5 * TABLE_BYTES))
        await reclaim(pair, Space.LOW)
        assert len(pair.arrived()) == 2
        await reclaim(pair, Space.FULL)
        assert not pair.arrived()
        assert await pair.transfer() > 3 * TABLE_BYTES

    run(tmp_path, scenario)


def test_the_tables_of_another_leader_are_deleted(tmp_path: Path) -> None:
    async def scenario(pair: Pair) -> None:
        await pair.transfer(stop_after=int(2.5 * TABLE_BYTES))
        pair.sender._db.compact_range(None, None)  # The same keys are now in other files.
        await pair.transfer(stop_after=1)
        assert not pair.arrived()
        await pair.transfer()

    run(tmp_path, scenario)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_small_files_are_synced_before_the_install_but_not_before_the_reply_to_their_chunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_resumed: bool
) -> None:
    """Otherwise a slow disk would reply to a chunk of many files only after the sender has given up."""
    synced: list[int] = []  # The inodes, which a reused table keeps.
    monkeypatch.setattr(checkpoint, "sync_file", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))

    async def scenario(pair: Pair) -> None:
        with closing(await pair.sender.open_snapshot()) as source:
            sink = pair.receiver.open_sink(source.meta)
            await sink.write(await source.read(0, source.size))
            assert not synced
            if is_resumed:
                sink.abort()
                sink = pair.receiver.open_sink(source.meta)
                await sink.write(await source.read(0, 10_000))
                offset = 10_000 + await sink.skip()
                assert offset > 3 * TABLE_BYTES
                await sink.write(await source.read(offset, source.size))
            received = {file.stat().st_ino for file in sink.path.iterdir()}
            await sink.finish()
            assert len(received) > 3 and received <= set(synced)
            pair.receiver.install(source.meta, sink)

    run(tmp_path, scenario)


def test_an_abort_ends_the_syncs_of_small_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(pair: Pair) -> None:
        synced: list[int] = []

        def sync_and_abort(descriptor: int) -> None:
            synced.append(descriptor)
            sink.abort()

        with closing(await pair.sender.open_snapshot()) as source:
            sink = pair.receiver.open_sink(source.meta)
            await sink.write(await source.read(0, source.size))
            monkeypatch.setattr(checkpoint, "sync_file", sync_and_abort)
            with pytest.raises(ValueError, match="aborted"):
                await sink.finish()
            assert len(synced) == 1
        monkeypatch.undo()
        await pair.transfer()

    run(tmp_path, scenario)
