"""The groups' archives end at different moments, and a lagging clock dates one group's later steps before that.

Group 1's archive ends first. The times are milliseconds after `LATER`, by the clock of the group that logs.
"""

import asyncio
import json
import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import Change, Group, Move
from shardkv.state import commands, layout
from shardkv.wire.kv.transactions import ResolveAction
from shardkv.wire.sessions import SessionEntry
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.archiving.watermarks import EMPTY
from shardkv_addons.backup.history.archive import Watermark, watermark_name
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.history.recovery_window import _last_covered_ms
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring import restore
from shardkv_addons.backup.restoring.cut_window import IncompleteCut
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import LATEST, choose_restore_point
from tests.addons.backup.archived_logs import CLUSTER, ONE, TWO, Log, restored
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.two_phase_logs import LATER, Groups
from tests.doubles import inline
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

END = 5000
BOTH = {"a": "1", "n": "1"}


@pytest.fixture
def groups() -> Groups:
    return Groups(InMemory(), (0, 0))


def archive(groups: Groups, *logs: Log, end_ms: int = LATER + END) -> None:
    for log in logs or groups.logs:
        asyncio.run(log.archive(groups.store, time_ms=end_ms))


def write_at(log: Log, at_ms: int) -> Log:
    """Let the log's next entry have this time."""
    log.now_ms = LATER + at_ms - 1000
    return log


def at(groups: Groups, directory: Path, at_ms: int) -> dict[str, str]:
    return asyncio.run(restored(groups.store, directory, at_ms))


def earlier_time(groups: Groups, directory: Path, at_ms: int = LATER + END) -> int:
    with pytest.raises(IncompleteCut) as raised:
        at(groups, directory, at_ms)
    assert str(raised.value).endswith(f"choose {format_time(raised.value.earlier_ms)}")
    return raised.value.earlier_ms


def decide_only_in_group_2(groups: Groups, action: ResolveAction, at_ms: int) -> None:
    for group in (0, 1):
        groups.prepare(group, 100, 1)
    groups.resolve(1, at_ms, 1, action)


# ---- A missing decision


@pytest.mark.parametrize("decided_at", [200, END - TOLERANCE_MS, END - TOLERANCE_MS + 1])
@pytest.mark.parametrize(("action", "expected"), [(ResolveAction.COMMIT, BOTH), (ResolveAction.ABORT, {})])
def test_a_decision_counts_after_its_group_has_forgotten_it(groups, tmp_path, decided_at, action, expected):
    decide_only_in_group_2(groups, action, decided_at)
    groups.prepare(1, END - 10, 3, acked=3)
    archive(groups)
    assert at(groups, tmp_path, LATER + END) == expected


def test_a_forgotten_commit_also_counts_for_the_keys_of_a_lost_group(groups, tmp_path):
    decide_only_in_group_2(groups, ResolveAction.COMMIT, 200)
    groups.prepare(1, END - 10, 3, acked=3)
    archive(groups)
    assert asyncio.run(before_loss(groups, tmp_path)) == [(b"a", b"1"), (b"n", b"1")]


async def before_loss(groups: Groups, directory: Path) -> list[tuple[bytes, bytes]]:
    point = await choose_restore_point(groups.store, "", None)
    with closing(Restore(groups.store, directory)) as work:
        return list(work.pairs(await work.rebuild(point.manifest, LATER + END, lost_range=(b"", b"m"))))


def move_shard_2_into_the_window(groups: Groups) -> Log:
    """By their clocks, group 2 deletes it before the tolerance begins, and group 3 installs it afterwards."""
    one, source = groups.logs
    target, begins_at = Log(3), END - TOLERANCE_MS
    change = Change(2, moves=(Move(2, b"m", b"", TWO, Group(3, ("c:1",), 1)),))
    install = pb.Install(shard=2, epoch=2, final=True, clock_ms=LATER + begins_at)
    for bounds in (layout.data_range(b"m", b""), layout.participant_range(2)):
        for key, value in source.machine.engine.scan(*bounds):
            install.items.add(key=key, value=value)
    for log in (source, target):
        write_at(log, begins_at - 30).learn(change)
    write_at(source, begins_at - 20).write(commands.freeze(2, 2))
    write_at(target, begins_at + 10).write(commands.install(install))
    write_at(source, begins_at - 10).write(commands.release(2, 2))
    groups.logs = one, target
    return source


