"""Starts replicas as real processes, and waits for them."""

import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.live import SHARDKV, LiveCluster, free_port_base


@contextmanager
def joining(live: LiveCluster, directory: Path, replica: int, gid: int = 1) -> Iterator[str]:
    """A new replica's process with its own secret file, which waits to be admitted. Yields its address."""
    secret = directory / f"secret-{replica}"
    shutil.copy(live.secret_file, secret)
    address = f"127.0.0.1:{free_port_base()}"
    command = [*SHARDKV, "serve", "group", "--gid", str(gid), "--id", str(replica), "--join", address]
    command += ["--data", str(directory / f"replica-{replica}"), "--controllers", ",".join(live.controllers)]
    command += ["--secret-file", str(secret)]
    newcomer = subprocess.Popen(command, stderr=subprocess.DEVNULL)
    try:
        until_it_accepts(address)
        yield address
    finally:
        newcomer.terminate()
        newcomer.wait(30)


def until_it_accepts(address: str) -> None:
    """Wait until a process listens at `address`."""
    host, _, port = address.rpartition(":")
    deadline = time.monotonic() + 30
    while True:
        try:
            socket.create_connection((host, int(port)), 1).close()
            return
        except OSError:
            assert time.monotonic() < deadline, f"nobody listens at {address}"
            time.sleep(0.05)


def serve(process_command: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(process_command, capture_output=True, text=True, timeout=30, check=False)
