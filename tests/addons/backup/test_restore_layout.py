"""A restore lays out the empty cluster, so that data which no single group can hold fits into it."""

import asyncio
import re
from collections import Counter
from functools import partialmethod
from unittest import mock

import pytest

from shardkv.client import BeingRestored
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.cli.backup_options import open_given_store
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring import cluster_writer, layout
from shardkv_addons.backup.restoring.cluster_writer import HAS_DATA, abort, list_all_locks
from shardkv_addons.backup.restoring.restore import Restore
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.restoring import everything, restore
from tests.addons.backup.small_disks import keys_by_group, separate_disks, small_cluster, user_pairs
from tests.compat.stored_clusters import unpack
from tests.sim import loop
from tests.sim.backups.writers import true_ms
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import FREE_BYTES

pytestmark = pytest.mark.costly

PAIRS = user_pairs(400)  # About 410 KB.
RATE = 50_000.0  # At this rate, the replicas measure their disks many times during a restore.


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "chunk_bytes", 10_000)


def run_in(cluster, scenario, **settings):
    async def main():
        async with small_cluster(*cluster, preflight=True, **settings) as world:
            await scenario(world)

    with simulated_backups():
        loop.run(main(), 5000.0)


async def restore_all(world, pairs=PAIRS):
    keys, _ = await restore(world, pairs=pairs, rate=RATE)
    assert keys == len(pairs) and await everything(world) == dict(pairs)


def manual_marks(world):
    auto = world.of(CONTROLLER)[0].controller.machine.auto
    return auto.pinned | auto.manual_boundaries


async def locks(world):
    return await list_all_locks(world.controller, world._dialer, await world.config())


async def split_at(world, key):
    await world.split((await world.config()).lookup(key).id, key)
    await world.settle()


async def move_to(world, key, gid):
    shard = (await world.config()).lookup(key)
    if shard.gid != gid:
        await world.move(shard.id, gid)
        await world.settle()


# ---- Data that needs several groups


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (separate_disks(4, 250_000), [100, 100, 100, 100]),
        (({1: "A", 2: "B", 3: "C"}, {"A": 100_000, "B": 400_000, "C": 300_000}), [50, 200, 150]),
        (({1: "A", 2: "A", 3: "B"}, {"A": 300_000, "B": 300_000}), [100, 100, 200]),
        (({1: "ABC", 2: "BCD", 3: "CDA", 4: "DAB"}, dict.fromkeys("ABCD", 400_000)), [100, 100, 100, 100]),
    ],
    ids=["equal disks", "different disks", "a shared disk", "four machines"],
)
def test_keys_with_one_prefix_are_spread_by_the_space_of_the_disks(cluster, expected):
    async def scenario(world):
        await restore_all(world)
        counts = await keys_by_group(world, PAIRS)
        assert [counts[gid] for gid in cluster[0]] == pytest.approx(expected, abs=16)
        assert not manual_marks(world), "the balancer may change the layout later"

    run_in(cluster, scenario, auto="on")


@pytest.mark.parametrize("disk_bytes", [250_000, 900_000], ids=["new map", "same map"])
def test_access_control_precedes_the_boundaries_which_reveal_keys(disk_bytes):
    async def scenario(world):
        before, seen = await world.config(), []

        async def prepare():
            assert await locks(world)
            seen.append(await world.config())

        with mock.patch.object(Restore, "write", partialmethod(Restore.write, prepare=prepare)):
            await restore_all(world)
        assert seen == [before]
        assert (await world.config() != before) == (disk_bytes < 400_000)

    run_in(separate_disks(2, disk_bytes), scenario)


def test_data_is_spread_although_it_would_fit_into_one_group(monkeypatch):
    monkeypatch.setitem(vars(BALANCER_OPTIONS), "min_size_difference_bytes", 100_000)

    async def scenario(world):
        await restore_all(world)
        assert len(await keys_by_group(world, PAIRS)) == 2

    run_in(separate_disks(2, 10_000_000), scenario)


@pytest.mark.parametrize(
    "cluster", [separate_disks(2, 900_000), separate_disks(2, 0)], ids=["known", "unknown"]
)
def test_little_data_leaves_the_map_as_it_is(cluster):
    async def scenario(world):
        before = await world.config()
        await restore_all(world)
        assert await world.config() == before

    run_in(cluster, scenario)


