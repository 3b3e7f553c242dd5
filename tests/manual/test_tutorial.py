"""Runs docs/tutorial.md as printed, in one shell. Only the ports differ, and the installation is a stub."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from shardkv import ShardClerk
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import MANUAL

pytestmark = pytest.mark.processes

# A block, with the name of its file if the text before it ends in "as `name`:".
BLOCK = re.compile(r"(?:as\s`([\w.]+)`:\n\n)?^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
END_OF_BLOCK = "=== end of block\n"


@contextmanager
def terminal(home: Path) -> Iterator[subprocess.Popen[str]]:
    """A shell that exits at the first failed command, in a checkout that has the running tests' packages."""
    checkout = home / "checkout"
    (checkout / ".venv/bin").mkdir(parents=True)
    (checkout / ".venv/bin/activate").write_text(f'export PATH="{Path(sys.executable).parent}:$PATH"\n')
    (checkout / "Makefile").write_text("run:\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHARDKV_")}
    with subprocess.Popen(
        ["bash", "-e"],
        cwd=checkout,
        env=environment | {"HOME": str(home)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            yield shell
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            for manifest in home.glob("*/data/cluster.json"):
                Cluster.load(manifest.parent).stop_all()


def enter(shell: subprocess.Popen[str], commands: str) -> str:
    """Run commands, and return their output without trailing spaces."""
    # The first `echo` ends the last line: in a pipe, `shardkv get` prints only the value.
    print(f"{commands}echo; echo {END_OF_BLOCK}", file=shell.stdin, flush=True)
    output = ""
    while (line := shell.stdout.readline()) != END_OF_BLOCK:
        assert line, f"these commands have failed:\n{commands}{output}"
        output += line.rstrip() + "\n"
    return output


def fixed_parts(output: str) -> str:
    """Remove what the page says will differ: the new boundary, the counts of orders and the latency."""
    return re.sub(r" +", " ", re.sub(r"order/\S*|[\d.]+(?= (?:orders|ordered|available|s)\b)", "…", output))


def wait_for_new_orders(clerk: ShardClerk) -> None:
    """The first call waits for 100 orders, as a reader would have, so that the split divides them."""
    before, deadline = clerk.count(prefix="order/"), time.monotonic() + 60
    while clerk.count(prefix="order/") < max(before + 2, 100):
        assert time.monotonic() < deadline, "the shop has stopped"
        time.sleep(0.05)


@pytest.mark.timeout(300)
def test_the_tutorial_runs_as_printed(tmp_path: Path) -> None:
    port = free_port_base(12)
    page = (MANUAL / "docs/tutorial.md").read_text()
    page = page.replace("shardkv up --detach", f"shardkv up --detach --port {port}", 1)
    page = re.sub(r":740(\d)", lambda found: f":{port + int(found[1])}", page)
    outputs, is_open = list[str](), False
    with terminal(tmp_path) as shell, ShardClerk([f"127.0.0.1:{port}"], timeout=30) as clerk:
        for name, language, text in BLOCK.findall(page):
            if language == "python":
                (tmp_path / "shardkv-tutorial" / name).write_text(text)
            elif language == "bash":
                outputs.append(enter(shell, text))
                is_open = (is_open or "python shop.py" in text) and "put closed" not in text
                if is_open:
                    wait_for_new_orders(clerk)
            else:
                assert fixed_parts(text) in fixed_parts(outputs[-1])
    output = "".join(outputs)
    (killed,) = re.findall(r"killed the leader at (\S+)", output)
    after_kill = output.partition("killed the leader")[2]
    assert re.search(rf"^group 2 +{killed} +no answer", after_kill, re.MULTILINE), after_kill
    assert re.search(r"^group 2 +\S+ +leader", after_kill, re.MULTILINE)
    (taken,) = re.findall(r"took (\d+) orders", output)
    during, final = re.findall(r"(\d+) ordered = 100000\n", output)
    assert 0 < int(during) < int(final) == int(taken)
    assert "stopped 12 processes" in output and not (tmp_path / "shardkv-tutorial").exists()
