"""Real nodes whose CA file has only an intermediate CA: every port and client accepts it, and no sibling CA."""

import ssl
import subprocess
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPSConnection
from pathlib import Path

import grpc
import pytest
import redis
from celery import Celery
from kombu.exceptions import OperationalError

from shardkv import ShardClerk, ShardKVError
from shardkv import shardkv_pb2 as pb
from shardkv.kv_pb2_grpc import KVStub
from shardkv.testing import SHARDKV
from shardkv_ops.local.ports import free_port_base
from tests.helpers.refusals import assert_refused
from tests.helpers.waiting import until
from tests.ops.cli.commands import forget
from tests.ops.node.command_line import run
from tests.ops.node.processes import PORTS
from tests.wire.own_ca import new_ca, new_leaf, new_user, write_files

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240), pytest.mark.usefixtures("replicas_from_nursery")]

ROOT = new_ca("company")
OURS, SIBLING = new_ca("ours", ROOT), new_ca("sibling", ROOT)


def options_of(tls):
    return " ".join(f"--tls-{name} {path}" for name, path in tls.files().items())


@dataclass(frozen=True)
class Cluster:
    directory: Path
    port: int  # The first port of the first node.
    token: str  # The token of the admin `root`.
    proxy_port: int

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    def admin(self, issuer, trusted):
        """The files of an admin, whose certificate's file has its whole chain."""
        name = f"{issuer.certificate.serial_number}-{trusted.certificate.serial_number}"
        return write_files(self.directory / name, [new_user(issuer, "root"), issuer, ROOT], [trusted])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    def spawn(line, **options):
        process = stack.enter_context(subprocess.Popen([*SHARDKV, *line.split()], **options))
        stack.callback(process.kill)
        return process

    directory, first = tmp_path_factory.mktemp("nodes"), free_port_base(3 * PORTS)
    ports = [first + n * PORTS for n in range(3)]
    join = ",".join(f"127.0.0.1:{port}" for port in ports)
    # No certificate's file has a CA, so a client that trusts the root needs the servers to add theirs.
    node = options_of(write_files(directory / "node", [new_leaf(OURS)], [OURS]))
    proxy = options_of(write_files(directory / "proxy", [new_leaf(OURS, name="", uri=None)], [OURS]))
    with ExitStack() as stack:
        stack.callback(forget)
        for port in ports:
            place = f"--address 127.0.0.1 --port {port} --data {directory}/{port}"
            spawn(f"node {place} --join {join} --slots 1 --web {node}")
        until(lambda: all(run(f"health 127.0.0.1:{port} --alive").exit_code == 0 for port in ports))
        founded = run(f"init --admin root --controllers {join} {node}")
        assert founded.exit_code == 0, founded.output
        until(lambda: run(f"health 127.0.0.1:{first} {node}").stdout == "SERVING\n")
        admin = options_of(write_files(directory / "admin", [new_user(OURS, "root")], [OURS]))
        token = run(f"admin user token root --controllers {join} {admin}").stdout.strip()
        serving = spawn(f"serve redis --port 0 --controllers {join} {proxy}", stdout=subprocess.PIPE, text=True)
        yield Cluster(directory, first, token, int(serving.stdout.readline().rpartition(":")[2]))


def by_clerk(cluster, tls, seconds):
    with ShardClerk([cluster.address], timeout=seconds, tls=tls) as clerk:
        clerk.put("key", "value")


def by_grpc(cluster, tls, seconds):
    credentials = grpc.ssl_channel_credentials(*(path.read_bytes() for path in (tls.ca, tls.key, tls.cert)))
    with grpc.secure_channel(cluster.address, credentials) as channel:
        KVStub(channel).Put(pb.PutRequest(key=b"key"), timeout=seconds)


def by_celery(cluster, tls, seconds):
    files = "&".join(f"tls_{name}={path}" for name, path in tls.files().items())
    app = Celery(broker=f"shardkv://{cluster.address}?timeout={seconds}&{files}", set_as_current=False)
    # The process shares this clerk among its apps, so it would keep dialling during all later tests.
    with app, app.connection().transport.store.clerk:
        app.send_task("add", retry=False)


@pytest.mark.parametrize(
    ("write", "error"), [(by_clerk, ShardKVError), (by_grpc, grpc.RpcError), (by_celery, OperationalError)]
)
def test_programs_and_nodes_accept_each_other_but_no_sibling_ca(cluster, write, error):
    write(cluster, cluster.admin(OURS, trusted=OURS), 30)
    write(cluster, cluster.admin(OURS, trusted=ROOT), 30)
    for tls in (cluster.admin(SIBLING, trusted=OURS), cluster.admin(OURS, trusted=SIBLING)):
        with pytest.raises(error):
            write(cluster, tls, 1)


@pytest.mark.parametrize("offset", [0, 3, 6], ids=["node", "controller", "group"])
def test_commands_and_each_port_accept_each_other_but_no_sibling_ca(cluster, offset):
    def attempt(command, issuer, trusted, seconds=30):
        return run(f"{command} --timeout {seconds} {options_of(cluster.admin(issuer, trusted))}")

    health = f"health 127.0.0.1:{cluster.port + offset}"
    until(lambda: attempt(health, OURS, OURS).stdout == "SERVING\n")
    assert_refused(attempt(health, SIBLING, OURS), 3, "does not answer")
    assert_refused(attempt(health, OURS, SIBLING), 3, "certificate verify failed")
    if offset == 0:
        users = f"admin user list --controllers {cluster.address}"
        assert "root" in attempt(users, OURS, OURS).stdout
        assert_refused(attempt(users, SIBLING, OURS, seconds=1), 3, "a trusted CA")
        assert_refused(attempt(users, OURS, SIBLING, seconds=1), 3, "certificate")


def test_the_web_page_has_a_chain_to_both_cas_but_not_to_a_sibling(cluster):
    def fetch(trusted):
        context = cluster.admin(OURS, trusted).client()
        with closing(HTTPSConnection("127.0.0.1", cluster.port + 2, timeout=30, context=context)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().status

    assert fetch(OURS) == fetch(ROOT) == 401
    with pytest.raises(ssl.SSLCertVerificationError):
        fetch(SIBLING)


@pytest.mark.skipif(redis.VERSION < (7,), reason="this redis-py has no options for the verification")
def test_the_redis_proxy_serves_with_the_intermediate_ca_on_both_sides(cluster):
    def write(trusted):
        url = f"rediss://root:{cluster.token}@127.0.0.1:{cluster.proxy_port}/0"
        url += f"?ssl_ca_certs={cluster.admin(OURS, trusted).ca}"
        url += "&ssl_exclude_verify_flags=VERIFY_X509_STRICT"  # These certificates lack key identifiers.
        with redis.Redis.from_url(url) as client:
            return client.set("key", "value")

    assert write(OURS) and write(ROOT)
    with pytest.raises(redis.ConnectionError, match="certificate verify failed"):
        write(SIBLING)
