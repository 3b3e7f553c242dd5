"""Repeated attempts at the replicas of a group: leader discovery (Raft thesis §6.2), growing timeouts, backoff.

An attempt *stalls* if it makes no progress for its *stall timeout* (`attempts.py`). A `LeaderTracker` remembers
which replica to try next. Below, 2.0 is the first stall timeout in seconds. At a replica where the call keeps
stalling, it becomes 4, 8, 16 and at most 32.

A caller's loop keeps only its own policy, which is what each reply means for it:

    retries = Retries(deadline, backoff_seconds, rng)
    while (reply := await caller.call_leader(leader, addresses, method, payload, 2.0)).code is not Code.OK:
        if not await retries.pause():
            raise Failed(str(reply))

A call that is not repeated uses `call_once`. Either way, a malformed reply counts as no reply (`CallResult`).
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Sequence
from math import inf
from random import Random
from typing import NamedTuple

from shardkv.wire.calls import Code, Rejection, Unreachable, parse_reply
from shardkv.wire.rpc.attempts import Stalled, attempt
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.lookups import prefetch
from shardkv.wire.util.address import LeaderTracker
from shardkv.wire.util.backoff import BackoffBounds, delay_after, with_jitter

MAX_STALL_FACTOR = 16  # The stall timeout doubles with each stall, up to this multiple of the first one.


def describe_redirect(address: str, leader: str) -> str:
    """The reason for a failure whose last reply was a redirect. The caller may be cut off from the leader."""
    return f"no reply from the leader {leader} ({address}: not the leader)"


class CallResult(NamedTuple):
    """The result of one attempt. Without a valid reply, the code is `Code.STOPPED`, and `error` says why."""

    address: str
    code: Code
    body: bytes = b""
    error: Unreachable | None = None

    @classmethod
    def of(cls, address: str, reply: bytes | Unreachable) -> CallResult:
        if isinstance(reply, Unreachable):
            return cls(address, Code.STOPPED, error=reply)
        try:
            code, body = parse_reply(reply)
        except ValueError as error:
            return cls(address, Code.STOPPED, error=Unreachable(f"{address}: {error}"))
        return cls(address, code, body)

    @property
    def text(self) -> str:
        """The text of a rejection."""
        return self.body.decode(errors="replace")

    @property
    def detail(self) -> str:
        """Why the attempt has failed, for a message that already says who was called."""
        if self.error is not None:
            return str(self.error)
        return self.text or self.code.name

    @property
    def rejection(self) -> Rejection:
        return Rejection.parse(self.code, self.text)

    @property
    def leader(self) -> str:
        """The leader that the replica has named, if any."""
        return self.text if self.code is Code.NOT_LEADER else ""

    @property
    def reason(self) -> str:
        """Why the attempt has failed, with the address."""
        if self.error is not None:
            return str(self.error)
        if self.leader:
            return describe_redirect(self.address, self.leader)
        return f"{self.address}: {self.code.name} {self.text}".strip()


async def call_once(dialer: Dialer, address: str, method: str, payload: bytes, timeout: float) -> CallResult:
    """Make one call with a fixed timeout. Every failure is part of the result."""
    try:
        reply = await dialer.call(address, method, payload, timeout)
    except Unreachable as error:
        return CallResult.of(address, error)
    return CallResult.of(address, reply)


class ReplicaCaller:
    """Makes attempts (`attempts.py`), and gives a call more time at a replica where it has stalled before.

    That replica may be slow, or a proxy may hide the progress of a transfer.
    """

    def __init__(self, dialer: Dialer) -> None:
        self._dialer = dialer
        self._stalls = Counter[tuple[str, str]]()  # The stalls since the last success, by address and method.

    async def call(
        self,
        address: str,
        method: str,
        payload: bytes,
        stall_seconds: float,
        deadline: float = inf,
        replicas: Collection[str] = (),
    ) -> CallResult:
        """Make one attempt at one replica. See `attempt` for the arguments."""
        stalls = self._stalls[address, method]
        factor = min(2**stalls, MAX_STALL_FACTOR)
        try:
            reply = await attempt(
                self._dialer,
                address,
                method,
                payload,
                factor * stall_seconds,
                deadline=deadline,
                replicas=replicas,
            )
        except Unreachable as error:
            if isinstance(error, Stalled):
                # `stalls` is the count from before the attempt, so attempts that stall together count once.
                self._stalls[address, method] = stalls + 1
            return CallResult.of(address, error)
        result = CallResult.of(address, reply)
        if result.code is Code.OK:
            self._stalls.pop((address, method), None)
        return result

    async def call_leader(
        self,
        leader: LeaderTracker,
        replicas: Sequence[str],
        method: str,
        payload: bytes,
        stall_seconds: float,
        deadline: float = inf,
    ) -> CallResult:
        """Make one attempt at the presumed leader, and choose the replica for the next one."""
        prefetch(self._dialer, replicas)
        result = await self.call(leader.address, method, payload, stall_seconds, deadline, replicas)
        if result.code is Code.OK:
            leader.on_reply(result.address)
        elif result.code is not Code.BUSY:  # A busy leader is still the leader.
            leader.on_failure(result.address, replicas, result.leader)
        return result


class Retries:
    """The pauses between the attempts of one call: exponential backoff with jitter, until a deadline."""

    def __init__(self, deadline: float, backoff_seconds: BackoffBounds, rng: Random) -> None:
        """`deadline` is a time of the event loop."""
        self._deadline = deadline
        self._backoff_seconds = backoff_seconds
        self._rng = rng
        self.count = 0  # The number of pauses so far.

    async def pause(self, min_seconds: float = 0.0) -> bool:
        """Wait for the next attempt. Returns False at once if it would not begin before the deadline."""
        backoff = with_jitter(delay_after(self.count, self._backoff_seconds), self._rng)
        delay = max(backoff, min_seconds)
        if asyncio.get_running_loop().time() + delay >= self._deadline:
            return False
        self.count += 1
        await asyncio.sleep(delay)
        return True
