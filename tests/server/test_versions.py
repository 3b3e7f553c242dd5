"""Versions of keys at a group's server: admission, feature levels, reads and restores."""

import asyncio
import tempfile
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from shardkv.server.writes.admission import Admission
from shardkv.state.values import HEADER, MARKER
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import FOR_READ, unpack_entry
from shardkv.wire.kv.frames import DELETE, IF_VERSION, PUT, WITH_TTL, Limits
from shardkv.wire.kv.ttl import pack_with_ttl
from shardkv.wire.kv.versions import pack_if_version
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.manifest import FORMAT, FORMAT_WITH_VERSIONS
from shardkv_addons.backup.restoring.restore import Restore
from tests.addons.backup.in_memory import InMemory
from tests.doubles import inline
from tests.server.feature_levels import supporting
from tests.server.sample_frames import frame_of
from tests.sim.world import World, in_world


def is_admitted(argument: bytes, has_space: bool = True) -> bool:
    frame, limits = frame_of(frames.WRITE, [(IF_VERSION, b"k", argument)]), Limits(value_bytes=100)
    return Admission(frame, frames.check_frame(frame, frames.WRITE, limits), limits, has_space).frame == frame


def test_a_nearly_full_disk_admits_a_conditional_delete_but_no_conditional_put() -> None:
    assert is_admitted(pack_if_version(1, DELETE), has_space=False)
    assert not is_admitted(pack_if_version(1, PUT, bytes([DELETE])), has_space=False)


def test_a_condition_does_not_count_towards_the_size_of_a_value() -> None:
    assert is_admitted(pack_if_version(1, WITH_TTL, pack_with_ttl(5000, PUT, bytes(100))))
    assert not is_admitted(pack_if_version(1, PUT, bytes(101)))


async def send(world: World, kind: int, *operations: tuple[int, bytes, bytes]) -> frames.SectionReply:
    group = (await world.leader(1)).group
    frame = frame_of(kind, list(operations), group.now_ms())
    return frames.unpack_reply(await (group.write if kind == frames.WRITE else group.read)(frame))[1][0]


@pytest.mark.costly
@mock.patch.object(asyncio, "to_thread", inline)
@in_world(groups=(), controllers=1, shards=1)
async def test_only_a_backup_with_versions_has_the_new_format(world: World) -> None:
    with supporting(5):
        await world.join(1)
        await world.settle()
    clerk, store, imitation = world.clerk(), InMemory(), HEADER.pack(MARKER, 7) + b"new"

    async def back_up():
        return await Backup(world.controller, world._dialer, store, Random(1)).create()

    async def version() -> int:
        return unpack_entry((await send(world, frames.READ, (frames.TTL, b"b", FOR_READ))).values[0]).version

    await clerk.put("a", "old")
    assert (await back_up()).format == FORMAT
    await world.crash_all()
    await world.start_all()  # The group now rises to the minimum level.
    await clerk.put("b", imitation)
    manifest, pairs = await back_up(), [(b"a", b"old"), (b"b", imitation)]
    assert manifest.format == FORMAT_WITH_VERSIONS
    await clerk.put("b", "after the backup")
    newest = await version()
    await clerk.delete_range("a", "z")
    with tempfile.TemporaryDirectory() as directory:
        work = Restore(store, Path(directory))
        ranges = await work.rebuild(manifest, None)
        assert list(work.pairs(ranges)) == pairs, "a put-back gets the values without their headers"
        size = sum(len(key + value) for key, value in pairs)
        assert await work.write(world.controller, world._dialer, ranges, "backup") == (2, size)
        work.close()
    assert [pair async for pair in clerk.scan()] == pairs and await version() > newest
