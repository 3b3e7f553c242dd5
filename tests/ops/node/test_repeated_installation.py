"""A renewal keeps an edited unit and edited options. Every other `node --install` writes both again."""

import os
import pwd
import shutil
import sys
from unittest import mock

import pytest

from shardkv_ops.node import systemd
from tests.ops.cli.commands import forget
from tests.ops.node.command_line import run
from tests.wire.own_ca import new_ca, new_leaf, revocation_list, write_files

CA = new_ca("root")
EDIT = "# An edit\n"


class Machine:
    """Installs into a directory, without the checks, and only records the calls of `systemctl`."""

    def __init__(self, directory, monkeypatch):
        self.directory, self._run = directory, mock.Mock()
        self.config, self.unit = directory / "node.toml", directory / "shardkv-node.service"
        monkeypatch.setattr(systemd, "check_installation", mock.AsyncMock(return_value=""))
        monkeypatch.setattr(systemd, "_ensure_user", lambda home: pwd.getpwuid(os.getuid()))
        monkeypatch.setattr(systemd, "_run", self._run)
        monkeypatch.setattr(systemd, "mount_point", lambda data: directory)
        monkeypatch.setattr(systemd, "UNITS", directory)
        monkeypatch.setattr(systemd, "ETC", directory)
        monkeypatch.setattr(systemd, "NODE", systemd.Service("node"))

    def issue(self, crl=None):
        """Create new TLS files, and return their options."""
        self.issued = write_files(self.directory / "issued", [new_leaf(CA)], [CA], crl)
        return " ".join(f"--tls-{name} {path}" for name, path in self.issued.files().items())

    def install(self, options):
        """Returns "start" or "restart"."""
        systemd.NODE = systemd.Service("node")
        result = run(f"node --install {options}")
        forget()
        assert result.exit_code == 0, result.output
        self.warnings = result.stderr
        return self._run.call_args.args[1]

    def install_and_edit(self, options):
        self.install(f"--address 127.0.0.1 --join 127.0.0.1:7400 --data {self.directory}/data {options}")
        for file in (self.config, self.unit):
            file.write_text(file.read_text() + EDIT)

    def edits(self):
        return sum(EDIT in file.read_text() for file in (self.config, self.unit))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize("crl", [None, revocation_list(CA)], ids=["plain", "crl"])
def test_a_renewal_keeps_edits_and_does_not_restart_the_node(machine, crl):
    machine.install_and_edit(machine.issue(crl))
    machine.config.write_text(machine.config.read_text() + "zone='b'\n")
    assert machine.install(f"--config {machine.config} {machine.issue(crl)} -o json") == "start"
    assert machine.edits() == 2
    assert (systemd.NODE.credentials / "node.pem").read_bytes() == machine.issued.cert.read_bytes()


@pytest.mark.parametrize("has_variables", [False, True])
def test_an_upgrade_writes_the_unit_again(machine, has_variables, monkeypatch):
    machine.install_and_edit(machine.issue())
    if has_variables:
        for name, path in machine.issued.files().items():
            monkeypatch.setenv(f"SHARDKV_TLS_{name.upper()}", str(path))
    assert machine.install(f"--config {machine.config}") == "restart"
    assert machine.edits() == 0


def test_turning_tls_on_restarts_the_node(machine):
    machine.install_and_edit("")
    assert machine.install(f"--config {machine.config} {machine.issue()}") == "restart"
    assert "tls-cert = " in machine.config.read_text()


def test_a_first_revocation_list_restarts_the_node(machine):
    machine.install_and_edit(machine.issue())
    assert machine.install(f"--config {machine.config} {machine.issue(revocation_list(CA))}") == "restart"
    assert "tls-crl = " in machine.config.read_text()


@pytest.mark.parametrize("source", ["option", "variable", "file"])
def test_another_option_beside_new_tls_files_takes_effect(machine, source, monkeypatch):
    machine.install_and_edit(machine.issue())
    options = f"--config {machine.config}"
    if source == "option":
        options += " --zone b"
    elif source == "variable":
        monkeypatch.setenv("SHARDKV_NODE_ZONE", "b")
    else:
        other = shutil.copy(machine.config, machine.directory / "other.toml")
        other.write_text(other.read_text() + 'zone = "b"\n')
        options = f"--config {other}"
    assert machine.install(f"{options} {machine.issue()}") == "restart"
    assert 'zone = "b"' in machine.config.read_text()


