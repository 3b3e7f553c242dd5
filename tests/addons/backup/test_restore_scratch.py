"""The commands that rebuild data in a scratch directory delete it when they are terminated or killed."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv_addons.backup.cli import backup, restore
from shardkv_addons.backup.cli.restore_options import SCRATCH_PREFIX, scratch_directory
from shardkv_ops.cli.main import main
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

HOLD_DATA = """
import sys
from shardkv_addons.backup.cli.restore_options import scratch_directory
with scratch_directory(sys.argv[1]) as directory:
    (directory / "data").write_text("decrypted")
    print(directory, flush=True)
    sys.stdin.read()
"""


def test_a_killed_command_leaves_no_data_and_a_running_one_keeps_it(tmp_path):
    command = [sys.executable, "-c", HOLD_DATA, str(tmp_path)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes, text=True, start_new_session=True) as running:
        data = Path(running.stdout.readline().strip()) / "data"
        with scratch_directory(tmp_path):
            assert data.exists()
        assert data.exists()
        os.killpg(running.pid, signal.SIGKILL)
    until(lambda: not list(tmp_path.iterdir()))


def test_the_next_command_deletes_what_a_power_cut_has_left(tmp_path):
    abandoned, unlocked_by_old_release = tmp_path / f"{SCRATCH_PREFIX}a", tmp_path / "shardkv-restore-a"
    for directory in (abandoned, unlocked_by_old_release):
        directory.mkdir()
        (directory / "data").touch()
    with scratch_directory(tmp_path):
        assert not abandoned.exists()
    assert list(tmp_path.iterdir()) == [unlocked_by_old_release]


@pytest.mark.parametrize(
    ("module", "command"), [(restore, "restore"), (restore, "upgrade"), (backup, "backup put-back")]
)
def test_sigterm_deletes_the_scratch_directory(tmp_path, monkeypatch, module, command):
    source, scratch = tmp_path / "source", tmp_path / "scratch"
    source.mkdir()
    scratch.mkdir()

    def terminate(work):
        (directory,) = scratch.glob("shardkv-restore-*")
        (directory / "data").touch()
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(module, "with_session", terminate)
    monkeypatch.setattr(restore, "accounts_of", lambda directory: None)
    options = "--scratch", str(scratch), "--controllers", "127.0.0.1:1"
    left_at_default_action = []
    previous = signal.signal(signal.SIGTERM, lambda *_: left_at_default_action.append(list(scratch.iterdir())))
    try:
        result = CliRunner().invoke(main, [*command.split(), str(source), *options])
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert left_at_default_action == [[]], result.output
