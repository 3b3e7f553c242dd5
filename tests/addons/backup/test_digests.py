"""Counts and digests of backups: the data matches two replicas, and the list of chunks is complete."""

import asyncio
import hashlib
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pytest

from bench.live import LiveCluster, attempt
from shardkv import shardkv_pb2 as pb
from shardkv.raft.protocol.space import Space
from shardkv.state.digests import Digest, Digester, ShardRange
from shardkv.storage.memory import MemoryEngine, MemoryView
from shardkv.wire.calls import Unreachable
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.creation.confirmation import SourceDiffers, confirm, confirm_copy
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.manifest import (
    BackupError,
    Chunker,
    Damaged,
    GroupBackup,
    Manifest,
    ShardDigest,
    manifest_name,
)
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.retention.catalog import CompletenessCheck
from shardkv_addons.backup.source import GroupView, SourceLost, open_view
from shardkv_addons.backup.stores.store import Store, chunk_name
from shardkv_ops.observe.collecting.consistency_check import GroupCheck, ReplicaDigests, StartedCheck
from tests.addons.backup.in_memory import InMemory
from tests.doubles.dialling import Scripted
from tests.helpers.cases import cases
from tests.sim.loop import world_time
from tests.sim.processes import Process
from tests.sim.world import World, in_world

# ---- Which replicas confirm a backup

PART = ShardRange(4, b"", b"")
WHOLE: dict[ShardRange | None, Digest] = {PART: Digest(100, b"w"), None: Digest(5, b"r")}
HALF: dict[ShardRange | None, Digest] = {PART: Digest(50, b"h"), None: Digest(5, b"r")}
THIRD: dict[ShardRange | None, Digest] = {PART: Digest(33, b"t"), None: Digest(5, b"r")}
SILENT = ReplicaDigests(failure="no reply")


def group_check(**replicas: ReplicaDigests) -> GroupCheck:
    return GroupCheck(1, StartedCheck(b"i", 7, 1, (PART,), tuple(replicas)), replicas)


def test_data_of_the_majority_is_confirmed_and_a_differing_replica_is_named() -> None:
    all_same = confirm(1, "a", WHOLE, group_check(a=ReplicaDigests(WHOLE), b=ReplicaDigests(WHOLE), c=SILENT))
    assert all_same.replicas == ["a", "b"] and not all_same.unconfirmed_reason and not all_same.differing
    one_off = confirm(
        1, "a", WHOLE, group_check(a=ReplicaDigests(WHOLE), b=ReplicaDigests(WHOLE), c=ReplicaDigests(HALF))
    )
    assert one_off.replicas == ["a", "b"] and list(one_off.differing) == ["c"]
    assert "shard 4: 50 pairs with digest 68, the others have 100 with 77" in one_off.differing["c"]


def test_a_source_that_differs_from_the_majority_is_abandoned() -> None:
    with pytest.raises(SourceDiffers, match="at a differs from the others in shard 4: 50 pairs") as left:
        confirm(
            1, "a", HALF, group_check(a=ReplicaDigests(HALF), b=ReplicaDigests(WHOLE), c=ReplicaDigests(WHOLE))
        )
    assert left.value.address == "a"
    with pytest.raises(SourceDiffers):  # Its digest is right, but the data that it sent is not.
        confirm(1, "a", HALF, group_check(a=ReplicaDigests(WHOLE), b=ReplicaDigests(WHOLE)))


@pytest.mark.parametrize(
    "found",
    [
        group_check(a=ReplicaDigests(HALF), b=ReplicaDigests(WHOLE)),
        group_check(a=ReplicaDigests(HALF), b=ReplicaDigests(WHOLE), c=ReplicaDigests(THIRD)),
        group_check(a=ReplicaDigests(HALF), b=ReplicaDigests(WHOLE), c=SILENT),
        # There is one replica, and its digest differs from what was written.
        group_check(a=ReplicaDigests(WHOLE)),
    ],
)
def test_a_backup_fails_without_a_confirming_majority(found: GroupCheck) -> None:
    with pytest.raises(BackupError, match="no majority") as refused:
        confirm(1, "a", HALF, found)
    assert not isinstance(refused.value, SourceDiffers) and "group 1" in str(refused.value)


