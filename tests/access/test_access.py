"""Access control on a real cluster: logins, the permissions of each role, and the rejection of all other
callers.
"""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from bench.live import SHARDKV, LiveCluster, attempt
from shardkv import kv_pb2_grpc as kv_grpc
from shardkv import shardkv_pb2 as pb
from shardkv.access.accounts import ACCOUNTS
from shardkv.client import Login, PermissionDenied, ShardClerk, ShardKVError, Tls
from shardkv.shardctrler import controller_pb2_grpc as ctl_grpc
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.wire.security.secrets import key_id
from shardkv_addons.benchmark.workload import KINDS
from shardkv_ops.process.secret_file import read_secrets
from tests.helpers.live_files import contents
from tests.helpers.refusals import assert_refused
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

# ---- With real processes


@pytest.fixture(scope="module")
def live() -> Iterator[LiveCluster]:
    with LiveCluster(groups=2, replicas=1, controllers=1, shards=2) as cluster:
        yield cluster


def shardkv(live: LiveCluster, *arguments: str, login: Login | None = None) -> subprocess.CompletedProcess[str]:
    """Run the command as a user or, without a login, unauthenticated."""
    who = {} if login is None else {"SHARDKV_USER": login.name, "SHARDKV_TOKEN": login.token}
    who["SHARDKV_SECRET_FILE"] = ""
    return attempt(live, *arguments, **who)


def by_grpc(live, login, fill):
    """Send an admin request over gRPC that falsely names another user as its author."""
    with grpc.insecure_channel(live.controllers[0]) as channel:
        request = ctl.AdminRequest(session=os.urandom(16), seq=1, user="mallory")
        fill(request)
        metadata = [("authorization", f"Bearer {login.name}:{login.token}")]
        reply = ctl_grpc.ControllerStub(channel).Admin(request, timeout=10, metadata=metadata)
        assert not reply.refusal, reply


def denied(work: Callable[[], object]) -> bool:
    try:
        work()
    except PermissionDenied:
        return True
    return False


