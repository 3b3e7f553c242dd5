"""Further holds and strikes for `strike_soak.py`, in which steps race, fail or are undone.

A hold of `holds.py` only delays a protocol, which afterwards takes its usual steps in their usual order. Here,

- a leader decides on a step while another one is in its log, but is not applied yet;
- the queries that would resolve a transaction fail, and its clerk may die;
- a move or a leave is undone only after a split, so that just a part of the shard returns;
- a leader logs a change of the members that its successor overwrites.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration.source import start_of
from shardkv.shardctrler.client import AdminRefused, BadQuery, ControllerUnavailable
from shardkv.state.ownership import JOURNAL, State
from shardkv.wire.calls import Code, Unreachable
from tests.sim.environment.network import CallMessage, SimDialer
from tests.sim.faults.holds import HOLDS, Decisions, Hold, OtherVotes, Place
from tests.sim.faults.schedule import ADMIN_SECONDS, REPLACE_SECONDS
from tests.sim.faults.strikes import STRIKES, WAIT_SECONDS, StrikingFaults
from tests.sim.processes import Process
from tests.sim.world import World

SOURCE_STATES = (State.LENDING, State.FROZEN)
TARGET_STATES = (State.PULLING,)

# ---- Holds


class RacingSteps(Hold):
    """One end of a migration gets its messages in quick succession, while its disks are slow. So its leader
    proposes each step before the previous one is applied. The other end learns no change of the map at all.
    """

    name = "a race of two steps"
    begins_with = ("move",)
    step_rate, loss = 1.0, 0.0
    SYNC_SECONDS = 0.04
    MAP_FIRST_RATE = 0.8  # In this order, the second step is decided by a map that the first one replaces.

    def __init__(self, place: Place, rng: Random) -> None:
        super().__init__(place, rng)
        self._racing_states = rng.choice([SOURCE_STATES, SOURCE_STATES, TARGET_STATES])
        self._slowed: list[Process] = []  # The racing end's replicas, once the race has begun.

    def is_open(self) -> bool:
        return bool(self._slowed) or any(message.method == "shard.pull" for message in self._held)

    def matches(self, message: CallMessage) -> bool:
        if self._slowed and self._is_racing(message):
            return False  # The race runs to its end, however many chunks that takes.
        if message.method == "ctl.changes" and message.is_reply:
            return self.place.is_at(message.caller, *SOURCE_STATES, *TARGET_STATES)
        if message.method == "shard.pull" and self._is_racing(message):
            return start_of(pb.PullRequest.FromString(message.request)).phase == JOURNAL
        return message.method == "shard.serves" and self._is_racing(message)

    def _is_racing(self, message: CallMessage) -> bool:
        return self.place.is_at(_receiver(message), *self._racing_states)

    def step(self) -> None:
        """Release the racing end's messages within the time of one sync, once it has two kinds of them."""
        racing = [message for message in self._held if self._is_racing(message)]
        if len({message.method for message in racing}) < 2:
            return
        self._held = [message for message in self._held if message not in racing]
        world = self.place.world
        for process in world.of(world.processes[_receiver(racing[0])].gid):
            process.disk.faults.extra_sync_seconds = self.SYNC_SECONDS
            self._slowed.append(process)
        is_map_first = self.rng.random() < self.MAP_FIRST_RATE
        for message in racing:
            is_first = (message.method == "ctl.changes") == is_map_first
            delay = 0.0 if is_first else self.rng.uniform(0, self.SYNC_SECONDS / 2)
            asyncio.get_running_loop().call_later(delay, message.deliver, context=world.network.context.copy())

    def end(self) -> None:
        for process in self._slowed:
            process.disk.faults.extra_sync_seconds = 0.0
        super().step()


def _receiver(message: CallMessage) -> str:
    return message.caller if message.is_reply else message.server


class FailingRecovery(Hold):
    """The queries of transaction recovery fail at once. Delayed ones time out only after an episode."""

    gathering_seconds = 1.2  # A leader begins to resolve a transaction, and gives up, within this time.
    step_rate, loss = 0.1, 0.9  # A dead clerk's last messages must not do the work of the recovery.

    def take(self, message: CallMessage) -> bool:
        if message.method != "shard.settle":
            return super().take(message)
        if not message.is_reply and self.rng.random() < 0.5:
            return False  # The query takes effect, and its reply is lost.
        context = self.place.world.network.context.copy()
        asyncio.get_running_loop().call_soon(message.break_connection, context=context)
        return True


class FailedDecisions(FailingRecovery, Decisions):
    name = "a failed recovery of a committed transaction"


class FailedVotes(FailingRecovery, OtherVotes):
    name = "a failed recovery of a partly prepared transaction"


ALL_HOLDS: dict[type[Hold], float] = HOLDS | {RacingSteps: 3.0, FailedDecisions: 1.5, FailedVotes: 1.5}

# ---- Strikes

ALL_STRIKES = STRIKES | {"dead clerk": 0.7, "lost member change": 2.0}
LEAVE_RATE = 0.2  # This share of the moves is replaced by a leave of the shard's group.
SPLIT_RATE = 0.25  # The probability that a migration attracts the episode's first split.
RETURN_RATE = 0.6  # The probability that a split during a migration is followed by the migration's opposite.
DEATH_RATE = 0.5  # The probability that a failed recovery attracts the death of a clerk.
ISOLATION_SECONDS = 4.0  # The other replicas elect a leader within this time, unless further faults stop them.
UNUSED_ID = 99  # No replica has this number.


