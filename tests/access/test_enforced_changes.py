"""Real processes with TLS enforce a change of the accounts at once, despite a frozen machine."""

import os
import signal
from contextlib import ExitStack

import pytest

from bench.live import LiveCluster, attempt
from shardkv import Login, PermissionDenied, ShardClerk, Tls
from shardkv_ops.process.certificates import Authority
from tests.wire.certificates import certify, flags

pytestmark = pytest.mark.processes


def test_changes_apply_at_once_and_a_frozen_machine_is_named(tmp_path):
    node = certify(tmp_path, "node")
    Authority(tmp_path).for_user("root", tmp_path / "root")
    Authority(tmp_path).for_user("spare", tmp_path / "spare")
    root = Tls(tmp_path / "root.pem", tmp_path / "root.key", node.ca)
    files = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca}
    with LiveCluster(groups=1, shards=1, ephemeral=True, **files) as live, ExitStack() as stack:

        def admin(line):
            done = attempt(live, "admin", *line.split(), *flags(root))
            assert done.returncode == 0, done.stderr
            return done

        for name in ("root", "spare"):
            admin(f"user add {name} --role admin")
        login = Login("app", admin("user add app --role read-write").stdout.strip())
        assert not admin("access enable").stderr
        clerk = stack.enter_context(ShardClerk(live.controllers, 30, tls=node, login=login))
        clerk.put("key", "first")

        status = live.json("admin", "status", *flags(root))
        frozen = [
            min(address for address, each in replicas.items() if each["role"] == "follower")
            for replicas in (status["controllers"], status["groups"]["1"])
        ]
        for process in live.cluster().processes:
            if process.address in frozen:
                os.kill(process.pid, signal.SIGSTOP)
                stack.callback(os.kill, process.pid, signal.SIGCONT)
        warning = f"is not confirmed by {', '.join(sorted(frozen))}."

        assert warning in admin("user set app --role read-only").stderr
        with pytest.raises(PermissionDenied):
            clerk.put("key", "second")

        # An admin who revokes its own certificate stays connected until the reply, and no longer.
        revoked = admin(f"revoke {root.cert} --force")
        assert warning in revoked.stderr and "revoked 1 certificate" in revoked.stdout
        assert attempt(live, "admin", "user", "list", "--timeout", "1", *flags(root)).returncode
