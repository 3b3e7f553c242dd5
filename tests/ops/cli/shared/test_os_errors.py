"""An error of the operating system is reported with its own cause, and never as lost or corrupt data."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from shardkv.raft.errors import CorruptState
from shardkv.storage.tables import classify_error, is_in_use
from shardkv_ops.admin.errors import explain_error
from shardkv_ops.cli.main import main
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.ports import check_free
from shardkv_ops.local.processes import Process
from shardkv_ops.process.serving import run

CAUSES = {
    errno.EACCES: "owner and the permissions",
    errno.EPERM: "owner and the permissions",
    errno.EROFS: "mount's options",
    errno.EDQUOT: "quota",
    errno.EFBIG: "ulimit -f",
    errno.EMFILE: "ulimit -n",
    errno.ENOENT: "moved or unmounted",
    errno.EIO: "disk may have failed",
}


def failing_with(number):
    def fail(*arguments, **options):
        raise OSError(number, os.strerror(number), "some/file")

    return fail


@pytest.mark.parametrize("number", CAUSES)
def test_a_replica_and_a_command_name_the_cause(number, tmp_path, monkeypatch):
    for name in ("set_private_umask", "configure", "remove_abandoned_scratch", "raise_open_file_limit"):
        monkeypatch.setattr(run, name, lambda *_: None)
    monkeypatch.setattr(run, "fit_address_space", failing_with(number))
    options = SimpleNamespace(log_format="", log_level="", data=tmp_path, secret_file=None, tls=None, gid=1)
    with pytest.raises(run.CannotServe) as stopped:
        run.run(options)
    of_command, _ = explain_error(OSError(number, os.strerror(number), "some/file"))
    for text in (str(stopped.value), of_command):
        assert "some/file" in text and CAUSES[number] in text
        assert ("failed" in text) == (number == errno.EIO)


def test_a_manifest_that_may_not_be_read_needs_no_restoring(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "open", failing_with(errno.EACCES))
    result = CliRunner().invoke(main, ["down", "--data", str(tmp_path)])
    assert result.exit_code == 1 and "chown" in result.stderr and "Restore" not in result.stderr


@pytest.mark.parametrize(
    ("number", "is_lost"), [(errno.EACCES, False), (errno.EIO, False), (errno.ENOENT, True)]
)
def test_only_a_missing_identity_means_lost_data(number, is_lost, monkeypatch):
    process = Process("group", 1, 0, "127.0.0.1:9", 0, "data", has_data=True)
    with monkeypatch.context() as patched:
        patched.setattr(Path, "stat", failing_with(number))
        found = process.is_lost
    assert found == is_lost


@pytest.mark.parametrize("number", [errno.EACCES, errno.EMFILE, errno.EROFS, errno.ENOSPC])
def test_a_table_that_rocksdb_cannot_open_is_not_corrupt(number):
    text = (
        f"Corruption: IO error: While open a file for random read: db-1/000008.sst: {os.strerror(number)}  "
        "The file db-1/MANIFEST-000005 may be corrupted."
    )
    assert classify_error(Exception(text), Path("db-1")).errno == number


def test_a_lock_file_that_may_not_be_opened_is_not_in_use():
    assert not is_in_use(Exception("IO error: while open a file for lock: db-1/LOCK: Permission denied"))


def test_a_corrupt_table_is_named_if_its_path_is_relative():
    text = "Corruption: block checksum mismatch: type = 4  in group-1-0/rocks/db-1/000008.sst offset 0 size 9"
    fault = classify_error(Exception(text), Path("group-1-0/rocks/db-1"))
    assert isinstance(fault, CorruptState) and fault.file == "group-1-0/rocks/db-1/000008.sst"


def test_a_port_that_cannot_be_bound_is_not_blamed_on_another_program(monkeypatch):
    monkeypatch.setattr("socket.socket.bind", failing_with(errno.EADDRNOTAVAIL))
    with pytest.raises(ClusterError, match=r"cannot listen at 127\.0\.0\.1:9: "):
        check_free(["127.0.0.1:9"])