def test_a_cluster_is_locked_used_by_role_and_unlocked(live: LiveCluster, tmp_path: Path) -> None:
    with live.clerk() as clerk:  # Access control is still off.
        clerk.put("app/1", "one")
        clerk.put("other", "two")
    # Without access control, groups serve without controllers, also after a restart. Only the shard map shows
    # where the other group's keys are.
    served = (grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE)
    restart_groups_alone(live, lambda address: get_stale(address) in served)
    refused = shardkv(live, "admin", "access", "enable")
    assert refused.returncode == 1 and "no user would be an admin" in refused.stderr
    root = Login("root", shardkv(live, "admin", "user", "add", "root", "--role", "admin").stdout.strip())
    added = shardkv(live, "admin", "user", "add", "app", "--role", "read-write", "--prefix", "app/")
    app = Login("app", added.stdout.strip())
    shardkv(live, "admin", "user", "add", "leaver", "--role", "admin")
    first = read_secrets(live.directory / "secret")
    enabled = shardkv(live, "admin", "access", "enable")
    assert enabled.returncode == 0, enabled.stderr
    check_renewed(live, first)
    second = read_secrets(live.directory / "secret")
    gone = shardkv(live, "admin", "user", "remove", "leaver", login=root)
    assert gone.returncode == 0, gone.stderr
    check_renewed(live, second)
    check_that_an_admin_may_remove_itself(live, root)

    with (
        ShardClerk(live.controllers, timeout=10) as anonymous_clerk,
        pytest.raises(PermissionDenied, match="this cluster needs a login"),
    ):
        anonymous_clerk.get("app/1")
    anonymous = shardkv(live, "get", "app/1")
    assert anonymous.returncode == 1 and "PermissionDenied" in anonymous.stderr
    for command in ("status", "auto", "query", "heat", "history"):
        refused = shardkv(live, "admin", command)
        assert refused.returncode == 1 and "PermissionDenied" in refused.stderr, (command, refused.stderr)
    assert_refused(shardkv(live, "admin", "user", "list", login=app), 1, "PermissionDenied")
    listed = shardkv(live, "admin", "user", "list", login=root).stdout
    assert "access control is on" in listed and "app/" in listed and app.token not in listed

    with ShardClerk(live.controllers, timeout=10, login=app) as clerk:
        # The change reaches the groups shortly.
        until(lambda: not denied(lambda: clerk.put("app/1", "three")), seconds=20)
        assert clerk.get("app/1") == b"three"
        assert list(clerk.scan("app/", "app0")) == [(b"app/1", b"three")]
        for work in (lambda: clerk.get("other"), lambda: clerk.put("other", "x")):
            with pytest.raises(PermissionDenied, match="may not use that key"):
                work()
        with pytest.raises(PermissionDenied, match="may not use the whole range"):
            clerk.count()
        with pytest.raises(PermissionDenied, match="may not use all keys of the transaction"):
            clerk.atomic().expect_absent("other").put("app/1", "four").commit()
        # The cluster keeps working: shards move between groups, and groups learn new configurations.
        moved = shardkv(live, "admin", "leave", "2", "--wait", login=root)
        assert moved.returncode == 0, moved.stderr
        by_grpc(live, root, lambda request: request.split.CopyFrom(ctl.SplitShard(shard=1, key=b"0")))
        history = json.loads(shardkv(live, "admin", "history", "-o", "json", login=root).stdout)["changes"]
        assert [change["by"] for change in history] == ["", "", "root", "root"], history
        assert all(abs(change["at_ms"] / 1000 - time.time()) < 600 for change in history), history
        assert clerk.get("app/1") == b"three"
        group = next(process.address for process in live.cluster().processes if process.role == "group")
        with grpc.insecure_channel(group) as channel:
            stub = kv_grpc.KVStub(channel)
            bearer = [("authorization", f"Bearer {app.name}:{app.token}")]
            assert stub.Get(pb.GetRequest(key=b"app/1"), timeout=10, metadata=bearer).value == b"three"
            for key, metadata in ((b"app/1", []), (b"other", bearer)):
                with pytest.raises(grpc.RpcError) as error:
                    stub.Get(pb.GetRequest(key=key), timeout=10, metadata=metadata)
                assert error.value.code() is grpc.StatusCode.PERMISSION_DENIED
                assert ("this cluster needs a login" in error.value.details()) == (not metadata)
                assert ("shardkv-error", "denied") in error.value.trailing_metadata()

        backup = ["backup", "create", f"file://{tmp_path}/backups"]
        mine = shardkv(live, *backup, login=app)
        assert mine.returncode == 1 and "only an admin" in mine.stderr, (
            "a backup contains the keys of all users"
        )
        mine = shardkv(live, "bench", "--ops", "1", login=app)
        assert_refused(mine, 1, "may not use that key")
        assert mine.stderr.count("\n") == 1, mine.stderr
        # Decimal keys with a short name are the shortest, and their ranges must not leave the prefix either.
        every_kind = ("--mix", ",".join(f"{kind}=1" for kind in KINDS), "--keys", "20", "--ops", "200")
        load = ("bench", "--prefix", "app/", *every_kind, "--clients", "2")
        keys_before = clerk.count(prefix="app/")
        for options in (("--blocking",), ("--key-shape", "decimal", "--keep", "a")):
            mine = shardkv(live, *load, *options, "--interval", "0.5", login=app)
            assert mine.returncode == 0 and "remain" not in mine.stderr, mine.stderr
        assert shardkv(live, "bench", "--clean", "a", "--prefix", "app/", login=app).returncode == 0
        assert clerk.count(prefix="app/") == keys_before
        assert shardkv(live, *backup, login=root).returncode == 0

        # A revoked role takes effect at once, also on open connections.
        assert shardkv(live, "admin", "user", "set", "app", "--role", "read-only", login=root).returncode == 0
        assert denied(lambda: clerk.put("app/1", "four"))
        assert clerk.get("app/1") == b"three"

        # A pending watch reports nothing that its user may no longer read.
        changes = clerk.watch("app/")
        assert [next(changes) and next(changes).value] == [b"three"]
        for prefix in ("else/", "app/"):
            changed = shardkv(live, "admin", "user", "set", "app", "--prefix", prefix, login=root)
            assert changed.returncode == 0, changed.stderr
            if prefix == "else/":
                assert denied(lambda: clerk.get("app/1"))
                assert shardkv(live, "put", "app/1", "three", login=root).returncode == 0
                with pytest.raises(PermissionDenied, match="may not read the whole range"):
                    next(changes)
        assert not denied(lambda: clerk.get("app/1"))

        # A group that starts while no controller replies uses its stored copy of the users.
        restart_groups_alone(live, lambda address: get_stale(address) is grpc.StatusCode.PERMISSION_DENIED)
        until(lambda: clerk.get("app/1") == b"three", seconds=20)

    token_file = tmp_path / "token"
    token_file.write_text(root.token + "\n")
    listed = shardkv(live, "admin", "user", "list", "--user", "root", "--token-file", str(token_file)).stdout
    assert "root" in listed
    fresh = shardkv(live, "admin", "user", "token", "root", login=root).stdout.strip()
    assert_refused(shardkv(live, "admin", "user", "list", login=root), 1, "PermissionDenied")
    assert shardkv(live, "admin", "access", "disable", login=Login("root", fresh)).returncode == 0
    with live.clerk() as clerk:
        assert not denied(lambda: clerk.get("other"))

    secret = (live.directory / "secret").read_text().strip()
    check_audit(live)
    shown = [
        Path(f"/proc/{each.pid}/{what}") for each in live.cluster().processes for what in ("cmdline", "environ")
    ]
    files = contents(live.directory) | contents(tmp_path / "backups")
    for path, content in ({path: path.read_bytes() for path in shown} | files).items():
        if path.name != "secret":
            assert not any(text.encode() in content for text in (root.token, app.token, secret)), path
    assert any(path.name == "audit.log" for path in files)


