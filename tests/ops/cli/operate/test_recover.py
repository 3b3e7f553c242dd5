"""`recover` on directories without processes. tests/ops/node/test_recover.py has a real node."""

import asyncio
import itertools
import os
import socket
from contextlib import ExitStack, closing
from random import Random
from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv.raft.disk import RealDirectory
from shardkv.raft.integrity.corruption import CORRUPTION_FILE
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState
from shardkv.raft.replica import STAMP
from shardkv.raft.wal import open_wal, read_log
from shardkv.shardctrler.shardctrler_pb2 import AdminRequest
from shardkv.state import commands
from shardkv.storage import tables
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv.features import Feature
from shardkv_ops.admin.members import file_owner, recovery
from shardkv_ops.admin.members.file_owner import as_owner_of
from shardkv_ops.admin.members.stored_members import READ_ATTEMPTS, UnlockedDirectory, read_stored_log
from shardkv_ops.cli.main import main
from shardkv_ops.process.directory.identity import Identity, adopt_directory, read_identity
from shardkv_ops.process.directory.pauses import DirectoryLock, has_pausing_node, is_pause_requested
from shardkv_ops.process.file_names import NODE_FILE
from shardkv_ops.process.serving.wiring import ROCKS
from tests.helpers.refusals import assert_refused


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def peer(stack):
    """The port of the other member. It rejects connections until it listens."""
    bound = stack.enter_context(socket.socket())
    bound.bind(("127.0.0.1", 0))
    return bound


@pytest.fixture
def replica(tmp_path, peer):
    """Creates the directories of a node's replicas."""
    (tmp_path / NODE_FILE).touch()

    def create(gid, number=1, other=None, own="127.0.0.1:1"):
        members = {number: own, 9: f"127.0.0.1:{(other or peer).getsockname()[1]}"}
        data = tmp_path / f"group-{gid}-{number}"
        with closing(RealDirectory(data)) as directory:
            asyncio.run(adopt_directory(directory, Identity("c", gid, number, "rocksdb", 7, members), ""))
        return data

    return create


def recover(*arguments):
    return CliRunner().invoke(main, ["recover", *map(str, arguments), "--writes-may-be-lost"])


def is_recovered(data):
    directory = UnlockedDirectory(data)
    return len(read_stored_log(directory, read_identity(directory, "")).membership.members()) == 1


def run_node(stack, directory):
    assert stack.enter_context(closing(DirectoryLock(directory))).try_acquire(is_shared=True)


def test_one_call_recovers_each_given_directory_once_and_no_other(replica, tmp_path):
    controller, group, other = replica(0), replica(1), replica(2)
    (tmp_path / "link").symlink_to(group)
    for _ in range(2):
        done = recover(group, controller, tmp_path / "link")
        assert done.exit_code == 0 and done.stdout.count("is the only voter") == 2, done.output
    assert "Start the node" in done.stdout
    assert [is_recovered(each) for each in (controller, group, other)] == [True, True, False]


@pytest.mark.parametrize("has_node", [False, True])
@pytest.mark.parametrize(
    "cause",
    ["accepts connections", CORRUPTION_FILE, "both replicas", "names the directories", "give --address"],
)
def test_one_bad_directory_stops_and_changes_none(replica, tmp_path, stack, monkeypatch, cause, has_node):
    good = replica(0)
    if cause == "accepts connections":
        bad = replica(1, other=stack.enter_context(socket.create_server(("127.0.0.1", 0))))
    elif cause == CORRUPTION_FILE:
        bad = replica(1)
        (bad / CORRUPTION_FILE).write_text("garbage")
    elif cause == "both replicas":
        bad = replica(0, number=2)
    elif cause == "give --address":
        bad = replica(1, own="")
    else:
        bad = tmp_path
    if has_node:
        run_node(stack, tmp_path)
    monkeypatch.setattr(recovery, "_pause", lambda *_: pytest.fail("a pause was requested"))
    done = recover(good, bad)
    assert done.exit_code == 1 and cause in done.stderr, done.output
    assert not is_recovered(good) and not is_pause_requested(good)


def test_force_ignores_a_member_that_accepts_connections(replica, peer):
    peer.listen()
    assert recover(replica(1), "--force").exit_code == 0


