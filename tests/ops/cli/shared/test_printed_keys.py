"""Every key and range that a command prints for later use is valid input, whatever its bytes are."""

import json
import os
import shlex
import subprocess
from random import Random

import pytest
from click.testing import CliRunner

from shardkv.testing import SHARDKV
from shardkv.wire.util.key_text import escape_key, unescape_key
from shardkv_addons.backup.cli.backup import put_back_command as put_back
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shard_map.rebuild_preview import put_back_command
from shardkv_ops.cli.shared.key_ranges import parse_range
from shardkv_ops.cli.shared.output import format_bytes
from tests.ops.cli.commands import run
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

PIECES = [
    *(bytes([byte]) for byte in b"\0\t\n\r\x1b\x7f\x80\xe4\xff-\\'\"`$!*~#;% ax0"),
    *(text.encode() for text in ("用", "😀", "\x85", "\xa0", "\u202e", "\\x41", "--", " to ", "the end")),
]


def random_keys(seed: int, count: int) -> list[bytes]:
    rng = Random(seed)
    return [b"".join(rng.choices(PIECES, k=rng.choice([0, 1, 1, 2, 3, 6, 300]))) for _ in range(count)]


@pytest.mark.costly
def test_an_escaped_key_is_read_back() -> None:
    for key in random_keys(1, 3000):
        text = escape_key(key)
        assert unescape_key(text.encode()) == key and text.isprintable() and not text.startswith("-")
    for key in (b"a\0\n\xff", "用\u202e".encode()):  # Tables use more kinds of sequence.
        assert unescape_key(format_bytes(key).encode()) == key


@pytest.mark.parametrize("command", ["watch", "holder", "queue", "lock true", "load --under", "dump --prefix"])
def test_a_malformed_escape_is_rejected_before_anything_is_done(command: str) -> None:
    name, *rest = command.split()
    arguments = ["\\q", *rest] if name == "lock" else [*rest, "\\q"]
    result = CliRunner().invoke(main, [name, "--escaped", *arguments])
    assert result.exit_code == 2 and "is not an escape sequence" in result.stderr


@pytest.mark.parametrize("text", ["a\\", "\\x4", "\\q", "\\ud800", "\\Uffffffff"])
def test_a_malformed_escape_is_a_usage_error(text: str) -> None:
    result = CliRunner().invoke(main, ["count", "--escaped", text])
    assert result.exit_code == 2 and "is not an escape sequence" in result.stderr


@pytest.mark.processes
def test_a_printed_command_names_its_range_after_a_shell_has_parsed_it() -> None:
    keys = random_keys(2, 600)
    ranges = list(zip(keys[::2], keys[1::2], strict=True))
    script = "shardkv() { shift 2; printf '%s\\0' \"$@\"; echo; }\n"
    script += "\n".join(put_back_command(*each) for each in ranges)
    lines = subprocess.run(["sh"], input=script.encode(), capture_output=True, check=True).stdout.splitlines()
    for expected, line in zip(ranges, lines, strict=True):
        with put_back.make_context("put-back", list(map(os.fsdecode, line.split(b"\0")[:-1]))) as context:
            assert parse_range(context.params["start"], context.params["end"], None) == expected


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_boundaries_survive_split_query_and_the_loss_of_their_group(world: World) -> None:
    console, boundaries = Console(world), sorted(set(random_keys(3, 12)) - {b""})
    for key in boundaries:
        shard = (await world.config()).lookup(key).id
        done = await console.type("admin", "split", str(shard), escape_key(key), "--escaped", "--wait")
        assert done.exit_code == 0, done.output
    await console.type("admin", "rebalance", "--wait")
    rows = [
        line.split("\t") for line in (await console.type("admin", "query", "--escaped")).stdout.splitlines()
    ]
    assert [unescape_key(row[1].encode()) for row in rows] == [b"", *boundaries]
    outside = await console.type("admin", "split", rows[0][0], rows[-1][1], "--escaped")
    assert outside.exit_code == 1 and "KeyOutsideShard" in outside.stderr
    assert "`shardkv admin query --escaped`" in outside.stderr

    lost = {shard.start for shard in (await world.config()).shards() if shard.gid == 2}
    world.kill(world.of(2)[0])
    done = await console.type("admin", "leave", "2", "--data-is-lost", "--yes")
    covered = set()
    for line in done.stdout.splitlines():
        if line.startswith("  shardkv"):
            with put_back.make_context("put-back", shlex.split(line)[3:]) as context:
                start, end = parse_range(context.params["start"], context.params["end"], None)
            covered |= {key for key in (b"", *boundaries) if start <= key and (not end or key < end)}
    assert lost and covered == lost, done.output


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_listed_prefixes_of_users_and_quotas_are_read_back(world: World) -> None:
    console = Console(world)
    prefixes = sorted({key[:200] for key in random_keys(4, 12)} - {b""} | {b"\xff", b"\\xff", b"a b"})

    async def rows(*arguments: str) -> list[list[str]]:
        done = await console.type("admin", *arguments, "--escaped")
        assert done.exit_code == 0, done.output
        return [line.split("\t") for line in done.stdout.splitlines()]

    for number, prefix in enumerate(prefixes):
        option = ("--prefix", escape_key(prefix))
        await rows("user", "add", f"u{number:02}", "--role", "read-only", "--certificate-only", *option)
        await rows("quota", "set", "--operations", "5", *option)
    assert [unescape_key(prefix.encode()) for _, _, prefix in await rows("user", "list")] == prefixes
    for _, prefix, *limits in await rows("quota", "list"):
        assert limits == ["5", "-", "-"]
        await rows("quota", "remove", "--prefix", prefix)
    assert await rows("quota", "list") == []


@pytest.mark.processes
def test_load_dump_watch_and_locks_take_escaped_keys(shardkv_cluster, shardkv_clerk) -> None:
    prefix = b"-\0\xff\\/"
    text = escape_key(prefix)

    def output(*arguments: str, given: bytes | None = None) -> str:
        done = run(shardkv_cluster, *arguments, "--escaped", given=given)
        assert done.exit_code == 0, done.output
        return done.stdout

    output("load", "--under", text, given=b"key,value\n\\x41,1\n")
    assert list(shardkv_clerk.scan(prefix=prefix)) == [(prefix + b"\\x41", b"1")]
    assert json.loads(output("dump", "--prefix", text))["value"] == "1"
    assert "add --escaped" in run(shardkv_cluster, "dump", "--prefix", text).stderr
    reset, change = (line.split("\t") for line in output("watch", text, "--limit", "2").splitlines())
    assert reset[1] == text and output("get", change[1]) == "1"

    name = text + "lock"
    command = [*SHARDKV, "lock", name, "--escaped", "--wait", "0", "-E", "7", "true"]
    with shardkv_clerk.lock(prefix + b"lock", text="mine"):
        assert output("holder", name).endswith("\tmine\n")
        assert subprocess.run(command, env=os.environ | shardkv_cluster.environment, timeout=60).returncode == 7
