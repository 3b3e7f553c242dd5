"""A simulated name server, which the production `Resolver` of each simulated process uses.

The network's addresses are names already, so a lookup only has to succeed. `SimDialer` makes one before each
call on a link without a stream. Raft's links are not affected.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from math import inf

from shardkv.wire.rpc.resolver import LookupResult, Resolver

OUTAGE = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
NO_SUCH_NAME = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


class NameServer:
    def __init__(self, seconds: float = 0.0) -> None:
        self.seconds = seconds  # Each lookup takes this long. With infinity, it hangs.
        self.results: dict[str, LookupResult] = {}  # The result for each host, if it is not `default`.
        self.default: LookupResult = ["192.0.2.1"]
        self.lookups = Counter[str]()

    def new_resolver(self) -> Resolver:
        """The resolver of a process that has just started."""
        return Resolver(self._start_lookup, lambda: asyncio.get_running_loop().time())

    def _start_lookup(self, host: str, done: Callable[[LookupResult], None]) -> None:
        self.lookups[host] += 1
        if self.seconds < inf:
            loop = asyncio.get_running_loop()
            loop.call_later(self.seconds, lambda: done(self.results.get(host, self.default)))
