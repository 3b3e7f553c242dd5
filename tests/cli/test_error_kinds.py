"""The command reference lists every `kind` that a command's JSON error can have, with its exit status."""

import errno
import json
import re

import pytest
from click.testing import CliRunner

from docs.reference import error_kinds
from shardkv.backup.manifest import BackupError, Damaged
from shardkv.cli.main import main
from shardkv.client.errors import Overloaded, SessionExpired
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from tests.check.sources import ROOT


def listed():
    section = (ROOT / "docs/command-reference.md").read_text().split("## Error kinds\n")[1].split("\n## ")[0]
    rows = re.findall(r"(?m)^\| `(\w+)` \| (.+?) \|", section)
    return {kind: [int(status) for status in re.findall(r"\d+", statuses)] for kind, statuses in rows}


@pytest.mark.costly
def test_the_reference_lists_every_kind_in_the_code():
    assert listed() == {kind: statuses for kind, statuses, _ in error_kinds.error_kinds()}


@pytest.mark.parametrize(
    "error",
    [
        AdminRefused("SessionExpired", "text"),
        SessionExpired("text"),
        ControllerUnavailable("text"),
        Overloaded("text"),
        Damaged("text"),
        OSError(errno.ENOSPC, "full"),
        OSError(errno.ENOENT, "absent", "file"),
        UnicodeEncodeError("utf-8", "text", 0, 1, "reason"),
        MemoryError(),
        KeyboardInterrupt(),
        ZeroDivisionError(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_command_prints_a_listed_kind_and_status(monkeypatch, error):
    def fail(*arguments):
        raise error

    monkeypatch.delenv("SHARDKV_TRACEBACK", raising=False)
    monkeypatch.setattr("shardkv.cli.commands.history.with_session", fail)
    result = CliRunner().invoke(main, ["admin", "retain", "-o", "json"])
    printed = json.loads(result.stdout)["error"]
    assert printed["status"] == result.exit_code and result.exit_code in listed()[printed["kind"]]


def test_new_origins_of_kinds_are_found():
    source = "Failed('text', kind='A'); Failed('text', UNREACHABLE, 'B'); errors.CannotServe('C', 'text')"
    assert list(error_kinds.literal_kinds("new.py", source)) == [("A", 1), ("B", 3), ("C", 1)]
    source = """kind = 'D' if x else 'E'; error = {"kind": kind, "message": text, "status": USAGE}"""
    assert list(error_kinds.literal_kinds("new.py", source)) == [("D", 2), ("E", 2)]
    with pytest.raises(ValueError, match=r"new\.py: list the values of name"):
        list(error_kinds.literal_kinds("new.py", "Failed('text', kind=name)"))
    assert error_kinds.statuses_of(type("New", (BackupError,), {})) == [1]


@pytest.mark.parametrize(("found", "meanings"), [([("Odd", 1, "")], {}), ([], {"Odd": "It was removed."})])
def test_every_kind_needs_a_meaning_and_every_meaning_a_kind(monkeypatch, found, meanings):
    monkeypatch.setattr(error_kinds, "find_kinds", lambda: found)
    monkeypatch.setattr(error_kinds, "MEANINGS", meanings)
    with pytest.raises(ValueError, match="Odd"):
        error_kinds.error_kinds()
