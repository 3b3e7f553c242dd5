"""The rows that need real processes: for TLS, for logins, or because the command starts or stops some."""

import re
import shutil
import socket
from contextlib import closing, suppress
from http.client import HTTPConnection

from tests.majority.cells import WORKS, Condition, Refusal, Row
from tests.majority.cluster import CommandFailed, ErrorReply
from tests.majority.commands import (
    ALWAYS,
    LOCAL,
    REJECTED,
    TLS,
    WITH_CONTROLLERS,
    command,
    with_every_machine,
)
from tests.majority.real import LocalProcesses, RealCluster, RealNodes

MAY_NOT_CHECK = Refusal(REJECTED, "{faulty} does not reply", option="--force")
MAY_BE_LOCKED_OUT = Refusal(REJECTED, "{faulty} does not answer", option="--force")
NO_RENEWAL = Refusal(REJECTED, "was not renewed: {faulty} does not answer", "[Ss]tart")
OLD_SECRET_WORKS = Refusal(
    REJECTED, f"(is changed|is deleted|has the new token), but .*{NO_RENEWAL.cause}", is_partial=True
)
NO_MAP_FOR_PROXY = Refusal(ErrorReply, "controller")

JOINING = "--id 9 --join 127.0.0.1:{free_port} --secret-file data/secret"


def serve_group(cluster: LocalProcesses) -> None:
    """Without --cluster, a new replica would wait for the controllers, and log that."""
    _serve_replica(cluster, "serve group --gid 1 --controllers {controllers} --cluster {id} --data new-replica")


def serve_controller(cluster: LocalProcesses) -> None:
    _serve_replica(cluster, "serve controller --data new-controller")


def _serve_replica(cluster: LocalProcesses, line: str) -> None:
    with cluster.serving(f"{line} {JOINING}"):
        cluster.until(lambda: cluster.run("health 127.0.0.1:{free_port} --alive"))


def serve_redis(cluster: LocalProcesses) -> None:
    def connect() -> socket.socket | None:
        with suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", cluster.free_port), timeout=60)

    with (
        cluster.serving("serve redis --port {free_port} --controllers {controllers}", is_client=True),
        cluster.until(connect) as connection,
        connection.makefile("rb") as replies,
    ):
        value = b"$%d\r\n%s\r\n" % (len(cluster.value), cluster.value)
        connection.sendall(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n" + value)
        first_line = replies.readline()
        if first_line.startswith(b"-"):
            raise ErrorReply(first_line.decode())
        connection.sendall(b"GET k\r\n")
        assert replies.read(len(value)) == value


def serve_http(cluster: LocalProcesses) -> None:
    def connect() -> HTTPConnection | None:
        with suppress(ConnectionRefusedError):
            connection = HTTPConnection("127.0.0.1", cluster.free_port, timeout=60)
            connection.connect()
            return connection

    with (
        cluster.serving(
            "serve http --port {free_port} --controllers {controllers} --timeout 4", is_client=True
        ),
        closing(cluster.until(connect)) as connection,
    ):
        connection.request("PUT", "/v1/kv/k", cluster.value)
        if error := connection.getresponse().read():
            raise ErrorReply(error.decode())
        connection.request("GET", "/v1/kv/k")
        assert connection.getresponse().read() == cluster.value


def add_node(cluster: RealNodes) -> None:
    """A new node registers with the controllers. Without them it runs, and waits."""
    is_outage = cluster.condition is Condition.NO_CONTROLLERS
    if not is_outage:
        cluster.run("admin node pause")  # The node will be gone before it could take a replica.
    with cluster.serving(cluster.node_command(cluster.spare_host)):
        if is_outage:
            cluster.until(lambda: cluster.run("health {spare_host}:{port} --alive"))
        else:
            cluster.until(lambda: cluster.spare_host in cluster.run("admin node list"))


def apart(line: str, shows: str, before=lambda cluster: None) -> Row:
    def run(cluster: RealCluster) -> None:
        output = cluster.run_apart(line)
        assert re.search(shows, output), output

    return Row(line.split()[0], run, ALWAYS, LOCAL, before)


def enable_access(cluster: LocalProcesses) -> None:
    """With --force access control is on, even if the command fails to renew the secret."""
    with suppress(CommandFailed):
        cluster.run("admin access enable --force")


def copy_last_replica(cluster: LocalProcesses) -> None:
    shutil.copytree(cluster.last_replica["data"], "survivor")


def is_revoked(cluster: RealNodes, _: str) -> bool:
    return "user stolen" in cluster.run("admin revoke --list")


ROWS = [
    command("certs pki --client --name stolen", ALWAYS, TLS),
    command(
        "admin revoke pki --for-user stolen",
        with_every_machine(MAY_NOT_CHECK)._replace(expired=WORKS),  # The leader's connections are open.
        TLS,
        shows=is_revoked,
        before=["admin user add stolen --role read-only --certificate-only"],
    ),
    command("admin revoke --list", WITH_CONTROLLERS, TLS, shows="1 certificate"),
    command(
        "restore ./earlier",
        WITH_CONTROLLERS,
        TLS,
        shows=lambda cluster, _: "stolen" in cluster.run("admin user list"),
        before=["backup create ./earlier", "delete-range '' ''", "admin user remove stolen"],
    ),
    command("admin access disable", WITH_CONTROLLERS, TLS),
    command("admin access enable", with_every_machine(MAY_BE_LOCKED_OUT)._replace(expired=WORKS), TLS),
    command("health {other_host}:{port}", ALWAYS, TLS, shows="SERVING"),
    command("lock nightly -- true", WITH_CONTROLLERS, TLS),
    command("bench --ops 20 --keys 20 --clients 2 --processes 1 --warm-up 0", WITH_CONTROLLERS, TLS),
    command("verify --seconds 1 --prefix drill/", WITH_CONTROLLERS, TLS, shows="PASSED"),
    Row("node", add_node, ALWAYS, TLS),
    Row("serve redis", serve_redis, ALWAYS._replace(no_controllers=NO_MAP_FOR_PROXY), LOCAL),
    Row("serve http", serve_http, ALWAYS._replace(no_controllers=NO_MAP_FOR_PROXY), LOCAL),
    command("admin access renew-secret", with_every_machine(NO_RENEWAL), LOCAL),
    command(
        "admin user set first --role read-only",
        with_every_machine(OLD_SECRET_WORKS),
        LOCAL,
        before=[f"admin user add {name} --role admin" for name in ("first", "second", "last")]
        + [enable_access],
    ),
    command("admin user token second", with_every_machine(OLD_SECRET_WORKS), LOCAL),
    command("admin user remove second", with_every_machine(OLD_SECRET_WORKS), LOCAL),
    Row("serve group", serve_group, ALWAYS, LOCAL),
    Row("serve controller", serve_controller, ALWAYS, LOCAL),
    apart("up --detach", shows="serve"),
    apart("down", shows="stopped"),
    apart("recover survivor --writes-may-be-lost --address {last_replica[address]}", "only", copy_last_replica),
]
