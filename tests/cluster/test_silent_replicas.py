"""A frozen or unreachable replica delays a backup, a check or a restore only briefly, and errors name it."""

import asyncio
import json
from contextlib import contextmanager
from math import inf
from random import Random
from unittest.mock import AsyncMock, patch

import pytest

from shardkv import ShardKVError
from shardkv import shardkv_pb2 as pb
from shardkv.client.core.transport.router import Router
from shardkv.server.peers import PeerClient
from shardkv.wire.calls import WITHOUT_SIZES, Code, Unreachable, ok_reply, reject
from shardkv.wire.kv import frames
from shardkv.wire.rpc.attempts import SKIP_SECONDS
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.source import MAX_INDEX, PAGE_RETRIES, GroupView, SourceLost, read_log, wall_clocks
from shardkv_ops.observe.collecting.backup_times import report_backup
from shardkv_ops.observe.collecting.consistency_check import (
    SILENT_SECONDS,
    CheckNotStarted,
    DigestPolls,
    check_controllers,
    check_group,
    poll_digests,
    start_check,
)
from shardkv_ops.observe.collecting.overview import STATUS_TIMEOUT_SECONDS
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import NEW, restore
from tests.doubles import controller_double
from tests.doubles.dialling import Scripted
from tests.helpers.timing import seconds_of
from tests.sim.environment.network import SimDialer
from tests.sim.loop import run, world_time
from tests.sim.world import World, in_world

one_group = in_world(groups=(1,), controllers=1, shards=1)


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)


async def with_a_follower_first(world: World, gid: int = 1) -> list[str]:
    leader = (await world.leader(gid)).address
    return sorted((process.address for process in world.of(gid)), key=lambda address: address == leader)


async def with_a_frozen_first(world: World, gid: int = 1) -> list[str]:
    addresses = await with_a_follower_first(world, gid)
    world.processes[addresses[0]].host.pause()
    return addresses


class Delaying(SimDialer):
    """A dialer whose polls for digests take `seconds` longer at the addresses for which `is_slow` is true."""

    def __init__(self, world: World, seconds: float, is_slow) -> None:
        super().__init__(world.network, "operator:1")
        self._seconds, self._is_slow, self.source = seconds, is_slow, ""

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if method == "kv.view":
            self.source = address
        if method == "kv.check" and self._is_slow(address):
            request = pb.CheckRequest.FromString(payload)
            await asyncio.sleep(self._seconds if request.id and not request.close else 0)
        return await super().call(address, method, payload, timeout)


# ---- Backups and restores


@pytest.mark.costly
@in_world(controllers=1, shards=2)
async def test_a_frozen_machine_delays_a_backup_by_one_status_timeout_and_a_few_skips(world: World) -> None:
    for process in world.processes.values():
        process.skew_ms = 0  # Otherwise the backup would wait for the slowest clock.
    for gid in (1, 2):
        world.of(gid)[0].host.pause()
    await asyncio.sleep(3)
    backup = Backup(world.controller, SimDialer(world.network, "backup:1"), InMemory(), Random(1))
    assert await seconds_of(backup.create()) < STATUS_TIMEOUT_SECONDS + 5 * SKIP_SECONDS
    assert [len(each.replicas) for each in backup.confirmed.values()] == [2, 2] and not backup.warnings


@pytest.mark.costly
@one_group
async def test_a_backup_waits_for_the_digest_of_its_source_but_not_for_another_silent_replica(
    world: World,
) -> None:
    async def confirmations(seconds, is_slow):
        dialer = Delaying(world, seconds, lambda address: is_slow(address, dialer.source))
        notes = []
        backup = Backup(world.controller, dialer, InMemory(), Random(1), on_note=notes.append)
        await backup.create()
        assert notes == ["group 1: all data is read; waiting until the replicas confirm it"]
        return len(backup.confirmed[1].replicas)

    def is_one_other(address, source):
        return address == min(process.address for process in world.of(1) if process.address != source)

    assert await confirmations(2 * SILENT_SECONDS, lambda address, source: address == source) == 3
    assert await confirmations(2 * SILENT_SECONDS, is_one_other) == 2
    assert await confirmations(SILENT_SECONDS / 4, is_one_other) == 3
    assert await confirmations(2 * SILENT_SECONDS, lambda address, source: address != source) >= 2


