"""Real nodes: a cluster that is founded anew with the same certificates, and a dead node at a renewal."""

import asyncio
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shardkv import AsyncShardClerk, ClusterReplaced, Operator, ShardClerk, ShardKVError, Tls
from shardkv_ops.process.secret_file import fresh_secret
from tests.compat.releases import LAST_RELEASE, code_of
from tests.helpers.waiting import until
from tests.ops.node.command_line import run
from tests.ops.node.loopback_nodes import HOSTS, Nodes

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(240),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127/8 on loopback"),
]

OTHER_CLUSTER = "A clerk stays with its first cluster"
# The parent uses its clerk, waits for a line, and then forks.
FORKING = """
import os, sys
from shardkv import ShardClerk, ShardKVError
clerk = ShardClerk.from_env()
print(clerk.get("k") is not None, flush=True)
sys.stdin.readline()
if not os.fork():
    try:
        clerk.put("forked", "x", timeout=1)
    except ShardKVError as error:
        print(error, flush=True)
    os._exit(0)
os.wait()
"""


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_cluster_that_is_founded_anew_rejects_the_running_clients(tmp_path_factory, monkeypatch):
    def files(n):
        return f"pki/{HOSTS[n]}/node.pem", f"pki/{HOSTS[n]}/node.key", "pki/ca.pem"

    assert not run(f"certs pki --node {','.join(HOSTS)}").exit_code
    assert not run("certs pki --client --name app").exit_code
    tls, released = Tls("pki/app.pem", "pki/app.key", "pki/ca.pem"), code_of(LAST_RELEASE, tmp_path_factory)
    with Nodes(lambda n: "--tls-cert {} --tls-key {} --tls-ca {}".format(*files(n))) as nodes:

        def found(data, **variables):
            for n in range(3):
                nodes.start(n, data, **variables)
            assert not (result := nodes.run("init --no-access-control")).exit_code, result.output

        found("old", PYTHONPATH=str(released))
        clerk = nodes.enter_context(ShardClerk(nodes.addresses, timeout=60, tls=tls))
        clerk.put("k", "old")
        nodes.kill(0, 1, 2)
        for n in range(3):  # The directories of the release must report the id after the upgrade.
            nodes.start(n, "old")
        assert clerk.get("k")
        until(lambda: clerk._dialer.founding.value)

        for name, value in {"CONTROLLERS": nodes.join, "TIMEOUT": "60"}.items():
            monkeypatch.setenv(f"SHARDKV_{name}", value)
        own = {f"SHARDKV_TLS_{name.upper()}": str(getattr(tls, name)) for name in ("cert", "key", "ca")}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": os.environ | own}
        forking = nodes.spawn([sys.executable, "-P", "-c", FORKING], **pipes)
        looping = AsyncShardClerk(nodes.addresses, timeout=60, tls=tls)
        assert asyncio.run(looping.get("k")) and forking.stdout.readline() == "True\n"
        for _ in range(20):  # These calls open the direct path.
            clerk.get("k")

        nodes.kill(0, 1, 2)
        pending = nodes.enter_context(ThreadPoolExecutor(1)).submit(clerk.put, "pending", "x", timeout=240)
        nodes.callback(clerk.close)
        found("new")
        for call in (lambda: clerk.get("k"), lambda: asyncio.run(looping.put("k", "x", timeout=1))):
            with pytest.raises(ClusterReplaced, match=OTHER_CLUSTER):
                call()
        assert OTHER_CLUSTER in forking.communicate("\n")[0]
        with pytest.raises(ShardKVError, match=OTHER_CLUSTER):  # Its write may have reached the old cluster.
            pending.result()

        for name, value in own.items():
            monkeypatch.setenv(name, value)
        with ShardClerk.from_env() as fresh:
            assert not [key for key in ("k", "pending", "forked") if fresh.get(key)]


def test_a_renewal_of_the_secret_waits_for_a_dead_node_or_its_decommission():
    secret = fresh_secret()
    for n in range(4):
        Path(f"secret-{n}").write_text(secret)
    with Nodes(lambda n: f"--secret-file secret-{n}") as nodes:

        def state():
            listed = json.loads(nodes.run("admin node list -o json").stdout)["nodes"]
            return [each["state"] for each in listed if each["address"].startswith(HOSTS[3])]

        for n in range(3):
            nodes.start(n)
        assert not (result := nodes.run("init --replace-after 5")).exit_code, result.output
        nodes.run("admin node groups 1")
        nodes.start(3)
        until(lambda: state() == ["active"])
        nodes.kill(3)
        until(lambda: state() == ["dead"])
        refused = " ".join(nodes.run("admin access renew-secret").stderr.split())
        assert "would be locked out" in refused and Path("secret-0").read_text() == secret

        # The command's own copy of the secret stops working while it waits.
        decommission = f"{refused.split('`')[1].removeprefix('shardkv ')} --wait --controllers {nodes.join}"
        assert (
            "the cluster has a new secret" in (result := run(f"{decommission} --secret-file secret-3")).stdout
        ), result.output
        assert (
            "the cluster has a new secret" in (result := run(f"{decommission} --secret-file secret-0")).stdout
        ), result.output
        assert secret.strip() not in Path("secret-0").read_text()
        with pytest.raises(ShardKVError, match="copy that file from a machine that has the new one"):
            nodes.enter_context(ShardClerk(nodes.addresses, login=Operator(secret.strip()))).get("k")


def test_a_running_node_does_not_get_the_secret_that_follows_its_decommission():
    secret = fresh_secret()
    for n in range(4):
        Path(f"secret-{n}").write_text(secret)
    with Nodes(lambda n: f"--secret-file secret-{n}") as nodes:
        for n in range(3):
            nodes.start(n)
        assert not (result := nodes.run("init --admin root")).exit_code, result.output
        nodes.start(3)
        until(lambda: nodes.run("admin node list").stdout.count(" active ") == 4)
        result = nodes.run(f"admin node decommission {HOSTS[3]} --wait")
        assert "the cluster has a new secret" in result.stdout, result.output
        assert Path("secret-3").read_text() == secret
        assert run(f"count --controllers {nodes.join} --secret-file secret-3 --timeout 2").exit_code
        assert not (result := nodes.run("count")).exit_code, result.output
