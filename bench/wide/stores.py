"""The stores that the benchmark measures: a cluster of any revision, and etcd. Each has its caller process."""

import json
import select
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

from bench.cpu import becomes_idle
from bench.live import free_port_base
from bench.pairs import ROOT, SHARDKV, cluster_of, environment, run
from bench.vs_etcd.etcd_client import EtcdClient
from bench.vs_etcd.stores import Etcd
from bench.wide.addresses import Site
from bench.wide.data import AREAS
from bench.wide.rows import JOBS, Row

HANG_SECONDS = 300.0
# A store's work in the background, such as a compaction, would slow the next store's measurement. So each
# measurement is followed by a wait until the store has used less than so many cores during one sample.
IDLE_CORES = 0.3
IDLE_SAMPLE_SECONDS = 0.02
DRAIN_SECONDS = 5.0
# The servers do not import these packages, so a command's first run would have to compile them.
COMMAND_PACKAGES = (
    "shardkv_ops/cli",
    "shardkv_ops/admin",
    "shardkv_addons/backup",
    "shardkv_addons/load_dump",
    "shardkv/client",
)


class Settings(NamedTuple):
    size: str
    seed: int
    seconds: float


class Store:
    def __init__(self, caller: subprocess.Popen[str], pids: Sequence[int]) -> None:
        self._caller, self._pids = caller, [*pids, caller.pid]
        self._has_table = False
        self._read_reply()

    def prepare(self, row: Row) -> None:
        if JOBS[row.job].needs_table and not self._has_table:
            self._request()
            self._has_table = True

    def measure(self, row: Row, round_name: str) -> float | None:
        """The median seconds of the row's job, or None if it has failed."""
        return self._request(row.job, row.interface, round_name)

    def _request(self, *request: str) -> Any:
        print(json.dumps(request), file=self._caller.stdin, flush=True)
        reply = self._read_reply()
        becomes_idle(self._pids, IDLE_CORES, IDLE_SAMPLE_SECONDS, DRAIN_SECONDS)
        return reply

    def _read_reply(self) -> Any:
        assert self._caller.stdout is not None
        has_output, _, _ = select.select([self._caller.stdout], [], [], HANG_SECONDS)
        if not has_output or not (line := self._caller.stdout.readline()):
            raise SystemExit("the caller process has crashed or hung")
        return json.loads(line)


@contextmanager
def _open_store(code: Path, site: Site, pids: Sequence[int], settings: Settings) -> Iterator[Store]:
    command = [sys.executable, "-m", "bench.wide.caller", json.dumps(site), *map(str, settings)]
    with subprocess.Popen(
        command, cwd=code, env=environment(code), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as caller:
        try:
            yield Store(caller, pids)
        finally:
            caller.terminate()  # With SIGKILL, it could not stop the cluster of a restore.


def _admin(code: Path, controllers: str, *arguments: object) -> Any:
    """The result of a `shardkv admin` command, whose reports of its progress are not shown."""
    command = [
        sys.executable,
        *SHARDKV,
        "admin",
        *map(str, arguments),
        f"--controllers={controllers}",
        "-ojson",
    ]
    done = subprocess.run(
        command, cwd=code, env=environment(code), capture_output=True, timeout=HANG_SECONDS, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def _spread_areas(code: Path, controllers: str, groups: int) -> None:
    """Give each group an equal part of each area. The groups' order alternates, so that areas share shards."""

    admin = partial(_admin, code, controllers)
    starts = [f"{area.decode()}{256 * part // groups:02x}" for area in AREAS for part in range(1, groups)]
    first = [shard for shard in admin("query")["shards"] if shard["start"] < starts[0]][-1]
    for start in reversed(starts):
        admin("split", first["id"], start)
    others = [gid for gid in range(1, groups + 1) if gid != first["gid"]]
    owners = dict(zip(starts, cycle([*others, *reversed(others[:-1]), first["gid"]])))
    for shard in admin("query")["shards"]:
        if (gid := owners.get(shard["start"], shard["gid"])) != shard["gid"]:
            admin("move", shard["id"], gid, "--wait")


@contextmanager
def open_cluster(code: Path, groups: int, settings: Settings) -> Iterator[Store]:
    """A new cluster with its proxies and its caller, which all run the code in `code`."""
    run(code, "-m", "compileall", "-q", *COMMAND_PACKAGES)
    port = free_port_base(2)
    proxies = f"--http-port={port}", f"--redis-port={port + 1}"
    with cluster_of(code, *proxies, groups=groups, shards=groups) as manifest:
        site = Site.of_cluster(manifest)
        if groups > 1:
            _spread_areas(code, site.controllers, groups)
        status = _admin(code, site.controllers, "status")
        leader = next(address for address, each in status["groups"]["1"].items() if each["role"] == "leader")
        site = site._replace(leader=leader, http_port=port, redis_port=port + 1)
        with _open_store(code, site, [process["pid"] for process in manifest["processes"]], settings) as store:
            yield store


@contextmanager
def open_etcd(settings: Settings) -> Iterator[Store]:
    with Etcd() as etcd:
        with closing(EtcdClient.of_leader(etcd.addresses, None)) as client:
            site = Site(client.address)
        with _open_store(ROOT, site, etcd.pids, settings) as store:
            yield store
