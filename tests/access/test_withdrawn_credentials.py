"""Real processes: a removed user's certificate, token and secret stop working."""

import json
import os
import signal
from pathlib import Path

import grpc
import pytest

from bench.live import LiveCluster, attempt
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from tests.helpers.waiting import until
from tests.wire.certificates import certify, flags

pytestmark = pytest.mark.processes


def test_the_secret_is_renewed_when_a_replica_returns_after_the_removal_of_an_admin(tmp_path):
    def problems():
        return " ".join(json.loads(attempt(live, "status", "-o", "json").stdout)["problems"])

    with LiveCluster(groups=1, controllers=1, shards=1) as live:
        for name in ("root", "ann"):
            live.run("admin", "user", "add", name, "--role", "admin")
        live.run("admin", "access", "enable")
        old = tmp_path / "secret"
        old.write_text(live.secret_file.read_text())
        cluster = live.cluster()
        replica = cluster.processes[-1]
        os.kill(replica.pid, signal.SIGSTOP)
        try:
            removal = attempt(live, "admin", "user", "remove", "ann", "--timeout", "30")
            assert removal.returncode == 1 and "ann is deleted, but" in removal.stderr
            assert "that a former admin or node may know" in problems()
        finally:
            os.kill(replica.pid, signal.SIGCONT)
        until(lambda: live.secret_file.read_text().count("\n") == 1 and not problems())
        assert attempt(live, "count", "--secret-file", str(old), "--timeout", "2").returncode
        live.run("admin", "user", "remove", "ann")


def test_a_later_user_of_a_name_needs_a_new_certificate_and_a_revocation_ends_the_token(tmp_path):
    def run(who, *words):
        return attempt(live, *words, *flags(who))

    def ask(who, *words):
        """Unlike `run`, this does not log in with the local cluster's secret."""
        return attempt(None, "count", "--controllers", live.controllers[0], *flags(who), *words)

    def grpc_status(who):
        credentials = grpc.ssl_channel_credentials(
            *(Path(each).read_bytes() for each in (who.ca, who.key, who.cert))
        )
        with grpc.secure_channel(live.cluster().addresses("group", 1)[0], credentials) as channel:
            return KVStub(channel).Get.future(pb.GetRequest(key=b"k"), timeout=20).code()

    def user(name):
        return certify(pki, name, options=["--client"])

    pki = tmp_path / "pki"
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live:
        cluster = live.cluster()
        cluster.stop_all()
        node = certify(pki, "node", "127.0.0.1", options=["--cluster", cluster.cluster])
        root, issued = user("root"), user("ann")
        old = type(issued)(issued.cert.rename(pki / "old.pem"), issued.key.rename(pki / "old.key"), issued.ca)
        live.run("up", "--data", str(live.directory), "--detach", *flags(node))
        add_ann = "admin", "user", "add", "ann", "--role", "read-write"
        for words in (
            ("admin", "user", "add", "root", "--role", "admin"),
            add_ann,
            ("admin", "access", "enable"),
        ):
            assert not run(root, *words).returncode
        assert not ask(old).returncode and grpc_status(old) is grpc.StatusCode.OK

        assert not run(root, "admin", "user", "remove", "ann").returncode
        new = user("ann")
        (tmp_path / "token").write_text(run(root, *add_ann).stdout)
        assert "an earlier user 'ann'" in ask(old).stderr and grpc_status(old) is not grpc.StatusCode.OK
        assert not ask(new).returncode and grpc_status(new) is grpc.StatusCode.OK

        by_token = "--user", "ann", "--token-file", str(tmp_path / "token")
        revoke = "admin", "revoke", str(pki), "--for-user", "ann"
        assert not run(root, *revoke, "--keep-newest").returncode
        assert not ask(root, *by_token).returncode
        assert not run(root, *revoke).returncode
        assert ask(root, *by_token).returncode
        lockout = run(root, "admin", "revoke", str(pki), "--for-user", "root")
        assert "no admin would have a certificate" in lockout.stderr, "so it must keep its token too"
        users = json.loads(run(root, "admin", "user", "list", "-o", "json").stdout)["users"]
        assert [each["token"] for each in users] == [False, True]
        assert len(json.loads((pki / "revoked.json").read_text())) == 2
        status = json.loads(run(root, "status", "-o", "json").stdout)
        replicas = [*status["controllers"].values(), *status["groups"]["1"].values()]
        assert [each["revoked_certificates"] for each in replicas] == [2, 2], "the removal of ann is none"

        # The end of each admin's token renews the secret with which the command has logged in.
        for name in ("bob", "eve"):
            user(name)
            assert not run(root, "admin", "user", "add", name, "--role", "admin").returncode
        both = run(root, "admin", "revoke", str(pki), "--for-user", "bob", "--for-user", "eve")
        assert not both.returncode, both.stderr
