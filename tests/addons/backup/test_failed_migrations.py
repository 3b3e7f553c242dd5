"""Keys come back from the archive if a group fails around a migration, and no backup trusts a recovered map."""

import asyncio
import json
import re

import pytest

from shardkv.wire.util.text import format_time
from shardkv_addons.backup.admin.archiving import BACKUP_BACKOFF_SECONDS, keep_trying
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.creation.schedule import Schedule
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.failed_migrations import KEYS, simulate
from tests.sim.backups.writers import true_ms
from tests.sim.faults.disasters import Survivor

pytestmark = pytest.mark.costly

# Each scenario has the number of the last write that the archive has, and that of the advised consistent time.
SCENARIOS = [
    ("write round write move-and-lag:2 write", 2, 2),
    ("write round write lag:0 move-and-lag:2 lag:1 write", 2, 2),
    ("write round write lag:2 move:2 split write", 2, 2),
    ("write round split write lag:2 leave:1 write", 2, 2),
    ("write lag:2 move:2 move:1 round write move:2 write", 2, 1),  # The archive forks.
    ("write round write move:2 write lose:2", 2, 1),
    ("write round write move:2 write round write lose:2", 3, 3),
    ("write round write join:3 move:3 write lose:3", 2, None),
    ("write join:3 round write move:3 write move:2 write lose:2", 3, 1),
    ("write round write round lose:1", 2, 2),
]


@pytest.mark.parametrize(("words", "archived", "consistent"), SCENARIOS)
def test_the_newest_archived_values_come_back_and_all_advised_times_work(words, archived, consistent):
    async def check(scenario):
        await scenario.fail_and_repair()
        assert not any(await scenario.values())
        output = await scenario.put_back()
        assert await scenario.values() == [archived] * len(KEYS)
        (time,) = set(re.findall(r"consistent state, run .* --at (\S+)`", output))
        values = await scenario.restore(time)
        assert consistent is None or values == [consistent] * len(KEYS)
        for time in await scenario.advised_times("latest", format_time(scenario.outage_ms)):
            await scenario.restore(time)

    simulate(words, check)


@pytest.mark.parametrize(
    "words",
    [
        "write round gap:2 lag:2",  # The gap of a quiet group hides its recovery.
        "write round gap:2 gap:1 lag:2",
        "lag:1 write round gap:2",
        "write round gap:1 round lose:1",
        "write round gap:2 gap:1 round lose:1",
    ],
)
def test_a_gap_after_the_last_round_takes_back_no_archived_write(words):
    async def check(scenario):
        await scenario.fail_and_repair()
        assert scenario.archiver.breaks
        await scenario.clerk.delete_range(b"", b"")
        await scenario.put_back()
        assert await scenario.values() == [1] * len(KEYS)

    simulate(words, check)


def test_a_lost_group_comes_back_up_to_its_own_gap_although_another_was_archived_for_longer():
    async def check(scenario):
        await scenario.archive()
        (gap,) = await RecoveryWindows(scenario.store).final_gaps(await catalog.find(scenario.store, ""))
        scenario.lost.update({1, 2})
        await scenario.fail_and_repair()
        output = await scenario.put_back()
        assert await scenario.values() == [1] * len(KEYS)
        assert f"the writes of group 1 after {format_time(gap.after_ms)} cannot be recovered" in output

    simulate("join:3 backup round write round gap:1 round", check)


@pytest.mark.parametrize("failures", ["lose:1 lose:2", "lag:1 lag:2"])
def test_a_failed_groups_entries_count_although_its_watermark_is_older_than_the_backup(failures):
    async def check(scenario):
        store = scenario.store
        stale = {name: data for name, data in store.objects.items() if re.search(r"/1-\w+/watermark", name)}
        for word in (*failures.split(), "write"):
            await scenario.step(word)
        other = next(each for each in (await scenario.world.config()).in_order if each.gid == 2)
        await scenario.clerk.put(other.start, "This write dates the failure of group 2.")
        await scenario.step("round")
        await scenario.fail_and_repair()
        store.objects |= stale  # The archiver could write the segments of group 1, but not its watermark.
        await scenario.put_back()
        assert await scenario.values() == [1] * len(KEYS)

    simulate("join:3 round backup", check)


def test_a_refusal_because_of_a_healthy_groups_gap_names_the_keys_to_leave_out():
    async def check(scenario):
        await scenario.fail_and_repair()
        refused = await scenario.operator.type("backup", "put-back", "URL", "--before-loss")
        assert refused.exit_code == 1
        (start,) = re.findall(r"If no keys from (\S+) to .* give a range without them", refused.output)
        await scenario.run(f"backup put-back URL '' {start} --before-loss")
        assert await scenario.values() == [2] * len(KEYS)

    simulate("write round gap:2 write round round lose:1", check)


def test_lost_keys_whose_move_lies_in_a_gap_come_back_from_the_listed_time():
    async def check(scenario):
        await scenario.fail_and_repair()
        refused = await scenario.operator.type("backup", "put-back", "URL", "--before-loss")
        assert refused.exit_code == 1 and "the time that `shardkv backup list` shows" in refused.output
        (backup,) = json.loads(await scenario.run("backup list URL -o json"))
        await scenario.run(f"backup put-back URL --at {backup['archived_until']}")
        assert await scenario.values() == [1] * len(KEYS)

    simulate("write round lag:2 move:2 write compact:1 restart:1", check)


