"""A real cluster with the certificates of the manual's OpenSSL example, behind a symbolic link that rotates."""

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from shardkv.testing import SHARDKV
from shardkv.wire.security.certificate_checks import Holder, server_defect
from shardkv.wire.security.renewal_advice import certificate_advice
from shardkv.wire.security.tls import Tls, TlsFiles
from tests.check.shell_blocks import shell_blocks
from tests.helpers.waiting import until
from tests.ops.cli.commands import forget
from tests.ops.node.command_line import assert_fails, run

NEW_CA = (
    "openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 999 "
    "-subj /CN=company -addext basicConstraints=critical,CA:TRUE -out ca.pem -keyout ca.key\n"
)
ADMIN = "--tls-cert live/root.pem --tls-key live/root.key --tls-ca live/ca.pem"


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    forget()


def succeed(line):
    result = run(line)
    assert result.exit_code == 0, result.output
    return result.stdout


def issue(directory, ca=None, replaced=("", "")):
    """Run the manual's example in a new directory, with the CA of the directory `ca` or a new one."""
    (block,) = (each for each in shell_blocks("docs/operations/security.md") if each.heading == "Your own CA")
    script = block.text.replace("10.0.0.1", "127.0.0.1").replace(*replaced)
    first = f"cp ../{ca}/ca.* .\n" if ca else NEW_CA
    Path(directory).mkdir()
    subprocess.run(["bash", "-ec", first + script], cwd=directory, check=True, capture_output=True)


def grpc_health(address):
    files = (Path("live", name).read_bytes() for name in ("ca.pem", "root.key", "root.pem"))
    with grpc.secure_channel(address, grpc.ssl_channel_credentials(*files)) as channel:
        return health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=30).status


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("openssl"), reason="it needs the command openssl")
def test_a_cluster_runs_renews_and_revokes_with_the_certificates_of_the_manual(request):
    def rotate(directory):
        os.symlink(directory, "next")
        os.replace("next", "live")
        for process in processes:
            os.kill(process["pid"], signal.SIGHUP)

    def reloads():
        status = json.loads(run("status -o json").stdout)
        replicas = [*status["controllers"].values(), *status["groups"]["1"].values()]
        return [each["certificates"]["reloads"] for each in replicas]

    issue("first")
    os.symlink("first", "live")
    request.addfinalizer(lambda: run("down"))
    up = f"up --detach --groups 1 --replicas 1 --controllers 1 --port 0 {ADMIN.replace('root', 'node')}"
    subprocess.run([*SHARDKV, *up.split()], check=True, capture_output=True)
    processes = json.loads(Path("data/cluster.json").read_text())["processes"]
    for name in ("root", "web"):
        succeed(f"admin user add {name} --role admin")
    succeed("admin access enable")
    assert "TLS" not in "".join(re.findall("(?m)^!.*", succeed(f"status {ADMIN}")))
    assert grpc_health(processes[0]["address"]) == health_pb2.HealthCheckResponse.SERVING

    # This CA has the same name as the cluster's. The admin `web` has only a token.
    issue("staging")
    assert_fails(f"admin revoke staging --for-user root --force {ADMIN}", "does not trust")
    assert_fails(f"admin revoke staging/root.pem {ADMIN}", "does not trust")
    assert_fails(f"admin revoke first --for-user root {ADMIN}", "a token alone does not connect")
    assert "has revoked 0 certificates" in succeed(f"admin revoke --list {ADMIN}")

    issue("for-servers", ca="first", replaced=("serverAuth,clientAuth", "serverAuth"))
    rotate("for-servers")
    until(lambda: run(f"status {ADMIN}").stdout.count("clientAuth") == len(processes))

    issue("second", ca="first")
    rotate("second")
    Path("first").rename("old")
    until(lambda: all(reloads()))
    assert "revoked 2 certificates" in succeed(f"admin revoke old/node.pem old/root.pem {ADMIN}")
    succeed("put key value")  # The command finds the new files by the cluster's plan.


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("openssl"), reason="it needs the command openssl")
@pytest.mark.parametrize("key", ["rsa-pss", "ec -pkeyopt ec_paramgen_curve:brainpoolP256r1"])
def test_a_key_that_grpc_lacks_is_a_defect(key):
    issue("pki", replaced=("rsa:2048", key))
    files = TlsFiles(Tls("pki/node.pem", "pki/node.key", "pki/ca.pem"))
    assert server_defect(files.presented, Holder.node("production", "127.0.0.1"))


def test_paths_keep_their_links_and_need_no_current_directory(tmp_path, monkeypatch):
    os.symlink("first", "live")
    Path("shell").mkdir()
    monkeypatch.chdir("shell")
    files = Tls("../live/node.pem", "node.key", tmp_path / "live/ca.pem").files()
    expected = {"cert": "live/node.pem", "key": "shell/node.key", "ca": "live/ca.pem"}
    assert files == {name: str(tmp_path / path) for name, path in expected.items()}


@pytest.mark.parametrize(("days", "is_renewed"), [(30, True), (31, False)])
def test_the_advice_for_an_expiring_ca_renews_it(days, is_renewed):
    def status():
        return TlsFiles(Tls("pki/node.pem", "pki/node.key", "pki/ca.pem")).status()

    succeed(f"certs pki --ca-days {days}")
    before = Path("pki/ca.pem").read_bytes()
    for option in ("", "--ca-days 30"):
        succeed(f"certs pki --client --name app {option}")
        assert Path("pki/ca.pem").read_bytes() == before
    (option,) = re.findall(r"`(--ca-days \d+)`", certificate_advice(status().expiring_ca))
    succeed(f"certs pki --client --name app {option}")
    assert (status().expires_in_seconds > 300 * 86_400) == is_renewed


def test_a_new_ca_never_overwrites_the_key_of_another():
    succeed("certs pki")
    key = Path("pki/ca.key").read_bytes()
    Path("pki/ca.pem").rename("ca.pem")  # The operator has moved it to a client.
    assert_fails("certs pki --client --name app", "pki/ca.key exists without pki/ca.pem")
    assert Path("pki/ca.key").read_bytes() == key
    Path("ca.pem").rename("pki/ca.pem")
    succeed("certs pki --client --name app")
