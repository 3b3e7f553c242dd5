"""A cluster of real processes for benchmarks and tests, with real disks, real sockets and the real command.

It is in `bench/` and not in `tests/`, because both use it and no benchmark imports a test.
"""

import json
import os
import subprocess
import threading
import time
from collections.abc import Callable

from shardkv.client import ShardClerk, ShardKVError
from shardkv.testing import SHARDKV, ClusterFailed, ThrowawayCluster
from shardkv_addons.benchmark.workload import DEFAULT_RUN_NAME
from shardkv_ops.local.ports import free_port_base

__all__ = ["REST_SECONDS", "SHARDKV", "Appenders", "LiveCluster", "attempt", "free_port_base", "in_background"]

# The sleep between two calls of a thread. Without it, the load would starve what is being tested.
REST_SECONDS = 0.01
# With these options, `shardkv bench` keeps its keys, and sends nothing but the load that is measured.
KEEP_KEYS = ("--keep", DEFAULT_RUN_NAME, "--no-name-check")


class LiveCluster(ThrowawayCluster):
    """A cluster like one in production: three replicas of everything, with their data on disk."""

    def __init__(self, groups: int = 2, shards: int = 8, **options: object) -> None:
        production: dict[str, object] = {"replicas": 3, "controllers": 3, "ephemeral": False}
        super().__init__(groups, **{**production, "shards": shards, **options})  # type: ignore[arg-type]

    def json(self, *arguments: str):  # type: ignore[no-untyped-def]
        """Run a command with `-o json`. Raises ClusterFailed, except for a critical verdict of `status`."""
        if "status" not in arguments[:2]:
            return json.loads(self.run(*arguments, "-o", "json"))
        document = json.loads(self.run(*arguments, "-o", "json", check=False))
        if "error" in document:
            raise ClusterFailed(f"shardkv status: {document['error']['message']}")
        return document

    def start_group(self, gid: int) -> list[str]:
        """Start the processes of a new group, ready for `admin join`. Returns their addresses."""
        cluster = self.cluster()
        cluster.plan(3, gid, 3, free_port_base(3 * gid))
        for process in cluster.processes:
            if process.role == "group" and process.gid == gid:
                cluster.start(process)
        return cluster.addresses("group", gid)


def attempt(
    cluster: LiveCluster | None, *arguments: str, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run a `shardkv` command without checking its exit code, from a directory without a cluster.json."""
    where = {} if cluster is None else cluster.environment
    return subprocess.run(
        [*SHARDKV, *arguments],
        env=os.environ | where | environment,
        cwd="/",
        capture_output=True,
        text=True,
        timeout=150,
        check=False,
    )


class Appenders:
    """Threads that each append numbered tokens in order, and record which were acknowledged."""

    def __init__(self, clerk: ShardClerk, threads: int = 4, keys: int = 8) -> None:
        self._clerk, self._keys = clerk, keys
        self._stop = threading.Event()
        self.acknowledged: list[list[tuple[bytes, bytes]]] = [[] for _ in range(threads)]
        self.errors: list[ShardKVError] = []
        self.longest_gap = 0.0  # In seconds.
        self._threads = [threading.Thread(target=self._append, args=(n,)) for n in range(threads)]

    def start(self) -> Appenders:
        for thread in self._threads:
            thread.start()
        return self

    def key(self, number: int) -> bytes:
        """The key with that number. The keys are spread over the shards."""
        return bytes([0x21 + number * 90 // self._keys]) + b"/appended"

    def _append(self, number: int) -> None:
        iteration, last = 0, time.monotonic()
        while not self._stop.is_set():
            iteration += 1
            key, token = self.key((iteration + number) % self._keys), b"%d.%d;" % (number, iteration)
            try:
                self._clerk.append(key, token)
            except ShardKVError as error:
                self.errors.append(error)
                return
            now = time.monotonic()
            if now - last > self.longest_gap:
                self.longest_gap = now - last
            self.acknowledged[number].append((key, token))
            time.sleep(REST_SECONDS)
            last = time.monotonic()

    def wait_for_progress(self) -> None:
        """Wait until each thread has appended to every key once more."""
        ends = [len(own) + self._keys for own in self.acknowledged]
        while not self.errors and any(len(own) < end for own, end in zip(self.acknowledged, ends, strict=True)):
            time.sleep(REST_SECONDS)

    def stop(self) -> int:
        """Stop, and return the number of acknowledged appends. Raises the first error of any thread."""
        self._stop.set()
        for thread in self._threads:
            thread.join()
        if self.errors:
            raise self.errors[0]
        return sum(len(own) for own in self.acknowledged)

    def verify(self) -> None:
        """Check that the keys contain exactly the acknowledged appends, once each and in each thread's
        order.
        """
        expected: dict[bytes, int] = {}
        for own in self.acknowledged:
            for key, _ in own:
                expected[key] = expected.get(key, 0) + 1
        for key, count in expected.items():
            tokens = (self._clerk.get(key) or b"").split(b";")[:-1]
            assert len(tokens) == count, f"{key!r}: {count} appends acknowledged, {len(tokens)} there"
            for number, own in enumerate(self.acknowledged):
                mine = [token for token in tokens if token.startswith(b"%d." % number)]
                assert mine == [token[:-1] for at, token in own if at == key], (
                    f"{key!r}: thread {number}'s order"
                )


def in_background(work: Callable[[], object]) -> Callable[[], None]:
    """Run `work` on a thread. Calling the result waits for it, and re-raises its exception."""
    failures: list[BaseException] = []

    def run() -> None:
        try:
            work()
        except BaseException as error:
            failures.append(error)

    thread = threading.Thread(target=run)
    thread.start()

    def wait() -> None:
        thread.join()
        if failures:
            raise failures[0]

    return wait
