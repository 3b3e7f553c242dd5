"""A real coordinator and real tickets in virtual time, whose requests get replies from a script.

A script is a list of replies. Each request gets the next one, and the last one repeats.
"""

import asyncio
from collections import defaultdict
from itertools import pairwise
from random import Random
from typing import NamedTuple
from unittest.mock import create_autospec

from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.core.commit.tickets import QueueTicket, WaitQueueClient, footprint_of
from shardkv.client.core.operations import ABANDON_SECONDS, GroupClocks, TransactionOperation
from shardkv.client.core.transport.router import Router
from shardkv.client.errors import DeadlineExceeded, OutcomeUnknown
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.frames import GET, PUT, Status
from shardkv.wire.kv.transactions import PREPARES, Body, ParticipantStatus, ResolveAction
from shardkv.wire.kv.wait_queue import Action, Outcome, Request, pack_reply, unpack_request
from shardkv.wire.rpc.interface import Dialer
from tests.client.one_group import NOW_MS
from tests.doubles import controller_double

RTT = 1 / 1024  # A power of two, so that sums of times are exact.

LOST = "lost"  # The request is sent, and gets no reply.
UNSENT = "unsent"  # The request waits for a connection until it times out.

# The replies to `kv.reserve`.
FREE = ok_reply(pack_reply(Outcome.FREE, 1))
GRANTED = ok_reply(pack_reply(Outcome.GRANTED, 1))
WAITING = ok_reply(pack_reply(Outcome.WAITING, 1))
DROPPED = ok_reply(pack_reply(Outcome.DROPPED, 1))

# The replies of a participant.
YES = bytes([ParticipantStatus.YES])
LOCKED = bytes([ParticipantStatus.NO, Status.LOCKED])
CHANGED = bytes([ParticipantStatus.NO, Status.CAS_FAILED])
ABORTED = bytes([ParticipantStatus.ABORTED])
COMMITTED = bytes([ParticipantStatus.COMMITTED])
SPREAD = bytes([ParticipantStatus.SPREAD])
OVER = bytes([ParticipantStatus.OVER])
EXPIRED = bytes([ParticipantStatus.EXPIRED])
SETTLED = bytes([ParticipantStatus.SETTLED])

DONE = Status.OK, b""


def body_of(writes=(), reads=(), ranges=()):
    return Body(
        tuple((key, None) for key in reads),
        tuple((start, end, b"") for start, end in ranges),
        tuple((PUT, key, b"") for key in writes),
    )


BOTH = body_of([b"a", b"z"])  # It writes to both groups.


def numbered_keys(count, prefix=b"k"):
    return [prefix + b"%04d" % number for number in range(count)]


def now():
    return asyncio.get_running_loop().time()


def _next_reply(script):
    return script.pop(0) if len(script) > 1 else script[0]


class Poll(NamedTuple):
    gid: int
    address: str
    time: float
    request: Request


class Queues:
    """The groups' wait queues, and one clerk's `client` for them. The shards alternate between the
    groups.
    """

    def __init__(self, split_keys=(b"m",), group_count=2):
        shards = []
        for index, (start, end) in enumerate(pairwise([b"", *split_keys, b""])):
            gid = index % group_count + 1
            shards.append(Shard(index + 1, start, end, gid, epoch=1, holder=gid))
        groups = [Group(gid, (f"a:{gid}", f"b:{gid}", f"c:{gid}")) for gid in range(1, group_count + 1)]
        self.router = Router(
            controller_double(last_address="a:0", dialer=Dialer(), prefetch=lambda groups: None)
        )
        self.router.config = Config.of(1, shards, groups)
        self.router.refresh = create_autospec(self.router.refresh)
        self.replies = defaultdict(lambda: [FREE])  # The script of each group.
        self.polls = []
        self.unfinished_writes = {}
        self.client = WaitQueueClient(
            self._receive, self.router, Random(1), lambda timeout: asyncio.sleep(0), self.unfinished_writes
        )

    def _receive(self, address, method, payload, timeout, on_reply):
        gid = int(address.partition(":")[2])
        request = unpack_request(payload)
        self.polls.append(Poll(gid, address, now(), request))
        reply = DROPPED if request.action is Action.LEAVE else _next_reply(self.replies[gid])
        if reply is not LOST:
            asyncio.get_running_loop().call_later(RTT, on_reply, reply)

    def actions(self, gid=1):
        """The names of the actions that a group has received, separated by spaces."""
        return " ".join(poll.request.action.name for poll in self.polls if poll.gid == gid)

    async def join(self, body, guard=False, timeout=10):
        ticket = QueueTicket(self.client)
        await ticket.wait(footprint_of(body), timeout, guard)
        return ticket