def test_a_commit_counts_after_its_shard_has_moved(groups, tmp_path):
    decide_only_in_group_2(groups, ResolveAction.COMMIT, 200)
    source = move_shard_2_into_the_window(groups)
    groups.prepare(1, END - 10, 3, acked=3)
    archive(groups, source, *groups.logs)
    assert at(groups, tmp_path, LATER + END) == BOTH


# ---- A missing vote


def commit_without_the_vote_of_group_1(groups: Groups) -> None:
    """The first transaction is complete. The second one is committed 20 ms before the end."""
    decide_only_in_group_2(groups, ResolveAction.COMMIT, 200)
    groups.resolve(0, 200, 1, ResolveAction.COMMIT)
    groups.prepare(1, END - 30, 3, acked=3)
    groups.resolve(1, END - 20, 3, ResolveAction.COMMIT)
    archive(groups)


def test_the_last_time_before_a_commit_that_lacks_a_vote_is_named(groups, tmp_path):
    commit_without_the_vote_of_group_1(groups)
    assert earlier_time(groups, tmp_path) == LATER + END - 21
    assert earlier_time(groups, tmp_path, LATER + END - 20) == LATER + END - 21
    assert at(groups, tmp_path, LATER + END - 21) == BOTH


def test_the_keys_of_a_lost_group_keep_their_time_although_a_vote_is_missing(groups, tmp_path):
    commit_without_the_vote_of_group_1(groups)
    assert asyncio.run(before_loss(groups, tmp_path)) == [(b"a", b"1"), (b"n", b"3")]


def test_a_missing_vote_is_noticed_after_the_other_participant_has_moved(groups, tmp_path):
    groups.prepare(1, 100, 1)
    source = move_shard_2_into_the_window(groups)
    groups.resolve(1, END - 20, 1, ResolveAction.COMMIT)
    archive(groups, source, *groups.logs)
    assert earlier_time(groups, tmp_path) == LATER + END - 21


def test_a_vote_may_be_missing_because_of_a_gap(groups, tmp_path):
    one, two = groups.logs
    write_at(one, END + 1).put("b")
    groups.prepare(0, END + 2, 1)
    groups.prepare(1, END - 30, 1)
    groups.resolve(1, END - 20, 1, ResolveAction.COMMIT)
    archive(groups, two, end_ms=LATER + 2 * END)
    *_, with_the_vote = asyncio.run(one.archive(groups.store, size=1, time_ms=LATER + 2 * END))
    del groups.store.objects[with_the_vote]
    assert earlier_time(groups, tmp_path) == LATER + END - 21


def test_a_restore_goes_back_no_further_than_its_backup(groups, tmp_path):
    backup_ms = groups.logs[0].now_ms
    groups.logs[1].now_ms -= 50
    groups.prepare(1, backup_ms - LATER - 30, 1)
    groups.resolve(1, backup_ms - LATER - 20, 1, ResolveAction.COMMIT)
    archive(groups, end_ms=backup_ms + 10)
    assert earlier_time(groups, tmp_path, backup_ms + 10) == backup_ms
    assert at(groups, tmp_path, backup_ms) == {}


# ---- A missing freeze


@pytest.mark.parametrize("source_steps", range(4))
def test_an_install_needs_the_freeze_at_its_source(groups, tmp_path, source_steps):
    """The source's archive ends before the move, during the copy, after the freeze, or after the release."""
    source, target = groups.logs
    change = Change(2, moves=(Move(1, b"", b"m", ONE, TWO),))
    if source_steps:
        write_at(source, 100).learn(change)
    for command in [commands.freeze(1, 2), commands.release(1, 2)][: max(0, source_steps - 1)]:
        source.write(command)
    write_at(target, END - 30).learn(change)
    write_at(target, END - 20).install_all(1, 2, [("a", "1")])
    archive(groups)
    if source_steps < 2:
        assert earlier_time(groups, tmp_path) == LATER + END - 21
        assert at(groups, tmp_path, LATER + END - 21) == {}
    else:
        assert at(groups, tmp_path, LATER + END) == {"a": "1"}


def test_an_install_needs_no_freeze_if_nothing_is_restored_from_its_source(groups, tmp_path):
    source, target = groups.logs
    write_at(target, 100).learn(Change(2, moves=(Move(1, b"", b"m", ONE, TWO),)))
    write_at(target, END - 20).install_all(1, 2, [("a", "1")])
    archive(groups, source, end_ms=LATER)
    archive(groups, target)
    assert at(groups, tmp_path, LATER + END) == {"a": "1"}


