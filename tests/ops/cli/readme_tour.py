"""Runs the README's program and its tour as printed, beside the command of `make up`."""

import os
import re
import signal
import subprocess
from pathlib import Path

from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import MANUAL

README = (MANUAL / "README.md").read_text()


def block(language: str, port: int) -> str:
    """The README's block in this language, for a cluster whose ports begin at `port`."""
    (text,) = re.findall(rf"^```{language}\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
    return re.sub(r":74(\d\d)\b", lambda found: f":{port + int(found[1])}", text)


def run_program(python: Path, port: int) -> None:
    """Run the Python block. It must print what the comments behind its `print` calls show."""
    program = block("python", port)
    run = subprocess.run([python, "-P", "-"], input=program, capture_output=True, text=True, timeout=60)
    assert (run.returncode, run.stderr) == (0, "")
    assert run.stdout.splitlines() == re.findall(r"print\(.*  # (.*)", program) != []


def run_tour(directory: Path, python: Path, omitted: str = "") -> dict[str, str]:
    """Return the output of each line, except those of one command. `shardkv` lies beside `python`."""
    # The tour activates the checkout's virtual environment.
    (directory / ".venv/bin").mkdir(parents=True)
    (directory / ".venv/bin/activate").write_text(f'export PATH="{python.parent}:$PATH"\n')
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SHARDKV_")}
    port = free_port_base(12)
    lines = [line for line in block("bash", port).splitlines() if line.split()[1] != omitted]
    command = [str(python), "-P", "-m", "shardkv", "up", "--port", str(port)]
    with subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout is not None and any("Ctrl-C stops" in line for line in up.stdout)
            run_program(python, port)
            script = "\necho =====\n".join(lines)
            tour = subprocess.run(
                ["bash", "-ec", script], cwd=directory, env=environment, capture_output=True, text=True
            )
            assert tour.returncode == 0, tour.stdout + tour.stderr
            run_program(python, port)
        finally:
            up.send_signal(signal.SIGINT)
            up.wait()
    assert not any(process.running for process in Cluster.load(directory / "data").processes)
    return dict(zip(lines, tour.stdout.split("=====\n"), strict=True))
