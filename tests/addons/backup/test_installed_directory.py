"""`backup archive --install` gives its user no files of other programs."""

import os
from contextlib import nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv_addons.backup.cli import archive_service
from shardkv_addons.backup.stores.store import chunk_name
from shardkv_ops.admin.errors import Failed
from shardkv_ops.node import systemd


@pytest.mark.parametrize(
    ("name", "is_owned_by_service", "is_refused"),
    [
        ("notes.txt", True, True),
        ("backups/postgres.sql", False, True),
        ("archive/2019/taxes.pdf", False, True),
        ("backups/.DS_Store", True, False),
        (chunk_name("a" * 64), False, False),
        (chunk_name("a" * 64) + ".0a1b2c3d.tmp", False, False),
        ("lost+found/17", False, False),
    ],
)
def test_no_file_of_another_program_gets_a_new_owner(
    tmp_path, monkeypatch, name, is_owned_by_service, is_refused
):
    users = [SimpleNamespace(pw_name=systemd.USER, pw_uid=os.getuid())] if is_owned_by_service else []
    install = mock.Mock()
    monkeypatch.setattr(archive_service.pwd, "getpwall", lambda: users)
    monkeypatch.setattr(systemd.Service, "install", install)
    monkeypatch.setattr(systemd, "check_machine", lambda *_: None)
    for step in ("find_tls", "find_login"):
        monkeypatch.setattr(archive_service, step, lambda *_: None)
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).touch()
    with pytest.raises(Failed, match=f"such as .*{name}") if is_refused else nullcontext():
        archive_service.install_archiver(f"file://{tmp_path}", "", "", None, [], {}, check=lambda: None)
    assert install.called != is_refused
