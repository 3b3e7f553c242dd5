"""A node's side of a pause, with real locks but no processes. `test_recover.py` has a real node."""

import asyncio
import errno
from contextlib import ExitStack, closing
from unittest import mock

import pytest

from shardkv.node import machine as machine_module
from shardkv.node.machine import RealMachine
from shardkv.node.options import SupervisorOptions
from shardkv.process.directory.pauses import DirectoryLock, has_pausing_node
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import directory_name
from tests.sim import loop

REPLICA = pb.Assignment(gid=1, replica=4)
SEVERAL_POLLS_SECONDS = 10 * machine_module.PAUSE_POLL_SECONDS  # The loop's time is simulated.


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / directory_name(REPLICA)).mkdir()
    return RealMachine(SupervisorOptions("127.0.0.1", 1, (), tmp_path, 1), pb.Node(), mock.Mock())


def lock_exclusively(locks, directory):
    assert locks.enter_context(closing(DirectoryLock(directory))).try_acquire()


@pytest.mark.parametrize("is_requested", [False, True])
@pytest.mark.parametrize("reason", [None, "it has crashed"])
def test_an_exit_counts_as_a_failure_only_without_a_request_for_a_pause(
    machine, tmp_path, caplog, reason, is_requested
):
    async def main(locks):
        async def run_process(*_):
            if is_requested:
                lock_exclusively(locks, tmp_path / directory_name(REPLICA))
            return reason

        with mock.patch.object(machine, "_run_process", run_process):
            running = asyncio.create_task(machine.run(REPLICA, "c", []))
            await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert running.done() != is_requested
        locks.close()
        return await running

    with ExitStack() as locks:
        result = loop.run(main(locks), 100.0)
    has_failed = reason is not None and not is_requested
    assert result == (reason if has_failed else None)
    assert ("stays stopped" in caplog.text) != has_failed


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
    lock = mock.Mock(**{"try_acquire.side_effect": OSError(errno.ENOLCK, "No locks available")})

    async def main():
        offering = asyncio.create_task(machine.offer_pauses(lock))
        await asyncio.sleep(SEVERAL_POLLS_SECONDS)
        assert not offering.done()
        offering.cancel()

    loop.run(main(), 100.0)