def test_an_install_without_effect_needs_no_freeze(groups, tmp_path):
    write_at(groups.logs[1], END - 20).install_all(1, 2, [("a", "1")])
    archive(groups)
    assert at(groups, tmp_path, LATER + END) == {}


# ---- A move to or from a group whose log was not read


def store_watermark(groups: Groups, log: Log, watermark: Watermark) -> None:
    asyncio.run(groups.store.put(watermark_name(CLUSTER, log.name), watermark.encode(log.name)))


def latest_ms(groups: Groups) -> int:
    return asyncio.run(choose_restore_point(groups.store, "", LATEST)).time_ms


def give_shard_1_to_an_unread_group(groups: Groups, is_released: bool, **absence: int) -> None:
    source, three = groups.logs[0], Group(3, ("c:1",), 2)
    source.put("a")
    write_at(source, 100).learn(Change(2, moves=(Move(1, b"", b"m", ONE, three),), joined=(three,)))
    write_at(source, END - 20).write(commands.freeze(1, 2))
    if is_released:
        write_at(source, END - 10).write(commands.release(1, 2))
    archive(groups, end_ms=LATER + 2 * END)
    store_watermark(groups, Log(3), replace(EMPTY, joined=2, **absence))


@pytest.mark.parametrize("is_released", [False, True])
def test_a_window_that_ends_at_a_new_group_excludes_the_freeze_for_it(groups, tmp_path, is_released):
    give_shard_1_to_an_unread_group(groups, is_released, absent_until_ms=LATER + END)
    assert earlier_time(groups, tmp_path, latest_ms(groups)) == LATER + END - 21
    assert at(groups, tmp_path, LATER + END - 21) == {"a": "x"}
    with pytest.raises(BackupError, match="of group 3"):
        at(groups, tmp_path, LATER + END + 1)


def test_the_start_of_a_gap_excludes_the_freeze_for_a_group_that_was_never_read(groups, tmp_path):
    gap = {"unread_from_ms": LATER + END, "absent_from_ms": LATER + 2 * END}
    give_shard_1_to_an_unread_group(groups, is_released=True, has_left=True, **gap)
    assert earlier_time(groups, tmp_path) == LATER + END - 21


def test_a_window_that_ends_in_the_gap_of_a_group_that_was_never_read_reaches_its_start(groups, tmp_path):
    gap = {"unread_from_ms": LATER + END, "absent_from_ms": LATER + 3 * END}
    give_shard_1_to_an_unread_group(groups, is_released=True, has_left=True, **gap)
    assert latest_ms(groups) == LATER + END
    assert at(groups, tmp_path, LATER + END - 21) == {"a": "x"}


def test_the_window_passes_the_gap_of_a_group_that_was_never_read_and_has_joined_again(groups):
    absence = {"absent_from_ms": LATER + END + 1, "absent_until_ms": LATER + END + 2}
    give_shard_1_to_an_unread_group(groups, is_released=True, unread_from_ms=LATER + END, **absence)
    assert latest_ms(groups) == LATER + END + 2


@pytest.mark.parametrize(
    "watermark", [None, Watermark(9, 1, 200, 200, True, joined=1, absent_from_ms=400, unread_from_ms=200)]
)
def test_a_time_after_the_usable_log_is_not_covered_if_the_group_may_have_had_shards(watermark):
    assert _last_covered_ms(until_ms=300, log_end_ms=100, watermark=watermark) == 100


def test_the_end_of_a_gap_includes_the_last_install_from_the_departed_group(groups, tmp_path):
    """The target's clock is ahead, so it dates that install after the drain."""
    source, target = groups.logs
    write_at(target, 100).learn(Change(2, moves=(Move(1, b"", b"m", ONE, TWO),), left=(1,)))
    write_at(target, END + 20).install_all(1, 2, [("a", "1")])
    write_at(target, END + 21).put("z")
    archive(groups, source, end_ms=LATER)
    archive(groups, target, end_ms=LATER + END)
    unread = Watermark(len(source.entries), 1, LATER, LATER, joined=1, unread_from_ms=LATER)
    store_watermark(groups, source, replace(unread, has_left=True, absent_from_ms=LATER + END))
    assert at(groups, tmp_path, latest_ms(groups)) == {"a": "1"}
    with pytest.raises(BackupError, match=r"the archive of group 1 .* ends at"):
        at(groups, tmp_path, LATER + END - 1)


