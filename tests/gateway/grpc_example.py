"""Installs the Node client in examples/grpc_node/, and checks its output."""

import os
import shutil
import subprocess
from importlib.resources import files
from pathlib import Path

from bench.isolation import proxies_for_downloads

EXAMPLE = Path(__file__).parents[2] / "examples" / "grpc_node"


def install_node_client(directory):
    """Returns the command of the Node example, without its addresses and number of calls."""
    shutil.copytree(EXAMPLE, directory, ignore=shutil.ignore_patterns("node_modules"))
    install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
    environment = os.environ | proxies_for_downloads()
    subprocess.run(install, cwd=directory, env=environment, check=True, capture_output=True, timeout=90)
    return ["node", str(directory / "client.js"), str(files("shardkv") / "kv.proto")]


def counted(path):
    """The number of calls that the Node example has made. Each must have been applied once."""
    numbers = path.read_text().split("\n")[:-1]
    assert numbers == [str(number + 1) for number in range(len(numbers))]
    return len(numbers)
