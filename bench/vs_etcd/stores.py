"""The stores that shardkv is compared with: how three nodes of each are started, and what each guarantees."""

import socket
import subprocess
from pathlib import Path

from bench.vs_etcd.cluster import HOST, START_SECONDS, Cluster


class Etcd(Cluster):
    name = "etcd"
    packages = ("etcd-server", "golang-etcd-server-dev")
    needs = ("etcd",)
    go_client = "go.etcd.io/etcd/clientv3"
    durable = "yes: synced on a majority"
    linearizable = "yes"

    @staticmethod
    def version() -> str:
        """The version of the first `etcd` on the PATH, such as "3.5.16"."""
        output = subprocess.check_output(["etcd", "--version"], text=True, timeout=START_SECONDS)
        return output.splitlines()[0].removeprefix("etcd Version: ")

    def command(self, node: int, data: Path) -> list[str]:
        scheme = "https" if self.tls else "http"
        clients = [f"{scheme}://{HOST}:{ports[0]}" for ports in self.ports]
        peers = [f"{scheme}://{HOST}:{ports[1]}" for ports in self.ports]
        tls: list[str] = []
        for side in ("--", "--peer-") if self.tls else ():
            assert self.tls is not None
            tls += [f"{side}cert-file={self.tls.cert}", f"{side}key-file={self.tls.key}"]
            tls += [f"{side}trusted-ca-file={self.tls.ca}", f"{side}client-cert-auth"]
        everyone = ",".join(f"n{n}={peer}" for n, peer in enumerate(peers))
        return [
            *("etcd", "--name", f"n{node}", "--data-dir", str(data)),
            *("--listen-client-urls", clients[node], "--advertise-client-urls", clients[node]),
            *("--listen-peer-urls", peers[node], "--initial-advertise-peer-urls", peers[node]),
            *("--initial-cluster", everyone, "--initial-cluster-state", "new", *tls),
        ]


ZOOKEEPER_JAR = "/usr/share/java/zookeeper.jar"


class ZooKeeper(Cluster):
    name = "ZooKeeper"
    packages = ("default-jre-headless", "zookeeper", "golang-github-samuel-go-zookeeper-dev")
    needs = ("java", ZOOKEEPER_JAR)
    go_client = "github.com/samuel/go-zookeeper/zk"
    durable = "yes: synced on a majority"
    linearizable = "writes; a read may be stale"

    def command(self, node: int, data: Path) -> list[str]:
        (data / "myid").write_text(str(node + 1))
        settings = [
            *("tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false"),
            *(f"dataDir={data}", f"clientPortAddress={HOST}", f"clientPort={self.ports[node][0]}"),
            "maxClientCnxns=0",  # The default allows only 60 connections from one address.
            *(f"server.{n + 1}={HOST}:{ports[1]}:{ports[2]}" for n, ports in enumerate(self.ports)),
        ]
        (data / "zoo.cfg").write_text("\n".join(settings) + "\n")
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", "-Xmx512m", "-cp", ZOOKEEPER_JAR, main, str(data / "zoo.cfg")]


class Nats(Cluster):
    name = "NATS JetStream KV"
    packages = ("nats-server", "golang-github-nats-io-go-nats-dev")
    needs = ("nats-server",)
    go_client = "github.com/nats-io/nats.go"
    durable = "no: synced once a minute"
    linearizable = "writes; a read may be stale"

    def command(self, node: int, data: Path) -> list[str]:
        routes = ", ".join(f'"nats://{HOST}:{ports[1]}"' for ports in self.ports)
        (data / "nats.conf").write_text(
            f"""server_name: n{node}
listen: "{HOST}:{self.ports[node][0]}"
jetstream {{ store_dir: "{data}" }}
cluster {{ name: bench, listen: "{HOST}:{self.ports[node][1]}", routes: [{routes}] }}
"""
        )
        return ["nats-server", "-c", str(data / "nats.conf")]


def online_replicas(port: int) -> int:
    """The number of replicas that have finished their first sync with the Redis at this port."""
    with socket.create_connection((HOST, port), START_SECONDS) as connection:
        connection.sendall(b"INFO replication\r\nQUIT\r\n")
        with connection.makefile("rb") as reply:
            return reply.read().count(b"state=online")


class Redis(Cluster):
    name = "Redis"
    packages = ("redis-server", "golang-github-gomodule-redigo-dev")
    needs = ("redis-server",)
    go_client = "github.com/gomodule/redigo/redis"
    durable = "on one disk: replicas follow later"
    linearizable = "no: a failover may lose writes"

    def command(self, node: int, data: Path) -> list[str]:
        primary = () if node == 0 else ("--replicaof", f"{HOST} {self.ports[0][0]}")
        return [
            *("redis-server", "--bind", HOST, "--port", str(self.ports[node][0]), "--dir", str(data)),
            *("--appendonly", "yes", "--appendfsync", "always", "--save", "", *primary),
            *("--repl-diskless-sync-delay", "0"),  # By default, replication would begin only after 5 seconds.
        ]

    def is_ready(self) -> bool:
        """Wait for both replicas too, because the primary accepts writes without them."""
        return super().is_ready() and online_replicas(self.ports[0][0]) == 2

    def connections(self, callers: int) -> int:
        """One connection per caller, because a connection does one call at a time."""
        return callers


OTHERS: tuple[type[Cluster], ...] = (Etcd, ZooKeeper, Nats, Redis)