def check_that_an_admin_may_remove_itself(live, root):
    """Check this with the command and with gRPC. A cluster secret that was read before must no longer work."""
    for way in ("remove", "set", "remove by grpc"):
        added = shardkv(live, "admin", "user", "add", "eve", "--role", "admin", login=root)
        eve, before = Login("eve", added.stdout.strip()), read_secrets(live.directory / "secret")
        if way == "remove by grpc":
            by_grpc(live, eve, lambda request: setattr(request.remove_user, "name", "eve"))
        else:
            role = ["--role", "read-only"] if way == "set" else []
            done = shardkv(live, "admin", "user", way, "eve", *role, login=eve)
            assert (done.returncode, done.stderr) == (0, "")
        check_renewed(live, before)
        if way == "set":  # No remaining admin could have read the secret.
            before = read_secrets(live.directory / "secret")
            assert shardkv(live, "admin", "user", "remove", "eve", login=root).returncode == 0
            assert read_secrets(live.directory / "secret") == before
        assert "eve" not in shardkv(live, "admin", "user", "list", login=root).stdout


def check_renewed(live: LiveCluster, before: list[str]) -> None:
    """All processes have the same new secret, and a caller with the old one is unauthenticated."""
    (fresh,) = read_secrets(live.directory / "secret")
    assert fresh not in before
    (live.directory / "old").write_text(before[0])
    by_old = attempt(live, "admin", "status", SHARDKV_SECRET_FILE=str(live.directory / "old"))
    assert_refused(by_old, 1, "PermissionDenied")
    status = attempt(live, "admin", "status", "-o", "json", SHARDKV_SECRET_FILE=str(live.directory / "secret"))
    document = json.loads(status.stdout)
    processes = [
        *document["controllers"].values(),
        *(one for group in document["groups"].values() for one in group.values()),
    ]
    assert [process["secrets"] for process in processes] == [[key_id(fresh).hex()]] * 3


def check_audit(live: LiveCluster) -> None:
    """Check what the scenario above left in the audit logs."""
    paths = list(live.directory.glob("*/audit.log"))
    assert len(paths) == 3 and all(path.stat().st_mode & 0o777 == 0o600 for path in paths)
    lines = [json.loads(line) for path in paths for line in path.read_text().splitlines()]
    assert all(line.keys() >= {"time", "kind"} for line in lines)

    def entries_with(**fields: object) -> list[dict[str, str]]:
        return [line for line in lines if fields.items() <= line.items()]

    written = entries_with(kind="denied", who="app", what="kv.write", allowed=False)
    assert written and all(line["address"].startswith("127.0.0.1:") and line["why"] for line in written)
    by_grpc = entries_with(kind="denied", listener="grpc", what="kv.read")
    assert {line["who"] for line in by_grpc} == {"", "app"}
    assert all(line["address"].startswith("127.0.0.1:") for line in by_grpc)
    assert entries_with(kind="denied", who="app", what="ctl.users")
    assert entries_with(kind="login refused", who="root", allowed=False), (
        "the login with the old token was audited"
    )
    assert entries_with(kind="login", who="app", allowed=True)
    assert entries_with(kind="read-all", who="root", what="kv.view", allowed=True)
    changes = [line["what"] for line in entries_with(kind="admin", allowed=True)]
    for began in (
        'user add: name: "root"',
        'user add: name: "app"',
        'user set: name: "app"',
        'user set: name: "root"',
        "access enable",
        "access disable",
        "leave: gids: 2",
    ):
        assert any(change.startswith(began) for change in changes), (began, changes)