@pytest.mark.parametrize(("split_bytes", "shards"), [(100_000, 8), (400_000, 2), (420_000, 1)])
def test_no_shard_is_so_large_that_the_balancer_would_split_it(monkeypatch, split_bytes, shards):
    monkeypatch.setitem(vars(BALANCER_OPTIONS), "split_bytes", split_bytes)

    async def scenario(world):
        await restore_all(world)
        config = await world.config()
        counts = Counter(config.lookup(key).id for key, _ in PAIRS)
        assert len(counts) == shards and max(counts.values()) * 1011 < split_bytes
        assert not manual_marks(world)

    run_in(separate_disks(1, 1_000_000), scenario)


# ---- Refusals


def test_data_that_cannot_fit_is_refused_with_the_figures_and_changes_nothing():
    async def scenario(world):
        before = await world.config()
        figures = r"takes about 40\d\.\d kB.* the disk of g\d-1:1 would need 2\d\d\.\d kB, and has 189\.0 kB"
        with pytest.raises(BackupError, match=figures):
            await restore(world, pairs=PAIRS)
        assert await world.config() == before and not await locks(world)
        await restore_all(world, PAIRS[:350])

    run_in(separate_disks(2, 190_000), scenario)


def test_disks_that_are_enlarged_as_a_refusal_advises_get_no_warning():
    async def scenario(world):
        with pytest.raises(BackupError) as refusal:
            await restore(world, pairs=PAIRS)
        for gid, growth_kb in re.findall(r"the disk of g(\d)-1:1 by ([\d.]+) kB", str(refusal.value)):
            world.of(int(gid))[0].disk_bytes += round(float(growth_kb) * 1000)
        await asyncio.sleep(1)
        await restore(world, pairs=PAIRS, warn=pytest.fail)

    run_in(separate_disks(2, 190_000), scenario)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_tight_restore_warns_before_it_changes_anything(is_repeated):
    async def scenario(world):
        if is_repeated:
            await interrupt_at(world, 100_000)
        before = await world.config(), await locks(world)
        with pytest.raises(BackupError, match=r"^disk space is tight.* enlarge the disk of g\d-1:1 by 1\d\d"):
            await restore(world, pairs=PAIRS, warn=interrupt)
        assert (await world.config(), await locks(world)) == before

    def interrupt(warning):
        raise BackupError(warning)

    run_in(separate_disks(2, 300_000), scenario)


def test_a_small_disk_in_the_minority_does_not_prevent_a_restore():
    run_in(({1: "ABC"}, {"A": 500_000, "B": 500_000, "C": 100_000}), restore_all)


def test_a_cluster_with_data_keeps_its_map():
    async def scenario(world):
        await world.clerk().put(b"z", b"mine")
        before = await world.config()
        with pytest.raises(BackupError, match=HAS_DATA):
            await restore(world, pairs=PAIRS)
        assert await world.config() == before and await everything(world) == {b"z": b"mine"}

    run_in(separate_disks(4, 250_000), scenario)


def test_a_group_that_does_not_learn_the_map_ends_the_restore_until_it_does():
    async def scenario(world):
        world.network.isolate("g2-1:1", world.controllers)
        with pytest.raises(BackupError, match="group 2 has not learned the new shard map within 60 s"):
            await restore(world, pairs=PAIRS)
        world.network.heal()
        await restore_all(world)

    run_in(separate_disks(2, 300_000), scenario)


# ---- A layout that the operator has prepared


@pytest.mark.parametrize("is_moved", [True, False], ids=["split and moved", "only split"])
def test_a_prepared_layout_is_kept_if_the_data_fits(is_moved):
    async def scenario(world):
        await split_at(world, PAIRS[20][0])
        if is_moved:
            await move_to(world, PAIRS[20][0], 1)
        before, marks = await world.config(), manual_marks(world)
        await restore_all(world)
        assert await world.config() == before and manual_marks(world) == marks

    run_in(separate_disks(3, 450_000), scenario)


