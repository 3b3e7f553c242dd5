"""Disks run full: the group becomes read-only before that, reports it, and continues when there is space."""

import asyncio
import os
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from bench.live import LiveCluster
from shardkv.client import ShardClerk
from shardkv.client.errors import OutcomeUnknown, OutOfSpace
from shardkv.raft.monitoring.disk_monitor import MAX_SPACE_POLL_SECONDS
from shardkv.raft.protocol.space import Space, classify_space, quorum_has_space, spare_bytes
from tests.check.procedures import Procedure
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.sim.world import World, in_world

pytestmark = pytest.mark.timeout(120)


def test_a_disk_at_the_bound_does_not_flap() -> None:
    assert classify_space(1000, 1000, Space.ENOUGH) is Space.ENOUGH
    assert classify_space(999, 1000, Space.ENOUGH) is Space.LOW
    assert classify_space(1050, 1000, Space.LOW) is Space.LOW
    assert classify_space(1100, 1000, Space.LOW) is Space.ENOUGH
    assert classify_space(249, 1000, Space.ENOUGH) is Space.FULL
    assert classify_space(260, 1000, Space.FULL) is Space.FULL
    assert classify_space(275, 1000, Space.FULL) is Space.LOW


def test_a_node_has_no_space_to_spare_while_its_replicas_may_be_low() -> None:
    assert [spare_bytes(free, 1000) for free in (0, 999, 1099, 1100)] == [0, 0, 0, 100]


