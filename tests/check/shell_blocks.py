"""Finds the shell blocks of the documentation, and runs them in a real shell.

In a `bash` block, every command must succeed. In a `console` block, a command follows `$ `, and must print the
lines below it. Numbers, times and ids are not compared, and `…` matches any text. A command must fail if the
block shows an error, which is a line that begins with `shardkv: `.
"""

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent

from shardkv.wire.util.address import HTTP_PORT
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import ROOT
from tests.harness import nursery

# A block is indented if it belongs to a step of a numbered list.
FENCE = re.compile(r"^ *```(\S*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
# The pages use ports from 7400 and from 8400 on. Each of the two ranges is mapped to this many free ports.
PORTS_PER_RANGE = 20
PORT = re.compile(r"(?:(?<=127\.0\.0\.1:)|(?<=localhost:)|(?<=--port ))([78])4([01]\d)\b")
# This script is the shell's `shardkv`. It keeps a new cluster away from the default ports.
COMMAND = """#!/bin/bash
if [ "$1" = up ] && [ ! -e data/cluster.json ]; then shift; set -- up --port {port} "$@"; fi
exec {shardkv} "$@"
"""


@dataclass(frozen=True)
class Block:
    """A shell block, with the nearest heading above it."""

    heading: str
    text: str

    def commands(self) -> Iterator[tuple[str, list[str]]]:
        """Each command with the output that is shown below it. A block without prompts is one command."""
        if not self.text.startswith("$ "):
            yield self.text, []
            return
        for part in re.split(r"^\$ ", self.text.replace("\\\n", " "), flags=re.MULTILINE)[1:]:
            command, *shown = part.splitlines()
            yield command, [line for line in shown if line.strip()]


def shell_blocks(page: str) -> list[Block]:
    """The shell blocks of a page, in order. A block without a language counts, so that none is overlooked."""
    text, blocks = (ROOT / page).read_text(), []
    if text.startswith("<!-- Generated"):
        return []  # A reference page quotes the examples of help texts, which have their own tests.
    for found in FENCE.finditer(text):
        if found[1] in ("", "bash", "sh", "shell", "console"):
            headings = re.findall(r"^#+ (.+)$", FENCE.sub("", text[: found.start()]), re.MULTILINE)
            blocks.append(Block(headings[-1], dedent(found[2])))
    return blocks


def normalize(line: str) -> str:
    """The line without the parts that differ from run to run."""
    line = re.sub(r"\b\d{8}T\d{6}Z-\w+|\b[0-9a-f]{16}\b", "ID", line)
    line = re.sub(r"\d[\d.,:TZ-]*", "0", line)
    return re.sub(r"\b(bytes|k?B|MB)\b", "B", " ".join(line.split()))


def missing_lines(shown: list[str], output: str) -> list[str]:
    """The lines of `shown` that `output` lacks."""
    printed = [normalize(line) for line in output.splitlines()]

    def is_printed(line: str) -> bool:
        pattern = ".*".join(re.escape(part.strip()) for part in normalize(line).split("…"))
        return any(re.fullmatch(pattern, each) for each in printed)

    return [line for line in shown if not is_printed(line)]


class Shell:
    """A running bash, which keeps its directory and variables from one block to the next."""

    def __init__(self, bash: subprocess.Popen[str], output: Path, port: int) -> None:
        self._bash, self._output, self._port = bash, output, port

    def _free_port(self, found: re.Match[str]) -> str:
        return str(self._port + int(found[2]) + (PORTS_PER_RANGE if found[1] == "8" else 0))

    def type(self, command: str, shown: list[str] | None = None) -> str:
        """Run the command, check its exit status and its output, and return the output."""
        assert self._bash.stdin and self._bash.stdout
        # The HTTP proxy's port is mapped to the last one of the second range.
        script = PORT.sub(self._free_port, command).replace(
            str(HTTP_PORT), str(self._port + 2 * PORTS_PER_RANGE - 1)
        )
        shown = shown or []
        self._bash.stdin.write(
            "failed=0; trap 'failed=1' ERR\n"
            f"{{ {script}\n}} </dev/null >{shlex.quote(str(self._output))} 2>&1\n"
            "echo $((failed || $?))\n"
        )
        self._bash.stdin.flush()
        status, output = self._bash.stdout.readline().strip(), self._output.read_text()
        expected = "1" if any(line.startswith("shardkv: ") for line in shown) else "0"
        assert status == expected, f"$ {command}\n{output}"
        assert not missing_lines(shown, output), f"$ {command}\n{output}"
        return output

    def run(self, block: Block) -> None:
        for command, shown in block.commands():
            self.type(command, shown)


@contextmanager
def open_shell(directory: Path) -> Iterator[Shell]:
    """A shell in the empty directory `directory/work`. All clusters that it starts are stopped at the end."""
    port, command = free_port_base(2 * PORTS_PER_RANGE), directory / "bin/shardkv"
    command.parent.mkdir()
    command.write_text(COMMAND.format(port=port, shardkv=shlex.join(nursery.shell_command())))
    command.chmod(0o700)
    (directory / "work").mkdir()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHARDKV_")}
    environment["PATH"] = f"{command.parent}:{environment['PATH']}"
    with subprocess.Popen(
        ["bash", "-o", "pipefail"],
        cwd=directory / "work",
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as bash:
        try:
            yield Shell(bash, directory / "output", port)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(bash.pid, signal.SIGKILL)  # This also ends a command that hangs.
            for manifest in directory.rglob("cluster.json"):
                Cluster.load(manifest.parent).stop_all()
