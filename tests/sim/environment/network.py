"""A simulated network that loses, delays, reorders and duplicates messages and partitions links, all from one
seed.

Addresses are plain strings. A process listens on its address while it is up. A message for a process that is
down is lost, and a call to it fails after the delay, like a refused connection. A message for a paused process
waits.

A narrow link (`bytes_per_second`) delivers in order, like a TCP stream, and a large Raft message arrives
little by little. It keeps arriving if its sender dies, as it does from a socket buffer. An address in
`uplinks` shares its bandwidth among all of its links instead (`uplinks.py`). A clerk's bulk calls have a
stream of their own, which the link's other messages overtake at half of the bandwidth.

A call fails as one through `wire/rpc/dialer.py` does when its connection breaks: soon after the serving process
dies, or after some seconds of silence if the request or the reply was lost. The size of a message is
limited as on a real stream. A call's partial replies arrive in order, and before its reply.
"""

import asyncio
import contextvars
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from random import Random
from typing import Any

from shardkv.raft.bypass import Bypasses
from shardkv.raft.piggyback import Piggyback
from shardkv.raft.protocol.messages import Envelope
from shardkv.raft.transport import MalformedBatch, decode_batch, encode_batch
from shardkv.wire.calls import (
    LONG_POLLS,
    CertificateRejected,
    ConnectionBroken,
    Handler,
    ReplyCallback,
    Unreachable,
)
from shardkv.wire.rpc.dialer import CONNECT_SECONDS
from shardkv.wire.rpc.fairness import CONNECTION
from shardkv.wire.rpc.interface import ON_PARTIAL_REPLY, Dialer
from shardkv.wire.rpc.message_size import reject_large_request, sendable_reply
from shardkv.wire.rpc.partial_replies import SEND_PARTIAL_REPLY
from shardkv.wire.rpc.resolver import NO_REPLY
from shardkv.wire.rpc.stream import (
    ARRIVAL_REPORT_SECONDS,
    MAX_PAYLOAD_BYTES,
    MIN_PONG_TIMEOUT_SECONDS,
    PING_SECONDS,
    SMALL_PAYLOAD_BYTES,
)
from shardkv.wire.util.address import host_of
from tests.sim.environment.name_server import NameServer
from tests.sim.environment.uplinks import Uplink
from tests.sim.loop import Host, world_time

# A call fails after this long without any sign of life.
SILENT_SECONDS = PING_SECONDS + MIN_PONG_TIMEOUT_SECONDS
# A Raft message with this method takes the link's other stream, and so waits behind no other message.
BYPASS = "raft bypass"
PACKET_BYTES = 1500  # A larger message arrives in pieces, so its receiver sees that it is in transit.
IS_BULK = contextvars.ContextVar("IS_BULK", default=False)  # Whether this context makes a bulk call.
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
class CallMessage:
    """The request or the reply of a call, at the end of its way."""

    caller: str
    server: str
    method: str
    request: bytes
    is_reply: bool
    deliver: Callable[[], None]
    break_connection: Callable[[], None]


@dataclass
class _Process:
    host: Host
    handler: Handler | None
    on_one_way: Callable[[str, bytes], None] | None
    on_break: Callable[[str], None]
    on_arriving: Callable[[str], bool]


