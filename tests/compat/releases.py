"""The code of earlier releases, taken from the history of this repository.

Run as a program, it prints the commit of the last release, with which `make bench-guard` compares.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.check.sources import ROOT
from tests.harness import nursery

# The releases, oldest first.
COMMITS = {
    "0.2": "0bab198",
    "0.3": "16576f20",
    "0.4": "1c20a91f",
    "0.5": "4a9a316e",
    "0.6": "c269794b",
    "0.7": "cb076a02",
    "0.7.1": "5e1dc1a2",
    "0.8": "cf24db20",
    "0.9": "f1bc35a4",
    "0.10": "3329b5ff",
    "0.11": "b30707a8",
    "0.12": "b8cb57b1",
    "0.13": "70cce959",
    "0.14": "2b66a464",
    "0.15": "e72f703f",
    "0.16": "106e0a49",
    "0.17": "7331058d",
}
PACKAGES = ("wire", "raft", "shardctrler", "client", "shardkv")


def code_of(release: str, factory: pytest.TempPathFactory) -> Path:
    """The directory to put on PYTHONPATH. It is unpacked once per test session."""
    commit = COMMITS[release]
    base = factory.getbasetemp()
    directory = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / f"release-{commit}"
    if not directory.exists():
        archive = subprocess.run(
            ["git", "archive", commit, *PACKAGES], cwd=ROOT, capture_output=True, timeout=60
        )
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
    print([*COMMITS.values()][-1])
