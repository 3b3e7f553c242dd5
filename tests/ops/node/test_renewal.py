"""Follows docs/operations/security.md through a renewal, a revocation and a new CA, beside various clients.

The same cluster then goes through the procedures of docs/operations/failures.md for a DNS outage, a planned
shutdown and expired certificates.
"""

import json
import re
import shlex
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

from tests.check.sources import ROOT
from tests.cluster.hosts import Hosts
from tests.cluster.hosts import pytestmark as needs_namespaces
from tests.helpers.waiting import until
from tests.ops.node.machines import ADMIN, Machines
from tests.ops.node.manual import blocks
from tests.wire.certificates import expire

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400), needs_namespaces[-1]]

STORE = "/var/lib/shardkv-backups --key-file backup.key"
# A client that looks at its files just while they are being replaced warns, and keeps the old ones.
# The proxy also audits each reading of its files, and each login, which must have been allowed.
HARMLESS = re.compile('cannot use the changed TLS files|waiting for job|read the TLS files|"allowed": true')


def files_of(name):
    return (
        f"SHARDKV_TLS_CERT=clients/{name}.pem SHARDKV_TLS_KEY=clients/{name}.key SHARDKV_TLS_CA=clients/ca.pem"
    )


def as_root(directory, ca):
    return f"--tls-cert {directory}/root.pem --tls-key {directory}/root.key --tls-ca {ca}"


def python(script):
    return shlex.join([sys.executable, str(ROOT / "tests/ops/node" / script)])


class Cluster:
    """The three nodes and the archiver of docs/operations/deploy.md, and clients on the admin machine."""

    def __init__(self, hosts, directory, stack):
        self.machines = Machines(hosts, directory, with_nursery=range(3))
        self._stack, self.nodes = stack, hosts.addresses[:3]
        stack.callback(self.machines.close)
        self.home, self.clients, self._rounds = self.machines.homes[ADMIN], {}, 0
        certificates, install, init, schedule = blocks(r"\d\. ")
        function, self.renewal = blocks("Renew", "security")[0].split("\n}\n")
        self._shell = init[: init.index("shardkv init")] + f"{function}\n}}\n"

        def add_node(host):
            self.machines.type(host, install.replace("10.0.0.1 ", f"{self.nodes[host]} --slots 1 ", 1))

        self.machines.publish(0, 1, 2)
        self.machines.type(ADMIN, certificates)
        with ThreadPoolExecutor() as pool:
            list(pool.map(add_node, range(3)))
        self.machines.type(ADMIN, init + schedule.replace("--install", "--install --interval 1"))

    def admin(self, text):
        return self.machines.type(ADMIN, self._shell + text)

    def accepts(self, directory, ca):
        """Whether all processes reply to an admin with these files, and have no problem."""
        shown = self.admin(f"shardkv status {as_root(directory, ca)} --timeout 2 || true")
        return shown.count("follower") == 4 and shown.count(" active ") == 3 and "\n!" not in shown

    def install(self, text):
        """Run commands that call `install_certs`, and wait until each node and replica has the new files."""
        logs = [log for home in self.machines.homes[:3] for log in home.glob("data/**/audit.log")]

        def reloads(log):
            lines = map(json.loads, log.read_text().split("\n")[:-1])
            return sum(line["kind"] == "certificate" and line["allowed"] for line in lines)

        before = {log: reloads(log) for log in logs}
        self.admin(text)
        until(lambda: all(reloads(log) > count for log, count in before.items()))

    def issue_to_clients(self, directory):
        self.admin(
            f"shardkv certs {directory} --client --name app\n"
            f"shardkv certs {directory} --redis --host 127.0.0.1\n"
            f"cp {directory}/app.* {directory}/redis.* clients/"
        )

    def give_clients_ca(self, file):
        # Redis clients have no fallback for a half-written file.
        self.admin(f"cp {file} clients/ca.new && mv clients/ca.new clients/ca.pem")

    def start(self, name, identity, command):
        script = f"{self._shell}{files_of(identity)} exec {command} > {name}.out 2> {name}.err"
        client = self._stack.enter_context(self.machines.start(ADMIN, script, stdin=subprocess.PIPE))
        self._stack.callback(client.kill)
        self.clients[name] = client

    def text(self, file):
        path = self.home / file
        return path.read_text() if path.exists() else ""

    def wait_for(self, condition):
        def is_met():
            for name, client in self.clients.items():
                assert client.poll() is None, (name, self.text(f"{name}.err"))
            return condition()

        until(is_met)

    def is_archived(self, moment):
        backups = json.loads(self.admin(f"shardkv backup list {STORE} -o json"))
        end = backups and backups[-1]["archived_until"]
        return end and datetime.fromisoformat(end) > moment

    def check_everyone_works(self):
        self._rounds += 1
        self.admin(f"shardkv put watched/{self._rounds} x")
        now, progress = datetime.now(UTC), {name: self.text(name) for name in ("clerk.done", "redis.done")}

        self.wait_for(lambda: f"watched/{self._rounds}" in self.text("watch.out"))
        self.wait_for(lambda: all(len(self.text(name)) > len(old) + 1 for name, old in progress.items()))
        self.wait_for(lambda: self.is_archived(now))
        assert self.admin("shardkv get job").split()[0] == self.text("holder.out").strip()


