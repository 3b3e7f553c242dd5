"""Commands in a working directory that has been deleted."""

import errno

import pytest
from click.testing import CliRunner

from shardkv_ops.admin.errors import explain_error
from shardkv_ops.cli.main import main
from shardkv_ops.local.cluster import Cluster
from tests.ops.cli.commands import forget


@pytest.fixture
def deleted(tmp_path, monkeypatch):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()


@pytest.mark.parametrize("line", ["up --detach", "backup list ./backups", "recover . --writes-may-be-lost"])
def test_a_command_that_needs_the_directory_says_that_it_is_deleted(deleted, line):
    forget()
    result = CliRunner().invoke(main, line.split())
    assert result.exit_code == 1 and "the working directory has been deleted" in result.stderr


def test_a_cluster_elsewhere_does_not_need_the_directory(deleted, tmp_path):
    assert Cluster(tmp_path).stop_command(1) == f"shardkv down --group 1 --data {tmp_path}"


def test_an_error_about_a_file_still_names_it(deleted):
    text, _ = explain_error(FileNotFoundError(errno.ENOENT, "No such file or directory", "/etc/missing"))
    assert "/etc/missing" in text


def test_an_existing_directory_is_not_blamed():
    assert explain_error(FileNotFoundError(errno.ENOENT, "No such file or directory")) is None


@pytest.mark.parametrize("name", ["data", "other"])
def test_only_the_cluster_in_data_is_the_default_one(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    assert Cluster(tmp_path / name).is_in_default_directory == (name == "data")