def test_a_replica_that_did_not_reply_confirms_nothing() -> None:
    assert "has only one" in confirm(1, "a", WHOLE, group_check(a=ReplicaDigests(WHOLE))).unconfirmed_reason
    assert (
        "b: no reply"
        in confirm(1, "a", WHOLE, group_check(a=ReplicaDigests(WHOLE), b=SILENT)).unconfirmed_reason
    )
    with pytest.raises(SourceLost):
        confirm(1, "a", WHOLE, group_check(a=SILENT, b=ReplicaDigests(WHOLE)))


def test_other_replicas_confirm_the_data_of_a_source_that_is_gone() -> None:
    check = group_check(a=SILENT, b=ReplicaDigests(WHOLE), c=ReplicaDigests(WHOLE))
    assert confirm_copy({"a"}, WHOLE, check).replicas == ["b", "c"]
    with pytest.raises(SourceLost, match="no digest to compare"):
        confirm_copy({"a"}, HALF, check)
    with pytest.raises(SourceLost, match="the data from a, b differs"):
        confirm_copy({"a", "b"}, HALF, check)
    with pytest.raises(SourceDiffers):
        confirm_copy({"b"}, HALF, check)


# ---- Whether a list of chunks is complete

PAIRS = [(b"dk%04d" % n, b"%d" % n * 20) for n in range(300)] + [(b"mclock", b"1"), (b"s1", b"2")]


def chunked(pairs: list[tuple[bytes, bytes]]) -> list[bytes]:
    chunker = Chunker(target_bytes=1500, max_bytes=6000)
    return [*chunker.add(pairs), *chunker.flush()]


def part_of(pairs: list[tuple[bytes, bytes]]) -> GroupBackup:
    parts = [ShardRange(1, b"", b"k0100"), ShardRange(2, b"k0100", b"")]
    digester = Digester(parts)
    digester.add(pairs)
    size = sum(len(key) + len(value) for key, value in pairs)
    part = GroupBackup(
        7, 2, "0f" * 8, [InMemory().pack(chunk)[0] for chunk in chunked(pairs)], len(pairs), size
    )
    part.last = part.index
    part.ranges = [ShardDigest.of(*found) for found in zip(parts, digester.shard_digests(), strict=True)]
    part.rest_pairs, part.rest_digest = digester.remainder().pairs, digester.remainder().value.hex()
    return part


def read(part: GroupBackup, chunks: list[bytes]) -> None:
    whole = CompletenessCheck("b-1", 3, part)
    for n, chunk in enumerate(chunks):
        whole.add(f"chunk-{n}", chunk)
    whole.finish()


def test_a_complete_list_of_chunks_passes() -> None:
    read(part_of(PAIRS), chunked(PAIRS))


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda chunks: chunks[1:], "group 3, shard 1: the chunks have .* pairs, but 100 were backed up"),
        (lambda chunks: chunks[:2] + chunks[3:], "group 3, shard 1: the chunks have"),
        (lambda chunks: chunks[:-1], "incomplete"),
        (lambda chunks: [*chunks[:3], *chunks[2:]], "chunk-3 is out of order or repeated"),
        (lambda chunks: [chunks[1], chunks[0], *chunks[2:]], "chunk-1 is out of order"),
        (lambda chunks: chunks[: len(chunks) // 2], "shard 2: the chunks have"),
        (
            lambda chunks: chunked([*PAIRS[:50], (PAIRS[50][0], b"other"), *PAIRS[51:]]),
            "shard 1: .* are not those",
        ),
        (lambda chunks: chunked([*PAIRS[:-1], (PAIRS[-1][0], b"x")]), "its own records: .* are not those"),
        (lambda chunks: [], "shard 1: the chunks have 0 pairs"),
    ],
)
def test_an_incomplete_list_of_chunks_is_rejected_by_name(
    damage: Callable[[list[bytes]], list[bytes]], message: str
) -> None:
    with pytest.raises(Damaged, match=message) as refused:
        read(part_of(PAIRS), damage(chunked(PAIRS)))
    assert "backup b-1: group 3" in str(refused.value)


