"""Tests which files `file_permissions.py` makes private, which it leaves alone, and what it reports."""

import os
import stat
from unittest.mock import Mock

import pytest

from shardkv.wire.util.file_permissions import (
    make_directory,
    restrict_permissions,
    set_private_umask,
    warn_if_open,
)


@pytest.fixture
def top(tmp_path):
    """A directory with one file. All users can read both."""
    os.umask(0)  # tests/conftest.py restores it.
    path = tmp_path / "top"
    path.mkdir(0o755)
    (path / "file").touch(0o644)
    return path


def modes(*paths):
    return [stat.S_IMODE(path.stat().st_mode) for path in paths]


def test_the_umask_makes_new_files_private(top):
    set_private_umask()
    (top / "new").touch()
    assert modes(top / "new") == [0o600]


def test_new_directories_are_private_and_existing_ones_stay_as_they_are(top):
    make_directory(top / "a" / "b")
    assert modes(top, top / "a", top / "a" / "b") == [0o755, 0o700, 0o700]


@pytest.mark.parametrize(("deep", "count", "file_mode"), [(True, 2, 0o600), (False, 1, 0o644)])
def test_open_paths_are_changed_and_reported_once(top, caplog, deep, count, file_mode):
    assert restrict_permissions(top, deep) == count
    assert modes(top, top / "file") == [0o700, file_mode]
    assert restrict_permissions(top, deep) == 0
    (line,) = caplog.messages
    assert f"changed {count} path" in line


def test_each_changed_path_is_closed_again(top, monkeypatch):
    close = Mock(wraps=os.close)
    monkeypatch.setattr(os, "close", close)
    assert restrict_permissions(top) == close.call_count == 2


def test_links_pipes_and_deleted_files_are_skipped_silently(top, caplog):
    (top / "link").symlink_to(top / "file")
    os.mkfifo(top / "pipe", 0o644)
    for name in ("link", "pipe", "deleted"):
        assert restrict_permissions(top / name) == 0
    assert modes(top / "file", top / "pipe") == [0o644, 0o644]
    assert not caplog.records


def test_the_files_of_another_user_stay_open_and_the_first_is_reported(top, monkeypatch, caplog):
    monkeypatch.setattr(os, "geteuid", lambda: top.stat().st_uid + 1)
    assert restrict_permissions(top) == 0
    assert modes(top, top / "file") == [0o755, 0o644]
    (line,) = caplog.messages
    assert line.endswith(f"{top}: it belongs to another user")


def test_our_files_in_a_shared_directory_become_private(top, caplog):
    top.chmod(0o1777)
    assert restrict_permissions(top) == 1
    assert modes(top, top / "file") == [0o1777, 0o600]
    assert "sticky bit" in caplog.text


@pytest.mark.parametrize(("mode", "warnings"), [(0o660, 0), (0o604, 1), (0o602, 1)])
def test_only_a_secret_that_all_users_can_access_causes_a_warning(top, caplog, mode, warnings):
    (top / "secret").touch(mode)
    warn_if_open(top / "secret")
    warn_if_open(top / "missing")
    assert len(caplog.records) == warnings
    assert modes(top / "secret") == [mode]