class SimNetwork:
    def __init__(self, rng: Random, faults: NetworkFaults | None = None) -> None:
        self._rng = rng
        # This context belongs to no process, so messages in flight arrive even while processes are paused.
        self.context = contextvars.copy_context()
        self.faults = faults or NetworkFaults()
        # Messages on these (source, target) links are dropped.
        self.blocked_links: set[tuple[str, str]] = set()
        # A firewall drops the connections for which this is false. Replies on other connections still pass.
        self.may_connect: Callable[[str, str], bool] = lambda source, target: True
        # The dialers that are created at these addresses look up names there. All others need no lookups.
        self.name_servers: dict[str, NameServer] = {}
        # On these (caller, server) links, the server rejects the caller's certificate.
        self.revoked_links: set[tuple[str, str]] = set()
        # Messages on these (source, target) links take this many extra seconds.
        self.slow: dict[tuple[str, str], float] = {}
        self.bytes_per_second: dict[tuple[str, str], float] = {}  # These links have limited bandwidth.
        self.uplinks: dict[str, Uplink] = {}  # All that these addresses send shares a limited bandwidth.
        # This gives the time that a process spends on a call (method, payload) before handling it. Calls queue
        # behind each other.
        self.work_seconds: dict[str, Callable[[str, bytes], float]] = {}
        # Busy links and processes are free again at these times.
        self._free_at: dict[tuple[str, str] | str, float] = {}
        self._bulk_free_at: dict[tuple[str, str], float] = {}  # The same for the links' bulk streams.
        self._last_arrival: dict[tuple[str, str], float] = {}  # This keeps each narrow link in order.
        # The last large message on each narrow link arrives at this world time.
        self._transfer_ends_at: dict[tuple[str, str], float] = {}
        # The (caller, server) pairs whose last call has had a reply, and so has left an open stream.
        self._streams: set[tuple[str, str]] = set()
        self._closed_streams: Counter[tuple[str, str]] = Counter()  # Receivers have closed this many, by link.
        self.sent: Counter[str] = Counter()  # This counts messages and bytes, by kind.
        # This gives the extra delay of each message in seconds, by its source and target.
        self.distance: Callable[[str, str], float] = lambda source, target: 0.0
        self.on_messages: Callable[[str, str, Sequence[Envelope]], None] = lambda source, target, batch: None
        # This hook sees every message that arrives.
        self.on_arrival: Note = lambda what, source, target, payload: None
        # If this hook returns True, it has taken the message, which it may deliver later or never.
        self.hold_back: Callable[[CallMessage], bool] | None = None
        self._processes: dict[str, _Process] = {}
        # For each call being served, this holds the server, the caller, and the callback for a broken
        # connection.
        self._serving: dict[int, tuple[asyncio.Task[None], str, str, Callable[[], None]]] = {}
        self._served = 0
        # The calls that wait for a connection which `may_connect` denies, with their sources and targets.
        self.unsent: dict[asyncio.Future[None], tuple[str, str]] = {}

    def note_arrival(self, what: str, source: str, target: str, payload: bytes) -> None:
        """`trace_hashes.py` wraps this method, because scenarios may replace the hook `on_arrival`."""
        self.on_arrival(what, source, target, payload)

    def listen(
        self,
        host: Host,
        handler: Handler | None = None,
        on_one_way: Callable[[str, bytes], None] | None = None,
        on_break: Callable[[str], None] = lambda address: None,
        on_arriving: Callable[[str], bool] = lambda address: True,
    ) -> None:
        self._processes[host.name] = _Process(host, handler, on_one_way, on_break, on_arriving)

    def hang_up(self, address: str) -> None:
        """Simulate the exit of the process at `address`. Its kernel notifies the peers, if the network
        permits.
        """
        if self._processes.pop(address, None) is None:
            return
        for process in self._processes.values():
            self._notify_of_break(process, address)
        for _, where, caller, broke in list(self._serving.values()):
            if where == address:
                self.transmit(address, caller, broke, once=True, lost=broke)

    def _notify_of_break(self, process: _Process, address: str) -> None:
        def arrive() -> None:
            asyncio.get_running_loop().call_soon(process.on_break, address, context=process.host.context)

        self.transmit(address, process.host.name, arrive, once=True)

    def revoke(self, caller: str, server: str) -> None:
        """Let `server` learn that the caller's certificate is revoked. It closes their connection at once."""
        self.revoked_links.add((caller, server))
        for _, where, source, broke in list(self._serving.values()):
            if (source, where) == (caller, server):
                self.transmit(server, caller, broke, once=True, lost=broke)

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

    def narrow(self, addresses: Sequence[str], bytes_per_second: float) -> list[tuple[str, str]]:
        """Limit the bandwidth of each link between these addresses, and return the links."""
        links = [(a, b) for a in addresses for b in addresses if a != b]
        self.bytes_per_second |= dict.fromkeys(links, bytes_per_second)
        return links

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
        arriving: Callable[[], None] | None = None,
        is_bulk: bool = False,
    ) -> None:
        """Deliver one message, subject to the network's faults. It may arrive twice, unless `once` is set.

        `lost` is called some seconds later if the message did not arrive. A message without a `size` waits
        for no other on its link. `arriving` is called repeatedly while the message crosses a narrow one.
        """
        rng, faults, link = self._rng, self.faults, (source, target)
        shortest, longest = faults.delay
        copies = 1 + (not once and rng.random() < faults.repeat)
        for _ in range(copies):
            vanishes = rng.random() < faults.loss
            # Hot path: this is the formula of `rng.uniform`.
            delay = shortest + (longest - shortest) * rng.random() + self.slow.get(link, 0.0)
            delay += self.distance(source, target)
            if rng.random() < faults.long_delay:
                delay *= rng.uniform(1, 20)
            crossing = 0.0
            if source in self.uplinks or link in self.bytes_per_second:
                crossing, leaves_in = self._cross(link, size, is_bulk)
                delay += leaves_in
            if crossing and not is_bulk:
                delay = self._in_order(link, delay)
            if not vanishes and link not in self.blocked_links:
                if crossing and size > PACKET_BYTES:
                    self._transfer_ends_at[link] = world_time() + delay
                if arriving is not None:
                    self._report_arrival(link, arriving, delay - crossing, delay)
                asyncio.get_running_loop().call_later(
                    delay, self._arrive, source, target, arrive, lost, context=self.context
                )
            elif lost is not None:
                asyncio.get_running_loop().call_later(SILENT_SECONDS, lost, context=self.context)

    def is_narrow(self, source: str, target: str) -> bool:
        return source in self.uplinks or (source, target) in self.bytes_per_second

    def _cross(self, link: tuple[str, str], size: int, is_bulk: bool) -> tuple[float, float]:
        """Queue a message on its link. Returns for how long it crosses, and the seconds until it has."""
        uplink = self.uplinks.get(link[0])
        if uplink is not None:
            if not size:
                return 0.0, uplink.queueing_seconds()
            begins_in, ends_in = uplink.send((link[0], f"{link[1]} bulk") if is_bulk else link, size)
            return ends_in - begins_in, ends_in
        crossing = size / self.bytes_per_second[link] if link in self.bytes_per_second else 0.0
        if not crossing:
            return 0.0, 0.0
        now = asyncio.get_running_loop().time()
        bulk_free_at = self._bulk_free_at.get(link, 0.0)
        if is_bulk:
            self._bulk_free_at[link] = max(now, bulk_free_at, self._free_at.get(link, 0.0)) + crossing
            return crossing, self._bulk_free_at[link] - now
        if bulk_free_at > now:
            self._bulk_free_at[link] += crossing
            crossing += min(crossing, bulk_free_at - now)
        return crossing, self._queue(link, crossing)

    def _in_order(self, link: tuple[str, str], delay: float) -> float:
        """Return `delay`, or more if the message would overtake the previous one."""
        now = asyncio.get_running_loop().time()
        self._last_arrival[link] = at = max(now + delay, self._last_arrival.get(link, 0.0) + 1e-6)
        return at - now

    def _report_arrival(
        self, link: tuple[str, str], arriving: Callable[[], None], begin: float, end: float
    ) -> None:
        """Call `arriving` from `begin` to `end` seconds from now, except while the link is blocked."""
        while (begin := begin + ARRIVAL_REPORT_SECONDS) < end:
            asyncio.get_running_loop().call_later(
                begin, self._arrive, *link, arriving, None, context=self.context
            )

    def _close_stream(self, source: str, target: str) -> None:
        """The receiver closes the stream from `source`, which discards the Raft messages in it."""
        self._closed_streams[source, target] += 1
        self._free_at.pop((source, target), None)
        self._last_arrival.pop((source, target), None)
        if source in self.uplinks:
            self.uplinks[source].close((source, target))
        if (process := self._processes.get(source)) is not None:
            self._notify_of_break(process, target)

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
        if not self.may_connect(source, target):
            return
        # Hot path: indexing a Counter with a missing key runs Python code.
        bypass, stream = method == BYPASS, self._closed_streams.get((source, target), 0)

        def receiver() -> _Process | None:
            is_open = bypass or stream == self._closed_streams.get((source, target), 0)
            return self._processes.get(target) if is_open else None

        if self.faults.flip and self._rng.random() < self.faults.flip:
            bit = self._rng.randrange(8 * len(payload))
            flipped = bytearray(payload)
            flipped[bit // 8] ^= 1 << bit % 8
            payload = bytes(flipped)
            self.sent["flipped"] += 1

        def arrive() -> None:
            process = receiver()
            if process is not None and len(payload) > MAX_PAYLOAD_BYTES:
                self._close_stream(source, target)
            elif process is not None and process.on_one_way is not None:
                self.note_arrival(method, source, target, payload)
                loop = asyncio.get_running_loop()
                loop.call_soon(process.on_one_way, method, payload, context=process.host.context)

        def report(process: _Process) -> None:
            if process is receiver() and not process.on_arriving(source):
                self._close_stream(source, target)

        def arriving() -> None:
            if (process := receiver()) is not None:
                self.sent["partial arrivals"] += 1
                asyncio.get_running_loop().call_soon(report, process, context=process.host.context)

        size = 0 if bypass else len(payload)
        self.transmit(
            source, target, arrive, size=size, arriving=arriving if size > SMALL_PAYLOAD_BYTES else None
        )

    def is_connected(self, source: str, target: str) -> bool:
        """See `Dialer`. A stream to a silent process lasts until a call on it fails."""
        if target not in self._processes or not self.may_connect(source, target):
            return False
        return (source, target) in self._streams or not self._is_silent(source, target)

    def seconds_since_transfer(self, source: str, target: str) -> float:
        """See `Dialer`."""
        ends_at = max(self._transfer_ends_at.get(link, -inf) for link in ((source, target), (target, source)))
        return max(0.0, world_time() - ends_at)

    def _is_silent(self, source: str, target: str) -> bool:
        process = self._processes.get(target)
        return process is not None and (
            process.host.is_paused_for(MIN_PONG_TIMEOUT_SECONDS)
            or (source, target) in self.blocked_links
            or (target, source) in self.blocked_links
        )

    async def _dial_in_vain(self, source: str, target: str, seconds: float) -> None:
        """Wait for a connection that never comes, until the time has passed or the call is withdrawn."""
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        timer = loop.call_later(seconds, lambda: ended.done() or ended.set_result(None))
        self.unsent[ended] = source, target
        try:
            await ended
        finally:
            timer.cancel()
            del self.unsent[ended]

    async def call(self, source: str, target: str, method: str, payload: bytes, timeout: float) -> bytes:
        if len(payload) > MAX_PAYLOAD_BYTES:
            await asyncio.sleep(0)
            return reject_large_request(method, payload)
        if not self.may_connect(source, target):
            await self._dial_in_vain(source, target, min(timeout, SILENT_SECONDS))
            raise Unreachable(f"{target}: the connection has timed out", was_sent=False)
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[bytes] = loop.create_future()
        is_bulk = IS_BULK.get()
        on_partial = ON_PARTIAL_REPLY.get() if method in LONG_POLLS else None
        caller_context = on_partial and contextvars.copy_context()
        partial_replies: deque[bytes] = deque()  # Those that are on their way.

        def fail(reason: str, has_left: bool = True, kind: type[Unreachable] = Unreachable) -> None:
            if self._is_silent(source, target):  # The stream's pings go on if the call was cancelled.
                self._streams.discard((source, target))
            if not answer.done():
                answer.set_exception(kind(f"{target}: {reason}", has_left))

        def broke() -> None:
            is_revoked = (source, target) in self.revoked_links
            fail("the connection broke", kind=ConnectionBroken if is_revoked else Unreachable)

        def rejected() -> None:
            fail("the server closed the connection before the login", has_left=False, kind=CertificateRejected)

        def send_partial(process: _Process, payload: bytes) -> bool:
            if not process.host.alive or (source, target) in self.revoked_links:
                return False
            partial_replies.append(payload)
            arrives = partial(unless_held, partial_arrives, is_reply=True)
            self.transmit(target, source, arrives, once=True, lost=broke, size=len(payload))
            return True

        def partial_arrives() -> None:
            """Deliver the oldest one, because a stream keeps their order."""
            if partial_replies and not answer.done():
                self.sent["partial replies"] += 1
                self.note_arrival(f"answer to {method}", target, source, partial_replies[0])
                loop.call_soon(on_partial, partial_replies.popleft(), context=caller_context)

        def reply(payload: bytes) -> None:
            if not answer.done():
                while partial_replies:
                    partial_arrives()
                self.note_arrival(f"answer to {method}", target, source, payload)
                self._streams.add((source, target))
                answer.set_result(payload)

        def unless_held(deliver: Callable[[], None], is_reply: bool) -> None:
            if self.hold_back is None or not self.hold_back(
                CallMessage(source, target, method, payload, is_reply, deliver, broke)
            ):
                deliver()

        async def serve(process: _Process, number: int) -> None:
            assert process.handler is not None
            try:
                if (work := self.work_seconds.get(target)) is not None:
                    await asyncio.sleep(self._queue(target, work(method, payload)))
                CONNECTION.set(source)
                if on_partial is not None:
                    SEND_PARTIAL_REPLY.set(partial(send_partial, process))
                result = sendable_reply(method, await process.handler(method, payload))
            finally:
                del self._serving[number]
            if process.host.alive and (source, target) not in self.revoked_links:
                reply_arrives = partial(unless_held, partial(reply, result), is_reply=True)
                self.transmit(target, source, reply_arrives, lost=broke, size=len(result), is_bulk=is_bulk)

        def arrive() -> None:
            process = self._processes.get(target)
            if process is None or process.handler is None:
                self.transmit(target, source, lambda: fail("connection refused", has_left=False), lost=broke)
            elif (source, target) in self.revoked_links:
                self.transmit(target, source, rejected, lost=broke)
            else:
                self.note_arrival(method, source, target, payload)
                self._served = number = self._served + 1
                context = process.host.context if on_partial is None else process.host.context.copy()
                task = loop.create_task(serve(process, number), context=context)
                self._serving[number] = task, target, source, broke

        # The interface guarantees that a request is delivered at most once.
        request_arrives = partial(unless_held, arrive, is_reply=False)
        self.transmit(
            source, target, request_arrives, once=True, lost=broke, size=len(payload), is_bulk=is_bulk
        )
        deadline, silent_since = loop.time() + timeout, loop.time()

        def look() -> None:
            """Detect whether the other end is gone, as a stream does with its keepalive pings."""
            nonlocal silent_since, timer
            now = loop.time()
            if not self._is_silent(source, target):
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


class _CallWithoutTask:
    """Runs a call's coroutine from callbacks, and passes its result to `done`.

    A task would begin one loop iteration later, and report its result in yet another. The coroutine may await
    anything, but cannot use `asyncio.timeout`.
    """

    def __init__(self, call: Coroutine[Any, Any, bytes], done: ReplyCallback) -> None:
        self._call, self._done = call, done
        self.context = contextvars.copy_context()  # Only the coroutine runs in this context, and not `done`.

    def start(self) -> None:
        if (reply := self._advance()) is not None:
            # Even a call that fails at once is completed later, so `done` never runs inside `start_call`.
            asyncio.get_running_loop().call_soon(self._done, reply)

    def _resume(self, _: object = None) -> None:
        if (reply := self._advance()) is not None:
            self._done(reply)

    def _advance(self) -> bytes | Unreachable | None:
        """Run the coroutine until it ends, and return its result, or until it waits, and return None."""
        try:
            awaited = self.context.run(self._call.send, None)
        except StopIteration as end:
            return end.value
        except Unreachable as error:
            return error
        if awaited is None:  # This is how `asyncio.sleep(0)` yields.
            asyncio.get_running_loop().call_soon(self._resume)
        else:
            awaited.add_done_callback(self._resume)
        return None


class SimDialer(Dialer):
    """The `Dialer` of one simulated process."""

    resolver = None

    def __init__(self, network: SimNetwork, address: str, host: Host | None = None) -> None:
        self._network, self._address, self.host = network, address, host
        name_server = network.name_servers.get(address)
        self.resolver = name_server and name_server.new_resolver()
        self._connected: set[str] = set()  # The last calls to these addresses have had a reply.

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        if self.host is not None and not self.host.alive:
            raise Unreachable("the caller is dead", was_sent=False)
        if self.resolver is None:
            return await self._network.call(self._address, address, method, payload, timeout)
        if address not in self._connected:
            timeout -= await self._look_up(address, min(timeout, CONNECT_SECONDS))
        try:
            reply = await self._network.call(self._address, address, method, payload, timeout)
        except Unreachable:
            self._connected.discard(address)
            raise
        self._connected.add(address)
        return reply

    def start_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None:
        """As in `TcpDialer`, the request leaves at once, and the reply goes to `done` without a task.

        The call still passes through `call`, here and in the network, because scenarios intercept it there.
        """
        _CallWithoutTask(self.call(address, method, payload, timeout), done).start()

    def start_bulk_call(
        self, address: str, method: str, payload: bytes, timeout: float, done: ReplyCallback
    ) -> None:
        call = _CallWithoutTask(self.call(address, method, payload, timeout), done)
        # Unlike an argument, a context variable passes through the subclasses that override `call`.
        call.context.run(IS_BULK.set, True)
        call.start()

    async def _look_up(self, address: str, timeout: float) -> float:
        """Resolve a host as a dial does, and return how long that took."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            # A timeout needs a task, which `start_call` does not have.
            await loop.create_task(asyncio.wait_for(self.resolver.resolve(host_of(address)), timeout))
        except OSError as error:  # This includes the timeout.
            raise Unreachable(f"{address}: cannot connect: {str(error) or NO_REPLY}", was_sent=False) from None
        return loop.time() - began

    def has_unsent(self, address: str) -> bool:
        return (self._address, address) in self._network.unsent.values()

    def withdraw_unsent(self, address: str) -> None:
        for ended, link in self._network.unsent.items():
            if link == (self._address, address) and not ended.done():
                ended.set_result(None)

    def rtt(self, address: str) -> float:
        return 2 * self._network.distance(self._address, address)

    def is_connected(self, address: str) -> bool:
        is_resolved = self.resolver is None or self.resolver.has_addresses(host_of(address))
        return is_resolved and self._network.is_connected(self._address, address)

    def seconds_since_transfer(self, address: str) -> float:
        return self._network.seconds_since_transfer(self._address, address)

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
        self.on_arriving: Callable[[int, int], bool] = lambda sender, term: True
        self.piggyback = Piggyback()
        self._bypasses = Bypasses[str](lambda: asyncio.get_running_loop().time())
        self._last_batch: dict[str, tuple[int, int]] = {}  # The sender and the term, by the sender's address.

    def arriving(self, address: str) -> bool:
        """More bytes of a large batch from `address` have arrived. Returns whether it is still of use."""
        return address not in self._last_batch or self.on_arriving(*self._last_batch[address])

    def broke(self, address: str) -> None:
        """The connection to `address` broke."""
        for node, known in self._peers.items():
            if known == address and self._host.alive:
                self._bypasses.on_new_stream(node)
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
            batch = self._pack(envelope)
            is_large = len(batch) > SMALL_PAYLOAD_BYTES and self._network.is_narrow(source, target)
            if is_large and (heartbeat := self._bypasses.announcement(envelope)):
                self._network.send_one_way(source, target, "raft", self._pack(heartbeat))
            self._network.sent["messages"] += 1
            self._network.sent["bytes"] += len(batch)
            self._network.on_messages(source, target, [envelope])
            bypass = bool(self._bypasses.open and self._bypasses.route(envelope))
            self._network.send_one_way(source, target, BYPASS if bypass else "raft", batch)

    def _pack(self, envelope: Envelope) -> bytes:
        to_incarnation = envelope.to_incarnation or self._incarnations.get(envelope.to, 0)
        address = self._host.name + self.piggyback.suffix
        return encode_batch(self._cluster, self._group, address, [envelope], self._incarnation, to_incarnation)

    def unpack(self, payload: bytes, method: str = "raft") -> list[Envelope]:
        try:
            field, envelopes = decode_batch(self._cluster, self._group, payload)
        except MalformedBatch:
            assert self._network.sent["flipped"], "a Raft batch is malformed although no bit was flipped"
            return []
        address = field.partition(" ")[0]
        for envelope in envelopes:
            self.piggyback.receive(envelope.sender, field)
            self._peers.setdefault(envelope.sender, address)
            if method != BYPASS:
                self._last_batch[address] = envelope.sender, envelope.term
                self._bypasses.on_batch([envelope], address)
        return envelopes
