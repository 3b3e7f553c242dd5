"""Starts a real `redis-server` on loopback for a test, or skips the test if there is none."""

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
def redis_server(*options: object, program: str = "redis-server") -> Iterator[int]:
    """Yields the port of a server that accepts connections."""
    if shutil.which(program) is None:
        pytest.skip(f"needs {program}")
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        command = [
            program,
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
