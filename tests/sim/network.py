"""A simulated network that loses, delays, reorders and duplicates messages and partitions links, all from one
seed.

Addresses are plain strings. A process listens on its address while it is up. A message for a process that is
down is lost, and a call to it fails after the delay, like a refused connection. A message for a paused process
waits.

A call fails as one through `wire/rpc/dialer.py` does when its connection breaks: soon after the serving process
dies, or after some seconds of silence if the request or the reply was lost.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

from shardkv.raft.protocol.messages import Envelope
from shardkv.raft.transport import MalformedBatch, decode_batch, encode_batch
from shardkv.wire.calls import Handler, Unreachable
from shardkv.wire.rpc.fairness import CONNECTION
from shardkv.wire.rpc.stream import MIN_PONG_TIMEOUT_SECONDS, PING_SECONDS
from tests.sim.loop import Host

# A call fails after this long without any sign of life.
SILENT_SECONDS = PING_SECONDS + MIN_PONG_TIMEOUT_SECONDS
Note = Callable[[str, str, str, bytes], None]


@dataclass
class NetworkFaults:
    """The faults of the network, in seconds and probabilities."""

    delay: tuple[float, float] = (0.0005, 0.002)
    loss: float = 0.0
    repeat: float = 0.0
    # The probability that a message takes up to 20 times as long, which reorders messages.
    long_delay: float = 0.0
    # The probability that a bit of a Raft batch flips in transit, undetected by TCP's checksum.
    flip: float = 0.0


@dataclass
class _Process:
    host: Host
    handler: Handler | None
    on_one_way: Callable[[str, bytes], None] | None
    on_break: Callable[[str], None]


class SimNetwork:
    def __init__(self, rng: Random, faults: NetworkFaults | None = None) -> None:
        self._rng = rng
        # This context belongs to no process, so messages in flight arrive even while processes are paused.
        self.context = contextvars.copy_context()
        self.faults = faults or NetworkFaults()
        # Messages on these (source, target) links are dropped.
        self.blocked_links: set[tuple[str, str]] = set()
        # Messages on these (source, target) links take this many extra seconds.
        self.slow: dict[tuple[str, str], float] = {}
        self.bytes_per_second: dict[tuple[str, str], float] = {}  # These links have limited bandwidth.
        # This gives the time that a process spends on a call (method, payload) before handling it. Calls queue
        # behind each other.
        self.work_seconds: dict[str, Callable[[str, bytes], float]] = {}
        # Busy links and processes are free again at these times.
        self._free_at: dict[tuple[str, str] | str, float] = {}
        self.sent: Counter[str] = Counter()  # This counts messages and bytes, by kind.
        # This gives the extra delay of each message in seconds, by its source and target.
        self.distance: Callable[[str, str], float] = lambda source, target: 0.0
        self.on_messages: Callable[[str, str, Sequence[Envelope]], None] = lambda source, target, batch: None
        # This hook sees every message that arrives.
        self.on_arrival: Note = lambda what, source, target, payload: None
        self._processes: dict[str, _Process] = {}
        # For each call being served, this holds the server, the caller, and the callback for a broken
        # connection.
        self._serving: dict[int, tuple[asyncio.Task[None], str, str, Callable[[], None]]] = {}
        self._served = 0

    def listen(
        self,
        host: Host,
        handler: Handler | None = None,
        on_one_way: Callable[[str, bytes], None] | None = None,
        on_break: Callable[[str], None] = lambda address: None,
    ) -> None:
        self._processes[host.name] = _Process(host, handler, on_one_way, on_break)

    def hang_up(self, address: str) -> None:
        """Simulate the exit of the process at `address`. Its kernel notifies the peers, if the network
        permits.
        """
        if self._processes.pop(address, None) is None:
            return
        for name, process in self._processes.items():

            def arrive(process: _Process = process) -> None:
                loop = asyncio.get_running_loop()
                loop.call_soon(process.on_break, address, context=process.host.context)

            self.transmit(address, name, arrive, once=True)
        for _, where, caller, broke in list(self._serving.values()):
            if where == address:
                self.transmit(address, caller, broke, once=True, lost=broke)

    # ---- Partitions

    def isolate(self, address: str, others: Iterable[str]) -> None:
        for other in others:
            if other != address:
                self.blocked_links |= {(address, other), (other, address)}

    def partition(self, *sides: Sequence[str]) -> None:
        """Let only addresses on the same side reach each other. Addresses on no side are not affected."""
        for side in sides:
            for other in sides:
                if side is not other:
                    self.blocked_links |= {(a, b) for a in side for b in other}

    def heal(self) -> None:
        self.blocked_links.clear()
        self.slow.clear()

    # ---- Traffic

    def transmit(
        self,
        source: str,
        target: str,
        arrive: Callable[[], None],
        once: bool = False,
        lost: Callable[[], None] | None = None,
        size: int = 0,
    ) -> None:
        """Deliver one message, subject to the network's faults. It may arrive twice, unless `once` is set.

        `lost` is called some seconds later if the message did not arrive.
        """
        rng, faults, link = self._rng, self.faults, (source, target)
        copies = 1 + (not once and rng.random() < faults.repeat)
        for _ in range(copies):
            vanishes = rng.random() < faults.loss
            delay = rng.uniform(*faults.delay) + self.slow.get(link, 0.0)
            delay += self.distance(source, target)
            if link in self.bytes_per_second:
                delay += self._queue(link, size / self.bytes_per_second[link])
            if rng.random() < faults.long_delay:
                delay *= rng.uniform(1, 20)
            if not vanishes and link not in self.blocked_links:
                asyncio.get_running_loop().call_later(
                    delay, self._arrive, source, target, arrive, lost, context=self.context
                )
            elif lost is not None:
                asyncio.get_running_loop().call_later(SILENT_SECONDS, lost, context=self.context)

    def _queue(self, where: tuple[str, str] | str, seconds: float) -> float:
        """Queue `seconds` of work on a link or a process. Returns the seconds until it is done."""
        now = asyncio.get_running_loop().time()
        self._free_at[where] = done = max(now, self._free_at.get(where, 0.0)) + seconds
        return done - now

    def _arrive(
        self, source: str, target: str, arrive: Callable[[], None], lost: Callable[[], None] | None
    ) -> None:
        if (source, target) not in self.blocked_links:  # A partition also drops the messages in flight.
            arrive()
        elif lost is not None:
            asyncio.get_running_loop().call_later(SILENT_SECONDS, lost, context=self.context)

    def send_one_way(self, source: str, target: str, method: str, payload: bytes) -> None:
        if self.faults.flip and self._rng.random() < self.faults.flip:
            bit = self._rng.randrange(8 * len(payload))
            flipped = bytearray(payload)
            flipped[bit // 8] ^= 1 << bit % 8
            payload = bytes(flipped)
            self.sent["flipped"] += 1

        def arrive() -> None:
            process = self._processes.get(target)
            if process is not None and process.on_one_way is not None:
                self.on_arrival(method, source, target, payload)
                loop = asyncio.get_running_loop()
                loop.call_soon(process.on_one_way, method, payload, context=process.host.context)

        self.transmit(source, target, arrive, size=len(payload))

    async def call(self, source: str, target: str, method: str, payload: bytes, timeout: float) -> bytes:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[bytes] = loop.create_future()

        def fail(reason: str, has_left: bool = True) -> None:
            if not answer.done():
                answer.set_exception(Unreachable(f"{target}: {reason}", has_left))

        def broke() -> None:
            fail("the connection broke")

        def reply(payload: bytes) -> None:
            if not answer.done():
                self.on_arrival(f"answer to {method}", target, source, payload)
                answer.set_result(payload)

        async def serve(process: _Process, number: int) -> None:
            assert process.handler is not None
            try:
                if (work := self.work_seconds.get(target)) is not None:
                    await asyncio.sleep(self._queue(target, work(method, payload)))
                CONNECTION.set(source)
                result = await process.handler(method, payload)
            finally:
                del self._serving[number]
            if process.host.alive:
                self.transmit(target, source, lambda: reply(result), lost=broke, size=len(result))

        def arrive() -> None:
            process = self._processes.get(target)
            if process is None or process.handler is None:
                self.transmit(target, source, lambda: fail("connection refused", has_left=False), lost=broke)
            else:
                self.on_arrival(method, source, target, payload)
                self._served = number = self._served + 1
                task = loop.create_task(serve(process, number), context=process.host.context)
                self._serving[number] = task, target, source, broke

        # The interface guarantees that a request is delivered at most once.
        self.transmit(source, target, arrive, once=True, lost=broke, size=len(payload))
        deadline, silent_since = loop.time() + timeout, loop.time()

        def look() -> None:
            """Detect whether the other end is gone, as a stream does with its keepalive pings."""
            nonlocal silent_since, timer
            now, process = loop.time(), self._processes.get(target)
            if process is None or not (
                process.host.paused
                or (source, target) in self.blocked_links
                or (target, source) in self.blocked_links
            ):
                silent_since = now
            if now >= deadline:
                fail(f"no reply within {timeout:.3g} s")
            elif now - silent_since >= SILENT_SECONDS:
                fail("it has stopped replying")
            else:
                timer = loop.call_at(min(deadline, now + MIN_PONG_TIMEOUT_SECONDS), look)

        timer = loop.call_at(min(deadline, silent_since + MIN_PONG_TIMEOUT_SECONDS), look)
        try:
            return await answer
        finally:
            timer.cancel()


def three_sites(one_way: float) -> Callable[[str, str], float]:
    """Return the latency function for three sites. The number in an address (g1-2:1, clerk-5:1) selects its
    site.
    """

    def site(address: str) -> int:
        number = address.partition(":")[0].rpartition("-")[2]
        return int(number) % 3 if number.isdecimal() else 0

    return lambda source, target: one_way if site(source) != site(target) else one_way / 100


class SimDialer:
    """The `Dialer` of one simulated process."""

    def __init__(self, network: SimNetwork, address: str, host: Host | None = None) -> None:
        self._network, self._address, self.host = network, address, host

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if self.host is not None and not self.host.alive:
            raise Unreachable("the caller is dead", was_sent=False)
        return await self._network.call(self._address, address, method, payload, timeout)

    def rtt(self, address: str) -> float:
        return 2 * self._network.distance(self._address, address)

    async def close(self) -> None: ...


class SimTransport:
    """The `Transport` of one simulated replica: the encoding is real, and the wire is simulated."""

    def __init__(
        self,
        network: SimNetwork,
        cluster: str,
        group: int,
        host: Host,
        peers: Mapping[int, str],
        incarnation: int = 0,
    ) -> None:
        self._network, self._cluster, self._group = network, cluster, group
        self._host, self._peers = host, dict(peers)
        self._incarnation, self._incarnations = incarnation, dict[int, int]()
        self.on_unreachable: Callable[[int], None] = lambda node: None

    def broke(self, address: str) -> None:
        """The connection to `address` broke."""
        for node, known in self._peers.items():
            if known == address and self._host.alive:
                self.on_unreachable(node)

    def set_peers(self, addresses: Mapping[int, str], incarnations: Mapping[int, int]) -> None:
        self._peers, self._incarnations = dict(addresses), dict(incarnations)

    def send(self, envelopes: Sequence[Envelope]) -> None:
        if not self._host.alive:
            return
        source = self._host.name
        for envelope in envelopes:
            target = self._peers.get(envelope.to, "")
            if target in ("", source):
                continue  # The peer was removed or never seen, or had our own address before us.
            to_incarnation = envelope.to_incarnation or self._incarnations.get(envelope.to, 0)
            batch = encode_batch(
                self._cluster, self._group, source, [envelope], self._incarnation, to_incarnation
            )
            self._network.sent["messages"] += 1
            self._network.sent["bytes"] += len(batch)
            self._network.on_messages(source, target, [envelope])
            self._network.send_one_way(source, target, "raft", batch)

    def unpack(self, payload: bytes) -> list[Envelope]:
        try:
            address, envelopes = decode_batch(self._cluster, self._group, payload)
        except MalformedBatch:
            assert self._network.sent["flipped"], "a Raft batch is malformed although no bit was flipped"
            return []
        for envelope in envelopes:
            self._peers.setdefault(envelope.sender, address)
        return envelopes
