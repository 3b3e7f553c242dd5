"""The commands that rebuild data in a scratch directory delete it when they are terminated."""

import signal

import pytest
from click.testing import CliRunner

from shardkv.cli.commands import backup, restore
from shardkv.cli.main import main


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
