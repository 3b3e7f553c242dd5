"""Runs the commands of docs/addons/benchmarking.md with short loads. It checks their output, not a speed."""

import re
from pathlib import Path

import pytest

from tests.check.shell_blocks import Block, Shell, open_shell, shell_blocks

pytestmark = pytest.mark.processes

# The last occurrence of an option wins, so these make each command cheap.
SMALLER = {
    "shardkv up ": " --replicas 1 --controllers 1",
    "shardkv bench ": " --warm-up 0 --seconds 1 --keys 200",
}
RECIPE = "What does a move cost?"
# The test waits for these conditions where the recipe sleeps: a first line, and a line after the move.
INSTEAD_OF_SLEEP = {
    "sleep 20": "until grep -qs 2: lines.txt || ! kill -0 $!; do sleep 0.1; done",
    "sleep 3": "until tail -1 lines.txt | grep -q ' 2:0$' || ! kill -0 $!; do sleep 0.1; done",
}


def loaded_groups(output: str) -> list[str]:
    """The groups whose row shows any operations."""
    return re.findall(r"^(\d) +[1-9][\d,]* +\d+\.\d\d ", output, re.MULTILINE)


def run_recipe(shell: Shell, block: Block) -> None:
    for command, shown in block.commands():
        for sleep, wait in INSTEAD_OF_SLEEP.items():
            command = command.replace(sleep, wait)
        if command == "shardkv down":
            shell.type('[ -z "$(shardkv scan)" ]')
        shell.type(command.replace("--keep data", "--keep data --keys 200"), shown)
    output = shell.type("cat lines.txt")
    lines = [line.replace(",", "").split() for line in re.findall(r"^\d\d:.*", output, re.MULTILINE)]
    assert f"\n{sum(int(line[2]) for line in lines):,} operations, 0 misses" in output
    first, last = lines[0], lines[-1]
    assert int(last[8]) == int(first[8]) + 1, "the configuration"
    assert first[-1] != "2:0" and last[-1] == "2:0"


def test_the_page_loads_two_groups_then_one_and_shows_a_move(tmp_path: Path) -> None:
    groups_by_run = []
    with open_shell(tmp_path) as shell:
        for block in shell_blocks("docs/addons/benchmarking.md"):
            if block.heading == RECIPE:
                run_recipe(shell, block)
                continue
            for command, shown in block.commands():
                options = "".join(text for start, text in SMALLER.items() if command.startswith(start))
                if "--compare" in command:
                    comparison = shell.type(command, shown)
                    continue
                shell.type(command.rstrip() + options, shown)
                if command.startswith("shardkv bench ") and "-o json" not in command:
                    groups_by_run.append(loaded_groups((tmp_path / "output").read_text()))
                    shell.type('[ -z "$(shardkv scan)" ]')  # The run has deleted its keys.
    assert groups_by_run == [["1", "2"], ["1", "2"]]
    assert re.search(r"^group 2 ops/s +0 +[1-9]", comparison, re.MULTILINE) and "differ" not in comparison
    assert (tmp_path / "work/lines.txt").exists(), "the recipe has run"
