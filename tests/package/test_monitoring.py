"""The package prints the monitoring files of `deploy/`."""

import os
import subprocess
import sys
import zipfile

import pytest
import yaml
from click.testing import CliRunner

from shardkv_ops.cli.main import main
from shardkv_ops.cli.operate.monitoring import FILES
from tests.check.sources import ROOT


def test_the_prometheus_configuration_names_the_given_nodes() -> None:
    printed = CliRunner().invoke(main, ["monitoring", "prometheus", "--controllers", "kv:7400,[::1]:8000"])
    (job,) = yaml.safe_load(printed.stdout)["scrape_configs"]
    urls = [source["url"] for source in job["http_sd_configs"]]
    assert urls == ["http://kv:7401/targets#kv:7400", "http://[::1]:8001/targets#kv:7400"]


@pytest.mark.processes
def test_a_wheel_prints_the_files(wheel, tmp_path) -> None:
    zipfile.ZipFile(wheel).extractall(tmp_path)
    for name, file in FILES.items():
        command = [sys.executable, "-m", "shardkv", "monitoring", name]
        printed = subprocess.run(
            command, cwd=tmp_path, env={"PATH": os.defpath}, capture_output=True, check=True
        )
        assert printed.stdout == (ROOT / "deploy" / file).read_bytes()
