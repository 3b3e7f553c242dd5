"""Load from many Python processes with one caller each, as the workers of gunicorn or Celery produce it.

The same loop drives etcd through grpcio, and shardkv through `ShardClerk` or a generated gRPC stub.
"""

import multiprocessing
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing.connection import Connection
from statistics import median

from bench.cpu import cpu_seconds
from bench.vs_etcd.etcd_client import TIMEOUT_SECONDS, EtcdClient, open_channel
from shardkv import Login, ShardClerk, Tls, kv_pb2_grpc, shardkv_pb2

PROCESSES = 32
KEYS_PER_PROCESS = 100
VALUE = b"x" * 256
WARM_UP_SECONDS = 0.5
REPLY_SECONDS = 120.0

# A call takes the index of a key, and returns the number of operations that it did.
Call = Callable[[int], int]


@dataclass(frozen=True)
class Target:
    """The servers that a load goes to. `client` is "etcd", "clerk" or "grpc"."""

    client: str
    addresses: Sequence[str]
    tls: Tls | None = None
    login: Login | None = None


class GrpcClient:
    """Calls one replica of shardkv through the generated stub."""

    def __init__(self, address: str) -> None:
        self._stub = kv_pb2_grpc.KVStub(open_channel(address))

    def put(self, key: bytes, value: bytes) -> None:
        self._stub.Put(shardkv_pb2.PutRequest(key=key, value=value), timeout=TIMEOUT_SECONDS)

    def get(self, key: bytes) -> bytes:
        return self._stub.Get(shardkv_pb2.GetRequest(key=key), timeout=TIMEOUT_SECONDS).value

    def put_batch(self, keys: Sequence[bytes]) -> int:
        request = shardkv_pb2.BatchRequest(operations=[{"put": {"key": key, "value": VALUE}} for key in keys])
        assert not self._stub.Batch(request, timeout=TIMEOUT_SECONDS).errors
        return len(keys)

    def get_batch(self, keys: Sequence[bytes]) -> int:
        request = shardkv_pb2.BatchRequest(operations=[{"get": {"key": key}} for key in keys])
        results = self._stub.Batch(request, timeout=TIMEOUT_SECONDS).results
        assert all(result.get.value == VALUE for result in results)
        return len(results)


def connect(target: Target, keys: Sequence[bytes]) -> dict[str, Call]:
    """Connect to the target, and return its calls by name."""
    client: EtcdClient | GrpcClient | ShardClerk
    if target.client == "etcd":
        client = EtcdClient.of_leader(target.addresses, target.tls)
    elif target.client == "grpc":
        client = GrpcClient(target.addresses[0])
    else:
        client = ShardClerk(target.addresses, timeout=TIMEOUT_SECONDS, tls=target.tls, login=target.login)

    def put(index: int) -> int:
        client.put(keys[index], VALUE)
        return 1

    def get(index: int) -> int:
        assert client.get(keys[index]) == VALUE
        return 1

    calls: dict[str, Call] = {"put": put, "get": get}
    if isinstance(client, GrpcClient):  # A batch has all keys of the process.
        calls |= {"put batch": lambda _: client.put_batch(keys), "get batch": lambda _: client.get_batch(keys)}
    return calls


def work(target: Target, number: int, pipe: Connection) -> None:
    """Write this process's keys once, and then run each load that the parent sends."""
    calls = connect(target, [b"bench/%d/%d" % (number, index) for index in range(KEYS_PER_PROCESS)])
    for index in range(KEYS_PER_PROCESS):
        calls["put"](index)
    pipe.send(None)
    while True:
        name, start, end = pipe.recv()
        call, operations, latencies, index = calls[name], 0, [], 0
        while (began := time.monotonic()) < end:
            done = call(index := (index + 1) % KEYS_PER_PROCESS)
            if start <= (now := time.monotonic()) < end:
                operations += done
                latencies.append(now - began)
        pipe.send((operations, latencies))


class Workers:
    """The client processes of one target. They run until the `with` block ends."""

    def __init__(self, target: Target, server_pids: Sequence[int]) -> None:
        self._target, self._server_pids = target, server_pids
        self._pipes: list[Connection] = []
        self._pids: list[int] = []

    def __enter__(self) -> Workers:
        # gRPC does not survive a fork, so the workers are forked from a process that has never used it.
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__])
        with ExitStack() as stack:
            for number in range(PROCESSES):
                ours, theirs = context.Pipe()
                process = context.Process(target=work, args=(self._target, number, theirs), daemon=True)
                self._pipes.append(stack.enter_context(ours))
                process.start()
                stack.callback(process.join)
                stack.callback(process.kill)
                theirs.close()
                self._pids.append(process.pid or 0)
            for pipe in self._pipes:
                _receive(pipe)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def measure(self, call: str, seconds: float, processes: int = PROCESSES) -> dict[str, float]:
        """Run one load, and return its rate, its latency and the CPU time of each operation."""
        start = time.monotonic() + WARM_UP_SECONDS
        for pipe in self._pipes[:processes]:
            pipe.send((call, start, start + seconds))
        servers, clients = self._cpu_at(start, processes)
        servers_after, clients_after = self._cpu_at(start + seconds, processes)
        results = [_receive(pipe) for pipe in self._pipes[:processes]]
        operations = sum(count for count, _ in results)
        return {
            "ops_per_s": operations / seconds,
            "p50_ms": 1e3 * median(latency for _, latencies in results for latency in latencies),
            "server_cpu_us": 1e6 * (servers_after - servers) / operations,
            "client_cpu_us": 1e6 * (clients_after - clients) / operations,
        }

    def _cpu_at(self, when: float, processes: int) -> tuple[float, float]:
        time.sleep(max(0.0, when - time.monotonic()))
        return sum(map(cpu_seconds, self._server_pids)), sum(map(cpu_seconds, self._pids[:processes]))


def _receive(pipe: Connection) -> tuple[int, list[float]]:
    if not pipe.poll(REPLY_SECONDS):
        raise TimeoutError(f"a client process did not reply within {REPLY_SECONDS:.0f} s")
    return pipe.recv()
