"""`restore` and `put-back` name the incidents of a simulated cluster, and advise commands that work."""

import asyncio
import json
import re
import shlex
from random import Random
from unittest import mock

import pytest

from shardkv.wire.util.text import format_time
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.archive_check import ArchiveCheck
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.in_memory import InMemory
from tests.doubles import inline
from tests.sim.faults.disasters import Survivor
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly


class Operator:
    def __init__(self, world, store):
        self.world, self.store, self.clerk = world, store, world.clerk()

    def now_ms(self):
        return self._time.now_ms()

    async def begin(self):
        self._time = (await self.world.leader(1)).group.cluster_time
        shards = (await self.world.config()).by_id.values()
        self.keys = {shard.gid: shard.start + b"!" for shard in shards}
        await self.back_up()

    async def write(self):
        for key in self.keys.values():
            await self.clerk.put(key, "value")

    async def back_up(self):
        await asyncio.sleep(1)
        await Backup(self.world.controller, self.world._dialer, self.store, Random(self.now_ms())).create()

    async def archive(self):
        await asyncio.sleep(1)
        archiver = Archiver(self.world.controller, self.world._dialer, self.store, self.now_ms)
        await archiver.start()
        await archiver.run_round()
        return archiver

    async def lose(self, gid):
        self.world.wipe_group(gid)
        await asyncio.sleep(15)
        await self.run(f"admin leave {gid} --data-is-lost --yes --wait")

    async def recover(self, lagging, is_backed_up=False):
        """Write, and recover all groups in turn. Returns a time just before the failure."""
        world = self.world
        for gid in lagging:
            world.kill(world.of(gid)[0], power=False)
        await self.write()
        await (self.back_up() if is_backed_up else self.archive())
        await asyncio.sleep(1)
        failure = format_time(self.now_ms())
        for gid in sorted(self.keys):
            await asyncio.sleep(3)
            await world.recover(world.of(gid)[0], self.now_ms())
        assert await self.clerk.count() == len(self.keys) - len(lagging)
        return failure

    async def work(self, seconds=60):
        """Write to all groups after a pause, and archive that."""
        await asyncio.sleep(seconds)
        await self.write()
        await self.archive()

    async def suffer(self, kind, gid):
        """Lose or recover a group. After a "fork", the group lacks archived entries."""
        survivor = Survivor(self.world, gid) if kind == "fork" else None
        await self.work(5)
        await asyncio.sleep(5)
        if kind == "loss":
            await self.lose(gid)
        else:
            await (survivor or Survivor(self.world, gid)).recover(self.now_ms())

    async def run(self, line, status=0):
        done = await Console(self.world).type(*shlex.split(line))
        assert done.exit_code == status, (done.output, done.exception)
        return done

    async def restore(self, line):
        """Returns the number of keys, and the warnings."""
        await self.clerk.delete_range(b"", b"")
        report = json.loads((await self.run(f"{line} -o json")).stdout)
        return report["keys"], report["warnings"]


def advised(text):
    return re.search(r"For the state before it, use `shardkv (.*?)`", text)[1]


@pytest.fixture
def simulate(monkeypatch):
    store = InMemory()
    monkeypatch.setattr(asyncio, "to_thread", inline)
    for command in ("backup", "restore"):
        monkeypatch.setattr(f"shardkv_addons.backup.cli.{command}.open_given_store", lambda *_: store)

    def run(scenario, groups=(1, 2), replicas=1):
        @in_world(groups=groups, shards=len(groups), replicas=replicas, controllers=1)
        async def in_cluster(world):
            operator = Operator(world, store)
            await operator.begin()
            await scenario(operator)
            for manifest in await catalog.list_backups(store):  # No incident looks like a corrupt archive.
                await ArchiveCheck(store).verify(manifest)

        in_cluster()

    return run


