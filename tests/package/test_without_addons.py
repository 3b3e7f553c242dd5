"""The store and its operations work with `shardkv_addons/` deleted."""

import shutil
import subprocess
import venv
import zipfile
from pathlib import Path

import click
import pytest

from tests.ops.cli.readme_tour import run_tour

pytestmark = pytest.mark.processes


def install_without_addons(wheel, environment):
    """Return the Python of a new environment, which sees our dependencies, but not the checkout."""
    venv.create(environment, symlinks=True)
    (packages,) = environment.glob("lib/python*/site-packages")
    zipfile.ZipFile(wheel).extractall(packages)
    shutil.rmtree(packages / "shardkv_addons")
    (packages / "dependencies.pth").write_text(str(Path(click.__file__).parents[1]))
    python, command = environment / "bin/python", environment / "bin/shardkv"
    command.write_text(f'#!/bin/sh\nexec "{python}" -P -m shardkv "$@"\n')
    command.chmod(0o755)
    return python


@pytest.mark.timeout(400)
def test_the_readme_runs_without_the_addons_except_for_bench(wheel, tmp_path):
    python = install_without_addons(wheel, tmp_path / "environment")
    probe = subprocess.run([python, "-P", "-c", "import shardkv_addons"], capture_output=True, text=True)
    assert "No module named 'shardkv_addons'" in probe.stderr

    outputs = run_tour(tmp_path, python, omitted="bench")
    assert list(outputs.values())[-1].strip() == "hello"