@one_group
async def test_a_backup_does_not_start_again_while_it_reconnects_to_its_source(world: World) -> None:
    class Reconnecting(Delaying):
        def is_connected(self, address):
            return address != self.source

    dialer, notes = Reconnecting(world, SILENT_SECONDS / 4, lambda address: address == dialer.source), []
    backup = Backup(world.controller, dialer, InMemory(), Random(1), on_note=notes.append)
    await backup.create()
    assert len(notes) == 1 and len(backup.confirmed[1].replicas) == 3


@one_group
async def test_an_archiver_does_not_wait_for_a_frozen_first_replica(world: World) -> None:
    addresses, dialer = await with_a_frozen_first(world), SimDialer(world.network, "archiver:1")
    assert await seconds_of(read_log(dialer, addresses, 0, 0.0, barrier=True)) < 0.1
    assert await seconds_of(wall_clocks(dialer, addresses)) == pytest.approx(SKIP_SECONDS)
    assert await seconds_of(report_backup(dialer, addresses, "archive", 1)) == pytest.approx(SKIP_SECONDS)


@pytest.mark.parametrize(("after", "index"), [(MAX_INDEX, 2), (0, 1)])
def test_a_replica_that_is_slow_to_connect_is_skipped_unless_entries_are_read(after: int, index: int) -> None:
    class Cold(Scripted):
        def is_connected(self, address):
            return world_time() > 0 and address != "1"

        def seconds_since_transfer(self, address):
            return inf

    async def script(address, method, payload):
        await asyncio.sleep(1 if address == "1" else 0)
        return ok_reply(pb.LogReply(applied_index=int(address)).SerializeToString())

    assert run(read_log(Cold(script), ["1", "2", "3"], after, 0.0)).applied_index == index


def test_a_late_reading_of_a_clock_is_not_used() -> None:
    async def script(address, method, payload):
        await asyncio.sleep(float(address))
        return ok_reply(pb.LogReply(now_ms=1).SerializeToString())

    class Timed(Scripted):
        async def call(self, address, method, payload, timeout):
            return await super().call(address, method, payload, timeout) if float(address) < timeout else b""

    assert run(wall_clocks(Timed(script), ["1.9", "2.1"])) == [1]


async def seconds_of_restore_beside_a_frozen_replica(world: World) -> float:
    world.of(1)[0].host.pause()
    await asyncio.sleep(3)
    return await seconds_of(restore(world, pairs=NEW[:3], dialer=SimDialer(world.network, "restore:1")))


@contextmanager
def without_layout():
    """Skip the steps of a restore that request the status or the time of every replica."""
    with patch.multiple(
        "shardkv_addons.backup.restoring.restore",
        lay_out=AsyncMock(),
        wait_for_freed_space=AsyncMock(),
        read_cluster_time=AsyncMock(return_value=1),
    ):
        yield


@one_group
async def test_a_restore_skips_a_frozen_first_replica(world: World) -> None:
    with without_layout():
        assert await seconds_of_restore_beside_a_frozen_replica(world) < 0.5


@one_group
async def test_the_layout_of_a_restore_waits_only_briefly_for_a_frozen_replica(world: World) -> None:
    assert await seconds_of_restore_beside_a_frozen_replica(world) < STATUS_TIMEOUT_SECONDS + 0.5


@one_group
async def test_a_restore_goes_on_at_another_replica_after_a_malformed_reply(world: World) -> None:
    addresses = [process.address for process in world.of(1)]
    garbled = Scripted(lambda *call: ok_reply(b"\xff") if len(garbled.asked) == 1 else None, world._dialer)
    with without_layout():
        await restore(world, pairs=NEW[:3], dialer=garbled)
    assert garbled.asked[:2] == addresses[:2]


