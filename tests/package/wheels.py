"""Builds the package from a copy of the checkout, because a build leaves files behind."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.check.sources import ROOT


def copy_source(copy: Path) -> None:
    """Copy the tracked files. Symbolic links become text files, as in a zip archive."""
    tracked = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    for name in filter(None, tracked.split("\0")):
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_symlink():
            (copy / name).write_text(os.readlink(ROOT / name))
        else:
            shutil.copy(ROOT / name, copy / name)


def build_wheel(source: Path, output: Path, *, in_place: bool = False) -> Path:
    """Build a wheel from an sdist, or `in_place` as pip does."""
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", str(output), str(source)]
    if in_place:
        command.append("--wheel")
    built = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert built.returncode == 0, built.stdout + built.stderr
    (wheel,) = output.glob("*.whl")
    return wheel
