"""Several hosts on one machine, as network namespaces."""

import os
import shutil
import subprocess
from types import TracebackType

import pytest

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(180),
    pytest.mark.skipif(
        os.geteuid() != 0 or not shutil.which("ip"), reason="network namespaces take root and `ip`"
    ),
]


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


class Hosts:
    """The namespaces `skv<pid>-1` … on one switch, which has its own namespace. The tests leave the first
    namespace alone.
    """

    def __init__(self, count: int, network: str = "10.77.0") -> None:
        self.names = [f"skv{os.getpid()}-{n}" for n in range(1, count + 1)]
        self.switch = f"skv{os.getpid()}-sw"
        self.addresses = [f"{network}.{n}" for n in range(1, count + 1)]

    def __enter__(self) -> Hosts:
        ip("netns", "add", self.switch)
        ip("-n", self.switch, "link", "add", "br0", "type", "bridge")
        ip("-n", self.switch, "link", "set", "br0", "up")
        for number, (name, address) in enumerate(zip(self.names, self.addresses, strict=True), 1):
            ip("netns", "add", name)
            ip(
                "-n",
                name,
                "link",
                "add",
                "eth0",
                "type",
                "veth",
                "peer",
                "name",
                f"port{number}",
                "netns",
                self.switch,
            )
            ip("-n", name, "address", "add", f"{address}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                ip("-n", name, "link", "set", device, "up")
            ip("-n", self.switch, "link", "set", f"port{number}", "master", "br0")
            ip("-n", self.switch, "link", "set", f"port{number}", "up")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for name in [*self.names, self.switch]:
            subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)

    def unplug(self, host: int) -> None:
        ip("-n", self.switch, "link", "set", f"port{host + 1}", "down")

    def plug_in(self, host: int) -> None:
        ip("-n", self.switch, "link", "set", f"port{host + 1}", "up")

    def set_link(self, one: int, other: int, is_broken: bool) -> None:
        """Let the switch drop or pass the packets between two hosts. At most one link can be broken."""
        for host in (one, other):
            port = "link", "set", f"port{host + 1}", "type", "bridge_slave"
            ip("-n", self.switch, *port, "isolated", "on" if is_broken else "off")

    def on(self, host: int, *command: str) -> list[str]:
        return ["ip", "netns", "exec", self.names[host], *command]
