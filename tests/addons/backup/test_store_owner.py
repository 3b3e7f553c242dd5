"""Root may use the directory of the archiver's service, which runs as another user."""

import asyncio
import os

import pytest

from shardkv_addons.backup.stores.store import DirectoryStore


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_what_root_writes_belongs_to_the_owner_of_the_directory(tmp_path):
    os.chown(tmp_path, 900, 901)
    store = DirectoryStore(f"file://{tmp_path}", create=False)
    asyncio.run(store.put(f"chunks/ab/{'ab' * 32}", b"chunk"))
    asyncio.run(store.put_new("pending/schedule", b""))
    assert [(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.rglob("*")] == [(900, 901)] * 5


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_another_user_does_not_try_to_give_its_files_away(tmp_path, monkeypatch):
    os.chown(tmp_path, 900, 901)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    asyncio.run(DirectoryStore(f"file://{tmp_path}", create=False).put("pending/schedule", b""))
    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {os.getuid()}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.parametrize("owner", [0, 900])
def test_root_gives_away_only_what_it_creates_for_another_user(tmp_path, owner):
    top = tmp_path / "backups"
    (top / "chunks").mkdir(parents=True)
    os.chown(top, owner, 901)
    asyncio.run(DirectoryStore(f"file://{top}", create=False).put(f"chunks/ab/{'ab' * 32}", b""))
    assert (tmp_path.stat().st_uid, (top / "chunks").stat().st_uid) == (0, 0)
    assert ((top / "chunks/ab").stat().st_gid == 901) == bool(owner)