class Caller:
    """The waiter of a transaction. Like that of a thread, it does not show whether it was notified."""

    def __init__(self):
        self.is_cancelled = False
        self.outcome = None  # A result or an error.
        self.notified_at = None

    def done(self):
        return self.is_cancelled

    def set_result(self, outcome):
        assert self.outcome is None, "the caller was notified twice"
        self.outcome = outcome
        self.notified_at = now()

    set_exception = set_result


class Message(NamedTuple):
    """A request to a participant. It does not keep the operation alive."""

    name: str  # "PREPARE", "GET", or the name of a `ResolveAction`.
    key: bytes
    seq: int
    time: float
    kind: int
    value: bytes
    session: object


class ScriptedClerk:
    """The owner of a coordinator. An exception in a script is a rejection by the server."""

    def __init__(self, **layout):
        self.queues = Queues(**layout)
        self.wait_queue = self.queues.client
        self.router = self.queues.router
        self.clocks = GroupClocks(now)
        self.votes = defaultdict(lambda: [YES])  # The script for prepares and queries, by a part's first key.
        self.acks = defaultdict(lambda: [SETTLED])  # The script for decisions.
        self.values = defaultdict(lambda: [b""])  # The script for reads.
        self.sweep_delay_seconds = 0  # Requests time out this long after their deadlines.
        self.messages = []
        self.finished = 0  # The number of transactions for which later writes no longer wait.
        self.loop_errors = []
        self.loop = asyncio.get_running_loop()
        self.loop.set_exception_handler(lambda loop, context: self.loop_errors.append(context))
        self.coordinator = Coordinator(self, self.router, Random(1))

    def begin(self, *arguments, kind=TransactionOperation, timeout=2, **options):
        """Start an operation of this `kind`, and return its caller."""
        caller = Caller()
        self.coordinator.begin(kind(*arguments, now() + timeout, caller, **options))
        return caller

    async def run(self, *arguments, **options):
        """Like `begin`, but return only when the coordinator has nothing left to do."""
        finished = self.finished
        caller = self.begin(*arguments, **options)
        await self.run_for(256)
        if self.finished == finished and isinstance(caller.outcome, OutcomeUnknown):
            await self.run_for(ABANDON_SECONDS)
        assert self.finished == finished + 1
        return caller

    async def run_for(self, seconds):
        await asyncio.sleep(seconds)
        assert not self.loop_errors

    def received(self, key):
        """The names of the messages to the participant at `key`, separated by spaces."""
        return " ".join(message.name for message in self.messages if message.key == key)

    def sent(self, name, key=None):
        return [message for message in self.messages if message.name == name and key in (None, message.key)]

    # ---- `CoordinatorOwner`

    def submit_internal(self, operation, traffic_class=None):
        key, kind, value = operation.key, operation.kind, operation.value
        name = "GET" if kind == GET else "PREPARE" if kind in PREPARES else ResolveAction(value[0]).name
        self.messages.append(Message(name, key, operation.seq, now(), kind, value, operation.session))
        scripts = {"GET": self.values, "COMMIT": self.acks, "ABORT": self.acks}.get(name, self.votes)
        reply = _next_reply(scripts[key]) if now() < operation.deadline else UNSENT
        operation.sent = reply is not UNSENT
        if reply in (LOST, UNSENT):
            self.loop.call_at(operation.deadline + self.sweep_delay_seconds, self._time_out, operation)
        else:
            self.loop.call_later(RTT, self._end, operation, reply)

    def time_out_part(self, part):
        assert part.waiter is not None, "the part has already ended"
        self._time_out(part)

    def finish_transaction(self, transaction):
        self.finished += 1

    def _time_out(self, operation):
        error = OutcomeUnknown("the shard is silent") if operation.sent else DeadlineExceeded("no connection")
        self._end(operation, error)

    def _end(self, operation, reply):
        waiter, operation.waiter = operation.waiter, None
        if waiter is None or waiter.done():
            return
        if isinstance(reply, Exception):
            waiter.set_exception(reply)
        else:
            _, gid = self.router.lookup(operation.key)
            self.clocks.observe(gid, NOW_MS, is_write=True)
            waiter.set_result((Status.OK, reply))
