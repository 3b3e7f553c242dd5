"""Runs the commands of docs/benchmarking.md with short loads. It checks their output, but never a speed."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.check.shell_blocks import open_shell, shell_blocks

pytestmark = pytest.mark.processes

# The last occurrence of an option wins, so these make each command cheap.
SMALLER = {
    "shardkv up ": " --replicas 1 --controllers 1",
    "shardkv bench ": " --warm-up 0 --seconds 1 --keys 200",
}


def loaded_groups(output: str) -> list[str]:
    """The groups whose row shows any operations."""
    return re.findall(r"^(\d) +[1-9][\d,]* *$", output, re.MULTILINE)


def test_the_page_loads_two_groups_and_then_one(tmp_path: Path) -> None:
    groups_by_run = []
    with open_shell(tmp_path) as shell:
        for block in shell_blocks("docs/benchmarking.md"):
            for command, shown in block.commands():
                options = "".join(text for start, text in SMALLER.items() if command.startswith(start))
                shell.type(command.rstrip() + options, shown)
                if command.startswith("shardkv bench "):
                    groups_by_run.append(loaded_groups((tmp_path / "output").read_text()))
                    shell.type('[ -z "$(shardkv scan)" ]')  # The run has deleted its keys.
    assert groups_by_run == [["1", "2"], ["1"], ["1", "2"]]
