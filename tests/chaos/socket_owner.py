"""Finds the process at the other end of a loopback connection, by querying the kernel through netlink.

/proc/net/tcp is too slow for this. It lists all connections of the machine, including those that ended a minute
ago. With 30,000 of them a read takes 0.2 s, which stalls a proxy when all processes redial after a partition.

Only the processes' file descriptors show which process owns a socket. One scan of them serves all queries made
before it, and scans are limited to a small share of the time, however busy the machine is.
"""

import asyncio
import os
import socket
import struct
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

Ports = tuple[int, int]  # The port of the end in question, and the port of the other end.

SHARE = 0.1  # Scans may take this share of the time.
SOCK_DIAG = 4  # See sock_diag(7).
BY_FAMILY = 20
HEADER = struct.Struct("=IHHII")
ASKED = struct.Struct("=BBBxI")
INODE_AT = HEADER.size + 68


def socket_number(diagnosis: socket.socket, ends: Ports) -> int:
    """The kernel's number of the socket at that end; 0 if it is closed."""
    loopback = socket.inet_aton("127.0.0.1").ljust(16, b"\0")
    asked = ASKED.pack(socket.AF_INET, socket.IPPROTO_TCP, 0, 0xFFFFFFFF)
    asked += struct.pack("!HH", *ends) + 2 * loopback + struct.pack("=III", 0, 0xFFFFFFFF, 0xFFFFFFFF)
    diagnosis.send(HEADER.pack(HEADER.size + len(asked), BY_FAMILY, 1, 1, 0) + asked)
    answer = diagnosis.recv(8192)
    if HEADER.unpack_from(answer)[1] != BY_FAMILY:
        return 0
    return int.from_bytes(answer[INODE_AT : INODE_AT + 4], "little")


def owners(ends: Collection[Ports], names: Mapping[int, str]) -> dict[Ports, str]:
    """Return the name of the process that owns each end. `names` is keyed by process ID."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, SOCK_DIAG) as diagnosis:
        diagnosis.connect((0, 0))
        left = {f"socket:[{socket_number(diagnosis, each)}]": each for each in ends}
    found = dict[Ports, str]()
    for pid, name in names.items():
        with suppress(OSError):  # The process may have ended.
            for descriptor in os.scandir(f"/proc/{pid}/fd"):
                with suppress(OSError):
                    if (target := os.readlink(descriptor.path)) in left:
                        found[left.pop(target)] = name
        if not left:
            break
    return found


class OwnerLookup:
    def __init__(self, names: Callable[[], Mapping[int, str]], default_name: str) -> None:
        """`names` returns the names of the running processes. `default_name` is used for all others."""
        self._names, self._default_name = names, default_name
        self._asked: dict[Ports, asyncio.Future[str]] = {}
        self._looking: asyncio.Task[None] | None = None

    async def owner_of(self, own: int, other: int) -> str:
        """The name of the process that has the end at port `own` of the connection to port `other`."""
        loop = asyncio.get_running_loop()
        answer = self._asked.setdefault((own, other), loop.create_future())
        if self._looking is None or self._looking.done():
            self._looking = loop.create_task(self._scan())
        return await asyncio.shield(answer)

    async def _scan(self) -> None:
        loop = asyncio.get_running_loop()
        while self._asked:
            asked, self._asked = self._asked, {}
            began = loop.time()
            found = owners(asked.keys(), self._names())
            for ends, answer in asked.items():
                answer.set_result(found.get(ends, self._default_name))
            await asyncio.sleep((loop.time() - began) * (1 / SHARE - 1))