def work_around_a_dns_outage(cluster):
    add_names, remove_names = blocks("The name server", "failures")
    (cluster.home / "etc/nsswitch.conf").write_text("hosts: files\n")
    cluster.machines.publish()
    assert "name server" in cluster.admin("! shardkv get watched/1 --timeout 1")
    assert cluster.admin(f"{add_names}shardkv get watched/1") == "x"
    cluster.admin(remove_names)
    assert not cluster.text("etc/hosts")
    cluster.machines.publish(0, 1, 2)


def shut_down_until_all_certificates_have_expired(cluster):
    """This is the worst case of an expiry: no connection is open, the CA has expired, and a machine is down."""
    stop, start, resume = blocks("Shut everything down", "failures")
    renew_app = blocks("Connect an application")[0].splitlines()[-1]
    pki = cluster.home / "pki"
    cluster.admin(stop)
    for host in (0, 1, 2, ADMIN):
        cluster.machines.type(host, "! systemctl is-active")
        for file in cluster.machines.homes[host].glob("etc/shardkv/*/*.pem"):
            expire(file, pki)
    for name in ("ca.pem", "root.pem", "app.pem"):
        expire(pki / name, pki)
    cluster.admin(start)
    assert "expired" in cluster.admin("! shardkv status --timeout 1").lower()

    with cluster.machines.powered_off(0):
        shown = cluster.admin(f"{cluster.renewal.rstrip()} || echo status $?")
        assert "the expired CA is renewed" in shown
        assert shown.endswith("failed: 10.0.0.1\nstatus 1\n"), shown
        assert cluster.admin("shardkv get watched/1") == "x"
    cluster.machines.type(0, "systemctl start shardkv-node")
    cluster.admin(cluster.renewal.splitlines()[-1])
    until(lambda: cluster.accepts("pki", "pki/ca.pem"))
    cluster.admin(resume + renew_app)
    assert cluster.admin("shardkv get watched/1 --tls-cert pki/app.pem --tls-key pki/app.key") == "x"
    cluster.admin("shardkv put renewed yes")
    now = datetime.now(UTC)
    until(lambda: cluster.is_archived(now))


