"""A restore uses its scratch database on the event loop and on a thread, but never on both at once."""

import asyncio
import threading
from contextlib import closing
from unittest import mock

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage.scratch_database import ScratchDatabase
from shardkv_addons.backup.restoring.rebuilt_group import RebuiltGroup
from shardkv_addons.backup.restoring.restore import Restore
from tests.addons.backup.archived_logs import made, puts, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.helpers.runners import on_a_real_loop


@on_a_real_loop
async def test_the_scratch_database_leaves_no_callback_on_the_event_loop(tmp_path):
    """Such a callback could run while the thread writes, and write the thread's batch a second time."""
    loop = asyncio.get_running_loop()
    with (
        closing(ScratchDatabase(tmp_path)) as database,
        mock.patch.object(loop, "call_soon") as call_soon,
        mock.patch.object(loop, "call_at") as call_at,
    ):
        partition = database.new_partition()
        partition.load([(b"a", b"1"), (b"b", b"2"), (b"c", b"3")])
        partition.finish_loading(SnapshotMeta(1, 1))
        partition.write([(b"a", b"b")], {b"b": None, b"d": b"4"}, SnapshotMeta(2, 1))
        partition.reclaim(b"a", b"b")
        partition.reclaim_at_once(b"a", b"b")
        assert dict(partition.scan(b"", b"z")) == {b"c": b"3", b"d": b"4"}
    assert call_soon.call_args_list == call_at.call_args_list == []


def test_an_interrupted_restore_closes_its_database_only_after_the_replay(tmp_path, monkeypatch):
    events, has_begun, may_end = [], threading.Event(), threading.Event()
    replay, close = RebuiltGroup.replay, ScratchDatabase.close

    def held_replay(group, entries, until):
        has_begun.set()
        assert may_end.wait(30)
        replay(group, entries, until)
        events.append("replayed")

    def noted_close(database):
        events.append("closed")
        close(database)

    monkeypatch.setattr(RebuiltGroup, "replay", held_replay)
    monkeypatch.setattr(ScratchDatabase, "close", noted_close)

    async def scenario():
        store, log = InMemory(), single_group_log()
        manifest = await made(store, log)
        at_ms = puts(log, "a", 3)
        await log.archive(store, size=100)
        work = Restore(store, tmp_path)
        rebuilding = asyncio.create_task(work.rebuild(manifest, at_ms))
        assert await asyncio.to_thread(has_begun.wait, 30)
        rebuilding.cancel()
        with pytest.raises(asyncio.CancelledError):
            await rebuilding
        may_end.set()
        work.close()

    asyncio.run(scenario())
    assert events == ["replayed", "closed"]
