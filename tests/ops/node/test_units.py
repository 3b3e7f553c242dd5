"""The installed units try again until their disk is mounted. systemd only parses them here."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from shardkv_ops.node import systemd

needs_systemd = pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="it needs systemd-analyze")


@pytest.fixture
def write_unit(tmp_path, monkeypatch):
    def write(role, mount):
        monkeypatch.setattr(systemd, "ETC", tmp_path)
        monkeypatch.setattr(systemd, "UNITS", tmp_path)
        monkeypatch.setattr(systemd, "mount_point", lambda data: Path(mount))
        systemd.Service(role)._write_configuration(Path(mount, "shardkv"), {}, None)
        return tmp_path / f"shardkv-{role}.service"

    return write


@pytest.mark.processes
@needs_systemd
@pytest.mark.parametrize("role", ["node", "archive"])
def test_a_failed_mount_fails_only_a_check_that_is_repeated(role, write_unit, tmp_path):
    unit, mount_unit = write_unit(role, "/mnt/data-1"), "mnt-data\\x2d1.mount"
    (tmp_path / mount_unit).write_text("[Mount]\nWhat=/dev/late\nWhere=/mnt/data-1\n")
    # At this log level, the command prints the unit as systemd has understood it.
    variables = os.environ | {"SYSTEMD_LOG_LEVEL": "debug"}
    done = subprocess.run(["systemd-analyze", "verify", unit], env=variables, capture_output=True, text=True)
    dependencies = re.findall(rf"(\w+): {re.escape(mount_unit)} ", done.stdout)
    assert set(dependencies) - {"References"} == {"Wants", "After"}, done.stdout
    settings = dict(re.findall(r"(?m)^(\w+)=(.*)", unit.read_text()))
    assert settings["ExecStartPre"] == "+/usr/bin/env mountpoint /mnt/data-1"
    assert settings["Restart"] in ("on-failure", "always") and settings["StartLimitIntervalSec"] == "0"


def test_a_directory_on_the_root_file_system_requires_a_disk_that_is_added_later(write_unit):
    assert "\nRequiresMountsFor=/shardkv\n" in write_unit("node", "/").read_text()


@pytest.mark.processes
@needs_systemd
@pytest.mark.parametrize("path", ["/var/lib/shardkv", "/mnt/a-b_c+d", "/.hidden/.too", "/mnt/données"])
def test_mount_units_are_named_as_systemd_names_them(path):
    escaped = subprocess.check_output(["systemd-escape", "--path", "--suffix=mount", path], text=True)
    assert systemd._mount_unit(Path(path)) == escaped.strip()