@pytest.mark.parametrize("is_moved", [True, False], ids=["two groups", "one group"])
def test_a_restore_warns_if_a_kept_layout_gives_all_data_to_one_group(is_moved):
    async def scenario(world):
        await split_at(world, PAIRS[20][0])
        if is_moved:
            await move_to(world, PAIRS[20][0], 1)
        warnings = []
        await restore(world, pairs=PAIRS, rate=RATE, warn=warnings.append)
        assert any("gets all of the data" in each for each in warnings) != is_moved

    run_in(separate_disks(3, 450_000), scenario)


def test_a_prepared_layout_is_replaced_if_the_data_does_not_fit():
    async def scenario(world):
        await split_at(world, PAIRS[20][0])
        await move_to(world, PAIRS[20][0], 1)
        await restore_all(world)
        assert len(await keys_by_group(world, PAIRS)) == 3

    run_in(separate_disks(3, 370_000), scenario)


def test_the_splits_that_give_each_group_a_shard_are_no_prepared_layout():
    async def scenario(world):
        await split_at(world, b"m")
        await restore_all(world)
        assert len(await keys_by_group(world, PAIRS)) == 2

    run_in(separate_disks(2, 450_000), scenario, shards=1)


# ---- Interruptions


READS = ("ctl.query", "ctl.status", "kv.status", "kv.log")


async def restore_until_call(world, calls):
    """Run a restore that is killed after so many calls. Returns whether it had begun to write by then.

    Reads are not counted, because a kill after one leaves the same state as a kill before it.
    """
    killed, methods, call = asyncio.Event(), [], world._dialer.call

    async def counted_call(address, method, *arguments):
        changes = sum(earlier not in READS for earlier in methods)
        methods.append(method)
        if changes >= calls or method == "kv.restore_chunk":
            killed.set()
            await asyncio.Future()
        return await call(address, method, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world._dialer, "call", counted_call)
        task = asyncio.create_task(restore(world, pairs=PAIRS))
        await killed.wait()
        task.cancel()
        await asyncio.wait([task])
    return "kv.restore_chunk" in methods


@pytest.mark.parametrize("first_call", range(6))
@pytest.mark.parametrize("has_disk_shrunk", [False, True])
def test_a_restore_that_is_killed_at_any_call_of_the_layout_continues(monkeypatch, first_call, has_disk_shrunk):
    """With a disk that has shrunk meanwhile, the second run must revise the changes of the first."""
    monkeypatch.setitem(vars(BALANCER_OPTIONS), "split_bytes", 120_000)
    calls, is_past_layout = first_call, False

    async def scenario(world):
        nonlocal is_past_layout
        is_past_layout = await restore_until_call(world, calls)
        if has_disk_shrunk:
            world.of(1)[0].disk_bytes = 60_000
            await asyncio.sleep(1)
        await restore_all(world)
        await world.settle()
        config = await world.config()
        assert max(Counter(config.lookup(key).id for key, _ in PAIRS).values()) < 120
        assert not manual_marks(world)

    while not is_past_layout:
        run_in(separate_disks(3, 250_000), scenario, shards=3, seed=calls)
        calls += 6


async def interrupt_at(world, written_bytes):
    task = asyncio.create_task(restore(world, pairs=PAIRS, rate=RATE))
    while sum(world.used_bytes(process) for process in world.processes.values() if process.gid) < written_bytes:
        await asyncio.sleep(0.1)
    task.cancel()
    await asyncio.sleep(1)


async def fail_in_the_default_map(world):
    """Do what releases up to 0.16 did: write everything to one group, and leave the shards locked."""
    with mock.patch("shardkv_addons.backup.restoring.restore.lay_out"):
        await interrupt_at(world, 150_000)


def test_a_restore_that_has_filled_one_group_is_repeated_in_a_new_layout():
    async def scenario(world):
        await fail_in_the_default_map(world)
        await restore_all(world)

    run_in(separate_disks(3, 200_000), scenario)


