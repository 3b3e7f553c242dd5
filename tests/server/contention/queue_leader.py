"""One leader's queue of contending transactions, which a test drives request by request."""

import asyncio

from shardkv.server.contention.fairness import TICKET_GAP
from shardkv.server.contention.reservations import Reservations
from shardkv.server.contention.wait_queue import WaitQueue
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import PREPARE, PUT, WRITE, Limits
from shardkv.wire.kv.transactions import Body, ParticipantList, Prepare, pack, pack_prepare
from shardkv.wire.kv.wait_queue import Action, Outcome, Request, pack_checksums
from shardkv.wire.rpc.fairness import CONNECTION
from tests.server.sample_frames import frame_of
from tests.state.versioned_groups import Groups

JOIN, WAIT, GUARD, COMMIT, LEAVE, LONG_WAIT = Action
WAITING, GRANTED, FREE, DROPPED = Outcome


def body(writes="", reads="", ranges=(), value=b""):
    """A transaction. Each letter of `writes` and `reads` is a key."""
    expected = tuple((key.encode(), None) for key in reads)
    return Body(expected, tuple(ranges), tuple((PUT, key.encode(), value) for key in writes))


class Leader:
    """In the name of a waiter, such as "slow 1", the first word is its client."""

    waiting_proposals = 0

    def __init__(self):
        self.groups, self.reservations = Groups(LEVEL), Reservations(lambda payload: None)
        self.wait_queue = WaitQueue(self, self.groups.machine(1), self.reservations)
        self._footprints = {}

    def check_leader(self): ...

    async def send(self, name, action=JOIN, ticket=0, needs=None):
        """Without `needs`, a waiter needs the same keys as before, or at first the key "a"."""
        if needs is not None:
            self._footprints[name] = pack(needs)
        footprint = self._footprints.setdefault(name, pack(body("a")))
        CONNECTION.set(name.split()[0] if " " in name else None)
        return await self.wait_queue.serve(Request(action, name.encode(), ticket, footprint))

    async def join(self, *names):
        for name in names:
            await self.send(name)

    async def start(self, *arguments, **named):
        """Begin a long poll."""
        poll = asyncio.ensure_future(self.send(*arguments, **named))
        await asyncio.sleep(0)
        return poll

    async def commit(self, name, writes=None):
        checksums = b"" if writes is None else pack_checksums(writes.writes)
        return await self.wait_queue.serve(Request(COMMIT, name.encode(), 1, checksums))

    async def ticket(self, name):
        return (await self.send(name))[1]

    async def was_moved(self, name):
        return await self.ticket(name) > TICKET_GAP

    async def hold(self, kind, key, value=b""):
        """Let a write arrive. The task ends when the guards let it pass."""
        write = asyncio.ensure_future(self.wait_queue.wait_for_guards(frame_of(WRITE, [(kind, key, value)])))
        await asyncio.sleep(0)
        return write

    def aborts(self, prepared):
        """Whether the guards abort this prepare of a clerk that has committed before."""
        prepare = pack_prepare(Prepare(1000, ParticipantList(1, ((b"", b""),)), pack(prepared)))
        section = frames.pack_section(1, b"s" * 16, 2, bytes([PREPARE]), [2], [prepared.primary_key], [prepare])
        frame = frames.pack_frame(WRITE, 0, 1000, [section], version=frames.VERSION)
        return bool(self.reservations.abort_conflicts(frame, frames.check_frame(frame, WRITE, Limits()))[1])
