"""Scratch directories are deleted after a crash, and never while they are in use."""

import os
import subprocess
import sys
import tempfile

import pytest

from shardkv.wire.util import scratch
from shardkv.wire.util.scratch import PREFIX, remove_abandoned_scratch, scratch_directory

HOLDER = """
import sys
from shardkv.wire.util import scratch

scratch.memory_directory = lambda size: sys.argv[1]
with scratch.scratch_directory(1) as directory:
    (directory / "file").write_text("data")
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def _own_parent(tmp_path, monkeypatch):
    monkeypatch.setattr(scratch, "memory_directory", lambda size: str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.mark.processes
def test_a_directory_is_deleted_only_after_its_process_has_died(tmp_path):
    command = [sys.executable, "-c", HOLDER, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        remove_abandoned_scratch()
        holder.kill()
    assert [path.read_text() for path in tmp_path.glob("*/file")] == ["data"]
    remove_abandoned_scratch()
    assert not os.listdir(tmp_path)


def test_a_new_directory_replaces_the_abandoned_ones_but_nothing_else(tmp_path):
    other, abandoned, link = tmp_path / "shardkv-k3j2h1g0", tmp_path / f"{PREFIX}a", tmp_path / f"{PREFIX}b"
    other.mkdir()
    abandoned.mkdir()
    link.symlink_to(other)
    with scratch_directory(1) as first, scratch_directory(1) as second:
        assert set(tmp_path.iterdir()) == {other, link, first, second}
    assert set(tmp_path.iterdir()) == {other, link}


def test_the_directories_of_other_users_stay(tmp_path, monkeypatch):
    (tmp_path / f"{PREFIX}a").mkdir()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    remove_abandoned_scratch()
    assert os.listdir(tmp_path) == [f"{PREFIX}a"]


def test_a_directory_that_is_deleted_before_it_is_locked_is_made_again(monkeypatch):
    lock_file = scratch.lock_file

    def lock_late(descriptor):
        monkeypatch.setattr(scratch, "lock_file", lock_file)
        remove_abandoned_scratch()
        lock_file(descriptor)

    monkeypatch.setattr(scratch, "lock_file", lock_late)
    with scratch_directory(1) as directory:
        remove_abandoned_scratch()
        assert directory.is_dir()


@pytest.mark.parametrize(("size_bytes", "parent"), [(100, "memory"), (101, "disk")])
def test_memory_is_used_if_it_has_room_and_the_chosen_place_is_cleaned(
    size_bytes, parent, tmp_path, monkeypatch
):
    monkeypatch.setattr(scratch, "memory_directory", lambda size: f"{tmp_path}/memory" if size <= 100 else None)
    monkeypatch.setattr(tempfile, "tempdir", f"{tmp_path}/disk")
    (tmp_path / parent / f"{PREFIX}a").mkdir(parents=True)
    with scratch_directory(size_bytes) as directory:
        assert list((tmp_path / parent).iterdir()) == [directory]


def test_abandoned_directories_are_removed_both_from_memory_and_from_the_disk(tmp_path, monkeypatch):
    memory = tmp_path / "memory"
    monkeypatch.setattr(scratch, "memory_directory", lambda size: str(memory))
    for parent in (memory, tmp_path):
        (parent / f"{PREFIX}a").mkdir(parents=True)
    remove_abandoned_scratch()
    assert list(tmp_path.rglob("*")) == [memory]


def test_neither_a_removed_nor_a_locked_directory_leaves_a_descriptor_open(tmp_path):
    def lowest_free_descriptor():
        os.close(descriptor := os.open(tmp_path, os.O_RDONLY))
        return descriptor

    with scratch_directory(1):
        (tmp_path / f"{PREFIX}a").mkdir()
        before = lowest_free_descriptor()
        remove_abandoned_scratch()
        assert lowest_free_descriptor() <= before
