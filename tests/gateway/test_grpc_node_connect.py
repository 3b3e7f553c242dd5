"""The clients that examples/grpc_node/connect.js creates: their TLS, field names, watches and connections."""

import os
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.resources import files
from pathlib import Path

import grpc
import pytest

from bench.isolation import proxies_for_downloads
from shardkv.testing import ThrowawayCluster
from shardkv.wire.security.auth import NodeName
from shardkv_ops.process.certificates import Authority
from tests.gateway.silent_proxy import SilentProxy
from tests.wire.own_ca import new_ca, new_leaf, new_user, write_files

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not (shutil.which("node") and shutil.which("npm")), reason="node is not installed"),
]

EXAMPLE = Path(__file__).parents[2] / "examples" / "grpc_node"
PRELUDE = """
import { once } from "node:events";
import { promisify } from "node:util";
import { connect } from "./connect.js";
const [proto, addresses] = process.argv.slice(1);
const call = (kv, method, request) => promisify(kv[method].bind(kv))(request);
"""
GET = 'await call(connect(proto, addresses), "Get", {});'


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Runs a script after `PRELUDE`."""
    directory = tmp_path_factory.mktemp("node")
    shutil.copytree(EXAMPLE, directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns("node_modules"))
    install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--prefer-offline"]
    environment = os.environ | proxies_for_downloads()
    subprocess.run(install, cwd=directory, env=environment, check=True, capture_output=True, timeout=90)

    def run(script, addresses, **variables):
        program = f"{PRELUDE}{script}\nprocess.exit();"
        command = ["node", "--input-type=module", "-e", program, str(files("shardkv") / "kv.proto"), addresses]
        return subprocess.run(
            command, cwd=directory, env=os.environ | variables, capture_output=True, text=True, timeout=60
        )

    return run


@pytest.fixture(scope="module")
def replica():
    with ThrowawayCluster(shards=1) as cluster:
        yield cluster.leader(1).address


def output_of(done):
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_fields_have_the_names_of_the_proto_file(node, replica):
    script = """
        const kv = connect(proto, addresses), key = Buffer.from("expiring");
        await call(kv, "Put", { key, value: key, ttl_ms: 600_000 });
        console.log((await call(kv, "Ttl", { key })).ttl_ms);
    """
    assert 0 < int(output_of(node(script, replica))) <= 600_000


def test_each_client_has_its_own_connection(node, replica):
    script = """
        const clients = Array.from({ length: 8 }, () => connect(proto, addresses));
        await Promise.all(clients.map((kv) => call(kv, "Get", { key: Buffer.from("key") })));
    """
    with SilentProxy(replica) as proxy:
        output_of(node(script, proxy.address))
        assert len(proxy.connections) == 8


@pytest.mark.parametrize(("options", "outcome"), [("{}", "change"), ("{ pingTimeoutMs: 1000 }", "ended")])
def test_a_watch_outlasts_a_blocked_event_loop_unless_the_ping_timeout_is_lowered(
    node, replica, options, outcome
):
    script = f"const kv = connect(proto, addresses, {options});"
    script += """
        const key = Buffer.from(`watched/${process.pid}`);
        const watch = kv.Watch({ start: key, end: Buffer.from(`${key}!`) });
        await once(watch, "data");
        const outcome = new Promise((resolve) => {
          watch.on("data", (reply) => reply.change && resolve("change"));
          watch.on("error", () => resolve("ended"));
        });
        // The first pause makes a ping due. The second is in the phase of the event loop that writes the ping,
        // and after which timers run before any socket is read.
        const block = (ms) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
        await new Promise((resolve) => setImmediate(() => {
          setTimeout(() => setImmediate(() => resolve(block(1200))), 1050);
          block(1100);
        }));
        // If the connection has ended, gRPC repeats this write, which takes an identity.
        const identity = { session: Buffer.from(`${process.pid}`.padStart(16, "0")), seq: 1 };
        await call(kv, "Put", { key, value: key, identity });
        console.log(await outcome);
    """
    assert output_of(node(script, replica)) == outcome


def test_a_list_of_names_is_rejected(node, replica):
    named = replica.replace("127.0.0.1", "localhost")
    assert "give one DNS name, or a list of IPv4 addresses" in node(GET, f"{named},{named}").stderr


@contextmanager
def tls_server(key, certificate):
    """A server on 127.0.0.1 with these files, which replies to `Get` with an empty message."""
    pair = key.read_bytes(), certificate.read_bytes()
    methods = {"Get": grpc.unary_unary_rpc_method_handler(lambda request, context: b"")}
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("shardkv.shardkv.KV", methods)])
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
        server.start()
        try:
            yield port
        finally:
            server.stop(None).wait()


@pytest.mark.parametrize(
    ("certified_host", "is_our_ca", "target", "error"),
    [
        ("127.0.0.1", True, "127.0.0.1:{up}", None),
        ("127.0.0.1", True, "127.0.0.2:{down},127.0.0.1:{up}", None),
        ("127.0.0.3", True, "127.0.0.2:{down},127.0.0.1:{up}", "UNAVAILABLE"),
        ("127.0.0.1", False, "127.0.0.2:{down},127.0.0.1:{up}", "UNAVAILABLE"),
        ("localhost", True, "localhost:{up}", None),
        ("127.0.0.1", True, "localhost:{up}", "UNAVAILABLE"),
    ],
)
def test_tls_accepts_exactly_our_certificates_for_the_given_hosts(
    node, tmp_path, certified_host, is_our_ca, target, error
):
    ours = Authority(tmp_path)
    ours.for_user("app", tmp_path / "app")
    (tmp_path / "other").mkdir()
    signer = ours if is_our_ca else Authority(tmp_path / "other")
    names = {"CA": "ca.pem", "KEY": "app.key", "CERT": "app.pem"}
    variables = {f"SHARDKV_TLS_{kind}": str(tmp_path / name) for kind, name in names.items()}
    signer.for_process(NodeName("shardkv", None, None), [certified_host], tmp_path / "node")
    with tls_server(tmp_path / "node.key", tmp_path / "node.pem") as port, socket.socket() as dead_node:
        dead_node.bind(("127.0.0.2", 0))  # It does not listen, so it rejects connections.
        done = node(GET, target.format(up=port, down=dead_node.getsockname()[1]), **variables)
    if error is None:
        assert done.returncode == 0, done.stderr
    else:
        assert done.returncode != 0 and error in done.stderr


@pytest.mark.parametrize("is_our_ca", [True, False])
def test_tls_trusts_an_intermediate_ca_but_not_its_sibling(node, tmp_path, is_our_ca):
    root = new_ca("company")
    ours = new_ca("ours", root)
    signer = ours if is_our_ca else new_ca("sibling", root)
    server = write_files(tmp_path / "node", [new_leaf(signer), signer], [signer])
    client = write_files(tmp_path / "app", [new_user(ours, "app")], [ours])
    variables = {f"SHARDKV_TLS_{kind.upper()}": str(path) for kind, path in client.files().items()}
    with tls_server(server.key, server.cert) as port:
        done = node(GET, f"127.0.0.1:{port}", **variables)
    assert done.returncode == 0 if is_our_ca else "UNAVAILABLE" in done.stderr, done.stderr
