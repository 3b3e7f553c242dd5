"""Tables and advice stay copyable in a narrow terminal."""

import re
import shlex

import pytest
from rich.cells import cell_len
from rich.console import Console

from shardkv.wire.status import ReplicaStatus, ShardStatus
from shardkv_ops.cli.operate.status_table import _size_cell
from shardkv_ops.cli.operate.top import Screen
from shardkv_ops.cli.shared import output
from shardkv_ops.cli.shared.layout import lay_out_table, wrap_advice
from shardkv_ops.observe.collecting.group_load import LoadTracker
from tests.sim.world import in_world

ADDRESSES = [
    "127.0.0.1:26403",
    "[2001:db8:85a3:1234:5678:8a2e:1370:7334]:7403",
    "shardkv-storage-12.eu-central-1.compute.internal.example-company.com:7403",
]
HEADERS = ("process", "address", "role", "term", "applied", "behind", "shards", "size")


@pytest.mark.parametrize("address", [*ADDRESSES, "x" * 200 + ":7403"])
@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_table_keeps_every_word_whole(address, is_terminal, monkeypatch, capsys):
    monkeypatch.setattr(output, "console", lambda: Console(width=80, force_terminal=is_terminal))
    row = ("controller", address, "follower, disk space FULL", 1, 1234567, 0, "16 serving", "at least 714.5 kB")
    output.print_table(HEADERS, [row])
    lines = re.sub(r"\x1b\[\d+m", "", capsys.readouterr().out).splitlines()
    assert sorted(" ".join(lines).split()) == sorted(" ".join(map(str, (*HEADERS, *row))).split())
    if is_terminal:
        assert all(len(line) <= 80 or line.strip() == address for line in lines)
    else:
        assert any("controller" in line and "1234567" in line for line in lines)


def test_a_table_aligns_wide_characters_and_keeps_commands_whole():
    rows = [("key", "advice", "n"), ("鍵鍵", "first run `shardkv admin node resume`, and then wait", "10")]
    assert lay_out_table(rows, 40, right=[2]) == [
        ["key   advice                           n"],
        [
            "鍵鍵  first run                       10",
            "      `shardkv admin node resume`,",
            "      and then wait",
        ],
    ]


def test_a_command_that_exceeds_the_screen_continues_after_a_backslash():
    command = f"shardkv admin member replace 1 4 7={ADDRESSES[1]} --controllers {ADDRESSES[2]}"
    lines = wrap_advice(f"! A replica is down, so run `{command}`, and then `shardkv status`.", 80)
    assert max(map(cell_len, lines)) <= 80
    copied = re.findall("`([^`]*)`", "\n".join(lines))
    assert [shlex.split(each.replace("\\\n", "")) for each in copied] == [
        command.split(),
        ["shardkv", "status"],
    ]


@pytest.mark.costly
@in_world(groups=(1, 2), controllers=1)
async def test_top_shows_the_shards_and_the_whole_address_of_a_dead_group(world):
    await world.clerk().put("k", "v")
    overview = await world.overview()
    overview.groups[2] = dict.fromkeys(ADDRESSES)
    console, owned = Console(width=80), overview.config.counts()
    with console.capture() as capture:
        console.print(Screen().draw(overview, 1.0))
    rows = [line.split() for line in capture.get().splitlines()]
    assert owned[2] and ["2", str(owned[2]), *"-------"] in rows
    assert all([address] in rows for address in ADDRESSES)
    assert LoadTracker().update(overview, 1.0)[0].shards == len(overview.config.by_id)


@pytest.mark.parametrize(
    ("size", "partial", "cell"), [(0, True, "unknown"), (0, False, "0 bytes"), (5, True, "at least 5 bytes")]
)
def test_a_size_that_is_still_being_measured_does_not_look_like_lost_data(size, partial, cell):
    shards = {"1": ShardStatus(state="SERVING", bytes=size, partial=partial)}
    assert _size_cell(ReplicaStatus(role="leader", shards=shards)) == cell
