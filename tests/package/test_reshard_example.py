"""examples/reshard.py runs from an installed wheel, also as a user of a cluster with TLS and access control."""

import os
import re
import subprocess
import sys
from unittest import mock

import pytest

from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import ROOT
from tests.helpers.redis_proxy import wait_until_listening

pytestmark = pytest.mark.processes

RUN_FROM = """
import runpy, sys, shardkv
assert shardkv.__file__.startswith(sys.argv.pop(1)), "shardkv must come from the wheel"
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


def tls_files(directory, name):
    return {
        "tls_cert": directory / f"{name}.pem",
        "tls_key": directory / f"{name}.key",
        "tls_ca": directory / "ca.pem",
    }


def variables(options):
    return {f"SHARDKV_{name.upper()}": str(value) for name, value in options.items()}


@pytest.mark.parametrize("is_secured", [False, True])
def test_the_example_keeps_every_write(wheel, tmp_path, is_secured):
    installed, pki = tmp_path / "installed", tmp_path / "pki"
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--no-compile"]
    subprocess.run([*install, "--target", installed, wheel], check=True)
    for words in ([], ["--client", "--name", "root"]) if is_secured else ():
        subprocess.run([*SHARDKV, "certs", pki, *words], check=True, capture_output=True)
    tls = tls_files(pki, "node") if is_secured else {}
    with ThrowawayCluster(**tls) as cluster:
        client = {"controllers": cluster.controllers[0]}
        if is_secured:
            with mock.patch.dict(os.environ, variables(tls)):
                token = cluster.run("admin", "user", "add", "root", "--role", "admin").strip()
                cluster.run("admin", "access", "enable")
            client |= tls_files(pki, "root") | {"user": "root", "token": token}
        port = free_port_base(1)
        address = f"127.0.0.1:{port}"
        options = tls | {"gid": 2, "id": 1, "peers": address, "controllers": cluster.controllers[0]}
        options |= {"data": cluster.directory / "spare"}
        serve = [*SHARDKV, "serve", "group", "--ephemeral"]
        serve += [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        with subprocess.Popen(serve) as spare:
            try:
                wait_until_listening(spare, port)
                command = [
                    sys.executable,
                    "-c",
                    RUN_FROM,
                    installed,
                    ROOT / "examples/reshard.py",
                    "2",
                    address,
                ]
                environment = os.environ | variables(client) | {"PYTHONPATH": str(installed)}
                output = subprocess.check_output(command, env=environment, cwd=tmp_path, text=True)
            finally:
                spare.kill()
    join, move, leave, checked, stoppable = output.splitlines()
    assert "from group 1 to 2" in join and "from group" in move and "from group 2 to 1" in leave
    assert re.fullmatch(r"all \d+ writes were applied once, in order", checked)
    assert stoppable == "groups that can be stopped: 2"
