"""A point-in-time restore has each transaction in all of its groups or in none, although the groups' clocks
differ.
"""

import asyncio
from collections.abc import Callable
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardkv.client._async.clerk import AsyncShardClerk
from shardkv.wire.kv.transactions import (
    ResolveAction,
)
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.manifest import BackupError
from tests.addons.backup.archived_logs import restored
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.two_phase_logs import LATER, Groups
from tests.helpers.cases import cases
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_a_restore_shows_each_transaction_completely_or_not_at_all(tmp_path: Path, seed: int) -> None:
    """Each of the clerk's transactions writes both keys, and acknowledges that the previous one is decided
    everywhere.
    """
    rng, store = Random(seed), InMemory()
    groups, now = Groups(store, (rng.randrange(900), rng.randrange(900))), 0
    boundaries = [0]
    for first in (1, 3, 5):
        commits = first != 3 or rng.random() < 0.5
        for action in (None, ResolveAction.COMMIT if commits else ResolveAction.ABORT):
            for group in rng.sample((0, 1), 2):
                now += rng.randrange(1, 200)
                boundaries.append(now)
                if action is None:
                    groups.prepare(group, now, first, acked=first)
                else:
                    groups.resolve(group, now, first, action)
    groups.archive()
    seen = set()
    moments = {at + ahead for at in boundaries for ahead in (0, *groups.ahead_ms)}
    for n, at_ms in enumerate([0, *rng.sample(sorted(moments), 5), max(moments)]):
        found = asyncio.run(restored(store, tmp_path / f"{n}", LATER + at_ms))
        assert found.get("a") == found.get("n"), f"at {at_ms}: {found}"
        seen.add(found.get("a"))
    assert {None, "5"} <= seen


def test_a_shard_may_apply_a_commit_long_after_another(tmp_path: Path) -> None:
    """The shard's clock is ahead, so its commit appears to come after the other group has recorded that all is
    decided.
    """
    store = InMemory()
    groups = Groups(store, (900, 0))
    for group in (0, 1):
        groups.prepare(group, 100, 1)
    groups.resolve(1, 200, 1, ResolveAction.COMMIT)
    groups.resolve(0, 4000, 1, ResolveAction.COMMIT)
    groups.prepare(1, 4100, 3, acked=3)
    groups.archive()
    assert asyncio.run(restored(store, tmp_path / "at", LATER + 4200)) == {"a": "1", "n": "1"}


@pytest.mark.parametrize(
    ("lacks", "is_acknowledged", "voted_at"),
    [("vote", False, 1500), ("vote", True, 3000), ("commit", False, 3000), ("commit", True, 1500)],
)
def test_an_archive_may_end_in_a_transaction(
    tmp_path: Path, lacks: str, is_acknowledged: bool, voted_at: int
) -> None:
    """The other group's clock is behind, so its archive shows the commit at this group's last timestamp."""
    store = InMemory()
    groups = Groups(store, (0, -1000))

    def archive(group: int, at_ms: int) -> None:
        asyncio.run(groups.logs[group].archive(store, time_ms=LATER + at_ms))

    groups.prepare(1, voted_at, 1)
    if lacks == "vote":
        archive(0, 3100)
    groups.prepare(0, 3200, 1)
    if lacks == "commit":
        archive(0, 3300)
    groups.resolve(1, 3400, 1, ResolveAction.COMMIT)
    if is_acknowledged:
        groups.prepare(1, 3600, 3, acked=3)
    archive(1, 9000)
    if lacks == "vote":
        with pytest.raises(BackupError, match="the archive of another group ends before that"):
            asyncio.run(restored(store, tmp_path / "half", LATER + 3100))
    else:
        assert asyncio.run(restored(store, tmp_path / "whole", LATER + 3300)) == {"a": "1", "n": "1"}
    assert not asyncio.run(restored(store, tmp_path / "before", LATER + 900))


def test_a_backup_shows_no_transaction_in_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The backup is made while clerks commit in both groups, whose clocks are up to 0.8 s apart."""

    async def inline(work: Callable[..., Any], *arguments: Any) -> Any:
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)
    stores = [InMemory() for _ in range(2)]

    @in_world(groups=(1, 2), controllers=1)
    async def scenario(world: World) -> None:
        for process in world.processes.values():
            process.skew_ms //= 5
        clerks, is_over = [world.clerk() for _ in range(2)], False
        keys = [b"\x01", b"\xf0"]
        assert len({(await world.config()).lookup(key).gid for key in keys}) == 2

        async def commit(clerk: AsyncShardClerk) -> None:
            for n in count():
                if is_over:
                    return
                token = b"%d.%d;" % (clerks.index(clerk), n)
                await clerk.atomic().append(keys[0], token).append(keys[1], token).commit()
                await asyncio.sleep(0.02)

        work = [asyncio.ensure_future(commit(clerk)) for clerk in clerks]
        for store in stores:
            await asyncio.sleep(0.1)
            await Backup(world.controller, world._dialer, store, Random(1)).create()
        is_over = True
        await asyncio.gather(*work)

    scenario()
    for n, store in enumerate(stores):
        low, high = asyncio.run(restored(store, tmp_path / f"{n}", None)).values()
        assert sorted(low.split(";")) == sorted(high.split(";"))
        assert len(low) > 5


def test_two_correct_clocks_may_differ_by_twice_the_tolerance(tmp_path: Path) -> None:
    store = InMemory()
    groups = Groups(store, (1900, -1900))
    for group in (0, 1):
        groups.prepare(group, 100, 1)
    groups.resolve(1, 200, 1, ResolveAction.COMMIT)
    groups.archive()
    assert asyncio.run(restored(store, tmp_path, LATER - 1500)) == {"a": "1", "n": "1"}


def test_a_time_near_a_step_of_a_clock_is_rejected_in_an_old_archive(tmp_path: Path) -> None:
    store = InMemory()
    groups = Groups(store, (0, 0))
    for group in (0, 1):
        groups.prepare(group, 100, 1)
    groups.logs[0].put("b", wrong_ms=30_000)
    for group in (0, 1):
        groups.resolve(group, 2000, 1, ResolveAction.COMMIT)
    groups.archive()
    with pytest.raises(BackupError, match=r"the clock of group 1 was set at .* choose a time before"):
        asyncio.run(restored(store, tmp_path / "near", LATER + 1000))
    assert asyncio.run(restored(store, tmp_path / "later", LATER + 7000)) == {"a": "1", "b": "x", "n": "1"}
