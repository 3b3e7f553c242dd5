"""A node and a replica during a pause, with real locks. `test_recover.py` has real processes."""

import asyncio
import errno
from contextlib import ExitStack, closing
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import CorruptState, DirectoryInUse
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import directory_name
from shardkv_ops.node.machine import RealMachine
from shardkv_ops.node.options import SupervisorOptions
from shardkv_ops.process.directory.pauses import (
    PAUSE_POLL_SECONDS,
    DirectoryLock,
    between_pauses,
    has_pausing_node,
    is_pause_requested,
)
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving import run
from shardkv_ops.process.serving.run import _open_directory, record_corruption_when_space_is_free
from tests.sim import loop

REPLICA = pb.Assignment(gid=1, replica=4)
SEVERAL_POLLS_SECONDS = 10 * PAUSE_POLL_SECONDS  # The loop's time is simulated.


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / directory_name(REPLICA)).mkdir()
    return RealMachine(SupervisorOptions("127.0.0.1", 1, (), tmp_path, 1), pb.Node(), mock.Mock())


def lock_exclusively(locks, directory):
    assert locks.enter_context(closing(DirectoryLock(directory))).try_acquire()


def test_an_exit_is_reported_at_once(machine, caplog):
    with mock.patch.object(machine, "_run_process", return_value="it has crashed"):
        assert loop.run(machine.run(REPLICA, "c", []), 100.0) == "it has crashed"
    assert "stays stopped" not in caplog.text


def test_a_stop_for_a_pause_lasts_until_the_request_ends_and_is_no_failure(machine, tmp_path, caplog):
    async def main(locks):
        async def stop_for_a_pause(*_):
            lock_exclusively(locks, tmp_path / directory_name(REPLICA))

        with mock.patch.object(machine, "_run_process", stop_for_a_pause):
            running = asyncio.create_task(machine.run(REPLICA, "c", []))
            await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert not running.done()
        locks.close()
        assert await running is None

    with ExitStack() as locks:
        loop.run(main(locks), 100.0)
    assert "stays stopped" in caplog.text


def replica_options(data, founding):
    return ProcessOptions(1, ("127.0.0.1:1",), data, "c", founding=founding)


def test_a_starting_replica_of_a_node_waits_for_the_end_of_a_pause(tmp_path):
    async def main(locks):
        lock_exclusively(locks, tmp_path)
        locks.enter_context(closing(RealDirectory(tmp_path)))
        opening = asyncio.create_task(_open_directory(replica_options(tmp_path, founding=7)))
        await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert not opening.done()
        locks.close()
        locks.enter_context(closing(await opening))
        lock_exclusively(locks, tmp_path)  # The next pause can be requested.

    with ExitStack() as locks:
        loop.run(main(locks), 100.0)


def test_a_replica_records_corruption_only_after_a_pause(tmp_path):
    options = replace(replica_options(tmp_path, founding=7), reserve_bytes=0)
    with ExitStack() as locks:
        lock_exclusively(locks, tmp_path)
        locks.enter_context(closing(RealDirectory(tmp_path)))
        # The pause ends as soon as the replica waits for it.
        with mock.patch("asyncio.sleep", side_effect=lambda _: locks.close()):
            assert record_corruption_when_space_is_free(options, CorruptState("1.sst", "bad checksum")) == 0.0


def test_a_directory_that_turns_read_only_before_the_record_gives_one_line(tmp_path):
    options = replace(replica_options(tmp_path, founding=7), reserve_bytes=0)
    corrupted = run.StateCorrupted(CorruptState("1.sst", "bad checksum"), pause_seconds=None)
    read_only = OSError(errno.EROFS, "Read-only file system")
    with (
        mock.patch.object(run, "_end_on_sigterm"),
        mock.patch.object(RealDirectory, "__init__", side_effect=read_only),
        pytest.raises(run.CannotServe, match=r"this replica has stopped: .*ead-only"),
    ):
        run._restart_for_repair(options, corrupted)


def test_a_request_for_a_pause_waits_while_a_replica_locks_its_files(tmp_path):
    async def main(request):
        async with between_pauses(tmp_path):
            assert not request.try_acquire()
            assert not is_pause_requested(tmp_path)
        assert request.try_acquire()

    with closing(DirectoryLock(tmp_path)) as request:
        loop.run(main(request), 100.0)


def test_a_replica_of_a_node_fails_if_its_files_are_in_use_without_a_pause(tmp_path):
    with closing(RealDirectory(tmp_path)), pytest.raises(DirectoryInUse):
        loop.run(_open_directory(replica_options(tmp_path, founding=7)), 100.0)


def test_a_replica_of_a_node_starts_if_directories_cannot_be_locked(tmp_path):
    with mock.patch.object(DirectoryLock, "try_acquire", side_effect=OSError(errno.EBADF, "Bad descriptor")):
        directory = loop.run(_open_directory(replica_options(tmp_path, founding=7)), 100.0)
    with closing(directory):
        assert directory.path == tmp_path


def test_a_replica_without_a_node_ignores_a_lock_on_its_directory(tmp_path):
    """A script may run `flock DIRECTORY shardkv serve …`."""
    with ExitStack() as locks:
        lock_exclusively(locks, tmp_path)
        directory = loop.run(_open_directory(replica_options(tmp_path, founding=0)), 100.0)
    with closing(directory):
        assert directory.path == tmp_path


def test_a_replica_is_not_started_during_a_pause(machine, tmp_path):
    async def main(locks):
        lock_exclusively(locks, tmp_path / directory_name(REPLICA))
        running = asyncio.create_task(machine.run(REPLICA, "c", []))
        await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert not running.done()
        locks.close()
        assert await running is None

    with ExitStack() as locks, mock.patch.object(machine, "_run_process") as run_process:
        loop.run(main(locks), 100.0)
    run_process.assert_not_called()


@pytest.mark.parametrize("is_probed", [False, True])
def test_a_node_offers_pauses_once_no_probe_is_in_the_way(machine, tmp_path, is_probed):
    async def main(lock):
        with ExitStack() as probe:
            if is_probed:
                lock_exclusively(probe, tmp_path)
            offering = asyncio.create_task(machine.offer_pauses(lock))
            await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert has_pausing_node(tmp_path) != is_probed
        await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert has_pausing_node(tmp_path) and not offering.done()
        offering.cancel()

    with closing(DirectoryLock(tmp_path)) as lock:
        loop.run(main(lock), 100.0)


def test_a_node_keeps_running_on_a_file_system_without_locks(machine):
    lock = mock.Mock(**{"acquire_shared.side_effect": OSError(errno.ENOLCK, "No locks available")})

    async def main():
        offering = asyncio.create_task(machine.offer_pauses(lock))
        await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert not offering.done()
        offering.cancel()

    loop.run(main(), 100.0)
