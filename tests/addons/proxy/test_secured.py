"""Both proxies as processes, in front of a cluster with TLS and access control."""

import asyncio
import json
import re
import shutil
import socket
import ssl
import subprocess
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from types import SimpleNamespace

import psutil
import pytest
import uvloop
from click.testing import CliRunner

from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv.wire.security.proxy_tls import ProxyTlsFiles
from shardkv.wire.security.tls import Tls
from shardkv_addons.http.proxy import HttpProxy
from shardkv_addons.resp.proxy import RedisProxy
from shardkv_ops.cli.main import main
from shardkv_ops.local.ports import free_port_base
from tests.addons.http.clients import Client
from tests.addons.resp.raw_client import RawClient, encode_commands
from tests.check.sources import ROOT
from tests.helpers.live_files import contents
from tests.helpers.redis_proxy import wait_until_listening
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


def certify(pki, *options):
    assert CliRunner().invoke(main, ["certs", str(pki), *options]).exit_code == 0


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    pki = tmp_path_factory.mktemp("pki")
    certify(pki)
    files = {"tls_cert": pki / "node.pem", "tls_key": pki / "node.key", "tls_ca": pki / "ca.pem"}
    with ThrowawayCluster(ephemeral=False, **files) as cluster:

        def admin(*words):
            options = [f"--{name.replace('_', '-')}={path}" for name, path in files.items()]
            return cluster.run("admin", *words, *options)

        token = admin("user", "add", "root", "--role", "admin").strip()
        admin("access", "enable")
        yield SimpleNamespace(cluster=cluster, admin=admin, pki=pki, root=f"root:{token}")


@contextmanager
def running(site, kind, *options):
    """A proxy with a new certificate, and with a low soft limit of open files."""
    certify(site.pki, f"--{kind}", "--host", "127.0.0.1", "--host", "api.example.com")
    port, log = free_port_base(2), site.pki / "proxy.log"
    command = ["sh", "-c", 'ulimit -Sn 256; exec "$@"', "sh", *SHARDKV, "serve", kind, *options]
    command += [
        f"--port={port}",
        f"--metrics=127.0.0.1:{port + 1}",
        f"--controllers={site.cluster.controllers[0]}",
    ]
    command += [f"--tls-cert={kind}.pem", f"--tls-key={kind}.key", "--tls-ca=ca.pem"]
    with log.open("w") as output, subprocess.Popen(command, cwd=site.pki, stderr=output) as process:
        try:
            wait_until_listening(process, port + 1)
            yield SimpleNamespace(port=port, monitor=Client(port + 1), log=log, pid=process.pid)
        finally:
            process.kill()


def audited(proxy, caller=None):
    """The kinds and users of the proxy's audit lines, optionally only for one socket."""
    lines = [json.loads(line) for line in re.findall(r"(?m)^\{.*\}$", proxy.log.read_text())]
    if caller is not None:
        lines = [line for line in lines if line["address"] == "{}:{}".format(*caller.getsockname())]
    return [(line["kind"], line["who"]) for line in lines]


def status_on(connection, login, method="GET", target="/v1/kv/absent"):
    with Client(0, login).send(connection, method, target) as reply:
        reply.read()
        return reply.status


def add_reader(site, name):
    return f"{name}:{site.admin('user', 'add', name, '--role', 'read-only').strip()}"


def test_http_callers_in_plain_text_log_in_and_are_audited(site):
    ada = add_reader(site, "ada")
    with running(site, "http", "--plaintext") as proxy, Client(proxy.port).connect() as shared:
        assert Client(proxy.port)("GET", "/ready").json == {"ok": True}
        assert Client(proxy.port, ada)("GET", "/v1/ls", Host="site.example").status == 403
        statuses = [status_on(shared, login) for login in (ada, site.root, "", "secret:ada", ada)]
        assert statuses == [404, 404, 401, 401, 404]
        assert status_on(shared, ada, "PUT") == 403
        site.admin("user", "token", "ada")
        assert [status_on(shared, ada) for _ in range(2)] == [401, 401]
        expected = [
            ("login", "ada"),
            ("login", "root"),
            ("denied", ""),
            ("login refused", ""),
            ("denied", "ada"),
        ]
        until(lambda: audited(proxy, shared.sock) == expected + [("login refused", "ada")] * 2)
    logs = b"".join(contents(site.cluster.directory, "*audit*").values())
    assert b'"denied", "who": "ada"' in logs and b'"denied", "who": ""' not in logs


def test_redis_callers_in_plain_text_log_in_and_are_audited(site):
    bob = add_reader(site, "bob")
    with running(site, "redis", "--plaintext") as proxy, RawClient(proxy.port) as client:
        assert client("GET", "k").startswith("-NOAUTH")
        assert client("AUTH", bob) == "+OK"
        assert client("SET", "k", 1).startswith("-NOPERM")
        until(lambda: audited(proxy, client.socket) == [("denied", ""), ("login", "bob"), ("denied", "bob")])
        site.admin("user", "token", "bob")
        until(lambda: client("GET", "k").startswith("-NOAUTH"))
        assert client("AUTH", bob).startswith("-WRONGPASS")
        until(lambda: ("login refused", "bob") in audited(proxy))


def test_plain_text_is_only_for_loopback():
    line = "serve redis --plaintext --host 0.0.0.0 --port 0 --controllers 127.0.0.1:1"
    result = CliRunner().invoke(main, line.split())
    assert result.exit_code == 1 and "--host 127.0.0.1" in result.stderr


