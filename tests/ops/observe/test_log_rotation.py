"""The processes of `shardkv up --detach` have no parent, so they rotate their logs themselves."""

import os
import sys

import pytest

from shardkv_ops.observe.exporting.log_output import MAX_LOG_BYTES
from shardkv_ops.process.child import spawn

SERVER = """
from pathlib import Path
from shardkv_ops.observe.exporting.log_output import configure
configure("text", "INFO", Path("log"))
import logging
logging.getLogger("shardkv").warning("first")
logging.getLogger("shardkv").warning("second")
"""
PROXY = """
import os, sys
from shardkv_ops.cli.run.serve import serve
from shardkv_addons.proxy import run
from tests.helpers.waiting import until
run.run_proxy = lambda *arguments, **options: None
serve.main(["{}", "--controllers", "127.0.0.1:1"], standalone_mode=False)
sys.stderr.write("first\\n")  # An audit line is written like this.
until(lambda: os.fstat(2).st_size == 0)
sys.stderr.write("second\\n")
"""
STARTS = {"server": SERVER, "redis": PROXY.format("redis"), "http": PROXY.format("http")}


@pytest.mark.processes
@pytest.mark.parametrize("role", STARTS)
def test_a_log_is_rotated_once_it_exceeds_the_limit(tmp_path, role):
    log, previous = tmp_path / "log", tmp_path / "log.1"
    previous.write_text("replaced")
    log.touch()
    os.truncate(log, MAX_LOG_BYTES)
    with spawn([sys.executable, "-c", STARTS[role]], tmp_path, tmp_path) as child:
        assert child.wait() == 0, log.read_bytes()[-1000:]
    assert previous.read_bytes()[-6:] == b"first\n"
    assert [line.split()[-1] for line in log.read_text().splitlines()] == ["second"]