@pytest.mark.parametrize("lost_calls", [PAGE_RETRIES, PAGE_RETRIES + 1])
def test_a_backup_repeats_the_call_for_a_page_only_a_few_times(lost_calls: int) -> None:
    def script(address, method, payload):
        if len(dialer.asked) <= lost_calls:
            raise Unreachable("the connection was reset")
        return ok_reply(pb.ViewReply(id=1, page=frames.pack_page(True, b"", [])).SerializeToString())

    async def read_pages():
        first = pb.ViewReply(id=1, page=frames.pack_page(False, b"k", []))
        return [page async for page in GroupView(dialer, "g:1", first, None).pages()]

    dialer = Scripted(script)
    if lost_calls <= PAGE_RETRIES:
        assert len(run(read_pages())) == 2
    else:
        with pytest.raises(SourceLost, match="the connection was reset"):
            run(read_pages())


# ---- Checks


@one_group
async def test_a_check_waits_for_a_frozen_replica_as_long_as_its_caller_allows(world: World) -> None:
    addresses, began = await with_a_frozen_first(world), world_time()
    found = await check_group(SimDialer(world.network, "check:1"), 1, addresses, stall_timeout=1)
    assert found.not_compared == {addresses[0]: f"no reply: {addresses[0]}: it has stopped replying"}
    assert 1 < world_time() - began < 3
    asyncio.get_running_loop().call_later(2 * SILENT_SECONDS, world.processes[addresses[0]].host.resume)
    assert (await check_group(SimDialer(world.network, "check:1"), 1, addresses)).agrees


@one_group
async def test_a_replica_is_silent_only_since_its_last_reply_which_shows_progress(
    world: World,
) -> None:
    addresses, dialer, shown = await with_a_frozen_first(world), SimDialer(world.network, "check:1"), set()
    started = await start_check(dialer, addresses)
    slow = Delaying(world, SILENT_SECONDS / 2, lambda address: True)
    polls = DigestPolls(slow, started, on_progress=lambda address, pairs: shown.add(address))
    await asyncio.sleep(1.25 * SILENT_SECONDS)
    assert [polls.is_silent(address) for address in addresses] == [True, False, False]
    assert shown == set(addresses[1:]) and not polls.is_done
    await polls.close()
    assert polls.is_done, "the frozen replica is no longer polled"


@one_group
async def test_a_finished_check_is_released_at_every_replica(world: World) -> None:
    addresses, dialer = await with_a_follower_first(world), SimDialer(world.network, "check:1")
    started = (await check_group(dialer, 1, addresses)).started
    for address in addresses:
        assert (await poll_digests(dialer, address, started)).failure


@one_group
async def test_a_check_waits_for_a_slow_replica_that_is_connected(world: World) -> None:
    addresses = await with_a_follower_first(world)
    dialer = Delaying(world, 2 * SILENT_SECONDS, lambda address: address == addresses[0])
    assert (await check_group(dialer, 1, addresses)).agrees


@in_world(groups=())
async def test_a_check_of_the_controllers_waits_for_a_frozen_one_until_its_timeout(
    world: World,
) -> None:
    addresses = await with_a_frozen_first(world, 0)
    began, dialer = world_time(), SimDialer(world.network, "check:1")
    assert list((await check_controllers(dialer, addresses, stall_timeout=1)).not_compared) == addresses[:1]
    assert 1 < world_time() - began < 1.5
    asyncio.get_running_loop().call_later(2 * SILENT_SECONDS, world.processes[addresses[0]].host.resume)
    assert (await check_controllers(dialer, addresses)).agrees


