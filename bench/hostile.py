"""Measures how 20,000 hostile connections affect legitimate clients: `python -m bench.hostile`.

It starts two local clusters in turn, one without TLS and one with it, each with access control, one controller
and a group of three replicas. `hostile_side.py` lists the kinds of connections. Meanwhile one clerk puts in a
closed loop, and new clerks connect. Then a Raft message of term 2^64 - 1 is sent by a user, by a user who poses
as a cluster process, and by a cluster process. A run takes about three minutes.
"""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

from bench.command import ROOT, Command, positive, some_of
from bench.hostile_side import KINDS, PLAIN_KINDS, RAMP_SECONDS, TLS_KINDS, anonymous_hello
from bench.live import SHARDKV, LiveCluster, attempt
from shardkv.client import AsyncShardClerk, Login, Tls
from shardkv.raft.protocol.messages import Envelope, RequestVote
from shardkv.raft.transport import encode_batch
from shardkv.wire.rpc.dialer import Connection
from shardkv.wire.rpc.stream import MESSAGE, RECORD
from shardkv.wire.security.auth import Member, NodeLogin
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import client_context_factory
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.address import split_address
from shardkv_ops.local.processes import Process

TERM = 2**64 - 1
ATTACKERS = 2  # The connections are spread over this many processes, because one has too few file descriptors.
MAX_RAMP_SECONDS = 12.0
SECONDS = 6.0  # The duration of each measurement.


@contextlib.contextmanager
def attackers(kind: str, addresses: list[str], connections: int) -> Iterator[None]:
    command = [
        sys.executable,
        "-m",
        "bench.hostile_side",
        kind,
        ",".join(addresses),
        str(connections // ATTACKERS),
    ]
    processes = [subprocess.Popen(command, cwd=ROOT) for _ in range(ATTACKERS)]
    try:
        yield
        assert all(process.poll() is None for process in processes), "an attacker gave up"
    finally:
        for process in processes:
            process.kill()
            process.wait()


# ---- Legitimate clients


async def measure_legitimate_clients(
    live: LiveCluster, tls: Tls | None, login: Login
) -> tuple[float, float, float]:
    """The p50 and p99 of a put in a closed loop, and the slowest first put of a new clerk, in ms."""
    times, first_puts = list[float](), list[float]()

    async def closed_loop() -> None:
        async with AsyncShardClerk(live.controllers, tls=tls, login=login, timeout=20.0) as clerk:
            await clerk.put("k", b"v")
            end = time.perf_counter() + SECONDS
            while (began := time.perf_counter()) < end:
                await clerk.put("k", b"v")
                times.append(time.perf_counter() - began)

    async def newcomers() -> None:
        for _ in range(12):
            await asyncio.sleep(SECONDS / 13)
            began = time.perf_counter()
            async with AsyncShardClerk(live.controllers, tls=tls, login=login, timeout=20.0) as clerk:
                await clerk.put("new", b"v")
            first_puts.append(time.perf_counter() - began)

    await asyncio.gather(closed_loop(), newcomers())
    return median(times) * 1000, sorted(times)[len(times) * 99 // 100] * 1000, max(first_puts) * 1000


def rss_megabytes(process: Process) -> float:
    return int(Path(f"/proc/{process.pid}/status").read_text().partition("VmRSS:")[2].split()[0]) / 1024


def cpu_seconds(process: Process) -> float:
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class AttackedCluster:
    """A cluster under attack, and a legitimate user of it."""

    def __init__(self, live: LiveCluster, user: Tls | None) -> None:
        self.live, self.user = live, user
        names = ("SHARDKV_TLS_CERT", "SHARDKV_TLS_KEY", "SHARDKV_TLS_CA")
        files = (user.cert, user.key, user.ca) if user is not None else ()
        self._environment = dict(zip(names, map(str, files), strict=False))
        self.login = Login("root", self.admin("user", "add", "root", "--role", "admin").strip())
        self.admin("access", "enable")
        self.processes = live.cluster().processes
        self.group = [process for process in self.processes if process.role == "group"]

    def admin(self, *arguments: str) -> str:
        done = attempt(self.live, "admin", *arguments, **self._environment)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def status(self) -> dict[str, ReplicaStatus]:
        """The status of every process. All of them must reply."""
        status = json.loads(self.admin("status", "-o", "json"))
        found: dict[str, dict[str, Any]] = status["controllers"] | status["groups"]["1"]
        assert all(found.values()), f"a process is down: {found}"
        return {address: ReplicaStatus.parse(each) for address, each in found.items()}

    def terms(self) -> list[int]:
        status = self.status()
        return [status[process.address].term for process in self.group]

    def connections(self, what: str) -> int:
        return sum(getattr(status.connections, what) for status in self.status().values())

    def wait_for(self, connections: int) -> None:
        """Wait until the servers have accepted that many more connections."""
        wanted, deadline = self.connections("accepted") + connections, time.monotonic() + MAX_RAMP_SECONDS
        time.sleep(RAMP_SECONDS)
        while (found := self.connections("accepted")) < wanted:
            if time.monotonic() > deadline:
                print(f"only {found - wanted + connections} connections were accepted: is the machine busy?")
                return
            time.sleep(1.0)

    def print_row(self, kind: str) -> None:
        """Measure the legitimate clients, and print one row of the table."""
        before, cpu, began = self.connections("accepted"), self.cpu_seconds(), time.monotonic()
        seen = asyncio.run(measure_legitimate_clients(self.live, self.user, self.login))
        cpu, taken = self.cpu_seconds() - cpu, time.monotonic() - began
        held, rate = self.connections("strangers"), (self.connections("accepted") - before) / taken
        print(
            f"{kind:10} put p50 {seen[0]:5.1f} ms, p99 {seen[1]:5.1f} ms; slowest new clerk {seen[2]:4.0f} "
            f"ms; {held:6} held, {rate:5.0f} new per second; {100 * cpu / taken:3.0f} % CPU, "
            f"{max(map(rss_megabytes, self.group)):3.0f} MB",
            flush=True,
        )

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, self.processes))