@pytest.mark.costly
@pytest.mark.parametrize(("errno", "is_gone"), [(socket.EAI_AGAIN, False), (socket.EAI_NONAME, True)])
def test_a_member_counts_as_gone_if_its_name_is_but_not_if_the_lookup_fails(
    replica, monkeypatch, errno, is_gone
):
    data = replica(1)
    monkeypatch.setattr(socket, "getaddrinfo", mock.Mock(side_effect=socket.gaierror(errno, "no address")))
    done = recover(data)
    assert is_recovered(data) == is_gone
    if not is_gone:
        assert_refused(done, 1, "the name server did not resolve")
        assert recover(data, "--force").exit_code == 0


def test_an_address_belongs_to_one_directory(replica):
    assert_refused(recover(replica(0), replica(1), "--address", "127.0.0.1:1"), 2, "--address")


def test_a_node_that_knows_no_pauses_must_be_stopped(replica, tmp_path, stack):
    stopped, running = replica(0), replica(1)
    for directory in (tmp_path, running):
        stack.enter_context(closing(RealDirectory(directory)))
    assert not has_pausing_node(tmp_path)
    done = recover(stopped, running)
    assert done.exit_code == 1 and "stop its node" in done.stderr and not is_recovered(stopped)


def test_the_wait_for_a_frozen_node_ends_and_changes_nothing(replica, tmp_path, stack, monkeypatch):
    stopped, running = replica(0), replica(1)
    run_node(stack, tmp_path)
    stack.enter_context(closing(RealDirectory(running)))
    monkeypatch.setattr(recovery, "PAUSE_SECONDS", 0.1)
    done = recover(stopped, running)
    assert done.exit_code == 1 and "still in use" in done.stderr
    assert not is_recovered(stopped) and not is_pause_requested(running)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_works_on_a_directory_that_its_owner_cannot_reach(tmp_path):
    data = tmp_path / "private/data"
    data.mkdir(parents=True)
    data.parent.chmod(0o700)
    os.chown(data, 12345, 12345)
    with as_owner_of(data):
        (data / "new").touch()
    assert (data / "new").stat().st_uid == 12345 and (os.geteuid(), os.getegid()) == (0, 0)


@pytest.mark.parametrize("has_node", [False, True])
def test_a_corrupt_file_of_one_database_changes_no_directory(replica, tmp_path, stack, has_node):
    good, bad = replica(0), replica(1)
    RocksEngine(bad / ROCKS).close()
    (bad / ROCKS / "db-1/SUMS").write_text("garbage")
    if has_node:
        run_node(stack, tmp_path)
    done = recover(good, bad)
    assert done.exit_code == 1 and "SUMS" in done.stderr, done.output
    assert not is_recovered(good) and not is_pause_requested(good)


@pytest.mark.parametrize("restarts", [1, READ_ATTEMPTS - 1, READ_ATTEMPTS])
def test_a_replica_may_replace_its_files_while_they_are_checked(
    replica, tmp_path, stack, monkeypatch, restarts
):
    data = replica(1)
    RocksEngine(data / ROCKS).close()
    run_node(stack, tmp_path)
    open_database, attempts = tables.open_database, itertools.count(1)

    def open_after_a_restart(*arguments, **options):
        if next(attempts) <= restarts:
            RocksEngine(data / ROCKS).close()
        return open_database(*arguments, **options)

    monkeypatch.setattr(tables, "open_database", open_after_a_restart)
    done = recover(data)
    assert is_recovered(data) == (restarts < READ_ATTEMPTS), done.output
    assert ("repeat the command" in done.stderr) == (restarts == READ_ATTEMPTS)


def write_segments(data, *segments):
    """Give the log a further segment for each of these lists of entries, and return the segments' paths."""

    async def write(indexes):
        with closing(RealDirectory(data)) as directory:
            wal, _ = await open_wal(directory, Random())
            for index in indexes:
                await wal.append(HardState(1), [Entry(index, 1, EntryKind.NOOP, b"")])
            if not indexes:
                await wal.append(HardState(2), [])
            await wal.recorder.record()
            wal.close()

    for indexes in segments:
        asyncio.run(write(indexes))
    return sorted(data.glob("wal-*"))[-len(segments) :]


