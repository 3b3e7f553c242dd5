"""The parts of the Raft driver, each without a node."""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.errors import Busy
from shardkv.raft.node import DiskSpace
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.raft.protocol.ready import DriverHealth, Write
from shardkv.raft.protocol.space import MIN_FREE_BYTES, Space
from shardkv.raft.wal import WalWriter
from tests.raft.protocol.roles import commands, leader


@pytest.mark.parametrize("level", Space)
def test_a_measurement_of_the_disk_keeps_the_rest_of_the_health(level):
    core = leader()
    core.report_health(DriverHealth(closed_to_clients=True))
    DiskSpace(core).update(level, 1)
    assert core.health == DriverHealth(
        low_on_space=level >= Space.LOW, drops_entries=level is Space.FULL, closed_to_clients=True
    )


def test_a_leader_with_a_full_disk_appends_only_what_fits():
    space = DiskSpace(leader())
    space.update(Space.FULL, MIN_FREE_BYTES + 10)
    space.check_room(10)
    with pytest.raises(Busy):
        space.check_room(11)


def test_queued_writes_share_a_sync_unless_a_new_base_lies_between_them():
    first, second, third = (Write(None, (entry,), ()) for entry in commands(1, 1, 1))

    async def scenario():
        wal, batches = mock.AsyncMock(), asyncio.Queue()
        writer = WalWriter(wal, 1 << 20, mock.Mock(), batches.put_nowait)
        writer.queue(first)
        writer.queue(second)
        writer.reset_to(SnapshotMeta(2, 1))
        writer.queue(third)
        assert not writer.base_is_durable.is_set()
        task = asyncio.create_task(writer.run())
        assert [await batches.get(), await batches.get()] == [[first, second], [third]]
        assert [call[0] for call in wal.method_calls] == ["append", "set_base", "append"]
        assert writer.base_is_durable.is_set()
        task.cancel()

    asyncio.run(scenario())