@pytest.mark.costly
@in_world(groups=(1,))
async def test_a_quorum_without_space_accepts_only_deletes_and_recovers(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(b"before", b"1")
    members = world.of(1)
    for process in members[:2]:
        world.set_space(process, Space.LOW)
    leader = members[2]  # The only replica with space leads.
    await eventually(
        lambda: leader.raft.is_leader and not quorum_has_space(leader.raft.core), poll_seconds=0.01
    )
    with pytest.raises(OutOfSpace, match="nearly full"):
        await clerk.put(b"during", b"2")
    assert await clerk.get(b"before") == b"1"
    assert await clerk.delete(b"before") is True
    for process in members:
        world.set_space(process, Space.ENOUGH)
    await eventually(lambda: quorum_has_space(leader.raft.core), poll_seconds=0.01)
    await clerk.put(b"after", b"3")
    assert await clerk.get(b"during") is None, "the rejected write was not applied"


@in_world(groups=(1,))
async def test_a_disk_that_is_freed_while_the_leader_polls_a_silent_voter_blocks_no_write(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(b"key", b"0")
    leader = await world.leader(1)
    full, silent = (process for process in world.of(1) if process is not leader)
    world.network.isolate(silent.address, [leader.address, full.address])
    world.set_space(full, Space.FULL)
    await eventually(lambda: leader.raft.has_low_follower, poll_seconds=0.01)
    world.set_space(full, Space.ENOUGH)
    await eventually(lambda: not leader.raft.has_low_follower, poll_seconds=0.01)
    for _ in range(20):  # These writes outlast the poll.
        await clerk.put(b"key", b"1")
        await asyncio.sleep(0.1)


@in_world(groups=(1,))
async def test_an_idle_replica_with_enough_space_lets_its_engine_end_a_pause(world: World) -> None:
    replica = world.of(1)[0].raft
    assert replica.hooks.on_space_measured == replica.machine.engine.check_space
    measured = asyncio.Event()
    replica.hooks = replace(replica.hooks, on_space_measured=measured.set)
    await asyncio.wait_for(measured.wait(), 2 * MAX_SPACE_POLL_SECONDS)


@pytest.mark.costly
@in_world(groups=(1,))
async def test_one_full_replica_blocks_no_writes_and_catches_up_later(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(b"first", b"0")
    full = next(p for p in world.of(1) if p.raft.is_leader)
    world.set_space(full, Space.FULL)
    await eventually(lambda: any(p.raft.is_leader for p in world.of(1) if p is not full), poll_seconds=0.01)
    stood = full.raft.core.log.last_index
    for n in range(50):
        await clerk.put(b"key-%d" % n, b"x" * 100)
    assert full.raft.core.log.last_index <= stood + 2, "no entries are sent to a replica whose disk is full"
    world.set_space(full, Space.ENOUGH)
    leader = next(p for p in world.of(1) if p.raft.is_leader)
    await eventually(
        lambda: full.raft.machine.applied.index >= leader.raft.core.commit_index, poll_seconds=0.01
    )


@pytest.mark.costly
@pytest.mark.parametrize("third", cases(["full", "down"], fast=1))
@in_world(groups=(1,))
async def test_a_group_that_cannot_commit_for_lack_of_space_reports_it(world: World, *, third: str) -> None:
    clerk = world.clerk()
    await clerk.put(b"kept", b"1")
    leader = await world.leader(1)
    second, last = (process for process in world.of(1) if process is not leader)

    async def write(n: int) -> None:
        """Some writes are in flight when the disks fill up. They must not block the client for good."""
        with pytest.raises((OutOfSpace, OutcomeUnknown), match="full"):
            while True:
                await (clerk.put(b"%d" % n, b"x", timeout=30) if n % 2 else clerk.delete(b"%d" % n, timeout=30))
                await asyncio.sleep(0.01 * n)

    writing = asyncio.gather(*map(write, range(1, 9)))
    world.set_space(second, Space.FULL)
    world.set_space(last, Space.FULL) if third == "full" else world.kill(last)
    await writing
    for each in (clerk, world.clerk()):
        for _ in range(5):
            with pytest.raises(OutOfSpace) as rejected:
                await each.delete(b"kept")
            assert "delete" not in str(rejected.value), "the error offers what it has just rejected"
            with pytest.raises(OutOfSpace):
                await each.put(b"new", b"2")
            await asyncio.sleep(1)
    assert await clerk.get(b"kept") == b"1"
    world.set_space(second, Space.ENOUGH)
    await asyncio.sleep(3)
    await clerk.put(b"1", b"again")
    assert await clerk.multi_get([b"1", b"kept", b"new"]) == {b"1": b"again", b"kept": b"1", b"new": None}


@pytest.mark.costly
@in_world(groups=(1, 2))
async def test_shards_migrate_out_of_a_group_without_space_but_not_into_it(world: World) -> None:
    clerk = world.clerk()
    for n in range(20):
        await clerk.put(bytes([33 + 4 * n]), b"%d" % n)
    for process in world.of(1):
        world.set_space(process, Space.LOW)
    await world.leave(1)
    for n in range(20):
        key = bytes([33 + 4 * n])
        await clerk.put(key, b"new")
        assert await clerk.get(key) == b"new"


class OnSmallDisks(LiveCluster):
    """A group of three, whose replicas have file systems of 96 MB of their own."""

    def __init__(self) -> None:
        super().__init__(groups=1, replicas=3, controllers=1, shards=2)
        self.disks = [self.directory / f"group-1-{n}" for n in range(3)]
        for disk in self.disks:
            disk.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=96m", "small", str(disk)], check=True)

    def remove(self) -> None:
        for disk in self.disks:
            subprocess.run(["umount", "-l", str(disk)], check=True)
        super().remove()

    def replicas(self) -> list[dict[str, Any]]:
        return list(self.json("admin", "status")["groups"]["1"].values())

    def leader_position(self) -> int:
        """The position of the leader's disk in `disks`."""
        return [each["role"] for each in self.replicas()].index("leader")


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system takes root")
def test_real_disks_fill_up_and_get_space_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDKV_GROUP_RESERVE_MB", "40")
    with OnSmallDisks() as cluster, cluster.clerk() as clerk:
        clerk.put("before", "1")
        ballast = [disk / "somebody-elses-file" for disk in cluster.disks]
        # The leader's disk fills last, once it knows of the others. Otherwise it would hand over to a replica
        # that has not noticed its own full disk yet, and `status` could see that election.
        leader = cluster.leader_position()
        for follower in {0, 1, 2} - {leader}:
            fill(cluster.disks[follower], ballast[follower], leave=20 << 20)
        until_writes_are_rejected(clerk)
        fill(cluster.disks[leader], ballast[leader], leave=20 << 20)
        assert clerk.get("before") == b"1"
        reported = cluster.run("admin", "status", check=False)
        assert "! group 1 is READ-ONLY except for deletes: the disks of a majority are nearly full" in reported
        assert any(reported["read_only"] for reported in cluster.replicas())
        procedure = Procedure("A disk is full")
        symptom = procedure.symptom("is READ-ONLY except for deletes")
        assert symptom in cluster.run("status", check=False)
        for file in ballast:
            file.unlink()
        until_writes_are_accepted(clerk)
        assert symptom not in cluster.run(*procedure.arguments(step=4))

        # The disk is filled to the last byte at once. That replica stops, waits, and restarts by itself.
        fill(cluster.disks[0], ballast[0], leave=0)
        for n in range(300):
            clerk.put(b"key-%d" % n, bytes(20_000))
        ballast[0].unlink()
        until_writes_are_accepted(clerk)
        end = time.monotonic() + 60
        while time.monotonic() < end:
            applied = [reported["applied_index"] if reported else 0 for reported in cluster.replicas()]
            if max(applied) - min(applied) < 10:
                return
        raise AssertionError(f"the replicas do not come together again: {applied}")


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system takes root")
def test_deletes_free_real_disks_without_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDKV_GROUP_RESERVE_MB", "30")
    with OnSmallDisks() as cluster, cluster.clerk() as clerk:
        for n in range(100):
            clerk.put(f"big/{n}", os.urandom(100_000))
        cluster.cluster().stop_all()  # Stopping writes the values to tables.
        cluster.up()
        for disk in cluster.disks:
            fill(disk, disk / "somebody-elses-file", leave=27 << 20)
        until_writes_are_rejected(clerk)
        clerk.delete_prefix("big/")
        until_writes_are_accepted(clerk)


@pytest.mark.processes
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system takes root")
def test_real_disks_without_inodes_are_reported_and_reject_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDKV_GROUP_RESERVE_MB", "40")
    with OnSmallDisks() as cluster, cluster.clerk() as clerk:
        clerk.put("before", "1")
        for disk in cluster.disks:
            leave_inodes(disk, 20)
        until_writes_are_rejected(clerk)
        assert clerk.get("before") == b"1"
        assert "inodes left on its disk (LOW)" in cluster.run("status", check=False)
        for disk in cluster.disks:
            leave_inodes(disk, 10_000)
        until_writes_are_accepted(clerk)


def leave_inodes(disk: Path, count: int) -> None:
    there = os.statvfs(disk)
    total = there.f_files - there.f_ffree + count
    subprocess.run(["mount", "-o", f"remount,nr_inodes={total}", str(disk)], check=True)


def fill(disk: Path, file: Path, leave: int) -> None:
    there = os.statvfs(disk)
    with file.open("wb") as out:
        left = there.f_bavail * there.f_frsize - leave
        while left > 0:
            left -= out.write(bytes(min(left, 1 << 20)))


def until_writes_are_rejected(clerk: ShardClerk) -> None:
    end = time.monotonic() + 20
    while time.monotonic() < end:
        try:
            clerk.put("during", "2")
        except OutOfSpace:
            return
        except OutcomeUnknown:
            pass  # It was in flight when the leader without space stepped down. The next leader rejects it.
    raise AssertionError("the group went on to take writes")


def until_writes_are_accepted(clerk: ShardClerk) -> None:
    end = time.monotonic() + 20
    while True:
        try:
            clerk.put("after", "3")
            return
        except OutOfSpace, OutcomeUnknown:
            assert time.monotonic() < end, "the group stayed read-only"
