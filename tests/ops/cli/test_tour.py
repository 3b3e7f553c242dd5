"""Runs the README's program and its tour as printed, beside the command of `make up`."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.testing import SHARDKV
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import MANUAL

pytestmark = pytest.mark.processes

README = (MANUAL / "README.md").read_text()


def block(language: str, port: int) -> str:
    """The README's block in this language, for a cluster whose ports begin at `port`."""
    (text,) = re.findall(rf"^```{language}\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
    return re.sub(r":74(\d\d)\b", lambda found: f":{port + int(found[1])}", text)


def run_program(port: int) -> None:
    """Run the Python block. It must print what the comments behind its `print` calls show."""
    program = block("python", port)
    run = subprocess.run([sys.executable, "-"], input=program, capture_output=True, text=True, timeout=60)
    assert (run.returncode, run.stderr) == (0, "")
    assert run.stdout.splitlines() == re.findall(r"print\(.*  # (.*)", program) != []


@pytest.mark.timeout(400)
def test_the_tour_runs_as_printed(tmp_path: Path) -> None:
    # The tour activates the checkout's virtual environment. This one has the commands of the running tests.
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/activate").write_text(f'export PATH="{Path(sys.executable).parent}:$PATH"\n')
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHARDKV_")}
    port = free_port_base(12)
    command = [*SHARDKV, "up", "--port", str(port)]
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout is not None and any("Ctrl-C stops" in line for line in up.stdout)
            run_program(port)
            lines = block("bash", port).splitlines()
            script = "\necho =====\n".join(lines)
            tour = subprocess.run(
                ["bash", "-ec", script],
                cwd=tmp_path,
                env=environment,
                capture_output=True,
                text=True,
                check=False,
            )
            assert tour.returncode == 0, tour.stdout + tour.stderr
            run_program(port)
        finally:
            up.send_signal(signal.SIGINT)
            up.wait()
    assert not any(process.running for process in Cluster.load(tmp_path / "data").processes)

    def output(words: str) -> str:
        return next(out for line, out in zip(lines, tour.stdout.split("=====\n"), strict=True) if words in line)

    (start,) = re.findall(r"shard 3 \(keys from '(.+)'\) moves from group 2 to group 3", output("--groups 3"))
    assert start <= "greeting"
    assert re.search(rf"^3 +{start} +- +3 *$", output("admin query"), re.MULTILINE)
    assert "where shard 4 begins" in output("admin split")
    assert "from group 1 to group 3" in output("admin move")
    assert re.findall(r"^(\d) +[1-9][\d,]* +\d+\.\d\d ", output("bench"), re.MULTILINE) == ["1", "2", "3"]
    assert f"(keys from '{start}') moves from group 3" in output("admin leave")
    assert "group 3 has left and is no longer needed" in output("admin leave")
    assert re.search(r"moves from group [12] to group 3", output("admin join"))
    assert output("get greeting").strip() == "hello"