def test_a_missing_unit_is_written_even_by_a_renewal(machine):
    machine.install_and_edit(machine.issue())
    machine.unit.unlink()
    assert machine.install(f"--config {machine.config} {machine.issue()}") == "restart"
    assert machine.unit.exists()


@pytest.mark.parametrize("change", [lambda path: path + "2", lambda path: path[:-1]], ids=["longer", "shorter"])
@pytest.mark.parametrize("moved", ["interpreter", "data"])
def test_a_renewal_writes_the_unit_again_if_a_path_in_it_is_out_of_date(machine, moved, change, monkeypatch):
    machine.install_and_edit(machine.issue())
    old_path = sys.executable if moved == "interpreter" else f"{machine.directory}/data"
    if moved == "interpreter":
        monkeypatch.setattr("sys.executable", change(old_path))
    else:
        machine.config.write_text(machine.config.read_text().replace(old_path, change(old_path)))
    assert machine.install(f"--config {machine.config} {machine.issue()}") == "restart"
    assert f"={change(old_path)} " in machine.unit.read_text()


@pytest.mark.parametrize("place", [".", "data/disk"], ids=["mount point", "subdirectory"])
def test_a_renewal_writes_the_unit_again_if_the_data_has_moved_up_or_down(machine, place):
    machine.install_and_edit(machine.issue())
    data = machine.directory / place
    machine.config.write_text(machine.config.read_text().replace(f"{machine.directory}/data", str(data)))
    assert machine.install(f"--config {machine.config} {machine.issue()}") == "restart"
    assert f"ReadWritePaths={data} " in machine.unit.read_text()


def test_a_renewal_keeps_a_unit_of_an_earlier_release(machine):
    """Such a unit has no comment with the paths."""
    machine.install_and_edit(machine.issue())
    lines = machine.unit.read_text().splitlines(keepends=True)
    machine.unit.write_text("".join(lines[lines.index("[Unit]\n") :]))
    assert machine.install(f"--config {machine.config} {machine.issue()}") == "start"
    assert machine.edits() == 2


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("ReadWritePaths={data}", "ReadWritePaths=-{data}"),
        ("ReadWritePaths={data}", "ReadWritePaths={data}/"),
        ("ReadWritePaths={data}", "ReadWritePaths={data.parent}"),
        ("ReadWritePaths={data}", "ProtectSystem=no\n#ReadWritePaths={data}"),
        ("ExecStart={python}", 'ExecStart="{python}"'),
        ("ExecStart={python}", "ExecStart=/usr/bin/taskset -c 0 {python}"),
    ],
)
def test_a_renewal_keeps_a_unit_whose_paths_are_written_in_another_way(machine, old, new):
    machine.install_and_edit(machine.issue())
    paths = {"data": machine.directory / "data", "python": sys.executable}
    unit = machine.unit.read_text()
    assert old.format(**paths) in unit
    machine.unit.write_text(unit.replace(old.format(**paths), new.format(**paths)))
    assert machine.install(f"--config {machine.config} {machine.issue()}") == "start"
    assert machine.edits() == 2 and "ReadWritePaths" not in machine.warnings


def test_a_renewal_warns_if_it_keeps_a_unit_that_was_edited_for_other_data(machine):
    machine.install_and_edit(machine.issue())
    directive = f"ReadWritePaths={machine.directory}/data"
    machine.unit.write_text(machine.unit.read_text().replace(directive, f"{directive}2"))
    assert machine.install(f"--config {machine.config} {machine.issue()}") == "start"
    assert f"run `shardkv node --install --config {machine.config}` without TLS options" in machine.warnings
    assert machine.install(f"--config {machine.config}") == "restart"
    assert f"{directive} " in machine.unit.read_text() and "ReadWritePaths" not in machine.warnings
