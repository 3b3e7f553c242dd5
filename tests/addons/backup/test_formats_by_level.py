"""Backups and the archive use zstd and digests of columns only once a group's level allows that."""

import json
from dataclasses import replace

import pytest

from shardkv.state import commands
from shardkv.state.digests import DigestFormat
from shardkv.wire.kv.features import Feature
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.history.archive import WATERMARK_FORMAT, WATERMARK_FORMAT_WITH_ZSTD
from shardkv_addons.backup.manifest import (
    FORMAT_WITH_PREDECESSORS,
    FORMAT_WITH_VERSIONS,
    FORMAT_WITH_ZSTD,
    Damaged,
    GroupBackup,
    Manifest,
)
from shardkv_addons.backup.stores.store import ZSTD_START
from tests.addons.backup.busy_cluster import Run, simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.server.feature_levels import supporting
from tests.sim.world import in_world

LEVEL = Feature.FAST_BACKUPS.level


def zstd_directories(store):
    return {name.partition("/")[0] for name, data in store.objects.items() if data.startswith(ZSTD_START)}


def watermark_formats(store):
    return {json.loads(data)["format"] for name, data in store.objects.items() if name.endswith("watermark")}


@pytest.mark.costly
@supporting(LEVEL - 1)
@simulated_backups()
@in_world(groups=(1, 2), controllers=1)
async def test_the_formats_change_with_the_first_group_that_rises(world):
    clerk, store, pairs = world.clerk(), InMemory(), {}
    archiver = Archiver(world.controller, world._dialer, store)

    async def back_up(value):
        pairs.update(dict.fromkeys(["a" + value, "z" + value], value))
        for key in pairs:
            await clerk.put(key, pairs[key])
        run = Run(world, store=store)
        manifest = await run
        await archiver.start()
        await archiver.run_round()
        assert [len(group.replicas) for group in manifest.groups.values()] == [3, 3]
        assert await run.restore() == pairs
        return manifest.format, [group.digest_format for _, group in manifest.all_groups()]

    assert await back_up("old") == (FORMAT_WITH_VERSIONS, [DigestFormat.PAIRS] * 2)
    assert not zstd_directories(store) and watermark_formats(store) == {WATERMARK_FORMAT}

    await (await world.leader(2)).raft.propose(commands.raise_level(LEVEL))
    assert await back_up("new") == (FORMAT_WITH_ZSTD, [DigestFormat.PAIRS, DigestFormat.COLUMNS])
    assert zstd_directories(store) == {"chunks", "archive"}
    assert WATERMARK_FORMAT_WITH_ZSTD in watermark_formats(store)


def manifest_of(format, digest_format):
    group = GroupBackup(1, 1, "0f" * 8, digest_format=digest_format)
    return Manifest("id", "c", 1, 1, groups={1: group}, predecessors=[(1, replace(group))], format=format)


def test_only_the_newest_manifest_names_the_format_of_its_digests():
    old = manifest_of(FORMAT_WITH_PREDECESSORS, DigestFormat.PAIRS)
    new = manifest_of(FORMAT_WITH_ZSTD, DigestFormat.COLUMNS)
    assert b"digest_format" not in old.encode()
    assert [Manifest.decode("x", each.encode()) for each in (old, new)] == [old, new]


def test_an_unknown_format_of_digests_is_rejected():
    with pytest.raises(Damaged, match="x is corrupt"):
        Manifest.decode("x", manifest_of(FORMAT_WITH_ZSTD, len(DigestFormat)).encode())
