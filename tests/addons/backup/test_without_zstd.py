"""A Python that was compiled without libzstd runs everything but backups, and says what those need."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

MAIN = "import sys; sys.modules['_zstd'] = None; from shardkv.__main__ import main; main()"


def run(*arguments):
    return subprocess.run([sys.executable, "-c", MAIN, *arguments], capture_output=True, text=True, timeout=60)


def test_only_the_commands_for_backups_need_zstd():
    assert run("serve", "group", "--help").returncode == 0
    refused = run("backup", "create", "--help")
    assert refused.returncode == 1 and "needs a Python that was built with zstd" in refused.stderr
