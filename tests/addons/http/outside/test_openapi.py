"""schemathesis generates valid and invalid requests from the OpenAPI document, and checks the responses."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.testing import ThrowawayCluster
from tests.addons.http.clients import http_proxy
from tests.check.sources import ROOT

pytestmark = pytest.mark.processes

SETTINGS = Path(__file__).with_name("schemathesis.toml")


def test_the_proxy_does_what_its_openapi_document_says(tmp_path):
    """It has its own cluster, because it writes and deletes arbitrary keys."""
    with ThrowawayCluster(shards=1) as cluster, http_proxy(cluster) as (_, http):
        # The listings then have both forms of bytes. "0" is the first key that schemathesis tries.
        for key, value in (("0", b"text"), ("stored/%FF", b"\xff")):
            assert http("PUT", f"/v1/kv/{key}", value).status == 204
        schemathesis = [sys.executable, "-m", "schemathesis.cli", "--no-color", "--config-file", SETTINGS]
        command = [*schemathesis, "run", f"http://127.0.0.1:{http.port}/v1/openapi.json"]
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100
        )
    assert done.returncode == 0, done.stdout + done.stderr
