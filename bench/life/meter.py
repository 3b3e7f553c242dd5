"""Measures a step: the resources of its processes, from Linux's /proc, and the waits of a light client."""

import multiprocessing
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path

from bench.cpu import cpu_seconds
from bench.life.data import END
from bench.life.site import Site
from bench.live import in_background
from shardkv.client import ShardClerk

CALL_TIMEOUT_SECONDS = 600.0  # A stall is measured, and does not end the run.
CALL_PAUSE_SECONDS = 0.05
SAMPLE_SECONDS = 0.25
SAMPLES_PER_DISK_SAMPLE = 20  # Listing all files of a large backup is costly.
LIGHT_KEYS = (b" light", END + b"light")  # These are outside the data, in the first and the last shard.
PEAK_KIB = re.compile(r"VmHWM:\s*(\d+)")

HEADER = """\
                    wall    CPU s/GB of      peak MB of   peak     disk GB     wait ms
step                   s servers client  server command  files  peak   end   p99    max"""


def disk_bytes(directory: Path) -> int:
    """The space of all files under a directory. Hard links to one file count once."""
    by_inode = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = os.stat(f"{parent}/{name}")
                by_inode[status.st_ino] = status.st_blocks * 512
    return sum(by_inode.values())


class Usage:
    """The total CPU time of some processes, and the peaks of any one of them, from now on."""

    def __init__(self, pids: list[int]) -> None:
        self._initial_seconds = {pid: cpu_seconds(pid) for pid in pids}
        self._used_seconds: dict[int, float] = {}
        self.memory_bytes = 0
        self.files = 0
        for pid in pids:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # This resets the peak of resident memory.

    @property
    def cpu_seconds(self) -> float:
        return sum(self._used_seconds.values())

    def sample(self, pids: list[int]) -> None:
        for pid in filter(None, pids):
            with suppress(OSError):  # The process may have ended.
                self._used_seconds[pid] = cpu_seconds(pid) - self._initial_seconds.get(pid, 0.0)
                self.files = max(self.files, len(os.listdir(f"/proc/{pid}/fd")))
                if peak := PEAK_KIB.search(Path(f"/proc/{pid}/status").read_text()):
                    self.memory_bytes = max(self.memory_bytes, int(peak[1]) << 10)


class Sampler:
    """Samples the servers, the running command and the disk on a thread, until `stop` is called."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.servers = Usage(self._server_pids())
        self.commands = Usage([])
        self.disk_bytes = self.peak_disk_bytes = 0
        self._is_over = threading.Event()
        self._join = in_background(self._run)

    def _server_pids(self) -> list[int]:
        return [process.pid for process in self._site.cluster.members]

    def _run(self) -> None:
        for number in count():
            is_last = self._is_over.wait(SAMPLE_SECONDS)
            self.servers.sample(self._server_pids())
            self.commands.sample([self._site.command_pid])
            if is_last or number % SAMPLES_PER_DISK_SAMPLE == 0:
                self.disk_bytes = disk_bytes(self._site.directory)
                self.peak_disk_bytes = max(self.peak_disk_bytes, self.disk_bytes)
            if is_last:
                return

    def stop(self) -> None:
        self._is_over.set()
        self._join()


def _call_lightly(controllers: list[str], parent: Connection) -> None:
    """Put and get in turn until the parent sends anything. Then send it the duration of each call."""
    waits = []
    with ShardClerk(controllers, CALL_TIMEOUT_SECONDS) as clerk:
        clerk.multi_get(LIGHT_KEYS)
        parent.send("connected")
        for number in count():
            key = LIGHT_KEYS[number // 2 % len(LIGHT_KEYS)]
            began = time.monotonic()
            if number % 2 == 0:
                clerk.put(key, b"%d" % number)
            else:
                assert clerk.get(key) == b"%d" % (number - 1), f"the last put of {key!r} is lost"
            waits.append(time.monotonic() - began)
            if parent.poll(CALL_PAUSE_SECONDS):
                break
    parent.send(waits)


@contextmanager
def _light_client(controllers: list[str]) -> Iterator[list[float]]:
    """Yield a list that has the client's sorted waits once the block has ended.

    The client has its own process, because a thread would also wait for the interpreter's lock.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    ours, theirs = context.Pipe()
    process = context.Process(target=_call_lightly, args=(controllers, theirs))
    process.start()
    theirs.close()
    waits: list[float] = []
    try:
        ours.recv()
        yield waits
        ours.send("stop")
        waits += sorted(ours.recv())
    finally:
        process.kill()
        process.join()
        ours.close()


@contextmanager
def measured(name: str, site: Site, gigabytes: float, has_client: bool = True) -> Iterator[None]:
    """Print a row under `HEADER` if the block succeeds."""
    with _light_client(site.controllers) if has_client else nullcontext(list[float]()) as waits:
        sampler = Sampler(site)
        began, cpu_before = time.monotonic(), time.thread_time()
        try:
            yield
        finally:
            sampler.stop()
        seconds = time.monotonic() - began
    servers, commands = sampler.servers, sampler.commands
    client_seconds = time.thread_time() - cpu_before + commands.cpu_seconds
    row = (
        f"{name:<17}{seconds:7.1f}"
        f"{servers.cpu_seconds / gigabytes:8.1f}{client_seconds / gigabytes:7.1f}"
        f"{servers.memory_bytes / 1e6:8.0f}{commands.memory_bytes / 1e6:8.0f}"
        f"{max(servers.files, commands.files):7}"
        f"{sampler.peak_disk_bytes / 1e9:6.1f}{sampler.disk_bytes / 1e9:6.1f}"
    )
    if waits:
        row += f"{1000 * waits[len(waits) * 99 // 100]:6.0f}{1000 * waits[-1]:7.0f}"
    print(row, flush=True)