class RacingFaults(StrikingFaults):
    holds, strikes = ALL_HOLDS, ALL_STRIKES

    def __init__(
        self, world: World, rng: Random, keys: Sequence[bytes], kill_a_clerk: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(world, rng, keys, hold_rate=0.0)
        self._kill_a_clerk = kill_a_clerk
        self._departed: list[int] = []  # The groups that have left in this episode.
        self._needs_opposite = False  # Whether the next strike undoes the move with which a race has begun.
        self._fails_recovery = False  # Whether this episode has a `FailingRecovery`.
        self._orphans: set[tuple[bytes, int]] = set()  # These were prepared when the last clerk died.
        self._operator = SimDialer(world.network, "operator:1")

    async def _run_episode(self) -> None:
        await super()._run_episode()
        # A later move or restart would start the recovery afresh, and so hide one that is stuck.
        while self._orphans and self._orphans & self._prepared():
            await asyncio.sleep(0.1)
        if self._departed:  # A cluster with a single group would have no migrations and no two-phase commit.
            await asyncio.wait([self._begin(self._rejoin())], timeout=WAIT_SECONDS)

    def _prepared(self) -> set[tuple[bytes, int]]:
        """The session and the number of each prepared participant at the targets."""
        places = [Place(self.world, key) for key in self._keys]
        return {(each.session, each.number) for place in places for each in place.prepared()}

    async def _rejoin(self) -> None:
        while self._departed:
            with suppress(AdminRefused, BadQuery, ControllerUnavailable):
                await self.world.join(self._departed.pop(), timeout=ADMIN_SECONDS)

    def _draw_holds(self) -> list[type[Hold]]:
        """A race runs alone, because another hold would take its messages."""
        kinds = super()._draw_holds()
        self._needs_opposite = RacingSteps in kinds  # Two steps conflict only if the map has changed its goal.
        self._fails_recovery = any(issubclass(kind, FailingRecovery) for kind in kinds)
        return [RacingSteps] if RacingSteps in kinds else kinds

    def _draw_strike(self, previous: str, place: Place) -> str:
        rng = self.rng
        if self._needs_opposite:
            self._needs_opposite = False
            return "move back"
        if any(descriptor.peer is not None for _, descriptor in place.copies()):
            if not self._boundary and rng.random() < SPLIT_RATE:
                return "split"
            if previous == "split" and rng.random() < RETURN_RATE:
                return "move back"
        if self._fails_recovery and place.prepared() and rng.random() < DEATH_RATE:
            return "dead clerk"
        strike = super()._draw_strike(previous, place)
        return "restart" if strike == "lost member change" and self.world.settings.replicas == 1 else strike

    async def _strike(self, strike: str, place: Place) -> bool:
        if strike == "dead clerk":
            self.world.note(f"strike: {strike}")
            self._orphans = self._prepared()
            await self._kill_a_clerk()
            return True
        return await super()._strike(strike, place)

    async def _change_map(self, strike: str, place: Place) -> bool:
        if strike == "move" and not self._departed and self.rng.random() < LEAVE_RATE:
            strike = "leave"
        if strike == "move back" and self._source in self._departed:
            await super()._change_map("join", place)
        has_changed = await super()._change_map(strike, place)
        if strike == "leave" and has_changed:
            self._departed.append(self._source)
        self.counts["splits during a leave"] += strike == "split" and has_changed and self._is_leaving(place)
        return has_changed

    def _is_leaving(self, place: Place) -> bool:
        return any(process.gid in self._departed for process, _ in place.copies())

    def _strike_a_replica(self, strike: str, place: Place) -> bool:
        if strike != "lost member change":
            return super()._strike_a_replica(strike, place)
        leaders = [leader for leader, _ in place.copies() if self._can_lose_a_state(leader.gid)]
        if leaders:
            leader = self.rng.choice(leaders)
            self._replacing.add(leader.gid)  # No other admin changes these members meanwhile.
            self._begin(self._lose_a_member_change(leader))
        return bool(leaders)

    async def _lose_a_member_change(self, leader: Process) -> None:
        """Cut a leader off from its group, and let it log a change. If that survives, undo it afterwards."""
        world = self.world
        voters = {process.replica: process.address for process in world.of(leader.gid)}
        followers = [process for process in world.of(leader.gid) if process is not leader]
        removed = self.rng.choice(followers).replica
        removal = {"voters": {node: address for node, address in voters.items() if node != removed}}
        addition = {"voters": voters, "learners": {UNUSED_ID: f"g{leader.gid}-{UNUSED_ID}:1"}}
        cut = {(leader.address, each.address) for each in followers}
        cut |= {(target, source) for source, target in cut}
        world.note(f"{leader.address} is cut off, and changes the members")
        world.network.blocked_links |= cut
        await self._request_members(leader, self.rng.choice([removal, addition]))
        with suppress(TimeoutError):
            async with asyncio.timeout(ISOLATION_SECONDS):
                while not any(each in followers for each in self._leaders()):
                    await asyncio.sleep(0.1)
        world.network.blocked_links -= cut
        await self._restore_members(leader.gid, voters)
        self._replacing.discard(leader.gid)

    async def _restore_members(self, gid: int, voters: dict[int, str]) -> None:
        async with asyncio.timeout(REPLACE_SECONDS):
            while True:
                leader = await self.world.leader(gid, REPLACE_SECONDS)
                if await self._request_members(leader, {"voters": voters}):
                    return
                await asyncio.sleep(0.1)

    async def _request_members(self, leader: Process, members: dict[str, dict[int, str]]) -> bool:
        with suppress(Unreachable):
            reply = await self._operator.call(leader.address, "raft.members", json.dumps(members).encode(), 5.0)
            return reply[0] == Code.OK
        return False