def test_a_manifest_of_another_format_is_rejected_with_its_number() -> None:
    data = Manifest("id", "cluster", 3, 1000, 2, {1: part_of(PAIRS)}).encode()
    assert Manifest.decode("x", data).groups[1] == part_of(PAIRS)
    body = json.loads(data)["backup"] | {"format": 2}
    text = json.dumps(body, sort_keys=True)
    old = json.dumps({"sha256": hashlib.sha256(text.encode()).hexdigest(), "backup": body}).encode()
    with pytest.raises(Damaged, match="x has format 2, but this version of shardkv reads only formats 4 to 8"):
        Manifest.decode("x", old)


# ---- In simulation: an engine whose scans silently end early


class Lossy(Scripted):
    """Every third page is lost on its way back."""

    def __init__(self, dialer: Dialer) -> None:
        super().__init__(self._lose, dialer)
        self._dialer, self.pages = dialer, 0

    async def _lose(self, address: str, method: str, payload: bytes) -> None:
        self.pages += method == "kv.view"
        if method == "kv.view" and self.pages % 3 == 2:
            await self._dialer.call(address, method, payload, 5.0)
            raise Unreachable(f"{address}: the connection broke")


class EndsEarly(MemoryView):
    """Its scans lack half of the data, and report no error."""

    def scan(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        for key, value in super().scan(start):
            if not b"dk5" <= key < b"e":
                yield key, value


def end_scans_early(process: Process) -> None:
    engine = process.group.machine.engine
    assert isinstance(engine, MemoryEngine)
    sound = engine.view
    engine.view = lambda **_: EndsEarly(engine.applied, sound()._pairs)  # type: ignore[method-assign]


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated loop has no threads, and a store uses them only to save time."""

    async def inline(work: Callable[..., Any], *arguments: Any) -> Any:
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)


async def filled(world: World) -> None:
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(b"k%d" % n, b"value %d" % n) for n in range(100)))


def backup_of(world: World, store: Store, seed: int) -> Backup:
    return Backup(world.controller, world._dialer, store, Random(seed))


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(4), fast=1))
def test_a_replica_whose_scans_end_early_is_replaced_by_a_sound_one(seed: int) -> None:
    begun_anew: list[str] = []

    @in_world(groups=(1,), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        await filled(world)
        damaged = world.rng.choice(world.of(1))
        end_scans_early(damaged)
        store = InMemory()
        work = backup_of(world, store, seed)
        tried: list[str] = []

        def noted(view: GroupView, pages: Any = GroupView.pages) -> Any:
            tried.append(view.address)
            return pages(view)

        work._on_note = lambda line: begun_anew.extend([line] if "starting again" in line else [])
        with mock.patch.object(GroupView, "pages", noted):
            manifest = await work.create()
        # The operator is notified of why it takes twice as long.
        assert all("attempt 2 of 5" in line and damaged.address in line for line in begun_anew)
        assert len(begun_anew) == (tried[0] == damaged.address)
        assert sum(found.pairs for found in manifest.groups[1].ranges) == 100
        assert len(manifest.groups[1].replicas) == 2 and damaged.address not in manifest.groups[1].replicas
        (warning,) = work.warnings
        assert damaged.address in warning and "shard" in warning
        await catalog.verify(store, manifest)

    scenario()


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_lost_reply_costs_one_page_and_not_the_whole_backup(world: World) -> None:
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(b"k%d" % n, bytes(100_000)) for n in range(30)))
    work, notes = backup_of(world, InMemory(), 1), list[str]()
    work._on_note = notes.append
    lossy = work._dialer = Lossy(work._dialer)
    manifest = await work.create()
    assert lossy.pages > 10 and not notes, notes
    assert sum(found.pairs for found in manifest.groups[1].ranges) == 30


@pytest.mark.more_cases
@in_world(groups=(1,), controllers=1)
async def test_a_backup_names_the_full_disks_that_keep_it_from_beginning(world: World) -> None:
    await filled(world)
    down, full, _ = sorted(world.of(1), key=lambda process: process.raft.is_leader)
    world.set_space(down, Space.FULL)
    world.set_space(full, Space.FULL)
    await asyncio.sleep(2.0)
    world.kill(down, power=False)
    work, notes = backup_of(world, InMemory(), 1), list[str]()
    work._on_note = notes.append
    why = "group 1 accepts no writes, not even deletes: .*"
    with pytest.raises(BackupError, match=why) as failed:
        await work.create()
    assert f"{down.address} does not answer" in str(failed.value)
    assert re.search(rf"{full.address} has \d+ MB left on its disk \(FULL\)", str(failed.value))
    assert len(notes) == 1 and re.search(why, notes[0]), notes  # It waits once, and does not start again.
    world.set_space(full, Space.ENOUGH)
    manifest = await work.create()
    assert sum(found.pairs for found in manifest.groups[1].ranges) == 100


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=2)
async def test_no_backup_is_made_without_an_agreeing_majority(world: World) -> None:
    await filled(world)
    end_scans_early(world.of(1)[0])
    store = InMemory()
    with pytest.raises(BackupError, match="no majority of g1-1:1, g1-2:1"):
        await backup_of(world, store, 1).create()
    assert not [name for name in store.objects if name.startswith("backups/")]


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1)
async def test_a_backup_lists_the_replicas_whose_digests_match_its_chunks(world: World) -> None:
    await filled(world)
    store = InMemory()
    for number in range(2):  # The second backup reuses the chunks of the first.
        work = backup_of(world, store, number)
        manifest = await work.create()
        assert [len(part.replicas) for part in manifest.groups.values()] == [3, 3] and not work.warnings
        assert sum(found.pairs for part in manifest.groups.values() for found in part.ranges) == 100
        await catalog.verify(store, manifest)
    part = manifest.groups[1]
    for changed in (
        replace(part, chunks=part.chunks[1:]),
        replace(part, chunks=[*part.chunks, part.chunks[-1]]),
        replace(part, last=part.last + 1),
    ):
        manifest.groups[1] = changed
        with pytest.raises(Damaged, match="group 1"):
            await catalog.verify(store, manifest)


@pytest.mark.parametrize("fault", ["none", "another is down", "another differs"])
@in_world(groups=(1,), controllers=1)
async def test_the_source_computes_digests_only_if_the_others_do_not_all_confirm(
    world: World, *, fault: str
) -> None:
    await filled(world)
    other, source, leader = sorted(world.of(1), key=lambda process: process.raft.is_leader)
    if fault == "another is down":
        world.kill(other, power=False)
    elif fault == "another differs":
        end_scans_early(other)
    polled = set()

    async def watch(address: str, method: str, payload: bytes) -> None:
        if method == "kv.check" and (request := pb.CheckRequest.FromString(payload)).id and not request.close:
            polled.add(address)

    rng = mock.Mock(sample=lambda *_: [leader.address, source.address, other.address])
    with mock.patch("shardkv_addons.backup.source.sort_by_rtt", lambda _, addresses: list(addresses)):
        manifest = await Backup(world.controller, Scripted(watch, world._dialer), InMemory(), rng).create()
    assert (source.address in polled) == (fault != "none")
    confirming = {leader.address, source.address} | ({other.address} if fault == "none" else set())
    assert set(manifest.groups[1].replicas) == confirming


@in_world(groups=(1,), controllers=1)
async def test_all_replicas_are_called_before_a_source_is_chosen(world: World) -> None:
    leader_first = sorted(world.of(1), key=lambda process: not process.raft.is_leader)
    addresses, called = [process.address for process in leader_first], set()

    async def watch(address: str, method: str, payload: bytes) -> None:
        assert method != "kv.view" or called == set(addresses)
        called.add(address)

    view = await open_view(Scripted(watch, world._dialer), addresses, Random(1))
    await view.release()


@in_world(groups=(1,), controllers=1)
async def test_a_small_backup_does_not_wait_for_a_whole_interval_between_polls(world: World) -> None:
    await filled(world)
    with mock.patch("shardkv_ops.observe.collecting.consistency_check.POLL_INTERVAL_SECONDS", 20.0):
        began = world_time()
        await backup_of(world, InMemory(), 1).create()
    assert world_time() - began < 20.0


@in_world(groups=(1,), controllers=1)
async def test_the_next_page_is_requested_before_the_caller_gets_this_one(world: World) -> None:
    clerk, requests = world.clerk(), []
    await asyncio.gather(*(clerk.put(b"k%d" % n, bytes(100_000)) for n in range(10)))

    async def watch(address: str, method: str, payload: bytes) -> None:
        requests.append(method)

    view = await open_view(Scripted(watch, world._dialer), [each.address for each in world.of(1)], Random(1))
    requests.clear()
    await anext(view.pages())
    assert requests == ["kv.view"]
    await view.release()


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_group_with_one_replica_is_backed_up_as_unconfirmed(world: World) -> None:
    await filled(world)
    work = backup_of(world, InMemory(), 1)
    manifest = await work.create()
    assert manifest.groups[1].replicas == ["g1-1:1"]
    assert work.warnings == ["group 1: no second replica confirmed the data, because the group has only one"]


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_replica_that_is_down_delays_a_backup_by_seconds(world: World) -> None:
    await filled(world)
    down = next(process for process in world.of(1) if not process.raft.is_leader)
    world.kill(down, power=False)
    began = world_time()
    manifest = await backup_of(world, InMemory(), 1).create()
    assert len(manifest.groups[1].replicas) == 2 and world_time() - began < 5


# ---- With real processes


@pytest.mark.processes
def test_the_command_line_rejects_a_manifest_that_lists_too_few_chunks(tmp_path: Path) -> None:
    with LiveCluster(groups=1, replicas=3, controllers=1, shards=2) as cluster:
        with cluster.clerk() as clerk, clerk.batch() as batch:
            for n in range(5000):
                batch.put(bytes([n % 256]) + b"/%d" % n, Random(n).randbytes(500))
        url = f"file://{tmp_path}"
        made = json.loads(attempt(cluster, "backup", "create", url, "-o", "json").stdout)
        assert len(made["replicas"]["1"]) == 3 and made["warnings"] == []
        sound = attempt(None, "backup", "verify", url)
        assert sound.returncode == 0 and "the counts and digests of their shards" in sound.stdout
        path = tmp_path / manifest_name(made["id"])
        manifest = Manifest.decode("it", path.read_bytes())
        whole = list(manifest.groups[1].chunks)
        assert len(whole) > 1 and (tmp_path / chunk_name(whole[0])).exists()
        for chunks in (whole[:-1], whole[1:], [*whole[:1], *whole], whole[: len(whole) // 2]):
            manifest.groups[1].chunks = chunks
            path.write_bytes(manifest.encode())
            for command in (["backup", "verify", url], ["restore", url]):
                refused = attempt(cluster, *command)
                assert refused.returncode == 1 and f"backup {made['id']}: group 1" in refused.stderr
