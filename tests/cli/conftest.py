"""The package's wheel, as a fixture for the tests of the command line."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.check.sources import ROOT


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel that is built from the sdist of a source tree without symbolic links, as in a zip archive."""
    scratch = tmp_path_factory.mktemp("wheel")
    tracked = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    for name in filter(None, tracked.split("\0")):  # Build from a copy, because a build leaves files behind.
        (scratch / "src" / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_symlink():
            (scratch / "src" / name).write_text(os.readlink(ROOT / name))
        else:
            shutil.copy(ROOT / name, scratch / "src" / name)
    command = [
        sys.executable,
        "-m",
        "build",
        "--no-isolation",
        "--outdir",
        str(scratch / "out"),
        str(scratch / "src"),
    ]
    built = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert built.returncode == 0, built.stdout + built.stderr
    (made,) = (scratch / "out").glob("*.whl")
    return made