def send_max_term_message(cluster: str, group: list[Process], node: Tls | None, user: Tls | None) -> None:
    """Send the first replica a vote request of the maximal term, posing as the second.

    It is sent unauthenticated and with a process's login, each with the user's and with the node's certificate.
    """
    message = encode_batch(cluster, 1, group[1].address, [Envelope(2, 1, TERM, RequestVote(False, 9, 5, True))])
    record = RECORD.pack(MESSAGE, 0, len(b"raft"), len(message)) + b"raft" + message
    host, port = split_address(group[0].address)
    for tls in (user, node):
        plain = socket.create_connection((host, port), timeout=10)
        connection = tls.client().wrap_socket(plain, server_hostname=host) if tls is not None else plain
        with connection, contextlib.suppress(OSError):
            connection.sendall(anonymous_hello(cluster) + record * 100)
            time.sleep(0.5)  # Give the server time to read it before the connection closes.

    async def as_a_process(tls: Tls | None) -> None:
        who = NodeLogin(Member(cluster, 1, 2), Secrets())
        one = Connection(group[0].address, lambda: cluster, lambda: None, client_context_factory(tls), who)
        for _ in range(100):
            one.send_message("raft", message)
        await asyncio.sleep(1.0)
        await one.close()

    for tls in (user, node):
        asyncio.run(as_a_process(tls))


def attack_neighbour(
    live: LiveCluster, neighbour: LiveCluster, kinds: tuple[str, ...], connections: int
) -> None:
    """The control run: attack a neighbouring cluster, so that `live` suffers only from sharing the cores."""
    measured, attacked = AttackedCluster(live, None), AttackedCluster(neighbour, None)
    print(f"{connections} hostile connections at another cluster of the same machine")
    measured.print_row("none")
    for kind in kinds:
        with attackers(kind, [process.address for process in attacked.processes], connections):
            attacked.wait_for(connections)
            measured.print_row(kind)
    measured.print_row("none")


def trial(
    live: LiveCluster, kinds: tuple[str, ...], connections: int, node: Tls | None, user: Tls | None
) -> None:
    attacked = AttackedCluster(live, user)
    before = attacked.terms()
    addresses = [process.address for process in attacked.processes]
    print(f"{'TLS' if node else 'no TLS'}: {connections} hostile connections at {len(addresses)} processes")
    attacked.print_row("none")
    for kind in kinds:
        with attackers(kind, addresses, connections):
            attacked.wait_for(connections)
            attacked.print_row(kind)
    attacked.print_row("none")
    send_max_term_message(live.cluster().cluster, attacked.group, node, user)
    print(f"terms before {before}, after a Raft message of term 2^64 - 1 {attacked.terms()}\n", flush=True)


def certify(directory: Path, name: str, *options: str) -> Tls:
    subprocess.run(
        [*SHARDKV, "certs", str(directory), "--name", name, *options], check=True, capture_output=True
    )
    return Tls(directory / f"{name}.pem", directory / f"{name}.key", directory / "ca.pem")


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--connections", type=positive, default=20_000)
    parser.add_argument("--only", choices=("plain", "tls"), help="Attack one of the two clusters.")
    parser.add_argument("--beside", action="store_true", help="Attack a neighbour of the cluster without TLS.")
    parser.add_argument(
        "--kinds", type=some_of(KINDS), help="Some kinds of connections, with commas between them."
    )
    arguments = parser.parse()
    size: dict[str, Any] = {"groups": 1, "replicas": 3, "controllers": 1, "shards": 1}
    if arguments.beside:
        with LiveCluster(**size) as live, LiveCluster(**size) as neighbour:
            attack_neighbour(live, neighbour, arguments.kinds or PLAIN_KINDS, arguments.connections)
        return
    if arguments.only != "tls":
        with LiveCluster(**size) as live:
            trial(live, arguments.kinds or PLAIN_KINDS, arguments.connections, None, None)
    if arguments.only != "plain":
        with tempfile.TemporaryDirectory() as directory:
            node, user = certify(Path(directory), "node"), certify(Path(directory), "user", "--client")
            files: dict[str, Any] = {"tls_cert": node.cert, "tls_key": node.key, "tls_ca": node.ca}
            with LiveCluster(**size, **files) as live:
                trial(live, arguments.kinds or TLS_KINDS, arguments.connections, node, user)


if __name__ == "__main__":
    main()