def test_no_client_fails_or_restarts_during_a_renewal_a_revocation_and_the_replacement_of_the_ca(tmp_path):
    page = (ROOT / "docs/operations/security.md").read_text()
    steps = page.partition("### Replace the CA")[2].partition("\n## ")[0]
    join_cas, trust_both, use_new, drop_old = re.findall(r"[Rr]un\s+`(.*?)`", steps)
    revoke_node = re.search(r"`(shardkv admin revoke pki --node \S+)`", page)[1]
    with Hosts(6, "10.0.0") as hosts, ExitStack() as stack:
        cluster = Cluster(hosts, tmp_path, stack)
        cluster.admin(*blocks("Connect an application"))
        token = cluster.admin("mkdir clients\nshardkv admin user add cache --role read-write 2> /dev/null")
        cluster.issue_to_clients("pki")
        cluster.give_clients_ca("pki/ca.pem")
        cluster.start("clerk", "app", f"{python('workload.py')} clerk.done")
        cluster.start("watch", "app", "shardkv watch watched/")
        cluster.start("holder", "app", "shardkv lock job -- sh -c 'echo $SHARDKV_FENCE; exec cat'")
        cluster.start("proxy", "redis", "shardkv serve redis")
        cluster.wait_for(lambda: cluster.text("holder.out") and cluster.text("proxy.out"))
        url = f"rediss://cache:{token.strip()}@127.0.0.1:6379/0?ssl_ca_certs=clients/ca.pem"
        cluster.start("redis", "app", f"{python('redis_workload.py')} {shlex.quote(url)} redis.done")
        cluster.start("waiter", "app", "shardkv lock job -- echo acquired")
        cluster.check_everyone_works()
        services = cluster.machines.services()

        cluster.admin("cp -r pki before")
        cluster.install(cluster.renewal)
        cluster.issue_to_clients("pki")
        revocations = [
            "shardkv admin revoke before/redis.pem",
            "shardkv admin revoke pki --for-user app --keep-newest",
            "shardkv admin revoke pki --for-user root --keep-newest",
            revoke_node.replace("10.0.0.1", ",".join(cluster.nodes)) + " --keep-newest",
        ]
        cluster.admin("\n".join(revocations))
        cluster.admin("! shardkv get job --tls-cert before/app.pem --tls-key before/app.key --timeout 1")
        cluster.check_everyone_works()

        new_certificates = cluster.renewal.partition("install_certs")[0].replace("pki", "new")
        cluster.install(f"{new_certificates}{join_cas}\n{trust_both}")
        cluster.give_clients_ca("both.pem")
        until(lambda: cluster.accepts("new", "pki/ca.pem"))
        cluster.install(use_new)
        cluster.issue_to_clients("new")
        until(lambda: cluster.accepts("pki", "new/ca.pem"))
        # The manual does not need this step. It makes the clients prove that they can use the new CA.
        cluster.admin(
            f"shardkv admin revoke pki/app.pem pki/redis.pem pki/root.pem {as_root('new', 'both.pem')}"
        )
        cluster.admin("shardkv certs pki --client --name root")
        cluster.install(drop_old)
        cluster.give_clients_ca("pki/ca.pem")
        cluster.admin(f"! shardkv get job {as_root('old', 'both.pem')} --timeout 1")
        cluster.check_everyone_works()

        assert cluster.machines.services() == services
        assert not cluster.text("waiter.out")
        for name in ("clerk", "redis", "holder", "waiter"):
            cluster.clients[name].stdin.close()
            assert cluster.clients[name].wait(60) == 0, cluster.text(f"{name}.err")
        assert cluster.text("waiter.out") == "acquired\n"
        assert cluster.text("watch.out").count("reset") == 1
        for name in cluster.clients:
            assert all(map(HARMLESS.search, cluster.text(f"{name}.err").splitlines())), name
        assert not re.search("failed|cannot archive|misses", cluster.text("node.log"))

        # The nodes' connections to each other are older than the new CA. Changing an option restarts a node.
        (change,) = re.findall(
            r"`(shardkv node .* --join) ADDRESSES`", (ROOT / "docs/operations/deploy.md").read_text()
        )
        config = cluster.machines.homes[0] / "etc/shardkv/node.toml"
        before = tomllib.loads(config.read_text())
        cluster.machines.type(0, f"{change} 10.0.0.2:7400")
        assert tomllib.loads(config.read_text()) == before | {"join": ["10.0.0.2:7400"]}
        until(lambda: cluster.accepts("pki", "pki/ca.pem"))

        for client in cluster.clients.values():
            client.kill()
        work_around_a_dns_outage(cluster)
        shut_down_until_all_certificates_have_expired(cluster)