@pytest.mark.parametrize("is_backed_up_again", [False, True])
def test_a_time_after_a_loss_names_the_group_and_the_command_for_the_time_before(simulate, is_backed_up_again):
    async def scenario(operator):
        await operator.write()
        await operator.archive()
        await operator.lose(2)
        if is_backed_up_again:
            await operator.back_up()
        await operator.archive()
        preview = await operator.run("backup put-back URL --prefix O --at latest --dry-run")
        assert "URL --prefix O --dry-run --at" in preview.stderr and "--before-loss" in preview.stderr
        assert "Its keys come back" not in preview.stderr
        assert "(group 2 was lost)" in preview.stderr
        assert "1 would come back" in (await operator.run(advised(preview.stderr))).stdout
        keys, (warning,) = await operator.restore("restore URL --region r --at latest")
        assert keys == 1 and "group 2 was lost" in warning and "URL --region r --at 2" in warning
        assert warning.endswith("on an empty cluster")
        assert ("had left" in warning) != is_backed_up_again
        assert await operator.restore(advised(warning)) == (2, [])
        await operator.clerk.delete_range(b"", b"")
        assert "group 2 was lost" in (await operator.run("restore URL")).stdout

    simulate(scenario)


def test_without_a_time_no_command_uses_a_backup_that_the_archive_continues(simulate):
    async def scenario(operator):
        clerk = operator.clerk
        await clerk.put("key", "old")
        await operator.back_up()
        await clerk.delete("key")
        assert "1 is back" in (await operator.run("backup put-back URL")).stdout
        await clerk.put("key", "new")
        await operator.archive()
        await clerk.delete("key")
        refused = await operator.run("backup put-back URL", status=1)
        assert await clerk.get("key") is None
        await operator.run(re.search(r"own values, run `shardkv (.*?)`", refused.stderr)[1])
        assert await clerk.get("key") == b"old"
        assert await operator.restore("restore URL") == (1, []) and await clerk.get("key") == b"new"

        watermarks = {
            name: data for name, data in operator.store.objects.items() if name.endswith("/watermark")
        }
        operator.store.objects |= dict.fromkeys(watermarks, b"corrupt")
        await clerk.delete("key")
        await operator.run("backup put-back URL", status=1)
        assert "--at latest" in (await operator.run("restore URL", status=1)).stderr
        await operator.restore("restore URL --at latest")
        assert await clerk.get("key") == b"old"
        operator.store.objects |= watermarks

    simulate(scenario)


def test_a_group_that_has_left_with_no_data_is_no_incident(simulate):
    async def scenario(operator):
        await operator.write()
        archiver = await operator.archive()
        await operator.world.leave(2)
        await operator.world.settle()
        await archiver.run_round()
        operator.world.wipe_group(2)
        await operator.archive()
        assert await operator.restore("restore URL --at latest") == (2, [])
        await operator.back_up()
        assert await operator.restore("restore URL --at latest") == (2, [])

    simulate(scenario)


def test_before_loss_covers_the_recovery_of_a_group_that_has_left_since(simulate):
    async def scenario(operator):
        world = operator.world
        survivor = Survivor(world, 1)
        await operator.write()
        await operator.archive()
        await survivor.recover(operator.now_ms())
        await world.leave(1)
        await world.settle()
        assert "1 is back" in (await operator.run("backup put-back URL --before-loss")).stdout

    simulate(scenario)


@pytest.mark.parametrize("has_incident", [False, True])
def test_before_loss_ignores_a_drained_group_that_the_controllers_have_forgotten(simulate, has_incident):
    async def scenario(operator):
        world, clerk = operator.world, operator.clerk
        await clerk.put("deleted", "value")
        await world.leave(2)
        await world.settle()
        await operator.archive()
        world.kill(world.of(2)[0])
        await clerk.delete("deleted")
        await operator.work()
        for gid in (0, 1) if has_incident else (0,):
            await Survivor(world, gid).recover(operator.now_ms())
        await asyncio.sleep(15)
        await operator.run("admin rebuild-map --yes")
        await operator.archive()
        done = await operator.run("backup put-back URL --before-loss", status=0 if has_incident else 1)
        assert await clerk.get("deleted") is None and "group 2" not in done.output
        if has_incident:
            consistent = re.search(r"consistent state, run `shardkv (.*?)`", done.stderr)[1]
            assert await operator.restore(consistent) == (2, [])
        else:
            assert "no backup from before the loss" in done.stderr

    simulate(scenario)