def test_a_group_whose_archive_is_behind_the_backup_comes_from_the_backup_beside_another_failure():
    async def check(scenario):
        scenario.survivors[1].lose_others()
        await scenario.clerk.put("zz", "Only the archive has this write of group 2.")
        await scenario.fail_and_repair()
        assert "earlier incident" not in await scenario.put_back()
        assert await scenario.values() == [1] * len(KEYS)

    simulate("lag:1 write backup lag:2", check)


def test_a_later_gap_does_not_hide_the_values_that_a_lost_target_got_from_its_source():
    async def check(scenario):
        await scenario.fail_and_repair()
        for word in ("gap:1", "round"):
            await scenario.step(word)
        assert scenario.archiver.breaks
        await scenario.put_back()
        assert await scenario.values() == [2] * len(KEYS)

    simulate("write round write move:2 write lose:2", check)


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_group_that_seems_recovered_before_another_has_failed_gets_its_lost_keys_back(is_compacted):
    """By its own slow clock, group 1 is recovered before the archive of group 2 ends.

    If its survivor has compacted its log, the new series cannot be joined to the old one.
    """

    async def check(scenario):
        await scenario.archiver.run_round()
        for survivor in scenario.survivors.values():
            await survivor.recover(true_ms() - TOLERANCE_MS)
        await scenario.operator.repair()
        await scenario.archive()
        output = await scenario.put_back()
        assert await scenario.values() == [1] * len(KEYS)
        assert "earlier incident" not in output

    compaction = "move:2 move:1 round compact:1" if is_compacted else ""
    simulate(f"slow-clock:1 {compaction} lag:1 lag:2 move:2 move:1 write", check)


@pytest.mark.parametrize("words", ["write round write join:3 move:2 lose:2", "write lag:2 move:2 write round"])
def test_moves_after_the_repair_do_not_hide_the_lost_keys(words):
    async def check(scenario):
        await scenario.fail_and_repair()
        for word in ("join:3" if "join" not in words else "round", "move:3", "move:1", "move:3", "round"):
            await scenario.step(word)
        await scenario.put_back()
        assert await scenario.values() == [2] * len(KEYS)

    simulate(words, check)


def test_a_move_after_a_recovery_that_needs_no_repair_does_not_hide_the_lost_keys():
    async def check(scenario):
        await scenario.fail_and_repair()
        for word in ("move:2", "move:1", "round"):
            await scenario.step(word)
        assert not any(await scenario.values())
        await scenario.put_back()
        assert await scenario.values() == [1] * len(KEYS)

    simulate("lag:1 write round", check)


def test_a_source_does_not_stand_in_for_a_target_whose_archive_has_a_gap():
    async def check(scenario):
        await scenario.fail_and_repair()
        store = scenario.store
        await store.delete(min([item.name async for item in store.list("archive/") if "/3-" in item.name]))
        done = await scenario.operator.type("backup", "put-back", "URL", "--before-loss")
        assert done.exit_code == 1 and re.search("archive of group 3 .* has a gap", done.stderr), done.output
        assert not any(await scenario.values())

    simulate("write join:3 move:3 write round write round move:2 write lose:2", check)


def test_a_backup_after_a_repair_separates_it_from_the_next_incident():
    async def check(scenario):
        await scenario.fail_and_repair()
        await scenario.put_back()
        scenario.lost.clear()
        scenario.operator.transcript.clear()
        for word in ("backup", "write", "round", "write", "lag:3", "move:3", "write"):
            await scenario.step(word)
        await scenario.fail_and_repair()
        await scenario.put_back()
        assert await scenario.values() == [5] * len(KEYS)

    simulate("join:3 write round write move:2 write lose:2", check)


def test_a_backup_that_is_ahead_of_the_survivor_and_the_archive_is_used_despite_a_later_move():
    async def check(scenario):
        await scenario.survivors.pop(1).recover()
        await asyncio.sleep(10)
        for word in ("round", "move:2", "round"):
            await scenario.step(word)
        await scenario.put_back()
        assert await scenario.values() == [1] * len(KEYS)

    simulate("lag:1 write backup", check)


def test_backups_and_restores_wait_for_the_rebuild_of_a_recovered_map():
    async def check(scenario):
        world, store, notes = scenario.world, scenario.store, []
        for survivor in scenario.survivors.values():
            await survivor.recover()
        await asyncio.sleep(15)
        before = [item.name async for item in store.list("")]
        for line in ("backup create URL", "restore URL"):
            done = await scenario.operator.type(*line.split())
            assert done.exit_code == 1 and "`shardkv admin rebuild-map`" in done.stderr, done.output
        assert [item.name async for item in store.list("")] == before

        def new_backup():
            return Backup(world.controller, world._dialer, store, world.rng)

        schedule = Schedule(
            world.controller, world._dialer, store, scenario.archiver, new_backup, 1.0, None, notes.append
        )
        running = asyncio.create_task(
            keep_trying("it", schedule.run_once, BACKUP_BACKOFF_SECONDS, notes.append)
        )
        await asyncio.sleep(10)
        assert "rebuild-map" in notes[-1] and len(await catalog.list_backups(store)) == 1
        await scenario.operator.repair()
        await running
        _, newest = await catalog.list_backups(store)
        assert sorted(newest.groups) == [1, 2, 3]

    simulate("write lag:0 lag:1 join:3 move:3 write", check)


def test_a_backup_succeeds_while_a_recovered_group_has_one_replica():
    async def check(scenario):
        await Survivor(scenario.world, 1).recover()
        await scenario.run("backup create URL")
        await scenario.clerk.delete_range(b"", b"")
        await scenario.run("restore URL")
        assert await scenario.values() == [1] * len(KEYS)

    simulate("write", check)