@pytest.mark.parametrize("is_prepared", [False, True])
def test_a_restore_that_has_run_out_of_space_despite_the_estimate_uses_added_groups(monkeypatch, is_prepared):
    """The values compress well, but the simulator's engine stores them as they are."""
    monkeypatch.setitem(FREE_BYTES, Space.LOW, 100_000)  # With this reserve, no disk becomes FULL.
    pairs = [(key, bytes(len(value))) for key, value in PAIRS]

    async def scenario(world):
        await world.leave(3, 4)
        await world.settle()
        if is_prepared:
            await split_at(world, pairs[20][0])
        with pytest.raises(BackupError, match="Add machines"):
            await restore(world, pairs=pairs, rate=RATE)
        await world.join(3, 4)
        await restore_all(world, pairs)

    run_in(separate_disks(4, 250_000), scenario)


def test_a_repetition_trusts_the_compressed_size_while_no_disk_is_low(monkeypatch):
    pairs = [(key, bytes(len(value))) for key, value in PAIRS]

    async def scenario(world):
        await fail_in_the_default_map(world)
        monkeypatch.delattr(layout, "locked_cluster")
        monkeypatch.setattr(cluster_writer.Installer, "install", mock.AsyncMock())
        before = await world.config()
        await restore(world, pairs=pairs)
        assert await world.config() == before

    run_in(separate_disks(3, 200_000), scenario)


def test_changes_that_wait_for_the_locks_of_a_failed_restore_take_effect_first():
    async def scenario(world):
        await fail_in_the_default_map(world)
        config = await world.config()
        shard = config.lookup(PAIRS[150][0])
        await world.split(shard.id, PAIRS[150][0])
        await world.move(shard.id, 3 - shard.gid)
        prepared, marks = await world.config(), manual_marks(world)
        await restore_all(world)
        assert await world.config() == prepared and manual_marks(world) == marks

    run_in(separate_disks(2, 300_000), scenario)


def test_a_repetition_counts_the_interrupted_data_as_free_and_keeps_clients_out(monkeypatch):
    async def scenario(world):
        await interrupt_at(world, 300_000)
        with pytest.raises(BeingRestored):
            await world.clerk(1.0).get(PAIRS[0][0])
        monkeypatch.delattr(layout, "locked_cluster")  # Its end would open the cluster for a moment.
        await restore_all(world)

    run_in(separate_disks(2, 240_000), scenario)


@pytest.mark.parametrize(
    ("leftover_bytes", "disk_bytes", "seconds"),
    [
        ({0: 16 << 20}, 200 << 20, 0),
        ({0: 90 << 20, 50: 40 << 20, 100: 0}, 200 << 20, 100),
        ({0: 90 << 20}, 8900 << 20, 60),
        ({0: 90 << 20}, 9100 << 20, 0),
    ],
    ids=["little", "slowly freed", "never freed", "ample space"],
)
def test_a_restore_writes_only_once_the_space_of_deleted_data_is_free(leftover_bytes, disk_bytes, seconds):
    async def scenario(world):
        (process,) = world.of(1)
        began = loop.world_time()

        def size_bytes(machine):
            return leftover_bytes[max(at for at in leftover_bytes if at <= loop.world_time() - began)]

        with mock.patch.object(type(process.group.machine), "size_bytes", property(size_bytes)):
            await restore_all(world, PAIRS[:10])
        assert loop.world_time() - began == pytest.approx(seconds, abs=3)

    run_in(separate_disks(1, disk_bytes), scenario)


def test_a_restore_waits_a_minute_for_a_group_to_free_space():
    async def scenario(world):
        (process,) = world.of(1)
        world.set_space(process, Space.LOW)
        await asyncio.sleep(1)
        with pytest.raises(BackupError, match=r"group 1 rejects the restore: .*nearly full.* Add machines"):
            await restore(world, pairs=PAIRS[:10])
        asyncio.get_running_loop().call_later(50, world.set_space, process, Space.ENOUGH)
        await restore_all(world, PAIRS[:10])

    run_in(separate_disks(1, 0), scenario)


def test_an_interrupted_layout_can_be_aborted():
    async def scenario(world):
        before = await world.config()
        task = asyncio.create_task(restore(world, pairs=PAIRS))
        while (await world.config()).num < before.num + 3:
            pass
        task.cancel()
        assert await abort(world.controller, world._dialer) == 8
        await world.settle()
        assert await everything(world) == {}
        await restore_all(world)

    run_in(separate_disks(4, 250_000), scenario)


