"""Scheduled backups with real processes, and their restore into a cluster that has users."""

import os
import subprocess
import tomllib
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from bench.live import SHARDKV, LiveCluster, attempt
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared.options import ConnectionOptions
from shardkv_ops.node import systemd
from tests.addons.backup.object_servers import object_server

pytestmark = pytest.mark.processes
SMALL = {"groups": 1, "replicas": 1, "controllers": 1, "shards": 1}


def test_an_installed_schedule_prunes_in_s3_and_restores_with_users(tmp_path, monkeypatch) -> None:
    calls, key, url = [], str(tmp_path / "key"), "s3://bucket/a"
    user = SimpleNamespace(pw_uid=os.getuid(), pw_gid=os.getgid())
    monkeypatch.setattr(systemd, "ETC", tmp_path / "etc")
    monkeypatch.setattr(systemd, "UNITS", tmp_path)
    monkeypatch.setattr(systemd, "_run", lambda *command: calls.append(command))
    monkeypatch.setattr(systemd, "check_machine", lambda *_: None)
    monkeypatch.setattr(systemd.pwd, "getpwnam", lambda _: user)
    monkeypatch.setattr("shardkv_ops.cli.shared.options._options", ConnectionOptions())
    (tmp_path / "profile").write_text("[default]\naws_access_key_id=id\naws_secret_access_key=hidden$1\n")
    with object_server() as endpoint, LiveCluster(**SMALL) as old, LiveCluster(**SMALL) as new:
        s3 = {"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "profile"), "AWS_ENDPOINT_URL": endpoint}
        old.run("backup", "key", key)
        old.run("admin", "user", "add", "app", "--role", "read-write")
        new.run("admin", "user", "add", "root", "--role", "admin")
        with old.clerk() as clerk:
            clerk.put("greeting", "hello")
        options = ["--backup-every", "2s", "--keep", "2", "--interval", "0.2", "--key-file", key, "--install"]
        done = CliRunner().invoke(main, ["backup", "archive", url, *options], env=old.environment | s3)
        assert done.exit_code == 0, done.output
        assert calls[-1] == ("systemctl", "restart", "shardkv-archive")
        config, variables = tmp_path / "etc/archive.toml", tmp_path / "etc/archive-s3.env"
        assert "hidden" not in config.read_text() + (tmp_path / "shardkv-archive.service").read_text()
        for path in (variables, *(tomllib.loads(config.read_text())[n] for n in ("key-file", "secret-file"))):
            assert not os.stat(path).st_mode & 0o077
        command = [
            "sh",
            "-ac",
            f'. {variables}; exec "$@"',
            "-",
            *SHARDKV,
            "backup",
            "archive",
            "--config",
            config,
        ]
        with subprocess.Popen(command, cwd="/", stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as service:
            try:
                assert any(b"deleted" in line for line in service.stderr)
                moment = datetime.now(UTC).isoformat()
            finally:
                service.terminate()
                errors = service.communicate()[1]
        assert service.returncode == 130, errors
        assert not attempt(old, "backup", "archive", url, "--once", "--key-file", key, **s3).returncode
        restored = attempt(new, "restore", url, "--at", moment, "--key-file", key, **s3)
        assert "restored 1 user" in restored.stdout and "are DISABLED" in restored.stdout, restored.stderr
        assert "app" in (users := new.run("admin", "user", "list")) and "root" in users
        with new.clerk() as clerk:
            assert clerk.get("greeting") == b"hello"
