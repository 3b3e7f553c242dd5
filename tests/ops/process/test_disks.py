"""Lost and swapped disks of real processes: they are rejected with a clear error, and replaced by one command
without lost writes.
"""

import asyncio
import errno
import shutil
import time
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import pytest

from bench.live import Appenders, LiveCluster, attempt
from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import CorruptState, WrongDirectory
from shardkv.raft.integrity.corruption import CorruptionHistory
from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security.secrets import Secrets
from shardkv_ops.process.directory.identity import CannotStart, Identity, learn_cluster, read_identity
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving.run import record_corruption_when_space_is_free, try_record_corruption
from tests.cluster.real_processes import joining, serve
from tests.helpers.waiting import until
from tests.sim.environment.disk import last_batch
from tests.sim.loop import run

pytestmark = pytest.mark.timeout(180)


def until_named(live: LiveCluster, what: str) -> None:
    deadline = time.monotonic() + 30
    while not any(what in problem for problem in live.json("admin", "status")["problems"]):
        assert time.monotonic() < deadline, live.json("admin", "status")["problems"]
        time.sleep(0.2)


def until_all_have_the_log(live: LiveCluster) -> None:
    """Wait until the replicas of group 1 have applied the same entries, and know each other's disks.

    `up` and a write need only a majority, so the third replica may not have met its leader yet.
    """

    def have_it() -> bool:
        statuses = live.json("admin", "status")["groups"]["1"].values()
        if not all(each and len(each["disks"]["members"]) == len(statuses) for each in statuses):
            return False
        return len({each["applied_index"] for each in statuses}) == 1

    until(have_it, seconds=20)


@pytest.mark.processes
def test_a_wiped_directory_is_rejected_reported_and_replaced_under_its_number(tmp_path: Path) -> None:
    with LiveCluster(groups=1, controllers=1, replicas=3) as live, live.clerk() as clerk:
        until_all_have_the_log(live)  # A group accepts any disk of a replica that it has never met.
        cluster = live.cluster()
        appenders = Appenders(clerk).start()
        leader = live.leader(1)
        lost, other = [p for p in cluster.processes if p.role == "group" and p.address != leader.address]
        number = lost.index + 1
        cluster.kill(lost)
        for path in Path(lost.data).iterdir():  # Leave an empty directory, as after a failed mount.
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        cluster.start(lost)
        until_named(live, "takes no part: its disk is")
        added = attempt(live, "admin", "member", "add", "1", f"{number}={lost.address}")
        assert added.returncode == 1 and "member replace" in added.stderr
        command = ("admin", "member", "replace", "1", str(number), f"{number}={lost.address}")
        done = attempt(live, *command)
        assert done.returncode == 0 and "nothing to change" not in done.stdout, done.stderr
        again = attempt(live, *command)
        assert again.returncode == 0 and "nothing to change" in again.stdout, again.stderr
        # An attempt that is interrupted leaves the group without the replica, or with a learner.
        assert attempt(live, "admin", "member", "remove", "1", str(number)).returncode == 0
        repeated = attempt(live, *command)
        assert repeated.returncode == 0 and f"{number} at {lost.address}" in repeated.stdout, repeated.stderr
        assert not [p for p in live.json("admin", "status")["problems"] if "disk" in p]
        cluster.kill(other)  # The new disk and the leader are a majority.
        clerk.put("after", "two of three, one on a new disk")
        assert appenders.stop() > 0
        appenders.verify()


@pytest.mark.processes
def test_a_restart_with_a_shorter_list_is_rejected_with_both_lists() -> None:
    with LiveCluster(groups=1, controllers=1, replicas=3) as live, live.clerk() as clerk:
        clerk.put("k", "v")
        cluster = live.cluster()
        first = next(p for p in cluster.processes if p.role == "group")
        cluster.kill(first)
        command = cluster.command(first)
        at = command.index("--peers") + 1
        whole = command[at].split(",")
        command[at] = ",".join(whole[:1])
        refused = serve(command)
        assert refused.returncode == 1 and "admin member" in refused.stderr
        assert f"the members 1 at {whole[0]}, but" in refused.stderr
        assert ", ".join(f"{n} at {address}" for n, address in enumerate(whole, 1)) in refused.stderr
        cluster.start(first)
        assert clerk.get("k") == b"v"


@pytest.mark.processes
def test_another_replica_at_the_address_is_rejected(tmp_path: Path) -> None:
    with LiveCluster(groups=1, controllers=1, replicas=3) as live, joining(live, tmp_path, 4) as address:
        wrong = attempt(live, "admin", "member", "replace", "1", "3", f"3={address}")
        assert wrong.returncode == 1 and f"at {address} is replica 4 of group 1, not replica 3" in wrong.stderr


@pytest.mark.processes
def test_up_does_not_start_a_replica_whose_directory_is_empty() -> None:
    with LiveCluster(groups=1, controllers=1, replicas=3) as live, live.clerk() as clerk:
        clerk.put("k", "v")
        cluster = live.cluster()
        lost = next(p for p in cluster.processes if p.role == "group")
        cluster.stop(cluster.processes)
        shutil.rmtree(lost.data)
        up = attempt(
            live, "up", "--data", str(live.directory), "--detach", *["--groups", "1", "--controllers", "1"]
        )
        assert up.returncode == 1 and f"{lost.address} was not started" in up.stderr, up.stderr
        assert "3 of 4 processes started" in up.stdout and "member replace 1 1 1=" in up.stderr
        assert clerk.get("k") == b"v"
        # The directories of two replicas are swapped. There is no quorum, and both report the reason.
        second, third = [p for p in cluster.processes if p.role == "group" and p.address != lost.address]
        stopped = live.cluster()
        stopped.stop(stopped.processes)
        for source, target in ((second.data, "x"), (third.data, second.data), ("x", third.data)):
            (live.directory / source).rename(live.directory / target)
        up = attempt(
            live, "up", "--data", str(live.directory), "--detach", *["--groups", "1", "--controllers", "1"]
        )
        assert up.returncode == 1 and "not every shard serves" in up.stderr, up.stderr
        # The first exit is enough to give up, because with the lost replica two of three are gone.
        named = [process for process in (second, third) if f"! group at {process.address} ended: " in up.stderr]
        assert named, up.stderr
        for process in named:
            other = third if process is second else second
            assert f"{process.data} belongs to replica {other.index + 1} of group 1" in up.stderr