def test_a_layout_that_is_interrupted_while_it_opens_the_shards_can_be_aborted():
    async def scenario(world):
        killing = mock.patch.object(cluster_writer.RestoreRun, "open", side_effect=BackupError("killed"))
        with killing, pytest.raises(BackupError, match="killed"):
            await restore(world, pairs=PAIRS)
        assert await abort(world.controller, world._dialer) == 8
        assert not await locks(world)

    run_in(separate_disks(4, 250_000), scenario)


def test_a_write_between_the_layout_and_the_data_fails_the_restore_and_is_kept(monkeypatch):
    async def scenario(world):
        async def lay_out_and_write(*arguments):
            await layout.lay_out(*arguments)
            await world.clerk().put(PAIRS[200][0], b"mine")

        monkeypatch.setattr("shardkv_addons.backup.restoring.restore.lay_out", lay_out_and_write)
        with pytest.raises(BackupError, match=HAS_DATA):
            await restore(world, pairs=PAIRS)
        assert await everything(world) == {PAIRS[200][0]: b"mine"}

    run_in(separate_disks(4, 250_000), scenario)


def test_one_of_two_concurrent_restores_wins():
    async def scenario(world):
        inputs = PAIRS, user_pairs(399, b"order/")
        done = await asyncio.gather(*(restore(world, pairs=each) for each in inputs), return_exceptions=True)
        (winner,) = (at for at, result in enumerate(done) if not isinstance(result, BackupError))
        assert await everything(world) == dict(inputs[winner])

    run_in(separate_disks(4, 250_000), scenario)


# ---- The command


def test_the_layout_follows_the_data_of_the_restored_time(tmp_path):
    """All keys are written after the backup, so its manifest knows nothing of them."""
    store = str(tmp_path / "store")

    async def fill_and_archive(world):
        assert (await Console(world).type("backup", "create", store)).exit_code == 0
        await asyncio.gather(*map(world.clerk().put, *zip(*PAIRS, strict=True)))
        await asyncio.sleep(3)
        archiver = Archiver(world.controller, world._dialer, open_given_store(store, "", "", None), true_ms)
        await archiver.start()
        await archiver.run_round()

    async def restore_latest(world):
        options = "--at", "latest", "--rate", "0.05", "--scratch", str(tmp_path)
        done = await Console(world).type("restore", store, *options)
        assert done.exit_code == 0 and "! disk space is tight" in done.stderr, done.output
        assert await everything(world) == dict(PAIRS)

    run_in(separate_disks(1, 0), fill_and_archive, compact_bytes=1 << 20)
    run_in(separate_disks(3, 200_000), restore_latest, seed=1)


def test_an_upgrade_from_0_1_that_cannot_fit_adds_no_users(tmp_path):
    old = str(unpack("f3823ff", "data", tmp_path))

    async def scenario(world):
        done = await Console(world).type("upgrade", old)
        assert done.exit_code == 1 and "the data does not fit" in done.stderr, done.output
        assert not world.of(CONTROLLER)[0].controller.machine.accounts.users

    run_in(separate_disks(2, 1500), scenario)


def test_put_back_fills_several_groups_if_the_shards_are_spread_first(tmp_path):
    """These are the steps of "Large loads" in docs/addons/load-dump.md."""

    async def fill_and_back_up(world):
        await asyncio.gather(*map(world.clerk().put, *zip(*PAIRS, strict=True)))
        assert (await Console(world).type("backup", "create", str(tmp_path))).exit_code == 0

    async def put_back(world):
        for key in (b"user/00133", b"user/00266"):
            await split_at(world, key)
        for gid, key in enumerate((b"user/00000", b"user/00133", b"user/00266"), 1):
            await move_to(world, key, gid)
            shard = (await world.config()).lookup(key)
            assert (await Console(world).type("admin", "pin", str(shard.id))).exit_code == 0
        done = await Console(world).type("backup", "put-back", str(tmp_path))
        assert done.exit_code == 0, done.output
        assert await everything(world) == dict(PAIRS)
        assert max(world.used_bytes(world.of(gid)[0]) for gid in (1, 2, 3)) < 200_000

    run_in(separate_disks(1, 0), fill_and_back_up)
    run_in(separate_disks(3, 200_000), put_back, seed=1, auto="on")