@pytest.mark.parametrize("installed_at", [END - 200, END + 20])
@pytest.mark.parametrize(
    ("voted_at", "is_forgotten"), [(END + 200, False), (END + 200, True), (END - TOLERANCE_MS - 1, True)]
)
def test_the_end_of_a_gap_divides_no_transaction_of_the_departed_group(
    groups, tmp_path, installed_at, voted_at, is_forgotten
):
    """Group 2's clock is ahead, so it dates its steps after the drain of group 1, whose log is unread."""
    source, other = groups.logs
    target = Log(3)
    archive(groups, source, end_ms=LATER)
    unread = Watermark(len(source.entries), 1, LATER, LATER, joined=1, unread_from_ms=LATER)
    store_watermark(groups, source, replace(unread, has_left=True, absent_from_ms=LATER + END))
    groups.prepare(0, 100, 1)
    groups.prepare(1, voted_at, 1)
    groups.resolve(0, END - 300, 1, ResolveAction.COMMIT)
    groups.resolve(1, END + 210, 1, ResolveAction.COMMIT)
    if is_forgotten:
        groups.prepare(0, END - 250, 3, acked=3)
    write_at(other, END + 220).put("z")
    install = pb.Install(shard=1, epoch=2, final=True, clock_ms=LATER + installed_at)
    for bounds in (layout.data_range(b"", b"m"), layout.participant_range(1), layout.session_range(1)):
        for key, value in source.machine.engine.scan(*bounds):
            install.items.add(key=key, value=value)
    write_at(target, 100).learn(Change(2, moves=(Move(1, b"", b"m", ONE, Group(3, ("c:1",), 1)),), left=(1,)))
    write_at(target, installed_at).write(commands.install(install))
    archive(groups, target)
    archive(groups, other, end_ms=LATER + END + 500)
    assert at(groups, tmp_path, latest_ms(groups)) == BOTH


def give_away_unread(groups: Groups, source: Log, target: Log, idle_sessions: int = 0) -> None:
    """The source leaves, and the target installs its shard at `END - 100`. Only the target is archived."""
    (shard,) = source.machine.ownership.descriptors.values()
    install = pb.Install(shard=shard.shard, epoch=2, final=True, clock_ms=LATER + END - 100)
    data = layout.data_range(shard.start, shard.end)
    for bounds in (data, layout.participant_range(shard.shard), layout.session_range(shard.shard)):
        for key, value in source.machine.engine.scan(*bounds):
            install.items.add(key=key, value=value)
    for number in range(idle_sessions):
        key = layout.session_key(shard.shard, b"idle %11d" % number)
        install.items.add(key=key, value=SessionEntry(acked_below=9, used_ms=LATER).encode())
    giver, taker = Group(source.name.gid, ("a:1",), 1), Group(target.name.gid, ("c:1",), 1)
    move = Move(shard.shard, shard.start, shard.end, giver, taker)
    write_at(target, 100).learn(Change(2, moves=(move,), left=(giver.gid,)))
    write_at(target, END - 100).write(commands.install(install))


@pytest.mark.parametrize("gids", [(3, 4), (4, 3)])
def test_the_end_of_a_gap_divides_no_transaction_of_two_departed_groups(groups, tmp_path, gids):
    """Group 1's successor has a clock that is ahead, so it dates its commit after both drains."""
    one, two = groups.logs
    ahead, other = map(Log, gids)
    for source in groups.logs:
        archive(groups, source, end_ms=LATER)
        unread = Watermark(len(source.entries), 1, LATER, LATER, joined=1, unread_from_ms=LATER)
        store_watermark(groups, source, replace(unread, has_left=True, absent_from_ms=LATER + END))
    decide_only_in_group_2(groups, ResolveAction.COMMIT, END - 300)
    give_away_unread(groups, one, ahead)
    groups.logs = ahead, two
    groups.resolve(0, END + 20, 1, ResolveAction.COMMIT)
    groups.prepare(1, END - 250, 3, acked=3)
    give_away_unread(groups, two, other, idle_sessions=10)
    archive(groups, ahead, other, end_ms=LATER + END + 500)
    with mock.patch.object(restore, "consistent_cut", wraps=restore.consistent_cut) as cut:
        assert at(groups, tmp_path, LATER + END) == BOTH
    _, events = cut.call_args.args
    kept = {session for entries in events.values() for entry in entries for session, _ in entry.acked_below}
    assert len(kept) == 1  # The idle sessions cost neither memory nor time.


