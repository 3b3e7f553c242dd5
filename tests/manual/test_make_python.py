"""`make` chooses a supported Python, or says which versions work before it creates anything."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.check.sources import ROOT

pytestmark = pytest.mark.processes

# It runs the Makefile's check with another version. Asked for an environment, it names itself and stops `make`.
STAND_IN = """#!/bin/sh
test "$1" = -c || {{ echo "created by 3.{minor}"; exit 1; }}
exec '{python}' -I -S -c "import sys; sys.version_info = (3, {minor}, 0); $2"
"""


def add_python(path, minor):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(STAND_IN.format(python=sys.executable, minor=minor))
    path.chmod(0o755)


def make(checkout, pythons, *arguments):
    """Run `make` with only these Pythons on the path, given by their minor versions. Returns its output."""
    for name, minor in pythons.items():
        add_python(checkout / "bin" / name, minor)
    (checkout / "requirements").mkdir()
    for name in ("pyproject.toml", "requirements/dev.txt"):
        (checkout / name).touch()
    (checkout / "bin").mkdir(exist_ok=True)
    for tool in ("cat", "rm"):
        (checkout / "bin" / tool).symlink_to(shutil.which(tool))
    command = [shutil.which("make"), "--file", ROOT / "Makefile", *arguments]
    environment = {"PATH": str(checkout / "bin")}
    done = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, timeout=30)
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    ("pythons", "arguments", "chosen"),
    [
        ({"python3": 14}, [], 14),
        ({"python3": 15, "python3.15": 15, "python3.14": 14}, [], 14),
        ({"python3": 13, "python3.14": 14}, [], 14),
        ({"python3.14": 14}, [], 14),
        ({"python3": 15, "mine": 14}, ["PYTHON=mine"], 14),
    ],
)
def test_a_supported_python_creates_the_environment(tmp_path, pythons, arguments, chosen):
    assert f"created by 3.{chosen}" in make(tmp_path, pythons, *arguments)


@pytest.mark.parametrize(
    ("pythons", "arguments"),
    [
        ({"python3": 15}, []),
        ({"python3": 13}, []),
        ({}, []),
        ({"python3": 15}, ["pins"]),
        ({"python3": 14, "mine": 15}, ["PYTHON=mine"]),
    ],
)
def test_without_one_make_names_the_versions_and_creates_nothing(tmp_path, pythons, arguments):
    output = make(tmp_path, pythons, *arguments)
    assert "need Python 3.14" in output and "RocksDB" in output and "created by" not in output


@pytest.mark.parametrize("arguments", [[], ["up"]])
def test_make_advises_the_commands_of_the_manual_for_getting_a_python(tmp_path, arguments):
    lines = make(tmp_path, {"python3": 15}, *arguments).splitlines()
    create, run = (line.strip() for line in lines if line.startswith("  "))
    assert f"```text\n{create}\n{run}\n```" in (ROOT / "docs/guide/install.md").read_text()


@pytest.mark.parametrize(("minor", "left"), [(15, {"pip"}), (14, {"pip", "python", "python3", "python3.14"})])
def test_an_environment_loses_only_an_interpreter_that_is_not_supported(tmp_path, minor, left):
    for name in ("pip", "python", "python3", f"python3.{minor}"):
        add_python(tmp_path / ".venv/bin" / name, minor)
    assert "created by 3.14" in make(tmp_path, {"python3": 14})
    assert set(os.listdir(tmp_path / ".venv/bin")) == left


@pytest.mark.parametrize("is_link", [False, True])
def test_an_existing_environment_supplies_the_default_python(tmp_path, is_link):
    add_python(own := tmp_path / ".venv/bin/python", 14)
    if is_link:
        own.symlink_to(own.rename(tmp_path / "elsewhere"))
    output = make(tmp_path, {"python3": 15})
    assert "created by 3.14" in output
    assert ("-m pip" in output) == (not is_link)  # A copy is not asked to replace itself.
