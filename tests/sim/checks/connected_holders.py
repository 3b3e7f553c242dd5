"""Checks that a holder which is connected all the time keeps its lock, its registration or its job.

A holder is *connected* while all of these facts of the simulation hold:

1. Its process runs, and is not paused.
2. Each of its keys is served by the same leader, in the same term and shard, as when the holding began. That
   leader's group is not FULL. It may be LOW.
3. Each of its calls to those groups succeeds within `PROMPT_SECONDS`. So does each call that names one of its
   keys, which goes to another group if the shard has just moved. Only the methods that renew count.
4. No transaction has locked one of its keys.

No other fault excuses a loss. So lost messages, dead followers, slow disks and the controllers matter only if
they fail or delay such a call. A clerk that sends no renewal makes no call that could fail, and is found out.

The check only sets timers, so it does not change the course of a seed.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from math import inf

from shardkv.wire.calls import Code, Unreachable
from tests.sim.loop import Host, world_time

PROMPT_SECONDS = 0.2
POLL_SECONDS = 0.05
# A slow acquisition can return with too little of its lease left for a prompt renewal.
FIRST_RENEWAL_SECONDS = PROMPT_SECONDS + 2 * POLL_SECONDS
LEASE_METHODS = ("kv.write",)
CLAIM_METHODS = ("kv.write", "kv.read", "kv.reserve")  # A claim is renewed by a transaction.


@dataclass(eq=False)
class Call:
    server: str
    method: str
    payload: bytes
    began: float
    ended: float = inf


class ConnectedHolders:
    """Records the calls of the holders' processes, and begins a `Tenure` for each holding."""

    def __init__(self, world) -> None:
        self.world, self.counts = world, Counter[str]()
        # The calls of each process that are pending, or have failed or been slow.
        self._calls: dict[str, list[Call]] = {}
        self._send, world.network.call = world.network.call, self._record_call

    def add(self, host: Host) -> None:
        """Record this process's calls. That must begin before its first acquisition."""
        self._calls.setdefault(host.name, [])

    def begin(
        self,
        name: str,
        host: Host,
        keys: Sequence[bytes],
        is_held: Callable[[], bool],
        methods: Collection[str] = LEASE_METHODS,
    ) -> Tenure:
        """From now on, `is_held` must be true in the holder's process for as long as that is connected."""
        return Tenure(self, name, host, keys, is_held, methods)

    def bad_calls(self, host: Host, since: float) -> list[Call]:
        """The calls that have failed or been slow, and had not ended by `since`."""
        prompt_since = world_time() - PROMPT_SECONDS
        calls = [call for call in self._calls[host.name] if call.ended > since]
        return [call for call in calls if call.ended < inf or call.began < prompt_since]

    async def _record_call(
        self, source: str, target: str, method: str, payload: bytes, timeout: float
    ) -> bytes:
        calls = self._calls.get(source)
        if calls is None or method not in CLAIM_METHODS:
            return await self._send(source, target, method, payload, timeout)
        call = Call(target, method, payload, world_time())
        calls.append(call)
        try:
            reply = await self._send(source, target, method, payload, timeout)
        except Unreachable, asyncio.CancelledError:
            call.ended = world_time()
            raise
        call.ended = world_time()
        if reply[0] == Code.OK and call.ended - call.began <= PROMPT_SECONDS:
            calls.remove(call)
        return reply


class Tenure:
    """One holding. It is checked until `end` is called, or until its holder is not connected."""

    def __init__(self, holders: ConnectedHolders, name, host, keys, is_held, methods) -> None:
        self._holders, self._world = holders, holders.world
        self._name, self._host, self._keys, self._is_held, self._methods = name, host, keys, is_held, methods
        self._began = world_time()
        self._servers = self._find_servers()
        self._is_checked = True
        self._poll()

    def check(self, is_held: bool) -> None:
        """Fail the world if a connected holder has lost what it held."""
        if not self._is_checked:
            return
        self._is_checked = is_held and self._is_connected()
        seconds = world_time() - self._began
        if not is_held and seconds > FIRST_RENEWAL_SECONDS and self._is_connected():
            error = AssertionError(
                f"{self._host.name} was connected for {seconds:.2f} s, but lost {self._name}"
            )
            asyncio.get_running_loop().call_exception_handler({"message": str(error), "exception": error})

    def end(self) -> None:
        """Check once more, because the holder is about to give up what it holds."""
        self._check_now()
        if self._is_checked:
            self._holders.counts["seconds of connected holders"] += round(world_time() - self._began)
        self._is_checked = False

    def excuse(self) -> None:
        """Stop checking, because the scenario takes away what is held."""
        self._is_checked = False

    def _check_now(self) -> None:
        if self._is_checked:
            self.check(self._host.context.copy().run(self._is_held))

    def _poll(self) -> None:
        self._check_now()
        if self._is_checked:
            context = self._world.network.context
            asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll, context=context)

    def _is_connected(self) -> bool:
        if self._host.paused or not self._host.alive:
            return False
        if self._servers is None or self._find_servers() != self._servers:
            return False
        gids = {gid for gid, *_ in self._servers}
        others = {address for address, process in self._world.processes.items() if process.gid not in gids}
        bad_calls = self._holders.bad_calls(self._host, self._began)
        renewing = [call for call in bad_calls if call.method in self._methods]
        return not any(call.server not in others or self._names_a_key(call) for call in renewing)

    def _names_a_key(self, call: Call) -> bool:
        return any(key in call.payload for key in self._keys)

    def _find_servers(self) -> set[tuple] | None:
        """The leaders and shards of the keys, or None if one of the keys cannot be written."""
        servers, unserved = set(), set(self._keys)
        for process in self._world.processes.values():
            if not process.gid or process.server is None or not process.raft.is_leader:
                continue
            machine = process.server.machine
            for shard in machine.ownership.descriptors.values():
                keys = [key for key in self._keys if shard.serves and shard.contains(key)]
                if not keys:
                    continue
                if process.server._full_quorum.blocks_commits or machine.participants.locked_keys(shard, keys):
                    return None
                unserved.difference_update(keys)
                term = process.raft.core.term
                servers.add((process.gid, process.address, term, shard.shard, shard.epoch, *keys))
        return None if unserved else servers