def accepts_tls_1_2(site, port, ciphers):
    context = ssl.create_default_context(cafile=site.pki / "ca.pem")
    context.load_cert_chain(site.pki / "node.pem", site.pki / "node.key")
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(ciphers)
    with socket.create_connection(("127.0.0.1", port), 60) as connection:
        try:
            context.wrap_socket(connection, server_hostname="127.0.0.1").close()
        except OSError:
            return False
    return True


@pytest.mark.parametrize("kind", ["http", "redis"])
def test_a_proxy_is_unready_from_a_revocation_until_the_renewal(site, kind):
    with running(site, kind) as proxy:
        soft, hard = psutil.Process(proxy.pid).rlimit(psutil.RLIMIT_NOFILE)
        assert soft == hard
        metrics = proxy.monitor("GET", "/metrics").body
        assert b"shardkv_proxy_ready 1.0" in metrics and b"shardkv_certificate_expiry_time_seconds" in metrics
        site.admin("revoke", str(site.pki / f"{kind}.pem"))
        until(lambda: proxy.monitor("GET", "/ready").status == 503)
        assert proxy.monitor("GET", "/health").status == 200
        until(lambda: "revoked" in proxy.log.read_text())  # Another thread writes the log.
        certify(site.pki, f"--{kind}", "--host", "127.0.0.1", "--host", "api.example.com")
        until(lambda: proxy.monitor("GET", "/ready").status == 200)

        assert accepts_tls_1_2(site, proxy.port, "AESGCM")
        assert not accepts_tls_1_2(site, proxy.port, "ALL:!AESGCM:!CHACHA20")
        assert not accepts_tls_1_2(site, int(site.cluster.controllers[0].rpartition(":")[2]), "AESGCM")


def test_health_checks_do_not_make_their_address_a_suspect(site):
    certify(site.pki, "--http", "--host", "127.0.0.1", "--host", "api.example.com")
    tls = Tls(site.pki / "http.pem", site.pki / "http.key", site.pki / "ca.pem")

    async def scenario():
        proxy = HttpProxy(site.cluster.controllers, 10, certificates=ProxyTlsFiles(tls))
        await proxy.open("127.0.0.1", 0)
        for _ in range(3):
            reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port, ssl=tls.client())
            writer.write(b"GET /health HTTP/1.0\r\n\r\n")
            assert b"200 OK" in await reader.read()
            writer.close()
        await proxy.close()
        assert not proxy._acceptor._handshakes.is_suspect("127.0.0.1")

    asyncio.run(scenario())


def test_a_large_redis_reply_counts_under_tls_until_it_is_read(site):
    certify(site.pki, "--redis", "--host", "127.0.0.1", "--host", "api.example.com")
    tls = Tls(site.pki / "redis.pem", site.pki / "redis.key", site.pki / "ca.pem")
    value, copies = b"x" * (1 << 20), 32
    commands = [["AUTH", site.root], ["SET", "large", value], ["MGET", *["large"] * copies], ["QUIT"]]

    async def scenario():
        proxy = RedisProxy(site.cluster.controllers, 60, certificates=ProxyTlsFiles(tls))
        await proxy.open("127.0.0.1", 0)
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port, ssl=tls.client())
        writer.write(encode_commands(commands))
        await reader.readuntil(b"*%d\r\n" % copies)
        counted_bytes = proxy._acceptor._memory.total
        rest = await reader.read()
        writer.close()
        await proxy.close()
        assert counted_bytes > copies * len(value) // 2
        assert rest == b"$%d\r\n%b\r\n" % (len(value), value) * copies + b"+OK\r\n"

    uvloop.run(scenario())


def test_an_outage_opens_the_metrics_to_nobody(site):
    with running(site, "http", "--plaintext", "--timeout=2") as proxy:
        root = Client(proxy.port, site.root)
        until(lambda: root("GET", "/metrics").status == 200)
        site.admin("revoke", str(site.pki / "http.pem"))
        until(lambda: root("GET", "/ready").status == 503)
        statuses = [Client(proxy.port, login)("GET", "/metrics").status for login in ("", "root:x", site.root)]
        assert statuses == [503, 503, 503]
        assert proxy.monitor("GET", "/metrics").status == 200


@pytest.mark.skipif(not shutil.which("nginx"), reason="it needs `nginx`")
def test_the_nginx_block_of_the_manual_skips_a_dead_proxy_and_keeps_its_connection(site, tmp_path):
    (block,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/addons/http.md").read_text(), re.S)
    with running(site, "http") as proxy:
        port = free_port_base(2)
        for example, local in (("443", port), ("10.0.0.11:7480", port + 1), ("10.0.0.12:7480", proxy.port)):
            block = block.replace(f" {example} ", f" 127.0.0.1:{local} ")
        block = block.replace("/etc/nginx", str(site.pki))
        block += "".join(
            f"{name}_temp_path tmp;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        config = f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {block} }}"
        (tmp_path / "nginx.conf").write_text(config)
        context = ssl.create_default_context(cafile=site.pki / "ca.pem")
        with subprocess.Popen(["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]) as nginx:
            try:
                wait_until_listening(nginx, port)
                for login, status in [(site.root, 204)] * 3 + [("", 401)]:
                    with closing(HTTPSConnection("127.0.0.1", port, timeout=60, context=context)) as connection:
                        assert status_on(connection, login, "PUT", "/v1/kv/k") == status
            finally:
                nginx.kill()
        until(lambda: audited(proxy) == [("login", "root"), ("denied", "")])