@pytest.mark.parametrize("learned_at", [100, END + 5])
def test_a_shard_that_has_passed_through_an_unread_group_needs_its_earlier_freeze(groups, tmp_path, learned_at):
    """Group 2's clock is ahead. It writes to both of its shards, and gives one to group 3 through group 1."""
    unread, source = groups.logs
    target, three = Log(3), Group(3, ("c:1",), 1)
    archive(groups, unread, end_ms=LATER)
    watermark = Watermark(len(unread.entries), 1, LATER, LATER, joined=1, unread_from_ms=LATER)
    store_watermark(groups, unread, replace(watermark, has_left=True, absent_from_ms=LATER + END))
    write_at(source, 50).learn(Change(2, moves=(Move(1, b"", b"m", ONE, TWO),)))
    write_at(source, 60).install_all(1, 2, [])
    write_at(source, learned_at).learn(Change(3, moves=(Move(1, b"", b"m", TWO, ONE),)))
    write_at(source, END + 10).put("n")
    write_at(source, END + 11).put("a", shard=1)
    write_at(source, END + 20).write(commands.freeze(1, 3))
    write_at(source, END + 21).put("z")
    for change in (Change(2), Change(3), Change(4, moves=(Move(1, b"", b"m", ONE, three),), left=(1,))):
        write_at(target, 100 + change.num).learn(change)
    write_at(target, END - 20).install_all(1, 4, [("a", "x")])
    archive(groups, source, target, end_ms=LATER + END + 500)
    assert at(groups, tmp_path, LATER + END) == {"a": "x", "n": "x"}


def test_a_shard_that_an_unread_group_has_merged_needs_its_earlier_freeze(groups, tmp_path):
    """Group 2's clock is ahead. Group 1 gets its shard, merges it with its own, and gives all to group 3."""
    unread, source = groups.logs
    target, three = Log(3), Group(3, ("c:1",), 1)
    archive(groups, unread, end_ms=LATER)
    watermark = Watermark(len(unread.entries), 1, LATER, LATER, joined=1, unread_from_ms=LATER)
    store_watermark(groups, unread, replace(watermark, has_left=True, absent_from_ms=LATER + END + 100))
    write_at(source, 100).learn(Change(2, moves=(Move(2, b"m", b"", TWO, ONE),)))
    write_at(source, END + 10).put("n")
    write_at(source, END + 20).write(commands.freeze(2, 2))
    for change in (Change(2), Change(3), Change(4, moves=(Move(1, b"", b"", ONE, three),), left=(1,))):
        write_at(target, 100 + change.num).learn(change)
    write_at(target, END - 20).install_all(1, 4, [("n", "x")])
    archive(groups, source, target, end_ms=LATER + END + 500)
    assert earlier_time(groups, tmp_path) == LATER + END - 21
    assert at(groups, tmp_path, LATER + END + 20) == {"n": "x"}


# ---- The commands


@pytest.mark.parametrize("command", [("restore",), ("backup", "put-back")])
def test_the_listed_end_is_restored_and_the_time_used_is_printed(groups, monkeypatch, tmp_path, command):
    commit_without_the_vote_of_group_1(groups)
    monkeypatch.setattr(asyncio, "to_thread", inline)
    for module in ("backup", "restore"):
        monkeypatch.setattr(f"shardkv_addons.backup.cli.{module}.open_given_store", lambda *_: groups.store)
    used = format_time(LATER + END - 21)

    @in_world(groups=(1,), shards=1, replicas=1, controllers=1)
    async def scenario(world):
        console, clerk = Console(world), world.clerk()

        async def run(*options):
            await clerk.delete_range(b"", b"")
            done = await console.type(*command, "store", "--scratch", str(tmp_path), *options)
            assert done.exit_code == 0, (done.output, done.exception)
            assert [pair async for pair in clerk.scan()] == [(b"a", b"1"), (b"n", b"1")]
            return done

        table = (await console.type("backup", "list", "store")).stdout
        _, listed_end = re.findall(r"\S+:\S+Z", table)
        as_text = await run("--at", listed_end)
        assert f"at {used}" in as_text.stdout
        assert as_text.stderr.count(f"using {used}, which is 21 ms earlier") == 1

        report = json.loads((await run("--at", "latest", "-o", "json")).stdout)
        assert report["moment"] == used and f"using {used}" in report["warnings"][0]
        assert "earlier" not in (await run("--at", used)).output

    scenario()
    assert not list(tmp_path.iterdir())
