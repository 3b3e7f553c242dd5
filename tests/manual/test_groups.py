"""The commands of docs/groups.md print what the page shows, including the numbers of shards and groups.

Only the ports and the lines of progress vary. A line `…` stands for any number of lines, and within a
line, `…` stands for any text.
"""

import json
import re
import shlex
import sys

import pytest

from shardkv_ops.local.cluster import Cluster
from tests.check.shell_blocks import open_shell, shell_blocks
from tests.check.sources import MANUAL
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console

FIRST_PORT = 7400


def commands(on_nodes):
    blocks = [each for each in shell_blocks("docs/groups.md") if (each.heading == "On nodes") == on_nodes]
    assert blocks
    return [command for block in blocks for command in block.commands()]


def matches(shown, output):
    lines = [" ".join(line.split()) for line in output.splitlines() if not line.startswith("waiting")]
    wanted = (re.escape(" ".join(line.split())) for line in shown)
    pattern = "".join(r"(.*\n)*" if line == "…" else line.replace("…", ".*") + "\n" for line in wanted)
    return bool(re.fullmatch(pattern, "".join(f"{line}\n" for line in lines)))


def with_default_ports(output, directory):
    first_address = Cluster.load(directory).addresses("controller", 0)[0]
    offset = int(first_address.rpartition(":")[2]) - FIRST_PORT
    return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) - offset), output)


@pytest.mark.processes
def test_the_session_on_a_local_cluster_prints_what_the_page_shows(tmp_path):
    with open_shell(tmp_path) as shell:
        for command, shown in commands(on_nodes=False):
            output = with_default_ports(shell.type(command), tmp_path / "work/data")
            assert matches(shown, output), f"$ {command}\n{output}"


@pytest.mark.processes
def test_the_program_moves_a_shard_drains_a_group_and_joins_it_again(tmp_path):
    page = (MANUAL / "docs/groups.md").read_text()
    program, shown = re.findall(r"(?ms)^```(?:python|text)\n(.*?)^```$", page)
    with open_shell(tmp_path) as shell:
        shell.type("shardkv up --detach && shardkv put A first && shardkv put z last")
        output = shell.type(f"{shlex.quote(sys.executable)} -u - <<'END'\n{program}END")
        assert matches(shown.splitlines(), output), output
        shards = json.loads(shell.type("shardkv admin query -o json"))["shards"]
        assert {shard["gid"] for shard in shards} == {1, 2}
        assert [shell.type(f"shardkv get {key}") for key in "Az"] == ["first", "last"]


@pytest.mark.costly
@with_nodes(slots=(2, 2, 2))
async def test_nodes_add_and_remove_a_group_as_the_page_shows(world):
    console = Console(world)
    rejected = await console.type("admin", "join", "3", "n1:7499")
    assert rejected.exit_code == 1 and "the planner creates the groups" in rejected.output
    groups_after_each_command = [{1, 2, 3}, {1, 2}, {1, 2}]
    for (command, shown), gids in zip(commands(on_nodes=True), groups_after_each_command, strict=True):
        done = await console.type(*shlex.split(command)[1:])
        assert done.exit_code == 0 and matches(shown, done.output), f"$ {command}\n{done.output}"
        await world.rest(0.5)
        assert set((await world.overview()).config.groups) == gids
        assert {gid for gid in (1, 2, 3) if world.running(gid)} == gids


def test_an_output_must_have_the_same_numbers_and_no_further_lines():
    assert matches(["shard  1", "…"], "waiting: 0 of 2\nshard 1\nshard 2\n")
    assert not matches(["shard 1"], "shard 2\n")
    assert not matches(["shard 1"], "shard 1\nshard 2\n")