def test_before_loss_covers_a_drained_group_that_has_joined_again_unseen_by_the_archiver(simulate):
    async def scenario(operator):
        world = operator.world
        await operator.write()
        await world.leave(2)
        await world.settle()
        await operator.archive()
        await world.join(2)
        await world.settle()
        await operator.lose(2)
        assert "1 is back" in (await operator.run("backup put-back URL --before-loss")).stdout

    simulate(scenario)


@pytest.mark.parametrize(
    ("first", "second", "gid"),
    [
        ("loss", "loss", 2),
        ("loss", "recovery", 2),
        ("recovery", "loss", 2),
        ("recovery", "recovery", 2),
        ("recovery", "recovery", 3),
        ("fork", "fork", 3),
    ],
)
def test_before_loss_puts_back_the_newest_values_from_before_each_incident(simulate, first, second, gid):
    async def scenario(operator):
        await operator.clerk.put("!deleted", "value")
        await operator.clerk.put("!updated", "old")
        await operator.clerk.put("!expired", "old")
        await operator.suffer(first, 3)
        await operator.clerk.put("!updated", "new")
        await operator.clerk.put("!expired", "new", ttl=1000)
        await operator.clerk.delete("!deleted")
        await operator.archive()
        await operator.work()
        await operator.suffer(second, gid)
        await operator.archive()
        await operator.clerk.delete_range(b"", b"")
        with mock.patch(
            "shardkv_addons.backup.admin.put_back.read_cluster_time", return_value=operator.now_ms() + 2_000_000
        ):
            preview = await operator.run("backup put-back URL --before-loss --dry-run -o json")
            assert json.loads(preview.stdout)["missing"] == 5 and await operator.clerk.count() == 0
            done = await operator.run("backup put-back URL --before-loss")
        assert re.findall(r"(\d+) (?:is|are) back", done.stdout) == ["4", "1"]
        assert "earlier incident" not in done.stderr
        values = [await operator.clerk.get(key) for key in ("!deleted", "!updated", "!expired")]
        assert values == [b"value", b"new", None]

    simulate(scenario, groups=(1, 2, 3))


@pytest.mark.parametrize("first", ["loss", "fork"])
def test_the_recovery_of_a_group_that_was_idle_since_an_incident_is_a_second_one(simulate, first):
    async def scenario(operator):
        await operator.suffer(first, 3)
        await asyncio.sleep(10)
        await operator.clerk.put("!between", "value")
        await operator.archive()
        await asyncio.sleep(60)
        await operator.archive()
        await Survivor(operator.world, 2).recover(operator.now_ms())
        await operator.archive()
        await operator.clerk.delete("!between")
        await operator.run("backup put-back URL --before-loss")
        assert await operator.clerk.count() == 4

    simulate(scenario, groups=(1, 2, 3))


@pytest.mark.parametrize("first", ["loss", "recovery"])
@pytest.mark.parametrize("second", ["loss", "fork"])
def test_before_loss_covers_an_incident_from_before_the_archivers_first_start(simulate, first, second):
    async def scenario(operator):
        survivor = Survivor(operator.world, 3) if first == "recovery" else None
        await operator.clerk.put(operator.keys[3] + b"first", "value")
        await operator.back_up()
        await (survivor.recover(operator.now_ms()) if survivor else operator.lose(3))
        await operator.work()
        survivor = Survivor(operator.world, 2) if second == "fork" else None
        await operator.clerk.put(operator.keys[2] + b"second", "value")
        await operator.archive()
        await (survivor.recover(operator.now_ms()) if survivor else operator.lose(2))
        await operator.run("backup put-back URL --before-loss")
        assert await operator.clerk.count() == 5

    simulate(scenario, groups=(1, 2, 3))


