"""Closed-loop gRPC and HTTP/1.1 load from h2load, the native benchmark client of nghttp2.

h2load repeats one request body, and gRPC has the key in the body. So each connection is a process of its own
with one key, and the load is not that of a single hot key. Each connection has one request in flight.
"""

import http.client
import re
import struct
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.cpu import cpu_seconds
from bench.vs_etcd.etcd_client import TIMEOUT_SECONDS, open_channel

PROGRAM, PACKAGE = "h2load", "nghttp2-client"
WARM_UP_SECONDS = 1.0  # All processes start and connect in this time.
GRPC = "application/grpc"
GRPC_PREFIX = struct.Struct(">?I")  # Whether the message is compressed, and its length.


class LoadFailed(Exception):
    """Not every request of a load has succeeded, so its figures would be meaningless."""


class ReplySizeChanged(LoadFailed):
    """The gRPC replies of a load cannot be checked, because successful ones had different sizes."""


@dataclass(frozen=True)
class Request:
    """The request that one connection repeats. The body of a gRPC request is its protobuf message."""

    address: str
    method: str
    path: str
    content_type: str
    body: bytes = b""

    @property
    def is_grpc(self) -> bool:
        return self.content_type == GRPC

    def send(self) -> bytes:
        """Send the request once from Python, and return the body of the reply. Raises if it fails."""
        if self.is_grpc:
            with open_channel(self.address) as channel:
                return bytes(channel.unary_unary(self.path)(self.body, timeout=TIMEOUT_SECONDS))
        with closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request(self.method, self.path, self.body, {"Content-Type": self.content_type})
            reply = connection.getresponse()
            body = reply.read()
        if not _is_success(reply.status):
            raise LoadFailed(f"{self.method} {self.path} at {self.address}: status {reply.status}, {body!r}")
        return body


def measure(requests: Sequence[Request], server_pids: Sequence[int], seconds: float) -> dict[str, float]:
    """Repeat each request on its own connection. Returns the rate, the latency and each operation's CPU."""
    sizes = _grpc_reply_sizes(requests)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="h2load-")))
        logs = [directory / f"{number}.log" for number in range(len(requests))]
        start = time.time() + WARM_UP_SECONDS  # h2load's log has wall-clock times.
        end = start + seconds
        clients = []
        for request, log in zip(requests, logs, strict=True):
            command = _command(request, log, end - time.time())
            client = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
            clients.append(stack.enter_context(client))
            stack.callback(client.kill)
        began, cpu_before = _cpu_at(start, server_pids)
        ended, cpu_after = _cpu_at(end, server_pids)
        summaries = [client.communicate(timeout=TIMEOUT_SECONDS)[0] for client in clients]
        for client, summary in zip(clients, summaries, strict=True):
            if client.returncode != 0:
                raise LoadFailed(f"{PROGRAM} has failed: {summary}")
        replies = [read_log(log.read_text()) for log in logs]
    if _grpc_reply_sizes(requests) != sizes:
        raise ReplySizeChanged(f"the replies to {requests[0].path} have changed their size during the load")
    for summary, size in zip(summaries, sizes, strict=True):
        check_summary(summary, size)
    latencies = [latency for own in replies for arrival, latency in own if began <= arrival < ended]
    if not latencies:
        raise LoadFailed(f"{requests[0].address} has sent no reply in {seconds} s")
    return {
        "ops_per_s": len(latencies) / (ended - began),
        "p50_ms": 1e3 * median(latencies),
        "server_cpu_us": 1e6 * (cpu_after - cpu_before) / len(latencies),
    }


def read_log(log: str) -> list[tuple[float, float]]:
    """The arrival time and the latency of each reply, in seconds. Raises unless all have a status of 2xx."""
    replies = []
    for line in log.splitlines():
        sent_us, status, latency_us = map(int, line.split()[:3])
        if not _is_success(status):
            raise LoadFailed(f"a reply has the HTTP status {status}")
        replies.append(((sent_us + latency_us) / 1e6, latency_us / 1e6))
    return replies


def check_summary(summary: str, grpc_reply_bytes: int | None) -> None:
    """Raise unless h2load's summary of one connection shows only successes.

    A failed gRPC call has the HTTP status 200 too, and h2load does not read `grpc-status`. But such a call has
    no message, so the bytes of all bodies show whether each call had one.
    """
    counts = re.search(r"(\d+) succeeded, 0 failed, 0 errored, 0 timeout", summary)
    data = re.search(r"\((\d+)\) data", summary)
    if counts is None or data is None or int(counts[1]) == 0:
        raise LoadFailed(f"a connection has failed requests, or no reply: {summary}")
    if grpc_reply_bytes is not None:
        calls, messages = int(counts[1]), int(data[1]) // grpc_reply_bytes
        if messages < calls:
            raise LoadFailed(f"{calls - messages} of {calls} gRPC calls on a connection have failed")


def _grpc_reply_sizes(requests: Sequence[Request]) -> list[int | None]:
    return [GRPC_PREFIX.size + len(request.send()) if request.is_grpc else None for request in requests]


def _command(request: Request, log: Path, seconds: float) -> list[str]:
    """h2load's command line. The body is written to a file beside the log."""
    command = [PROGRAM, f"--duration={max(1, round(1e3 * seconds))}ms", f"--log-file={log}"]
    command += [f"--header=:method: {request.method}", f"--header=content-type: {request.content_type}"]
    body = request.body
    if request.is_grpc:
        command.append("--header=te: trailers")
        body = GRPC_PREFIX.pack(False, len(body)) + body
    else:
        command.append("--h1")
    if body:
        body_file = log.with_suffix(".body")
        body_file.write_bytes(body)
        command.append(f"--data={body_file}")
    return [*command, f"http://{request.address}{request.path}"]


def _cpu_at(when: float, pids: Sequence[int]) -> tuple[float, float]:
    """Sleep until `when`. Returns the time of waking, and the CPU time that the processes have used."""
    time.sleep(max(0.0, when - time.time()))
    return time.time(), sum(map(cpu_seconds, pids))


def _is_success(status: int) -> bool:
    return 200 <= status < 300
