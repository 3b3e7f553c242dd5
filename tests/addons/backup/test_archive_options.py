"""A duration without a unit deletes no earlier backup, also in the installed service."""

import asyncio

import pytest
from click.testing import CliRunner

from shardkv_addons.backup.admin.archive_job import backups_to_spare
from shardkv_addons.backup.cli import archive
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared.common import Seconds
from tests.addons.backup.scheduled_cluster import World


@pytest.mark.parametrize(
    ("text", "is_ambiguous"), [("6", True), ("99.9", True), ("100", False), ("6s", False), ("1m", False)]
)
def test_a_small_bare_number_warns_and_spares_the_existing_backups(monkeypatch, text, is_ambiguous):
    installed, world = {}, World()
    monkeypatch.setattr(archive, "install_archiver", lambda options, **others: installed.update(options))
    command = f"backup archive ./b --controllers 127.0.0.1:1 --backup-every {text} --keep 3 --install"
    done = CliRunner().invoke(main, command.split())
    assert done.exit_code == 0 and ("deletes none of the backups" in done.stderr) == is_ambiguous
    every = Seconds().convert(str(installed["backup-every"]), None, None)
    assert every == Seconds().convert(text, None, None)
    asyncio.run(world.create())
    plan = archive._backup_plan(every, keep=3, rate=0)
    assert asyncio.run(backups_to_spare(world.store, plan)) == ({"b1"} if is_ambiguous else set())
