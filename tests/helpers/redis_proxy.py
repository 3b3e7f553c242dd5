"""A Redis proxy in front of a test cluster that is already running."""

import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv_ops.local.ports import free_port_base


def wait_until_listening(process: subprocess.Popen[str], port: int) -> None:
    """Wait until `process` accepts connections. The test's timeout limits the wait."""
    while True:
        assert process.poll() is None, f"{process.args} has exited"
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.05)


@contextmanager
def redis_proxy(cluster: ThrowawayCluster) -> Iterator[str]:
    """Run a proxy on a free port, and yield its URL."""
    port = free_port_base(1)
    command = [*SHARDKV, "serve", "redis", "--port", str(port), "--controllers", ",".join(cluster.controllers)]
    with subprocess.Popen(command, text=True) as proxy:
        try:
            wait_until_listening(proxy, port)
            yield f"redis://127.0.0.1:{port}"
        finally:
            proxy.terminate()