def test_a_check_waits_for_a_distant_controller_that_it_has_learned_of_late() -> None:
    members, dialled_at = ["a:1", "b:1", "far:1"], {}

    class Dialling(Scripted):
        def is_connected(self, address):
            return address != "far:1" or world_time() >= dialled_at.setdefault(address, world_time()) + 1

        def seconds_since_transfer(self, address):
            return inf

    async def script(address, method, payload):
        if address == "node:1":
            await asyncio.sleep(SILENT_SECONDS + 0.1)
            return reject(Code.NOT_LEADER, "a:1")
        while not dialer.is_connected(address):
            await asyncio.sleep(0.05)
        return ok_reply(json.dumps({"index": 7, "digest": "00", "members": members}).encode())

    dialer = Dialling(script)
    assert run(check_controllers(dialer, ["node:1"])).not_compared == {}


@pytest.mark.parametrize("useless", [ok_reply(b""), ok_reply(b"\xff"), reject(Code.RETRY)])
def test_a_check_starts_at_the_next_replica_after_a_useless_reply(useless: bytes) -> None:
    started = ok_reply(pb.CheckReply(index=7).SerializeToString())
    dialer = Scripted(lambda address, *call: useless if address == "a:1" else started)
    assert run(start_check(dialer, ["a:1", "b:1", "c:1"])).index == 7 and dialer.asked == ["a:1", "b:1"]


def test_later_attempts_to_start_a_check_do_not_exceed_its_timeout() -> None:
    class Hanging(Dialer):
        async def call(self, address, method, payload, timeout):
            await asyncio.sleep(timeout)
            raise Unreachable(f"{address}: no reply")

    async def main():
        with pytest.raises(CheckNotStarted, match="no reply"):
            await start_check(Hanging(), ["a:1"], 20.0)
        assert world_time() == pytest.approx(20)

    run(main())


# ---- Peers and new clerks


@one_group
async def test_a_group_that_polls_the_replicas_of_another_leaves_out_a_frozen_one(world: World) -> None:
    addresses, asked = await with_a_frozen_first(world), set()
    world.network.on_arrival = lambda what, source, target, payload: asked.add((source, target))
    peers = PeerClient(SimDialer(world.network, "peer:1"), Random(1))
    for _ in range(4):
        peers.try_another(1, addresses)
        assert await peers.call(1, addresses, "kv.status", WITHOUT_SIZES) is not None
    assert {target for source, target in asked if source == "peer:1"} == set(addresses[1:])


@pytest.mark.parametrize(
    ("addresses", "guess"), [(("a:2", "b:2", "c:2"), "b:2"), (("b:2", "b:3"), ""), (("a:2", "c:2"), "")]
)
def test_a_new_clerk_begins_on_the_machine_of_the_controller_that_has_replied(addresses, guess) -> None:
    router = Router(controller_double(last_address="b:1"))
    router.learn_addresses(1, addresses)
    assert router.leader(1, Random(1)).address == guess


# ---- A clerk that is cut off from the leader alone


@one_group
async def test_a_clerk_that_is_cut_off_from_the_leader_reads_and_its_errors_name_the_leader(
    world: World,
) -> None:
    clerk, leader = world.clerk(), (await world.leader(1)).address
    await clerk.put("k", "v")
    world.network.isolate("clerk-0:1", [leader])
    # The first timeout passes during the first attempt, and the others after failures and redirects.
    for timeout in (0.5, 2.0, 3.1):
        with pytest.raises(ShardKVError, match=leader):
            await clerk.put(f"k{timeout}", "w", timeout=timeout)
    assert await clerk.get("k") == b"v"
    with pytest.raises(ShardKVError, match=leader):
        async with clerk.snapshot(timeout=2.0):
            pass


@one_group
async def test_a_waiter_that_is_cut_off_from_the_leader_names_it(world: World) -> None:
    clerk, leader = world.clerk(2.0), (await world.leader(1)).address
    await clerk.put("k", "v")
    world.network.isolate("clerk-0:1", [leader])
    with pytest.raises(ShardKVError, match=leader):
        async with clerk.lock("lock"):
            pass
