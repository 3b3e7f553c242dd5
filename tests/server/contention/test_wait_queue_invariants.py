"""Random walks over one leader's wait queue, which check the invariants in the docstring of `wait_queue.py`."""

import asyncio
from itertools import combinations
from random import Random
from typing import NamedTuple

import pytest

from shardkv.server.contention.fairness import PROBATION_SECONDS, TICKET_GAP
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.wait_queue import POLL_SECONDS, READ_COVER, WIDE_GRANT_SECONDS, WRITE_COVER, Action
from tests.helpers.cases import cases
from tests.server.contention.queue_leader import COMMIT, FREE, GRANTED, GUARD, JOIN, LEAVE, WAIT, Leader, body
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time

KEYS = "abcd"
NAMES = [f"{client} {number}" for client in "ABC" for number in range(3)]
INSTANT = 1e-6  # A sleep of this length lets every task run that is ready.


class Keys(NamedTuple):
    """The model of a footprint. Each letter is a key."""

    writes: frozenset[str]
    reads: frozenset[str]

    def conflicts_with(self, other):
        return bool(self.writes & (other.writes | other.reads) or other.writes & self.reads)


def random_footprint(rng):
    """A transaction and its model. A wide one names the first key of its cover, as a clerk's does."""
    writes, reads = set(rng.sample(KEYS, rng.randint(0, 2))), set(rng.sample(KEYS, 1))
    if rng.random() < 0.8:
        return body(sorted(writes), sorted(reads)), Keys(frozenset(writes), frozenset(reads))
    if rng.random() < 0.5:
        return body("a", ranges=[(b"a", b"c", WRITE_COVER)]), Keys(frozenset("ab"), frozenset())
    return body(reads="b", ranges=[(b"b", b"d", READ_COVER)]), Keys(frozenset(), frozenset("bc"))


class Walk:
    """Nine transactions of three clients send random requests, but each only one at a time."""

    def __init__(self, seed):
        self.rng, self.leader = Random(seed), Leader()
        self.wait_queue = self.leader.wait_queue
        self.keys, self.polls, self.writes = {}, {}, []
        self.known_tickets = dict.fromkeys(NAMES, 0)  # As a clerk does, it keeps the highest that it has seen.
        self.tickets_in_line = {}
        self.grant_count = 0

    async def step(self):
        rng, name = self.rng, self.rng.choice(NAMES)
        if rng.random() < 0.15:
            await asyncio.sleep(rng.choice([0.01, 0.1, 0.3]))
        elif rng.random() < 0.1:
            self.writes.append(asyncio.create_task(self.write(rng.choice(KEYS))))
        elif name not in self.polls or self.polls[name].done():
            await self.finish(name)
            action = rng.choice([JOIN, WAIT, WAIT, GUARD, GUARD, COMMIT, LEAVE])
            self.polls[name] = asyncio.create_task(self.request(name, action))
        elif rng.random() < 0.1:
            self.polls.pop(name).cancel()  # Its connection closes.
        await asyncio.sleep(INSTANT)

    async def finish(self, name):
        if name in self.polls:
            await self.polls[name]

    async def write(self, key):
        began = world_time()
        await (await self.leader.hold(PUT, key.encode()))
        assert world_time() - began <= WIDE_GRANT_SECONDS + INSTANT

    async def request(self, name, action: Action):
        rng, needs = self.rng, None
        if action is COMMIT:
            await self.leader.commit(name)
            return
        if action is LEAVE:
            await self.leader.send(name, LEAVE)
            self.keys.pop(name, None)
            self.known_tickets[name] = 0
            return
        if name not in self.keys or rng.random() < 0.1:
            needs, self.keys[name] = random_footprint(rng)
        if rng.random() < 0.15:  # Another group has given it a higher ticket, or has moved it to the end.
            self.known_tickets[name] += rng.choice([1, 3, TICKET_GAP])
        began = world_time()
        outcome, ticket = await self.leader.send(name, action, self.known_tickets[name], needs)
        self.known_tickets[name] = max(self.known_tickets[name], ticket)
        assert world_time() - began <= POLL_SECONDS + INSTANT
        if outcome in (GRANTED, FREE):
            assert name in self.first_names()
            self.grant_count += 1

    def first_names(self):
        """The model's answer to who may have the grant."""
        names = [each.id.decode() for each in self.wait_queue._queue]
        blocked = {later for ahead, later in combinations(names, 2) if self.conflict(ahead, later)}
        return set(names) - blocked

    def conflict(self, one, other):
        return self.keys[one].conflicts_with(self.keys[other])

    def check(self):
        line, first_names = list(self.wait_queue._queue), self.first_names()
        order = [(each.ticket, each.id) for each in line]
        tickets = {each.id: each.ticket for each in line}
        assert order == sorted(order) and len(tickets) == len(line)
        assert all(ticket >= self.tickets_in_line.get(name, 0) for name, ticket in tickets.items())
        self.tickets_in_line = tickets

        for position, waiter in enumerate(line):
            name, blocker = waiter.id.decode(), waiter.blocker
            assert set(waiter.blocked) == {each for each in line if each.blocker is waiter}
            if name in first_names:
                assert blocker is None
                assert self.polls[name].done(), "no key is locked, so it has nothing to wait for"
            else:
                assert blocker in line[:position] and self.conflict(name, blocker.id.decode())
            assert not waiter.guard.is_closed or waiter.guard in self.wait_queue.guarded
        assert all(holder in line and holder.blocker is None for holder in self.wait_queue.guarded.values())


@pytest.mark.parametrize("seed", cases(range(60), fast=8))
@in_virtual_time
async def test_the_invariants_hold_and_silence_empties_the_queue(seed):
    walk = Walk(seed)
    for _ in range(300):
        await walk.step()
        walk.check()
    await asyncio.gather(*walk.polls.values(), *walk.writes)
    assert walk.grant_count > 10

    await asyncio.sleep(POLL_SECONDS + WIDE_GRANT_SECONDS)
    wait_queue, line = walk.wait_queue, walk.wait_queue._queue
    assert not (
        len(wait_queue) or wait_queue.settling or wait_queue.guarded or line.clients or line._footprint_bytes
    )
    await asyncio.sleep(PROBATION_SECONDS)
    assert not (wait_queue._fairness._on_probation or wait_queue._fairness._probation_bytes)