@pytest.mark.processes
def test_up_names_a_replica_that_exits_at_once_and_starts_the_others() -> None:
    with LiveCluster(groups=1, controllers=1, replicas=3) as live, live.clerk() as clerk:
        # Corruption in the last second's last batch counts as a torn write, so each log needs a later batch.
        until_all_have_the_log(live)
        clerk.put("k", "v")
        until_all_have_the_log(live)
        cluster = live.cluster()
        hurt = next(p for p in cluster.processes if p.role == "group" and p.address != live.leader(1).address)
        cluster.kill(hurt)
        first = sorted(Path(hurt.data).glob("wal-*.log"))[1]  # Nothing was written to the very first segment.
        data = bytearray(first.read_bytes())
        data[100] ^= 1  # The flipped bit is far before the tail.
        first.write_bytes(data)
        up = attempt(
            live, "up", "--data", str(live.directory), "--detach", *["--groups", "1", "--controllers", "1"]
        )
        assert up.returncode == 1 and "first put and get" in up.stdout, up.stderr
        assert f"! group at {hurt.address} ended: " in up.stderr and "corrupt at byte" in up.stderr
        assert "Move its data directory away" in up.stderr
        assert f"{hurt.address} does not reply" in live.run("admin", "damage")
        assert clerk.get("k") == b"v"


@pytest.mark.processes
def test_a_group_of_one_that_has_lost_its_last_batch_starts_only_after_a_recovery() -> None:
    """The clean stop records the extent, although the last write came less than a second before it."""
    with LiveCluster(groups=1, controllers=1, replicas=1) as live:
        with live.clerk() as clerk:
            clerk.put("k", "v")
        (hurt,) = (process for process in live.cluster().processes if process.role == "group")
        live.run("down", "--data", str(live.directory))
        newest = max(Path(hurt.data).glob("wal-*.log"))
        data = newest.read_bytes()
        newest.write_bytes(data[: last_batch(data)])
        start = ("up", "--data", str(live.directory), "--detach")
        up = attempt(live, *start)
        assert up.returncode == 1 and "shardkv recover" in up.stderr, up.stderr
        assert "corrupt log" in live.run("recover", str(hurt.data), "--writes-may-be-lost")
        live.run(*start)
        with live.clerk() as clerk:
            assert clerk.get("k") == b"v", "the database had the write"


def test_an_empty_or_truncated_identity_is_rejected_with_a_clear_error(tmp_path: Path) -> None:
    directory = RealDirectory(tmp_path)
    whole = Identity("c", 1, 1, "memory", 7, {1: "n1"}).encode()
    for data, why in (
        (b"", "empty"),
        (bytes(64), "empty"),
        (whole[:40], "cut short"),
        (b"\xff" * 9, "cut short"),
    ):
        (tmp_path / "identity.json").write_bytes(data)
        with pytest.raises(WrongDirectory, match=f"identity.json: corrupt: the file is {why}"):
            read_identity(directory, str(tmp_path))
    directory.close()


def test_a_new_replica_without_tls_soon_reports_why_the_controllers_are_unreachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The error comes from a real connection, and the waits then run in virtual time."""

    async def real_error() -> Unreachable:
        # Like a server with TLS, it closes connections that begin without TLS.
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
        dialer = TcpDialer()
        with pytest.raises(Unreachable) as caught:
            await dialer.call(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "echo", b"", 60.0)
        await dialer.close()
        server.close()
        return caught.value

    monkeypatch.setattr(TcpDialer, "call", AsyncMock(side_effect=asyncio.run(real_error())))
    directory = RealDirectory(tmp_path)
    options = ProcessOptions(2, (), tmp_path, "", 1, ("127.0.0.1:2",), joins_as="127.0.0.1:1")
    with pytest.raises(CannotStart, match="it may use TLS"):
        run(learn_cluster(directory, options, Secrets(), Random(1)))
    directory.close()
    (line,) = caplog.messages
    assert line.startswith("waits for the controllers") and "it may use TLS" in line


@pytest.mark.costly
def test_corruption_that_a_full_disk_cannot_record_is_recorded_before_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = [True, True]  # The disk is full for this many writes.

    async def replace(self: RealDirectory, name: str, data: bytes) -> None:
        if full and full.pop():
            raise OSError(errno.ENOSPC, "no space left on device")
        await original(self, name, data)

    original = RealDirectory.replace
    monkeypatch.setattr(RealDirectory, "replace", replace)
    options = ProcessOptions(1, ("n1:1",), tmp_path, "c", 1, reserve_bytes=0)
    damage = CorruptState("000009.sst", "block checksum mismatch")
    directory = RealDirectory(tmp_path)
    assert asyncio.run(try_record_corruption(directory, damage)) is None
    directory.close()
    assert record_corruption_when_space_is_free(options, damage) == 0.0 and not full
    directory = RealDirectory(tmp_path)
    present = CorruptionHistory.load(directory).unrepaired
    directory.close()
    assert present is not None and present.file == "000009.sst", "the next start quarantines the state"
