"""The steps of a group's life. Each can be repeated after it has failed."""

import asyncio
import shutil
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from bench.life.data import END, START, Dataset, Digest
from bench.life.meter import CALL_TIMEOUT_SECONDS, disk_bytes
from bench.life.site import Site
from shardkv.client import AsyncShardClerk
from shardkv_ops.local.errors import ClusterError

EMPTY_BYTES = 250_000_000  # An empty cluster may keep this much, most of it in Raft logs.
FREEING_SECONDS = 600.0


class Life:
    """The steps, which keep `digest` equal to the digest of the data that the cluster should have."""

    def __init__(self, site: Site, dataset: Dataset, digest: Digest) -> None:
        self._site = site
        self._dataset = dataset
        self.digest = digest

    def _with_clerk(self, work: Callable[[AsyncShardClerk], Awaitable[object]]) -> None:
        async def run() -> None:
            async with AsyncShardClerk(self._site.controllers, CALL_TIMEOUT_SECONDS) as clerk:
                await work(clerk)

        asyncio.run(run())

    def check(self) -> None:
        self._with_clerk(lambda clerk: self._dataset.check(clerk, self.digest))

    def load(self) -> None:
        self._with_clerk(lambda clerk: self._dataset.load(clerk, self.digest))

    def read_and_write(self) -> None:
        self._with_clerk(lambda clerk: self._dataset.update(clerk, self.digest))

    def kill(self) -> None:
        """Kill the only replica, restart it, and wait until it serves."""
        (replica,) = self._site.cluster.replicas("group", 1)
        self._site.cluster.kill(replica)
        self._site.start()
        self._with_clerk(lambda clerk: clerk.get(START))

    def replace_replica(self) -> None:
        """Add a replica and remove the old one, so that the next check reads the new copy."""
        old = self._site.cluster.replicas("group", 1)[0]
        new = self._site.start_second_replica(old)
        self._site.run("admin", "member", "add", "1", f"2={new.address}")
        self._site.run("admin", "member", "remove", "1", "1")
        self._site.discard(old)

    def back_up(self) -> None:
        shutil.rmtree(self._site.store, ignore_errors=True)  # A failed attempt's chunks would be reused.
        self._site.run("backup", "create", str(self._site.store))

    def restore(self) -> None:
        self._site.replace_cluster()
        self._site.run("restore", str(self._site.store), "--scratch", str(self._site.directory))

    def delete_backup(self) -> None:
        shutil.rmtree(self._site.store, ignore_errors=True)

    def move(self) -> None:
        """Move all shards to a new group: half of them when it joins, and the rest when the old one leaves."""
        self._site.join_group(2)
        if "1" in self._site.run("admin", "query")["groups"]:
            self._site.run("admin", "leave", "1", "--wait")
        else:  # An interrupted attempt has begun the moves.
            self._site.run("admin", "rebalance", "--wait")
        self._site.discard(*self._site.cluster.replicas("group", 1))

    def delete(self) -> None:
        """Delete all data, and wait until its space is free."""
        self._with_clerk(lambda clerk: clerk.delete_range(START, END))
        self.digest = Digest()
        deadline = time.monotonic() + FREEING_SECONDS
        while (used_bytes := disk_bytes(self._site.directory)) > EMPTY_BYTES:
            if time.monotonic() > deadline:
                raise ClusterError(f"{used_bytes:,} bytes are in use {FREEING_SECONDS:g} s after the deletion")
            time.sleep(1.0)


@dataclass(frozen=True, slots=True)
class Step:
    name: str
    run: Callable[[Life], None]
    prepare: Callable[[Life], None] = lambda _: None  # This part is not measured.
    admits_clients: bool = True


CHECK = Step("  digest", Life.check)
CHANGES = (
    Step("load", Life.load),
    Step("reads and writes", Life.read_and_write),
    Step("kill", Life.kill),
    Step("new replica", Life.replace_replica),
    Step("backup", Life.back_up),
    Step("restore", Life.restore, admits_clients=False),
    Step("move", Life.move, prepare=Life.delete_backup),
    Step("deletion", Life.delete),
)
STEPS = tuple(step for change in CHANGES for step in (change, CHECK))
