"""examples/bench_growth.py runs twice from an installed wheel, and loads each group evenly."""

import json
import os
import re
import subprocess
import sys

import pytest

from shardkv.testing import SHARDKV
from tests.check.sources import ROOT

pytestmark = pytest.mark.processes

UP = "up --detach --ephemeral --port 0 --controllers 1 --groups 1 --replicas 1 --auto off --output json"
SMALL_LOAD = ["--keys", "60", "--ops", "600", "--clients", "20"]


def test_each_run_compares_the_cluster_with_one_more_group(wheel, tmp_path):
    installed = tmp_path / "installed"
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps"]
    subprocess.run([*install, "--target", installed, wheel], check=True)
    environment = os.environ | {"PYTHONPATH": str(installed)}

    def run(*command):
        return subprocess.check_output(command, env=environment, cwd=tmp_path, text=True)

    assert run(sys.executable, "-c", "import shardkv; print(shardkv.__file__)").startswith(str(installed))
    environment["SHARDKV_CONTROLLERS"] = json.loads(run(*SHARDKV, *UP.split()))["controllers"][0]
    try:
        for groups in (2, 3):
            table = run(sys.executable, ROOT / "examples/bench_growth.py", *SMALL_LOAD)
            assert re.search(rf"^groups +{groups - 1} +{groups} ", table, re.MULTILINE), table
            after = json.loads((tmp_path / "bench-growth/after.json").read_text())
            shares = [group["ops_per_s"] / after["ops_per_s"] for group in after["by_group"].values()]
            assert shares == pytest.approx([1 / groups] * groups, abs=0.12)  # Six standard deviations.
        assert not run(*SHARDKV, "scan")
    finally:
        run(*SHARDKV, "down")
    assert len(list(tmp_path.glob("bench-growth/*.png"))) == 3