def get_stale(address: str) -> grpc.StatusCode:
    """One replica's status code for an unauthenticated read, whichever group has the key."""
    with grpc.insecure_channel(address) as channel:
        try:
            kv_grpc.KVStub(channel).Get(pb.GetRequest(key=b"app/1", stale=True), timeout=1)
        except grpc.RpcError as error:
            return error.code()
    return grpc.StatusCode.OK


def restart_groups_alone(live: LiveCluster, expected: Callable[[str], bool]) -> None:
    """Kill all processes, start the groups, wait for the expected state of each, and then start the
    controllers.
    """
    cluster = live.cluster()
    groups = [process for process in cluster.processes if process.role == "group"]
    # A replica that has no copy of the users yet would not have them after the restart either.
    until(lambda: all((Path(process.data) / ACCOUNTS).exists() for process in groups), seconds=20)
    for process in cluster.processes:
        cluster.kill(process)
    for process in groups:
        cluster.start(process)
    for process in groups:
        until(lambda address=process.address: expected(address), seconds=20)  # type: ignore[misc]
    for process in cluster.processes:
        if process.role == "controller":
            cluster.start(process)
    live.up()


def test_users_and_processes_authenticate_with_their_certificates(tmp_path: Path) -> None:
    def certify(name: str, *options: str) -> Tls:
        command = [*SHARDKV, "certs", str(tmp_path), "--name", name, *options]
        subprocess.run(command, check=True, capture_output=True)
        return Tls(tmp_path / f"{name}.pem", tmp_path / f"{name}.key", tmp_path / "ca.pem")

    node, root, guest = certify("node"), certify("root", "--client"), certify("guest", "--client")
    options = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca}
    with LiveCluster(groups=1, replicas=3, controllers=1, shards=2, **options) as live:
        with_root = ["--tls-cert", str(root.cert), "--tls-key", str(root.key), "--tls-ca", str(root.ca)]
        add = ["admin", "user", "add", "root", "--role", "admin", "--certificate-only"]
        assert shardkv(live, *add, *with_root).returncode == 0
        enabled = shardkv(live, "admin", "access", "enable", *with_root)
        assert enabled.returncode == 0, enabled.stderr
        with ShardClerk(live.controllers, timeout=10, tls=root) as clerk:
            clerk.put("k", "v")
            assert clerk.get("k") == b"v"
        with (
            ShardClerk(live.controllers, timeout=10, tls=guest) as clerk,
            pytest.raises(ShardKVError, match="no user 'guest'"),
        ):
            clerk.get("k")
        (live.directory / "secret").unlink()  # The certificates are enough for the processes.
        cluster = live.cluster()
        for process in list(cluster.processes):
            cluster.kill(process)
            cluster.start(process)
        with ShardClerk(live.controllers, timeout=30, tls=root) as clerk:
            clerk.put("k", "w")
            assert clerk.get("k", consistency="any") == b"w"


@pytest.mark.parametrize("file", ["the cluster's own", "a copy"])
def test_an_operator_enables_access_control_and_no_leader_changes(tmp_path: Path, file: str) -> None:
    """The command renews the cluster secret with which it has logged in itself."""
    with LiveCluster(groups=1, shards=1) as live:
        secret = live.directory / "secret"
        if file == "a copy":
            secret = Path(shutil.copy(secret, tmp_path))
        root = Login("root", attempt(live, "admin", "user", "add", "root", "--role", "admin").stdout.strip())

        def terms() -> set[int]:
            status = live.json("admin", "status")
            return {
                replica_status["term"]
                for each in (status["controllers"], status["groups"]["1"])
                for replica_status in each.values()
            }

        before = terms()
        enabled = attempt(live, "admin", "access", "enable", SHARDKV_SECRET_FILE=str(secret))
        assert enabled.returncode == 0, enabled.stderr
        assert "access control is on" in shardkv(live, "admin", "user", "list", login=root).stdout
        # If a broken stream had caused an election, the term would change before all these writes are done.
        with ShardClerk(live.controllers, timeout=10, login=root) as clerk:
            for n in range(300):
                clerk.put(f"k{n}", "v")
        assert terms() == before