@pytest.mark.parametrize("second", ["loss", "recovery", "fork"])
def test_a_failure_that_is_repaired_in_steps_is_one_incident(simulate, second):
    async def scenario(operator):
        world = operator.world
        first, lagging = Survivor(world, 2), Survivor(world, 3)
        await operator.write()
        archiver = await operator.archive()
        survivor = lagging if second == "fork" else Survivor(world, 3)
        survivor.lose_others()
        await asyncio.sleep(10)
        await first.recover(operator.now_ms())
        await asyncio.sleep(60)
        await operator.clerk.put(operator.keys[2] + b"later", "value")
        await archiver.run_round()
        await (operator.lose(3) if second == "loss" else survivor.recover(operator.now_ms()))
        await operator.archive()
        await operator.run("backup put-back URL --before-loss")
        assert await operator.clerk.count() == 4

    simulate(scenario, groups=(1, 2, 3))


def test_before_loss_names_the_command_for_an_earlier_loss(simulate):
    async def scenario(operator):
        await operator.write()
        await operator.archive()
        await operator.lose(3)
        await operator.archive()
        await operator.back_up()
        await operator.lose(2)
        done = await operator.run("backup put-back URL --before-loss")
        assert "Its keys come back" in done.stderr
        assert "1 is back" in done.stdout and "(group 3 was lost)" in done.stderr
        assert "also brings back keys that were deleted on purpose" in done.stderr
        await operator.run(advised(done.stderr))
        assert await operator.clerk.count() == 3

    simulate(scenario, groups=(1, 2, 3))


@pytest.mark.parametrize(
    ("lagging", "is_backed_up"), [((1, 2), False), ((1,), False), ((), False), ((1,), True)]
)
def test_before_loss_also_restores_the_writes_that_a_recovery_has_lost(simulate, lagging, is_backed_up):
    async def scenario(operator):
        await operator.recover(lagging, is_backed_up)
        for step in (asyncio.sleep(0), operator.archive(), operator.back_up()):
            await step
            done = await operator.run("backup put-back URL --before-loss --dry-run")
            assert f"{len(lagging)} would come back" in done.stdout
            assert "group 1 was recovered" in done.stderr and "earlier incident" not in done.stderr
        await operator.run("backup put-back URL --before-loss")
        assert await operator.clerk.count() == 2
        consistent = re.search(r"consistent state, run `shardkv (.*?)`", done.stderr)[1]
        assert await operator.restore(consistent) == (2, [])
        _, (warning,) = await operator.restore("restore URL --at latest")
        assert await operator.restore(advised(warning)) == (2, [])

    simulate(scenario, replicas=3)


def test_the_time_that_a_rejection_advises_suits_all_recovered_groups(simulate):
    async def scenario(operator):
        failure = await operator.recover(lagging=(1, 2))
        for _ in range(2):
            rejected = await operator.run(f"backup put-back URL --at {failure}", status=1)
            (moment,) = set(re.findall(r"20\d\d-[\d:.T-]+Z", rejected.stderr))
            assert "2 would" in (await operator.run(f"backup put-back URL --at {moment} --dry-run")).stdout
            await operator.archive()
        assert "--before-loss" in rejected.stderr
        assert "a recovery, use --before-loss" in (await operator.run("backup put-back URL", 1)).stderr
        keys, (warning,) = await operator.restore("restore URL --at latest")
        assert keys == 0 and advised(warning) == f"restore URL --at {moment}"

    simulate(scenario, replicas=3)


def test_the_command_for_a_lost_range_still_works_after_a_later_recovery(simulate):
    async def scenario(operator):
        await operator.write()
        await operator.archive()
        await operator.lose(2)
        await operator.back_up()
        await operator.world.recover(operator.world.of(1)[0], operator.now_ms())
        assert "0 are back" in (await operator.run("backup put-back URL --before-loss")).stdout
        done = await operator.run(f"backup put-back URL {operator.keys[2].decode()} --before-loss")
        assert "1 is back" in done.stdout and "Later, group 1 was recovered" in done.stderr

    simulate(scenario)
