"""A fake leader whose reply to `kv.reserve` the test sets, and transactions that queue."""

import asyncio
from random import Random

from shardkv.client.core.commit.tickets import MAX_KEYS, QueueTicket, WaitQueueClient, footprint_of
from shardkv.client.core.transport.router import Router
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.wait_queue import Outcome, pack_reply, unpack_request
from shardkv.wire.rpc.interface import Dialer
from tests.doubles import controller_double

FREE = ok_reply(pack_reply(Outcome.FREE, 1))


def keys(count, prefix=b"k"):
    return [prefix + b"%04d" % number for number in range(count)]


def writing(*written):
    return Body(writes=tuple((PUT, key, b"") for key in written))


NARROW, WIDE = writing(b"k"), writing(*keys(MAX_KEYS + 1))


class Leader:
    """The leader of the only group, and one clerk's `client` for it. While `reply` is None, it is silent."""

    def __init__(self, replicas=("g:1",)):
        self.reply, self.requests, self.unfinished_writes = FREE, [], {}
        self.router = Router(controller_double(last_address="c:1", dialer=Dialer()))
        self.router.config = Config.of(1, [Shard(1, b"", b"", 1, 1, 1)], [Group(1, replicas)])
        self.router.learn_addresses(1, replicas)
        self.client = WaitQueueClient(
            self.receive, self.router, Random(1), lambda timeout: asyncio.sleep(0), self.unfinished_writes
        )

    def receive(self, address, method, payload, timeout, on_reply):
        self.requests.append(unpack_request(payload))
        if self.reply is not None:
            on_reply(self.reply)

    @property
    def actions(self):
        return [request.action for request in self.requests]

    async def grant_for(self, body, guard=False, is_for_commit=False):
        ticket = QueueTicket(self.client, is_for_commit)
        await ticket.wait(footprint_of(body), 10, guard)
        return ticket
