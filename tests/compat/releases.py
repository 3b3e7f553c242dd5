"""The code of earlier releases, taken from the history of this repository."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.check.sources import ROOT

COMMITS = {"0.2": "0bab198", "0.3": "16576f20", "0.4": "1c20a91f", "0.5": "4a9a316e", "0.6": "c269794b"}
PACKAGES = ("wire", "raft", "shardctrler", "client", "shardkv")


def code_of(release: str, factory: pytest.TempPathFactory) -> Path:
    """The directory to put on PYTHONPATH. It is unpacked once per test session."""
    commit = COMMITS[release]
    directory = factory.getbasetemp() / f"release-{commit}"
    if not directory.exists():
        archive = subprocess.run(
            ["git", "archive", commit, *PACKAGES], cwd=ROOT, capture_output=True, timeout=60
        )
        if archive.returncode:
            pytest.skip(f"this checkout lacks the history with {commit}: `git fetch --unshallow` brings it")
        directory.mkdir()
        subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True, timeout=60)
        # Compile once, and not in each of the processes that start at the same time.
        compile_all = [sys.executable, "-m", "compileall", "-q", *PACKAGES]
        subprocess.run(compile_all, cwd=directory, check=True, timeout=120)
    return directory


def run_with(code: Path, command: list[str]) -> subprocess.CompletedProcess[str]:
    """Run a `python -P` command line with that version of shardkv."""
    environment = os.environ | {"PYTHONPATH": str(code)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)
