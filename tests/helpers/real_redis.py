"""Starts a real `redis-server` on loopback for a test, or skips the test if there is none."""

from __future__ import annotations

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextmanager
def redis_server(*options: object) -> Iterator[int]:
    """Yields the port of a server that accepts connections."""
    if shutil.which("redis-server") is None:
        pytest.skip("needs redis-server")
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        command = [
            "redis-server",
            "--bind",
            "127.0.0.1",
            "--port",
            port,
            "--save",
            "",
            "--dir",
            folder,
            *options,
        ]
        with subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, text=True) as server:
            try:
                assert server.stdout is not None
                log = []
                for line in server.stdout:
                    if "ready to accept connections" in line.lower():
                        break
                    log.append(line)
                else:
                    pytest.fail("".join(log))
                yield port
            finally:
                server.kill()