@pytest.mark.parametrize("has_node", [False, True])
@pytest.mark.parametrize("gid", [0, 1])
def test_a_log_that_has_lost_its_end_is_cut_after_the_confirmation(replica, tmp_path, stack, gid, has_node):
    data = replica(gid)
    (segment,) = write_segments(data, [1, 2, 3])
    segment.write_bytes(segment.read_bytes().rstrip(b"\0")[:-1])
    if has_node:
        run_node(stack, tmp_path)
    assert CliRunner().invoke(main, ["recover", str(data)]).exit_code == 2
    done = recover(data)
    assert done.exit_code == 0 and "corrupt log" in done.stdout and "from entry 3 on" in done.stdout
    assert read_log(UnlockedDirectory(data)).entries[2].kind is EntryKind.MEMBERSHIP


def test_intact_entries_after_a_hole_are_dropped_only_by_force(replica):
    data = replica(1)
    _, middle, _ = write_segments(data, [1], [2], [3, 4])
    middle.unlink()
    segments = sorted(data.glob("wal-*"))
    done = recover(data)
    assert done.exit_code == 1 and "the last 3 entries" in done.stderr and "--force" in done.stderr
    assert sorted(data.glob("wal-*")) == segments
    assert "from entry 2 on" in recover(data, "--force").stdout


@pytest.mark.parametrize("zeroed", [slice(0, 40), slice(13, 16), slice(17, 20)])
@pytest.mark.parametrize("later", [[], [[]]], ids=["newest", "before a restart"])
def test_a_segment_with_a_corrupt_header_is_dropped_only_by_force(replica, zeroed, later):
    data = replica(1)
    newest = write_segments(data, [1], [2, 3], *later)[1]
    contents = bytearray(newest.read_bytes())
    contents[zeroed] = bytes(zeroed.stop - zeroed.start)
    newest.write_bytes(contents)
    done = recover(data)
    assert done.exit_code == 1 and f"all of {newest.name}" in done.stderr and "--force" in done.stderr
    assert newest.read_bytes() == contents
    assert "from entry 2 on" in recover(data, "--force").stdout


@pytest.mark.parametrize("rest", [b"", bytes(100), None])
def test_a_log_of_which_nothing_is_left_needs_no_force(replica, rest):
    data = replica(1)
    write_segments(data, [1, 2])
    for segment in data.glob("wal-*"):
        segment.unlink() if rest is None else segment.write_bytes(rest)
    assert "--force" not in recover(data).stderr


def last_entry(data):
    return read_log(UnlockedDirectory(data)).entries[-1]


def test_a_recovered_controller_logs_that_its_map_is_in_doubt(replica):
    data = replica(0)
    assert recover(data).exit_code == 0
    assert last_entry(data).kind is EntryKind.COMMAND
    assert AdminRequest.FromString(last_entry(data).data[STAMP.size :]).recovered


def test_a_recovered_group_skips_the_fencing_tokens_that_may_be_lost(replica):
    async def log_command(directory, command):
        wal, _ = await open_wal(directory, Random(0))
        with closing(wal):
            await wal.append(HardState(1, 1), [Entry(1, 1, EntryKind.COMMAND, STAMP.pack(1000, 0) + command)])

    data = replica(1)
    with closing(RealDirectory(data)) as directory:
        asyncio.run(log_command(directory, commands.raise_level(Feature.TTLS.level)))
    assert recover(data).exit_code == 0
    assert last_entry(data).data[STAMP.size :] == commands.skip_tokens()


@pytest.mark.parametrize("gid", [0, 1])
def test_without_a_node_only_a_controller_is_told_to_rebuild_the_map(replica, tmp_path, gid):
    (tmp_path / NODE_FILE).unlink()
    data = replica(gid)
    first, repeated = recover(data).stdout, recover(data).stdout
    assert ("rebuild-map" in first) == (gid == 0)
    assert "Never start replica 9 again on its old data" in first and "Start the node" not in first
    assert "Never start the others again on their old data" in repeated


@pytest.mark.parametrize(
    ("user", "owner", "switches"), [(0, 500, [500, 0]), (0, 0, []), (500, 500, []), (600, 500, [])]
)
def test_only_root_acts_as_another_owner(user, owner, switches):
    directory = mock.Mock(**{"stat.return_value.st_uid": owner})
    with mock.patch.object(file_owner, "os") as system:
        system.geteuid.return_value = user
        with as_owner_of(directory):
            pass
    assert system.seteuid.call_args_list == [mock.call(each) for each in switches]
