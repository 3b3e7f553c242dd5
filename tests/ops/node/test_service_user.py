"""`--install` rejects a Python, a package or a directory that the service's user cannot reach."""

import os
import pwd
import shutil
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv_ops.local.ports import free_port_base
from shardkv_ops.node import service_user, systemd
from shardkv_ops.process.directory.identity import CannotStart
from tests.ops.cli.commands import forget
from tests.ops.node.command_line import elsewhere, run  # noqa: F401
from tests.ops.node.processes import PORTS
from tests.wire.own_ca import new_ca, new_leaf, write_files

STRANGER = 54321


@pytest.fixture
def top(monkeypatch):
    """A machine without the service's user, with a public directory `opt` and a private one `home`."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # Only its owner may enter `tmp_path`.
        top = Path(name).resolve()
        for directory in ("opt", "home"):
            (top / directory).mkdir()
            for file in ("python", "systemd.py"):
                (top / directory / file).touch()
        for path in (top, *top.rglob("*")):
            path.chmod(0o755)
        (top / "home").chmod(0o700)
        monkeypatch.setattr(os, "geteuid", lambda: 0)
        monkeypatch.setattr(systemd.shutil, "which", lambda name: name)
        monkeypatch.setattr(pwd, "getpwall", list)
        monkeypatch.setattr(systemd, "UNITS", top)
        monkeypatch.setattr(sys, "executable", str(top / "opt/python"))
        monkeypatch.setattr(systemd, "__file__", str(top / "opt/systemd.py"))
        yield top


@pytest.mark.parametrize(
    ("links", "python", "is_denied"),
    [
        ({}, "opt/python", False),
        ({"opt/a": "python"}, "opt/a", False),
        ({}, "home/python", True),
        ({"opt/a": "../home/python"}, "opt/a", True),
        ({"home/a": "../opt/python"}, "home/a", True),
        ({"opt/a": "../home/b", "home/b": "../opt/python"}, "opt/a", True),
        ({"opt/a": "../home/b", "home/b": "../opt"}, "opt/a/python", True),
    ],
)
def test_the_user_must_reach_every_link_to_python(top, monkeypatch, links, python, is_denied):
    for link, target in links.items():
        (top / link).symlink_to(target)
    monkeypatch.setattr(sys, "executable", str(top / python))
    if is_denied:
        with pytest.raises(CannotStart, match=r"may not enter \S+/home: install shardkv"):
            systemd.check_machine()
    else:
        systemd.check_machine(top / "opt/new/data")


@pytest.mark.parametrize(("name", "mode"), [("python", 0o744), ("systemd.py", 0o711)])
def test_the_user_must_execute_python_and_read_the_package(top, name, mode):
    (top / "opt" / name).chmod(mode)
    with pytest.raises(CannotStart, match=f"may not use {top}/opt/{name}"):
        systemd.check_machine()


def test_the_user_must_reach_the_data_directory_which_may_itself_be_private(top):
    systemd.check_machine(top / "home")
    with pytest.raises(CannotStart, match=f"may not enter {top}/home: choose another directory"):
        systemd.check_machine(top / "home/data")


@pytest.mark.parametrize(
    ("relation", "mode", "is_permitted"),
    [
        ("root", 0o000, True),
        ("owner", 0o700, True),
        ("owner", 0o077, False),
        ("member", 0o710, True),
        ("member", 0o707, False),
        ("in an ACL", 0o710, True),
        ("in an ACL", 0o701, True),
        ("in an ACL", 0o700, False),
        ("stranger", 0o701, True),
        ("stranger", 0o776, False),
    ],
)
def test_an_existing_user_has_the_permissions_of_its_class(monkeypatch, relation, mode, is_permitted):
    uid = {"root": 0, "owner": 1}.get(relation, STRANGER)
    user = SimpleNamespace(pw_name=systemd.USER, pw_uid=uid, pw_gid=STRANGER)
    path = mock.Mock(stat=lambda: SimpleNamespace(st_mode=mode, st_uid=1, st_gid=2))
    monkeypatch.setattr(os, "getgrouplist", lambda *_: [STRANGER, 2] if relation == "member" else [STRANGER])
    monkeypatch.setattr(os, "listxattr", lambda _: [service_user.ACL_ATTRIBUTE] * (relation == "in an ACL"))
    assert service_user._is_permitted(user, path, os.X_OK) == is_permitted


def test_the_permissions_are_those_of_the_services_user(top, monkeypatch):
    users = [SimpleNamespace(pw_name="owner", pw_uid=os.getuid(), pw_gid=os.getgid())]
    monkeypatch.setattr(pwd, "getpwall", lambda: users)
    assert service_user.find_denied_path("owner", top / "home/python", os.X_OK) is None
    assert service_user.find_denied_path("other", top / "home/python", os.X_OK) == top / "home"


@pytest.mark.parametrize(
    "line",
    [
        "node --install --address 127.0.0.1 --port {port} --join 127.0.0.1:{port} --data {top}/opt/new",
        "backup archive {top}/opt/new --install --controllers 127.0.0.1:{port}",
    ],
)
def test_a_rejected_installation_changes_nothing(top, monkeypatch, line):
    monkeypatch.setattr(sys, "executable", str(top / "home/python"))
    monkeypatch.setattr(systemd.Service, "install", install := mock.Mock())
    result = run(line.format(top=top, port=free_port_base(1)))
    assert result.exit_code == 1 and f"may not enter {top}/home" in result.stderr
    assert not install.called and not (top / "opt/new").exists()


def test_the_first_installation_creates_the_user(monkeypatch):
    monkeypatch.setattr(pwd, "getpwnam", mock.Mock(side_effect=[KeyError, "user"]))
    monkeypatch.setattr(systemd, "_run", command := mock.Mock())
    assert systemd._ensure_user(Path("/data")) == "user"
    assert command.call_args.args[0] == "useradd"


class Installation:
    """A service whose Python has become private after its installation. `systemctl` is never run."""

    def __init__(self, top, monkeypatch, role):
        monkeypatch.setattr(systemd, "_ensure_user", lambda home: pwd.getpwuid(os.getuid()))
        monkeypatch.setattr(systemd, "_run", mock.Mock())
        monkeypatch.setattr(systemd, "check_join", mock.AsyncMock())
        monkeypatch.setattr("shardkv_addons.backup.cli.archive.with_session", lambda work: None)
        monkeypatch.setattr(systemd, "ETC", top)
        monkeypatch.setattr(systemd, "NODE", systemd.Service("node"))
        monkeypatch.setattr(sys, "executable", str(top / "home/python"))
        self.unit, self.config = top / f"shardkv-{role}.service", top / f"{role}.toml"
        shutil.copy(Path(service_user.__file__).with_name(self.unit.name), top / "opt")
        ca, port = new_ca("root"), free_port_base(PORTS)
        files = write_files(top / "issued", [new_leaf(ca)], [ca], None).files()
        self.tls = " ".join(f"--tls-{name} {path}" for name, path in files.items())
        self._command = "node" if role == "node" else "backup archive"
        node = f"--address 127.0.0.1 --port {port} --join 127.0.0.1:{port} --slots 1 --data {top}/opt/new"
        archiver = f"{top}/opt/new --controllers 127.0.0.1:{port}"
        (top / "home").chmod(0o755)
        first = self._install(f"{node if role == 'node' else archiver} {self.tls}")
        assert first.exit_code == 0, first.output
        (top / "home").chmod(0o700)

    def _install(self, options):
        result = run(f"{self._command} --install {options}")
        forget()
        return result

    def upgrade(self):
        return self._install(f"--config {self.config}")

    def renew(self):
        return self._install(f"--config {self.config} {self.tls}")

    def add_drop_in(self, directory, line):
        (self.unit.parent / directory).mkdir()
        (self.unit.parent / directory / "override.conf").write_text(f"[Service]\n{line}\n")


def test_a_renewal_keeps_an_edited_user_and_an_upgrade_says_how_to_keep_it(top, monkeypatch):
    node = Installation(top, monkeypatch, "node")
    edited = node.unit.read_text().replace("User=shardkv", "User=root")
    node.unit.write_text(edited)
    assert node.renew().exit_code == 0
    upgrade = node.upgrade()  # It would write a unit that cannot start.
    assert upgrade.exit_code == 1 and "set `User=` with `systemctl edit`" in upgrade.stderr
    assert node.unit.read_text() == edited


@pytest.mark.parametrize(
    ("link", "target", "python", "keeps_unit"),
    [
        ("home/python3", "python", "home/python3", True),
        ("current", "home", "current/python", True),
        ("opt/python3", "../home/python", "opt/python3", False),  # This is another venv of the same Python.
        ("home/python3", "../opt/python", "home/python3", False),
    ],
)
def test_a_renewal_keeps_the_unit_under_another_name_of_its_python(
    top, monkeypatch, link, target, python, keeps_unit
):
    node = Installation(top, monkeypatch, "node")
    installed = node.unit.read_text()
    (top / "home").chmod(0o755)
    (top / link).symlink_to(target)
    monkeypatch.setattr(sys, "executable", str(top / python))
    assert node.renew().exit_code == 0
    assert (node.unit.read_text() == installed) == keeps_unit
    assert systemd._run.call_args.args[1] == ("start" if keeps_unit else "restart")


def test_a_renewal_that_would_write_the_unit_again_is_checked(top, monkeypatch):
    node = Installation(top, monkeypatch, "node")
    node.unit.unlink()
    assert "may not enter" in node.renew().stderr and not node.unit.exists()


@pytest.mark.parametrize("role", ["node", "archive"])
@pytest.mark.parametrize(
    ("directory", "line", "is_accepted"),
    [
        ("shardkv-{role}.service.d", "User=root", True),
        ("shardkv-{role}.service.d", " SupplementaryGroups = operators", True),
        ("shardkv-.service.d", "User=root", True),
        ("shardkv-{role}.service.d", "LimitNOFILE=100000\n#User=root", False),
        ("shardkv-http.service.d", "User=root", False),
    ],
)
def test_only_a_drop_in_that_changes_access_ends_the_check(
    top, monkeypatch, role, directory, line, is_accepted
):
    service = Installation(top, monkeypatch, role)
    service.add_drop_in(directory.format(role=role), line)
    result = service.upgrade()
    assert result.exit_code == 0 if is_accepted else "may not enter" in result.stderr


@pytest.mark.parametrize(
    ("edited", "drop_in", "command", "is_own_user"),
    [
        ("shardkv", "User=kv", "upgrade", True),
        ("shardkv", f"User=root\n User = {STRANGER}", "renew", True),
        ("kv", "", "renew", True),
        ("kv", "", "upgrade", False),  # This replaces the edited unit.
        ("kv", "User=root", "renew", False),
        ("shardkv", "User=unknown", "upgrade", False),
    ],
)
def test_the_files_go_to_the_user_as_whom_the_service_runs(
    top, monkeypatch, edited, drop_in, command, is_own_user
):
    node = Installation(top, monkeypatch, "node")
    (top / "home").chmod(0o755)
    node.unit.write_text(node.unit.read_text().replace("User=shardkv", f"User={edited}"))
    node.add_drop_in("shardkv-node.service.d", drop_in)
    kv = pwd.struct_passwd(("kv", "", STRANGER, STRANGER, "", "/", ""))
    root, default = pwd.getpwuid(0), pwd.getpwuid(os.getuid())
    monkeypatch.setattr(pwd, "getpwnam", {"kv": kv, "root": root}.__getitem__)
    monkeypatch.setattr(pwd, "getpwuid", {STRANGER: kv, default.pw_uid: default}.__getitem__)
    monkeypatch.setattr(os, "chown", chown := mock.Mock())
    monkeypatch.setattr(systemd, "_run", commands := mock.Mock())

    assert getattr(node, command)().exit_code == 0
    assert {call.args[1] for call in chown.call_args_list} == {STRANGER if is_own_user else default.pw_uid}
    owners = {call.args[3] for call in commands.call_args_list if call.args[0] == "chown"}
    assert owners == ({f"{STRANGER}:{STRANGER}"} if is_own_user else set())
