"""The code and manual of the last release, taken from the history of this repository.

Run as a program, it prints that release's commit, with which `make bench-guard` compares.
"""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.check.sources import ROOT
from tests.harness import nursery

# Only the last release is a supported peer. What earlier ones have stored is in `stored/`.
LAST_RELEASE, LAST_COMMIT = "0.18", "3197efc44"
PATHS = ("wire", "raft", "shardctrler", "client", "shardkv*", "README.md", "docs", "examples")


def code_of(release: str, factory: pytest.TempPathFactory) -> Path:
    """The directory to put on PYTHONPATH. It is unpacked once per test session."""
    assert release == LAST_RELEASE, f"{release} is no longer a peer: use {LAST_RELEASE}, or delete this test"
    commit = LAST_COMMIT
    base = factory.getbasetemp()
    directory = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / f"release-{commit}"
    if not directory.exists():
        archive = subprocess.run(["git", "archive", commit, *PATHS], cwd=ROOT, capture_output=True, timeout=60)
        if archive.returncode:
            pytest.skip(f"this checkout lacks the history with {commit}: `git fetch --unshallow` brings it")
        unpacked = factory.mktemp("release")
        subprocess.run(["tar", "-x"], cwd=unpacked, input=archive.stdout, check=True, timeout=60)
        with suppress(OSError):  # Another worker was faster.
            unpacked.rename(directory)
    nursery.add_release(directory)
    return directory


def run_with(code: Path, command: list[str]) -> subprocess.CompletedProcess[str]:
    """Run a `python -P` command line with that version of shardkv."""
    environment = os.environ | {"PYTHONPATH": str(code)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)


if __name__ == "__main__":
    print(LAST_COMMIT)
