"""The files of a cluster are readable only by their owner, whatever the umask is, and open ones are
corrected.
"""

import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.live import LiveCluster, attempt
from shardkv.wire.rpc import listener
from shardkv.wire.rpc.listener import PrivateSocket
from shardkv.wire.util.file_permissions import restrict_permissions, warn_if_open
from shardkv_addons.backup.retention.reserve import RESERVE_NAME
from tests.helpers.live_files import read_each, sizes

pytestmark = pytest.mark.timeout(180)


@contextmanager
def umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


def open_to_others(top: Path) -> list[str]:
    """The files that a user other than the owner could use. Sockets and links do not count."""
    modes = {top: top.lstat().st_mode} | read_each(top, lambda path: path.lstat().st_mode)
    return [
        f"{path.relative_to(top)} {stat.filemode(mode)}"
        for path, mode in modes.items()
        if (stat.S_ISDIR(mode) or stat.S_ISREG(mode)) and mode & 0o077
    ]


def loosen(top: Path) -> None:
    for path in [top, *top.rglob("*")]:
        path.chmod(0o755 if path.is_dir() else 0o644)


@pytest.mark.processes
def test_only_the_owner_can_read_the_files_of_a_cluster_whatever_the_umask_is(tmp_path: Path) -> None:
    with umask(0), LiveCluster(groups=1, controllers=1, replicas=1) as cluster:
        place = tmp_path / "backups"
        cluster.run("put", "k", "v")
        cluster.run("backup", "create", f"file://{place}")
        cluster.run("backup", "archive", f"file://{place}", "--once")
        for process in cluster.cluster().processes:
            assert (Path(process.data) / "audit.log").exists()
        assert open_to_others(cluster.directory) == []
        assert open_to_others(place) == []
        assert sizes(cluster.directory, "rocks/*/*"), "RocksDB's own files are among them"

        # Loosen the modes as an older version left them. A start tightens them, and logs that once per
        # directory.
        cluster.cluster().stop_all()
        loosen(cluster.directory)
        loosen(place)
        (place / RESERVE_NAME).unlink()  # Such a version wrote none.
        cluster.up()
        assert open_to_others(cluster.directory) == []
        for process in cluster.cluster().processes:
            lines = [
                line
                for line in (Path(process.data) / "log").read_text().splitlines()
                if "users of this machine could read" in line
            ]
            assert len(lines) == 1 and process.data in lines[0], lines

        cluster.run("put", "k", "w")
        cluster.run("backup", "create", f"file://{place}")
        assert {path.name for path in place.iterdir() if path.stat().st_mode & 0o077} == set()

        # A user's own file in a data directory keeps its mode, as after `serve --data .` in a project.
        cluster.cluster().stop_all()
        script = Path(cluster.cluster().processes[0].data, "run.sh")
        script.touch(0o755)
        cluster.up()
        assert script.stat().st_mode & 0o777 == 0o755


@pytest.mark.processes
def test_all_users_can_read_certificates_and_only_the_owner_their_keys(tmp_path: Path) -> None:
    with umask(0):
        assert attempt(None, "certs", str(tmp_path / "ca"), "--name", "one").returncode == 0
    modes = {path.name: path.stat().st_mode & 0o777 for path in (tmp_path / "ca").iterdir()}
    assert modes == {"ca.pem": 0o644, "ca.key": 0o600, "one.pem": 0o644, "one.key": 0o600, "issued": 0o700}


@pytest.mark.parametrize(("mode", "warns"), [(0o600, False), (0o640, False), (0o644, True)])
def test_the_group_of_a_container_may_read_the_secret_without_a_warning(
    mode: int, warns: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Containers run as another user than the file's owner (`deploy/compose.yaml`)."""
    secret = tmp_path / "secret"
    secret.touch()
    secret.chmod(mode)
    warn_if_open(secret)
    assert ("run chmod o=" in caplog.text) == warns


def test_a_directory_is_tightened_without_following_links(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    data = tmp_path / "data"
    (data / "rocks").mkdir(parents=True)
    (data / "rocks" / "table").write_bytes(b"x")
    outside = tmp_path / "outside"
    outside.write_bytes(b"x")
    (data / "link").symlink_to(outside)
    loosen(tmp_path)
    with umask(0):
        assert restrict_permissions(data) > 0
    assert open_to_others(data) == []
    assert outside.stat().st_mode & 0o077 == 0o044, "the target of a link is not changed"
    assert len([record for record in caplog.records if str(data) in record.getMessage()]) == 1


def test_a_directory_that_many_users_share_stays_as_it_is(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o1777)
    assert restrict_permissions(shared) == 0
    assert shared.stat().st_mode & 0o7777 == 0o1777
    assert "cannot be changed" in caplog.text


@pytest.mark.parametrize("system", ["Linux", "another"])
def test_the_socket_to_the_grpc_server_leaves_no_file_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, system: str
) -> None:
    """On Linux this holds even if the process is killed, because the socket has no file while it runs."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    if system == "another":
        monkeypatch.setattr(listener, "OPEN_FILES", tmp_path / "none")
    with pytest.raises(ValueError, match="invalid literal"):
        PrivateSocket(int)  # Listening fails here.
    assert not list(tmp_path.iterdir())
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:

        def serve(name: str) -> None:
            server.bind(name.removeprefix("unix:"))
            server.listen()

        before = len(os.listdir("/proc/self/fd"))
        private = PrivateSocket(serve)
        assert len(list(tmp_path.iterdir())) == (system == "another")
        client.connect(private.address)
        private.close()
        assert not list(tmp_path.iterdir()) and len(os.listdir("/proc/self/fd")) == before
