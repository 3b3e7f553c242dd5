"""The process that calls one store. It reads a request from each line of its input, and prints a line in reply.

A request is a JSON list. An empty one stores the table. A job, an interface and a round's name measure that
job, and the reply is its median time in seconds, or null if it has failed.
"""

import asyncio
import gc
import json
import sys
import traceback
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any

from bench.command import Command
from bench.wide import jobs, rows
from bench.wide.addresses import Site
from bench.wide.data import SIZES, Data
from bench.wide.via_clerk import Helper, ViaAsyncClerk, ViaClerk, ViaNamespace
from bench.wide.via_command import ViaCommand, ViaEtcdctl
from bench.wide.via_etcd import ViaEtcd
from bench.wide.via_grpc import ViaGrpc, ViaHttp
from bench.wide.via_redis import ViaRedis

ADAPTERS: dict[str, Callable[[Site], Any]] = {
    rows.CLERK: ViaClerk,
    rows.ASYNC: ViaAsyncClerk,
    rows.NAMESPACE: ViaNamespace,
    rows.GRPC: ViaGrpc,
    rows.HTTP: ViaHttp,
    rows.REDIS: ViaRedis,
    rows.CLI: ViaCommand,
    rows.ETCD: ViaEtcd,
    rows.ETCDCTL: ViaEtcdctl,
}
FILL_BATCH_BYTES = 1_000_000


class Caller:
    def __init__(self, site: Site, data: Data, seconds: float) -> None:
        self._site, self._data, self._seconds = site, data, seconds
        self._helper = Helper(site) if site.controllers else ViaEtcd(site)
        self._adapters: dict[str, Any] = {}

    def store_table(self) -> None:
        for pairs in self._data.table, self._data.blobs:
            step = FILL_BATCH_BYTES // sum(map(len, pairs[0]))
            for first in range(0, len(pairs), step):
                self._helper.batch(pairs[first : first + step])
        gc.freeze()  # Otherwise each full collection during a job would visit the table.

    async def _adapter(self, interface: str) -> Any:
        """The interface's adapter, which has its connections and sessions."""
        if interface not in self._adapters:
            adapter = self._adapters[interface] = ADAPTERS[interface](self._site)
            for _ in range(1 if interface == rows.CLI else 20):
                await jobs.resolved(adapter.put(key := self._data.key(), self._data.value()))
                await jobs.resolved(adapter.get(key))
        return self._adapters[interface]

    async def measure(self, job: str, interface: str, round_name: str) -> float:
        connect, adapter = partial(ADAPTERS[interface], self._site), await self._adapter(interface)
        self._data.reseed(f"{job} {interface} {round_name}")
        async with jobs.Run(connect, adapter, self._helper, self._data, self._seconds) as run:
            await getattr(jobs, job)(run)
        return median(run.samples)


async def serve(caller: Caller) -> None:
    print("null", flush=True)
    # The loop keeps running between requests, as it does in an application with an async clerk.
    while line := await asyncio.to_thread(sys.stdin.readline):
        seconds = None
        if not (request := json.loads(line)):
            caller.store_table()
        else:
            try:
                seconds = await caller.measure(*request)
            except Exception:
                print(f"{request} has failed:\n{traceback.format_exc()[-2000:]}", file=sys.stderr)
        print(json.dumps(seconds), flush=True)


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("site", type=lambda text: Site(*json.loads(text)))
    parser.add_argument("size", choices=SIZES)
    parser.add_argument("seed", type=int)
    parser.add_argument("seconds", type=float)
    options = parser.parse()
    asyncio.run(serve(Caller(options.site, Data(options.size, options.seed), options.seconds)))


if __name__ == "__main__":
    main()
