"""A restore brings back the retention rule of the restored time, and prints it."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv.wire.util.text import format_time
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.stores.open import open_store
from tests.doubles import inline
from tests.server.retained_changes import passed_time, retain
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

new_cluster = in_world(groups=(1, 2), controllers=1, replicas=1, shards=2)


@pytest.fixture(scope="module")
def without_threads():
    with mock.patch.object(asyncio, "to_thread", inline):
        yield


@pytest.fixture(scope="module")
def archive(tmp_path_factory, without_threads):
    """A location, and for each prefix a time at which the rule had it. Only the first precedes the backup."""
    url, times = str(tmp_path_factory.mktemp("archive")), {}

    @new_cluster
    async def scenario(world):
        for prefixes in [(b"first/",), (b"second/",), (), (b"newest/",)]:
            await retain(world, *prefixes)
            if not times:
                assert (await Console(world).type("backup", "create", url)).exit_code == 0
            times[prefixes] = format_time(round(1000 * await passed_time(world)))
        await asyncio.sleep(5)
        archiver = Archiver(world.controller, world._dialer, open_store(url))
        await archiver.start()
        await archiver.run_round()

    scenario()
    return url, times


@pytest.mark.parametrize("prefixes", [(b"first/",), (b"second/",), (), (b"newest/",)])
@new_cluster
async def test_a_restore_has_the_rule_of_its_time(world, *, archive, prefixes):
    url, times = archive

    at = [] if prefixes == (b"newest/",) else ["--at", times[prefixes]]
    result = await Console(world).type("restore", url, *at)
    assert result.exit_code == 0, result.output
    rule = (await world.config()).retention
    assert (rule.prefixes if rule else ()) == prefixes
    assert ("restored the retention rule" in result.stdout) == bool(prefixes)
    assert all(f"'{each.decode()}' are retained for 1h" in result.stdout for each in prefixes)


@new_cluster
async def test_a_cluster_keeps_its_own_rule_and_the_restore_says_so(world, *, archive):
    await retain(world, b"own/")
    report = json.loads((await Console(world).type("restore", archive[0], "-o", "json")).stdout)
    assert "keeps its own" in report["retention"] and "newest/" in report["retention"]
    assert (await world.config()).retention.prefixes == (b"own/",)
