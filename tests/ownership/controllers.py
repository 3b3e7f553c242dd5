"""The controllers, which run the real state machine, planner and repair commands."""

import json
from dataclasses import dataclass
from functools import cached_property, reduce
from itertools import takewhile
from types import SimpleNamespace
from typing import NamedTuple

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.state import BalancerState
from shardkv.shardctrler.codec import config_to_pb, group_to_pb
from shardkv.shardctrler.features import LEVEL
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.recovery.foreign_groups import DISCOVERY_SECONDS, ForeignGroups
from shardkv.shardctrler.recovery.loss import GroupLossRecovery
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.calls import Code, ok_reply, parse_reply, reject
from shardkv.wire.status import Members, ReplicaStatus
from tests.ownership.memo import memoized
from tests.ownership.process import CONTROLLERS, Process, address_of

MAP_OPERATIONS = ("move", "split", "merge", "join", "leave")


class Outcome(NamedTuple):
    """What a repair command prints."""

    lines: tuple  # The plan that it has carried out, or its refusal.
    lost_spans: tuple  # The keys that it showed as lost before the operator confirmed it.
    awaits_returns: bool  # It has cancelled moves, and their shards are not back yet.


@dataclass(frozen=True, eq=False)
class ControllerState:
    dump: bytes
    gid = CONTROLLERS

    def start(self):
        return Controllers(self)

    @cached_property
    def machine(self):
        machine = ControllerMachine(None)
        if self.dump:
            machine.load(self.dump)
        return machine

    @property
    def is_intact(self):
        return self.machine.has_registrations and not self.machine.in_doubt

    def with_new_leader(self):
        return self

    def recovered(self, *tail):
        """The state after `shardkv recover` on a replica with this state, and further commands in its log."""
        return reduce(after, (*tail, pb.AdminRequest(recovered=True).SerializeToString()), self)


@memoized
def _state(dump):
    return ControllerState(dump)


@memoized
def after(state, command):
    controllers = Controllers(state)
    controllers.apply(command)
    return controllers.capture(has_applied=True)


def new_controllers(shards):
    request = pb.AdminRequest(initialize=pb.Initialize(shards=shards, level=LEVEL))
    return after(_state(b""), request.SerializeToString())


async def _allow(*_):
    """The controllers have no nodes."""
    return ""


class Controllers(Process):
    """It has the attributes of a `ControllerServer` that the borrowed handlers need."""

    _on_register_join = ControllerServer._on_register_join
    _register_join = ControllerServer._register_join
    _is_new_cluster = ControllerServer._is_new_cluster
    _upgrader = SimpleNamespace(check_min_level=lambda: None)  # The controllers begin at the newest level.
    _on_rebuild = ControllerServer._on_rebuild
    _reject_if_lost = ControllerServer._reject_if_lost

    def __init__(self, state):
        super().__init__(state)
        self.replica, self.machine = self, ControllerMachine(None)
        self.adopt(state)
        self._running = set()
        with self.loop:
            self.foreign_groups = ForeignGroups(self, self.machine, self, bytes, lambda omitted: (b"", []))
        self.foreign_groups._started_at -= DISCOVERY_SECONDS
        nodes = SimpleNamespace(replace_lost_groups=_allow)
        self.losses = GroupLossRecovery(self, self.machine, self, nodes, self.foreign_groups.status)
        self.handlers = {
            "ctl.claim": self._on_register_join,
            "ctl.query": self._on_query,
            "ctl.changes": self._on_changes,
            "ctl.status": self._on_status,
        }

    def remember(self, polls):
        """Each running group has recently asked for changes. `polls` has their claims and configurations."""
        for encoded, since in polls:
            claim = pb.Claim.FromString(encoded)
            if self.machine.has_lost(claim):
                continue
            self._running.add(claim.gid)
            if claim.joined and not self.machine.is_history_of(claim, since):
                self.foreign_groups._last_seen[claim.gid] = claim, since, self.loop.time()

    async def repair(self, lost, data_is_lost, cancels_moves, polls):
        """One attempt of `leave --data-is-lost --yes` for the `lost` groups, or else of `rebuild-map --yes`."""
        self.remember(polls)
        request = pb.RebuildRequest(lost=lost, data_is_lost=data_is_lost)
        reply = await self._rebuild(request)
        shown = tuple((bytes.fromhex(start), bytes.fromhex(end)) for start, end in reply["lost"])
        if "plan" in reply:
            request.confirmed, request.cancels_moves = reply["plan"], cancels_moves
            reply = await self._rebuild(request)
        lines = (reply["refused"],) if "refused" in reply else tuple(reply["lines"])
        return Outcome(lines, shown, awaits_returns="cancelled" in reply)

    async def _rebuild(self, request):
        _, body = parse_reply(await self._on_rebuild(request.SerializeToString()))
        return json.loads(body)

    async def _on_query(self, payload):
        request = pb.QueryRequest.FromString(payload)
        assert request.latest
        config = config_to_pb(self.machine.config, without_shards=request.without_shards)
        config.claims.extend(self.machine.join_records())
        return ok_reply(config.SerializeToString())

    async def _on_changes(self, payload):
        request = pb.ChangesRequest.FromString(payload)
        if rejection := self._reject_if_lost(request.member):
            return rejection
        if reason := await self.foreign_groups.rejection_reason(request.member, request.since):
            return reject(Code.RETRY, reason)
        changes = self._next_changes(request.since)
        if request.wait_ms and not changes:
            return reject(Code.RETRY, "a long poll that nothing ends")
        departed = filter(None, map(self.machine.departed_group, request.locate))
        return ok_reply(
            pb.ChangesReply(changes=changes, located=map(group_to_pb, departed)).SerializeToString()
        )

    def _next_changes(self, since):
        """A group gets one change at a time, but those that a rebuild has skipped are no steps of their own."""
        changes = self.machine.changes_since(since, self.machine.config.num)
        skipped = list(takewhile(lambda change: change == pb.Change(num=change.num), changes))
        return changes[: len(skipped) + 1]

    async def _on_status(self, payload):
        machine, address = self.machine, address_of(CONTROLLERS)
        departed = sorted(machine.known_groups.keys() - machine.config.groups.keys())
        status = ReplicaStatus(
            replica=1,
            role="leader",
            leader=address,
            members=Members(voters={"1": address}),
            config_num=machine.config.num,
            strangers=self.foreign_groups.status(),
            in_doubt=machine.in_doubt,
            has_map=machine.has_registrations,
            departed={gid: [address_of(gid)] for gid in departed},
            recently_departed=departed,
            running_departed=[gid for gid in departed if gid in self._running],
            has_lost_groups=bool(machine.lost_groups),
        )
        return ok_reply(status.encode())

    # ---- The state

    def apply(self, command):
        request = pb.AdminRequest.FromString(command)
        if request.WhichOneof("op") in MAP_OPERATIONS:
            return self.machine._execute(request), ()  # A session would only deduplicate retries.
        return self.apply_entry(command), ()

    def capture(self, has_applied):
        if not has_applied:
            return self.state
        self.machine.auto = BalancerState()  # Only the balancer reads this.
        return _state(self.machine.dump())

    def adopt(self, state):
        if state.dump:
            self.machine.load(state.dump)
        self.state = state
