"""Hands shards over from group to group, as the map says.

1. Both groups put the new configuration into their logs. From then on the giver *lends* the shard: it goes on serving.
2. The taker's leader asks for the shard chunk by chunk, and puts each chunk into its log. First come the exactly-once records,
   then the data in key order, and then the journal: all items that have changed since, with their current values.
3. When little is left, the giver closes the shard and *freezes* it. With the last chunk, the taker serves.
4. The giver asks whether the taker serves, and deletes its copy after a yes.

Groups ask, and never command. So a leader has *errands*: each asks another process, and proposes the answer to its own
group's log, where the state machine decides whether the answer still applies (`state/ownership.py` has the table). An errand may
be interrupted anywhere, run twice, or run at two replicas that both think that they lead: that only costs time.

The giver's answers change no state either. Each comes from applied state, so any replica may give it, and any message may be
lost or repeated. Only closing the shard takes an entry in the giver's log.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from random import Random
from typing import Any

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.raft.errors import RaftError
from shardkv.raft.replica import Replica, has_space_for, settled_voters
from shardkv.server.migrating_ttls import add_ttls, remaining_ttls, round_up_prepared
from shardkv.server.neighbours import CALL_SECONDS, Neighbours
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import (
    AccessDenied,
    AdminRefused,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
)
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.refusals import Refusal
from shardkv.shardctrler.shard_map import Gid, Group, told
from shardkv.state import commands, journal, layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import DATA, JOURNAL, RECORDS, START, Cursor, Row, State
from shardkv.state.rows import Items, cursor_from_pb, cursor_to_pb, items_of, put_items
from shardkv.storage.engine import Engine
from shardkv.wire.backoff import longer, spread
from shardkv.wire.calls import Dialer
from shardkv.wire.frames import MalformedFrame
from shardkv.wire.upgrades import UPGRADE_FIRST

log = logging.getLogger(__name__)

NEWS_SECONDS = 10.0  # one long poll for configurations
BACKOFF_SECONDS = (0.005, 0.5)
CHANGES_AT_ONCE = 64
MOST_REST_SECONDS = 0.1
MOST_COPIES = 8  # shards that arrive from one group at a time; the others wait, and are served where they are
BUSY_BYTES, BUSY_ITEMS = 3 << 20, 32_000  # a second: the pace of all copies while clients are at work
ALONE = 2  # a single copy has so many times that pace, unless its giver leaves
BUSY_PART = 3  # of a usual chunk: a larger one holds clients up while it is made, logged and installed
BUSY_WORK = 50.0  # a second, as 17 puts make: with less, a copy disturbs nobody
LOOK_SECONDS = 0.3  # between two looks at how busy clients are
PACE_SECONDS = 0.05  # by so much a copy may catch up with its pace
MOST_LOGGED = 4  # chunks of a single copy that are on their way through our log
STUCK_SECONDS = 10.0  # without progress, before a hand-over is reported as stuck
LOST_SECONDS = 2.0  # between two questions about groups that have lost their disks
ABANDON_SECONDS = 3.0  # without progress while the giver is closed, before it should serve again

CHANGES_TOLD = 4  # in one log line, if several are learned together
# After these errors, an errand begins again.
HINDRANCES = (RaftError, ControllerUnavailable, AccessDenied, BadQuery, DecodeError, MalformedFrame)
ON_THE_WAY = (State.PULLING, State.LENDING, State.FROZEN)

NOT_SEEN = (False, -1)

Errand = tuple[str, int, int]  # kind, shard, epoch


class Copy:
    """How far the copy of one shard has come, which chunks are being logged, and the answer that was asked for ahead."""

    def __init__(self, now: float) -> None:
        self.began, self.copied_bytes, self.left_bytes = now, 0, 0  # `left_bytes` as the giver says
        self.is_busy = True  # whether clients are at work at either group
        self.giver_leaves = False
        self.received_at = now  # When the latest reply of the source arrived.
        self._looked_at, self._work = now, -1
        self._next: tuple[pb.PullRequest, asyncio.Task[bytes | None]] | None = None
        self._logged = deque[tuple[Cursor, asyncio.Task[bytes]]]()  # where each chunk ends, and its entry

    def cursor(self, installed: Cursor) -> Cursor:
        """Where the next chunk begins: behind those that are being logged."""
        return self._logged[-1][0] if self._logged else installed

    def log(self, end: Cursor, proposal: Coroutine[Any, Any, bytes]) -> None:
        """Log a chunk that ends there. Under load, an entry takes long, and several take no longer than one."""
        self._logged.append((end, asyncio.get_running_loop().create_task(proposal)))

    async def installed(self, but: int = 0) -> None:
        """Wait until the chunks are installed, but for so many of the last ones. Raises RaftError."""
        while len(self._logged) > but:
            if not await self._logged.popleft()[1]:
                but = 0  # the row's cursor is elsewhere, so the chunks behind this one have no effect either

    def ask_ahead(self, request: pb.PullRequest, asking: Coroutine[Any, Any, bytes | None]) -> None:
        self.forget_next()
        self._next = request, asyncio.get_running_loop().create_task(asking)

    async def answer_to(self, request: pb.PullRequest) -> bytes | None:
        """The answer to this request, if it was sent ahead."""
        if self._next is not None:
            request.is_busy = self._next[0].is_busy  # a longer or shorter answer is as good
        if self._next is None or self._next[0] != request:
            self.forget_next()
            return None
        asked, self._next = self._next[1], None
        return await asked

    def forget_next(self) -> None:
        if self._next is not None:
            self._next[1].cancel()
            self._next = None

    def stop(self) -> None:
        self.forget_next()
        for _, entry in self._logged:
            entry.cancel()
            # Else asyncio reports an error that nobody has looked at. The next copy meets the same one.
            entry.add_done_callback(lambda entry: entry.cancelled() or entry.exception())

    def note(self, now: float, size: int, work: int) -> None:
        """`work`: what both groups have done for clients since some time (`state/machine.py` has the unit)."""
        self.copied_bytes += size
        self.left_bytes = max(0, self.left_bytes - size)
        if now - self._looked_at >= LOOK_SECONDS or self._work < 0:
            self.is_busy = self._work < 0 or work - self._work > BUSY_WORK * (now - self._looked_at)
            self._looked_at, self._work = now, work

    def seconds_left(self, now: float) -> float | None:
        """At the speed until now; None if nothing was copied yet."""
        return (now - self.began) * self.left_bytes / self.copied_bytes if self.copied_bytes else None


class Errands:
    """Runs the errands of one replica while it leads. Call `turned` whenever the state may have changed."""

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        controller: ControllerClient,
        dialer: Dialer,
        rng: Random,
        need_level: Callable[[], bool],
    ) -> None:
        """`need_level`: called if the newest level of the state should begin; see `Levels.rises_soon`."""
        self._replica, self._machine = replica, machine
        self._controller, self._rng, self._need_level = controller, rng, need_level
        self._errands: dict[Errand, asyncio.Task[None]] = {}
        self._neighbours = Neighbours(dialer, rng)
        self._seen = NOT_SEEN  # leadership and `machine.steps` at the last call of `turned`
        self._moves = MoveLog(asyncio.get_running_loop().time)
        # By shard and epoch: since when a hand-over makes no progress, why, and after how many seconds to log it.
        self._waiting: dict[tuple[int, int], tuple[float, str, float]] = {}
        self._copies: dict[tuple[int, int], Copy] = {}
        # By giver, so that shards of a group that is down delay only each other.
        self._turns: defaultdict[int, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MOST_COPIES))
        self._free_at = 0.0  # when the next chunk is due; see `_leave_room`
        # The joins of groups that have lost their disks, as the controllers know.
        self._lost: set[tuple[int, int]] = set()
        self._ask_lost_at = 0.0

    def turned(self) -> None:
        """Begin and end errands according to leadership and rows. Cheap if nothing has changed."""
        leads, steps = self._replica.is_leader, self._machine.steps
        if (leads, steps) == self._seen:
            return
        self._seen = (leads, steps)
        if not leads:
            self._cancel_all()
            self._moves.leads_no_more()
            return
        self._begin(("learn", 0, 0), self._learn_forever)
        if self._moved_away():
            self._begin(("announce", 0, 0), self._announce)
        moving: list[Row] = []
        for row in self._machine.ownership.rows.values():
            if row.state in ON_THE_WAY:
                moving.append(row)
            if row.state is State.PULLING:
                self._begin(("fetch", row.shard, row.epoch), partial(self._fetch, row.shard, row.epoch))
            elif row.inherits:
                self._begin(("inherit", row.shard, row.epoch), partial(self._inherit, row.shard))
            elif row.state is State.FROZEN or row.comes_back:
                self._begin(("release", row.shard, row.epoch), partial(self._release, row.shard, row.epoch))
        self._moves.look(moving, self._machine.ownership.rows)

    async def stop(self) -> None:
        tasks = list(self._errands.values())
        self._cancel_all()
        await asyncio.gather(*tasks, return_exceptions=True)

    # ---- errands

    async def _learn_forever(self) -> None:
        """Put all configurations since our first join into our log, one after the other."""
        while True:
            ownership = self._machine.ownership
            if not self._machine.incarnation:
                await self._replica.propose(commands.begin(self._rng.getrandbits(64) or 1))
                self._need_level()  # a new group has no older version to go back to
            elif not ownership.joins[0]:
                await self._claim(0)
            else:
                known = ownership.config_num
                changes = await self._controller.changes(
                    known, NEWS_SECONDS, CALL_SECONDS, limit=CHANGES_AT_ONCE
                )
                learnable = list(takewhile(self._machine.ownership.may_learn, changes))
                if learnable:
                    encoded = [change_to_pb(change).SerializeToString() for change in learnable]
                    await self._replica.propose(commands.learn(encoded))
                    log.info("learned %s", "; then ".join(map(told, learnable[-CHANGES_TOLD:])))
                elif changes:
                    await self._claim(changes[0].num)

    async def _claim(self, joined: int) -> None:
        """Ask the controllers whether a join is ours, and log the answer. After a "no", wait for another configuration.

        The incarnation is in our log before we claim the join, and the claim is in the controllers' log before it is
        in ours. So the next leader finds the same answer, or asks again.
        """
        gid, incarnation = self._machine.gid, self._machine.incarnation
        try:
            num = await self._controller.claim(gid, incarnation, joined, CALL_SECONDS)
        except AdminRefused as refused:
            if refused.kind == Refusal.OTHER_INCARNATION and refused.num > self._machine.ownership.others:
                log.error("the controllers refuse this group: %s", refused)
                await self._replica.propose(commands.claimed(incarnation, 0, refused.num))
            await self._controller.changes(refused.num, NEWS_SECONDS, CALL_SECONDS, limit=1)
        else:
            await self._replica.propose(commands.claimed(incarnation, num))

    def _moved_away(self) -> tuple[str, ...]:
        """The addresses of our replicas, if the map has others; otherwise empty.

        The map is outdated after a change of our members, or if `join` got a wrong list. Our log is right.
        """
        named, present = self._machine.ownership.addresses, settled_voters(self._replica)
        return present if named and set(present) != set(named) else ()

    async def _announce(self) -> None:
        """Update our replicas' addresses in the map, so that clients find them. Ends when we learn that the map has them."""
        backoff, told = BACKOFF_SECONDS[0], ""
        while present := self._moved_away():
            group = ctl.Group(gid=self._machine.gid, addresses=present)
            try:
                await self._controller.admin(ctl.AdminRequest(readdress=group), CALL_SECONDS)
            except AdminRefused as error:
                # The group has left meanwhile, and will learn that; or the map gives an address to another group.
                if told != str(error):
                    told = str(error)
                    log.warning(
                        "the controllers refused the addresses %s of this group: %s", ", ".join(present), told
                    )
            backoff = await self._pause(backoff)

    async def _fetch(self, shard: int, epoch: int) -> None:
        """Copy a shard that the map gives us from the group that has it."""
        backoff, copy = BACKOFF_SECONDS[0], Copy(asyncio.get_running_loop().time())
        self._copies[shard, epoch] = copy
        try:
            while (row := self._row(shard, epoch, State.PULLING)) is not None:
                # Nobody else's copy delays the end of this one, because the giver may have closed the shard for it.
                giver = row.peer.gid if row.peer is not None else 0
                async with self._turns[giver] if row.cursor.phase != JOURNAL else nullcontext():
                    while (row := self._row(shard, epoch, State.PULLING)) is not None:
                        if not await self._fetch_chunk(row, copy):
                            await copy.installed()
                            break
                        backoff = BACKOFF_SECONDS[0]
                if row is not None:
                    backoff = await self._pause(backoff)
        finally:
            copy.stop()
            if self._copies.get((shard, epoch)) is copy:
                del self._copies[shard, epoch]

    async def _fetch_chunk(self, row: Row, copy: Copy) -> bool:
        """Copy the next chunk through our log. Returns whether there was progress; if not, ask again a little later."""
        shard, epoch = row.shard, row.epoch
        assert row.peer is not None
        if row.comes_back:
            await self._replica.propose(commands.give_up(shard, epoch))
            return True
        request = self._request(row, copy.cursor(row.cursor), copy)
        body = await copy.answer_to(request) or await self._ask_for(row.peer, request, copy)
        if self._row(shard, epoch, State.PULLING) is None:
            return True  # an earlier proposal, perhaps of the previous leader, has taken effect meanwhile
        reply = pb.PullReply.FromString(body) if body is not None else pb.PullReply()
        if reply.ended and row.goes_on:  # the giver has taken the shard back for good
            await self._replica.propose(commands.ended(shard, epoch))
            return True
        if not reply.ready:  # the giver is down or gone, or this replica of it lags behind
            why = self._neighbours.failure(row.peer.gid) if body is None else "has not learned of this move yet"
            if reply.other_group:
                why = _other(row.peer, reply.incarnation)
            elif reply.ended:
                why = "has taken the shard back, by a configuration that this group has not learned yet"
            elif reply.needs_level > request.level:
                self._need_level()
                why = f"has keys that expire, which some replica here may not know: {UPGRADE_FIRST}"
            elif reply.restoring:
                why = (
                    "keeps it until a restore ends. If the restore was interrupted, repeat `shardkv restore`, "
                    "or run `shardkv admin abort-restore`"
                )
            self._waits(shard, epoch, f"{_named(row.peer)} {why}")
            # The lost group may have had the newest level, whose fencing tokens only that level can exceed.
            if await self._has_lost(row) and not self._need_level():
                await self._replica.propose(commands.empty(shard, epoch))
                return True
            if body is not None:
                self._neighbours.try_another(row.peer.gid, row.peer.addresses)
            return False
        keys = list(items_of(reply))
        if not layout.all_belong(keys, shard, row.start, row.end):
            log.error(
                "refused data from group %d for shard %d: it has keys of other shards", row.peer.gid, shard
            )
            return False
        copy.left_bytes, copy.giver_leaves = reply.left_bytes, reply.leaves
        needs_space = bool(keys) or not reply.final
        if needs_space and not has_space_for(self._replica, reply.left_bytes):
            # While we have no space, the giver should serve. If it has stopped for us, let it serve again.
            self._waits(
                shard, epoch, f"this group's disks have no space for the remaining {reply.left_bytes:,} bytes"
            )
            if reply.frozen:
                await self._replica.propose(commands.abandon(shard, epoch, request.attempt))
            return False
        self._waiting.pop((shard, epoch), None)
        waited_seconds = asyncio.get_running_loop().time() - copy.received_at
        chunk = pb.Install(
            shard=shard,
            epoch=epoch,
            attempt=request.attempt,
            next=reply.next,
            items=reply.items,
            page=reply.page,
            gone=reply.gone,
            final=reply.final,
            clock_ms=reply.clock_ms,
            left_ms=remaining_ttls(reply, self._machine.expiry, waited_seconds),
            fences=reply.fences,
            last_fence=reply.last_fence,
        )
        getattr(chunk, "from").CopyFrom(getattr(request, "from"))  # the row's cursor may have changed
        if chunk.next == getattr(chunk, "from") and not keys and not chunk.final:
            return False  # at the journal's end, but the giver is not frozen yet
        is_behind = chunk.next.phase != JOURNAL
        end, most_logged = cursor_from_pb(reply.next), 1
        if row.cursor != START and (is_behind or reply.left_changes > PACE.chunk_items + PACE.close_at):
            # The giver prepares the next chunk while we log this one. Not at the journal's end, which closes the shard.
            following = self._request(row, end, copy)
            copy.ask_ahead(following, self._ask_for(row.peer, following, copy))
            most_logged = MOST_LOGGED if self._hurries(copy) else 1
        copy.log(end, self._replica.propose(commands.install(chunk)))
        await copy.installed(but=most_logged - 1)
        now = asyncio.get_running_loop().time()
        copy.note(now, len(body or b""), reply.work + sum(load.work for load in self._machine.loads.values()))
        if is_behind and copy.is_busy:
            await self._leave_room(now, len(body or b""), len(keys), ALONE if self._hurries(copy) else 1)
        return True

    def _request(self, row: Row, cursor: Cursor, copy: Copy) -> pb.PullRequest:
        assert row.peer is not None
        request = pb.PullRequest(
            shard=row.shard,
            epoch=row.epoch,
            gid=row.peer.gid,
            joined=row.peer.joined,
            attempt=row.attempt,
            can_finish=has_space_for(self._replica, copy.left_bytes),
            level=self._machine.level,
            is_busy=copy.is_busy,
        )
        getattr(request, "from").CopyFrom(cursor_to_pb(cursor))
        return request

    async def _ask_for(self, giver: Group, request: pb.PullRequest, copy: Copy) -> bytes | None:
        body = await self._neighbours.ask(giver.gid, giver.addresses, "shard.pull", request.SerializeToString())
        copy.received_at = asyncio.get_running_loop().time()
        return body

    async def _leave_room(self, now: float, size: int, items: int, haste: int) -> None:
        """Wait until the next chunk may follow this one, so that clients keep most of the time of both groups.

        All copies of this group share one pace, which does not fall when a busy machine makes each chunk slower. Otherwise
        clients would write faster than we copy.
        """
        seconds = max(size / BUSY_BYTES, items / BUSY_ITEMS) / haste
        self._free_at = max(self._free_at, now - PACE_SECONDS) + seconds
        await asyncio.sleep(max(0.0, self._free_at - now))

    def _hurries(self, copy: Copy) -> bool:
        """Whether a single shard moves here, to relieve its group. When groups join or leave, clients would wait for all of the copies."""
        return len(self._copies) == 1 and not copy.giver_leaves

    async def _inherit(self, shard: int) -> None:
        """After a split or merge, take over the exactly-once records step by step, using at most half of the time."""
        loop = asyncio.get_running_loop()
        while (row := self._machine.ownership.rows.get(shard)) is not None and row.inherits:
            began = loop.time()
            await self._replica.propose(commands.inherit(shard, row.inherited))
            self._waiting.pop((shard, row.epoch), None)
            await asyncio.sleep(min(loop.time() - began, MOST_REST_SECONDS))

    async def _release(self, shard: int, epoch: int) -> None:
        """Delete our frozen copy once the next owner says that it serves, or serve again if it never will.

        We act only on answers that are facts in the taker's log, and so stay true.
        """
        backoff = BACKOFF_SECONDS[0]
        while (row := self._lent(shard, epoch)) is not None:
            assert row.peer is not None
            if row.state is State.LENDING:  # we have not closed it, and the map gives it back
                await self._replica.propose(commands.keep(shard, epoch))
                continue
            request = pb.ServesRequest(
                shard=shard,
                epoch=epoch,
                gid=row.peer.gid,
                joined=row.peer.joined,
                attempt=row.attempt,
                frozen=True,
            )
            body = await self._neighbours.ask(
                row.peer.gid, row.peer.addresses, "shard.serves", request.SerializeToString()
            )
            if self._lent(shard, epoch) is None:
                break  # an earlier proposal has taken effect meanwhile
            reply = pb.ServesReply.FromString(body) if body is not None else pb.ServesReply()
            if reply.yes:
                await self._replica.propose(commands.release(shard, epoch))
            elif reply.given_up and row.comes_back:
                await self._replica.propose(commands.take_back(shard, epoch))
            elif reply.attempt > request.attempt:
                log.warning(
                    "shard %d (configuration %d): %s cannot take the shard now, so this group serves it again",
                    shard,
                    epoch,
                    _named(row.peer),
                )
                await self._replica.propose(commands.thaw(shard, epoch, reply.attempt))
            else:
                why = self._neighbours.failure(row.peer.gid) if body is None else "does not serve the shard yet"
                if reply.other_group:
                    why = _other(row.peer, reply.incarnation)
                self._waits(shard, epoch, f"{_named(row.peer)} {why}")
                if row.comes_back and await self._has_lost(row):
                    await self._replica.propose(commands.take_back(shard, epoch))
                    continue
                if body is not None:  # perhaps only this replica lags behind
                    self._neighbours.try_another(row.peer.gid, row.peer.addresses)
                backoff = await self._pause(backoff)

    async def _has_lost(self, row: Row) -> bool:
        """Whether the other group of a hand-over that waits has lost all of its disks, as an admin has told the controllers.

        All errands share the answer, because it comes with the whole map.
        """
        assert row.peer is not None
        now, join = asyncio.get_running_loop().time(), (row.peer.gid, row.peer.joined)
        waits = now - self._waiting[row.shard, row.epoch][0] >= LOST_SECONDS
        if waits and join not in self._lost and now >= self._ask_lost_at:
            self._ask_lost_at = now + LOST_SECONDS
            with suppress(ControllerUnavailable):
                self._lost = await self._controller.lost_joins(CALL_SECONDS)
        return join in self._lost

    def giver_waits(self, shard: int, epoch: int, attempt: int) -> None:
        """The giver asks whether we serve a shard, because it has stopped serving. If we are stuck, let it serve again.

        The question itself decides nothing; our own log does. Only our leader knows whether there is progress.
        """
        row = self._row(shard, epoch, State.PULLING)
        since = self._waiting.get((shard, epoch), (0.0, "", 0.0))[0]
        if row is None or row.attempt != attempt or not since or not self._replica.is_leader:
            return
        if asyncio.get_running_loop().time() - since >= ABANDON_SECONDS:
            self._begin(("abandon", shard, epoch), partial(self._abandon, shard, epoch, attempt))

    async def _abandon(self, shard: int, epoch: int, attempt: int) -> None:
        """Abandon this attempt, so that the giver serves again meanwhile. The next attempt follows."""
        await self._replica.propose(commands.abandon(shard, epoch, attempt))

    # ---- what is stuck

    def stuck(self, shard: int, epoch: int) -> tuple[float, str]:
        """(seconds, reason) if a hand-over has made no progress for long; otherwise (0, "")."""
        since, why, _ = self._waiting.get((shard, epoch), (0.0, "", 0.0))
        seconds = asyncio.get_running_loop().time() - since
        return (seconds, why) if why and seconds >= STUCK_SECONDS else (0.0, "")

    def progress(self, shard: int, epoch: int) -> dict[str, object]:
        """How far a copy to this group has come, for the status."""
        copy = self._copies.get((shard, epoch))
        if copy is None:
            return {}
        now = asyncio.get_running_loop().time()
        seconds = copy.seconds_left(now)
        return {
            "copied_seconds": round(now - copy.began, 1),
            "copied_bytes": copy.copied_bytes,
            "left_bytes": copy.left_bytes,
            "seconds_left": None if seconds is None else round(seconds, 1),
        }

    def _waits(self, shard: int, epoch: int, why: str) -> None:
        """Note that a hand-over makes no progress. Logs it after a while, and again whenever the time has doubled."""
        now = asyncio.get_running_loop().time()
        since, _, say_after = self._waiting.get((shard, epoch), (now, "", STUCK_SECONDS))
        if now - since >= say_after:
            log.warning(
                "shard %d (configuration %d) has been stuck for %.0f s: %s", shard, epoch, now - since, why
            )
            say_after *= 2
        self._waiting[shard, epoch] = (since, why, say_after)

    # ---- inside

    def _row(self, shard: int, epoch: int, state: State) -> Row | None:
        row = self._machine.ownership.rows.get(shard)
        return row if row is not None and row.state is state and row.epoch == epoch else None

    def _lent(self, shard: int, epoch: int) -> Row | None:
        """The row if we must ask the taker about it: it is frozen, or the map has ended the hand-over."""
        frozen = self._row(shard, epoch, State.FROZEN)
        lending = self._row(shard, epoch, State.LENDING)
        return frozen or (lending if lending is not None and lending.comes_back else None)

    async def _pause(self, backoff: float) -> float:
        await asyncio.sleep(spread(backoff, self._rng))
        return longer(backoff, BACKOFF_SECONDS)

    def _begin(self, errand: Errand, work: Callable[[], Awaitable[None]]) -> None:
        if errand not in self._errands:
            self._errands[errand] = asyncio.get_running_loop().create_task(self._run(errand, work))

    async def _run(self, errand: Errand, work: Callable[[], Awaitable[None]]) -> None:
        """Run an errand until it is done or we no longer lead, whatever errors occur."""
        try:
            while self._replica.is_leader:
                try:
                    await work()
                    if errand[0] != "abandon":  # that ends an attempt, and not the hand-over
                        self._waiting.pop(errand[1:], None)
                    return
                except HINDRANCES as error:
                    log.debug("%s of shard %d@%d: %s", *errand, error)
                    if errand[1]:
                        self._waits(errand[1], errand[2], str(error))
                    await self._pause(BACKOFF_SECONDS[0] * 4)
        finally:
            if self._errands.get(errand) is asyncio.current_task():  # else a later one has replaced it
                del self._errands[errand]
                self._seen = NOT_SEEN  # check the rows again: they may need another errand

    def _cancel_all(self) -> None:
        for task in self._errands.values():
            task.cancel()
        self._errands.clear()
        self._waiting.clear()


def _other(group: Group, incarnation: int) -> str:
    return (
        f"is another group now (incarnation {incarnation:016x}): the one that joined in configuration "
        f"{group.joined} has lost its disks or runs elsewhere"
    )


def _named(group: Group) -> str:
    return f"group {group.gid} at {', '.join(group.addresses)}"


# ---- the giver's answers
#
# While the records and the data are copied, the giver still serves the shard, so some items change behind the cursor. The journal
# has them. Once the shard is frozen and the cursor is at the journal's end, the copy is complete.


@dataclass(frozen=True, slots=True)
class Pace:
    """The sizes of the steps of a copy."""

    chunk_bytes: int = 512 << 10
    chunk_items: int = 4096  # because many small items take time in both groups, although they have few bytes
    close_at: int = 2048  # with so few journal entries left, the giver may stop serving,
    close_bytes: int = 2 << 20  # if they have at most so many bytes
    patience: int = 32  # after this many requests without progress, it stops anyway


PACE = Pace()
FEW_BYTES = 128 << 10  # with so little left, the giver stops serving at once
LOOKS = 4  # times as many items and bytes as a chunk may have: so much a request may read


def lent_row(machine: ShardMachine, request: pb.PullRequest) -> Row | None:
    """The row, if we are the giver, and this replica has applied the beginning of that hand-over but not its end."""
    ownership = machine.ownership
    row = ownership.rows.get(request.shard)
    if row is None or row.epoch != request.epoch or row.state not in (State.LENDING, State.FROZEN):
        return None
    # A request for an earlier attempt is old, and a frozen giver answers only the attempt for which it closed.
    if request.attempt < row.attempt or (row.state is State.FROZEN and request.attempt != row.attempt):
        return None
    if needs_level(machine, row) > request.level:
        return None
    return row if ownership.is_us(request.gid, request.joined) else None


def needs_level(machine: ShardMachine, row: Row) -> int:
    """The level that the taker's state must have: without it, its replicas may not know keys that expire, or fences."""
    has_ttls = machine.expiry.has(row) or any(
        part.ttls_ms for part in machine.parts.by_shard.get(row.shard, ())
    )
    return 1 if has_ttls or machine.locks.last else 0


def taker(machine: ShardMachine, request: pb.PullRequest) -> Gid | None:
    """The group that gets the shard in the requested hand-over; None if we do not know that hand-over."""
    row = machine.ownership.rows.get(request.shard)
    if row is None or row.epoch != request.epoch or row.state not in (State.LENDING, State.FROZEN):
        return None
    return row.peer.gid if row.peer is not None else None


@dataclass(slots=True)
class _Rest:
    """The numbers of journal entries that were left at the requests of one copy."""

    copy: tuple[int, int]  # epoch and attempt
    least: int
    last: int
    since: int = 0  # requests since the least
    resumed: int = 0  # left when the copy went on after its latest interruption


class Closing:
    """Decides when the giver stops serving, so that the rest can be copied: when little is left, or there is no progress.

    If clients write faster than the taker copies, the move would never end. Then a pause is better, for as long as
    copying the rest takes. The taker must say that it has enough disk space for the rest, or no group would
    serve the shard.
    """

    def __init__(self, pace: Pace) -> None:
        self._pace = pace
        self._rests: dict[int, _Rest] = {}  # by shard

    def is_due(self, row: Row, request: pb.PullRequest, engine: Engine) -> bool:
        """Whether to close now. Call this once for each request for the shard in `row`."""
        cursor = cursor_from_pb(getattr(request, "from"))
        if row.state is not State.LENDING or cursor.phase != JOURNAL or not request.can_finish:
            return False
        left = row.journal - cursor.position
        copy = (row.epoch, request.attempt)
        rest = self._rests.get(row.shard)
        # Clients wait while the rest is copied. So copy once more while serving, as long as that halves the rest.
        halves = rest is None or rest.copy != copy or 2 * left < rest.last
        if rest is None or rest.copy != copy:
            rest = self._rests[row.shard] = _Rest(copy, left, left)
        elif left < rest.least:
            rest.least, rest.since = left, 0
        elif left > 2 * rest.last and left > 2 * rest.resumed:
            # The taker had no leader or no space for a while. It may catch up now, so judge its progress from here on.
            # As each interruption has to leave twice as much as the one before, a rest that goes up and down counts once.
            rest.least, rest.since, rest.resumed = left, 0, left
        rest.last = left
        rest.since += 1
        # If twice as much is left as before, each further request would only make the pause longer.
        if rest.since > self._pace.patience or left > 2 * rest.least:
            return True
        most_bytes = min(FEW_BYTES, self._pace.close_bytes) if halves else self._pace.close_bytes
        return left <= self._pace.close_at and _is_short(engine, row, cursor, most_bytes)


def _is_short(engine: Engine, row: Row, cursor: Cursor, most_bytes: int) -> bool:
    """Whether the items in the journal from the cursor on have at most so many bytes."""
    size = 0
    for key in dict.fromkeys(item for _, item in journal.since(engine, row.shard, cursor.position)):
        size += len(key) + len(engine.get(key) or b"")
        if size > most_bytes:
            return False
    return True


def pull(machine: ShardMachine, request: pb.PullRequest, pace: Pace) -> pb.PullReply:
    """The next chunk of the copy. `ready` is false if we are not, or no longer, lending the shard.

    If the request is for an earlier group with our number, the reply says so. We never had that group's
    data, and an empty answer would look like an empty shard.
    """
    if machine.ownership.is_other(request.gid, request.joined):
        return pb.PullReply(other_group=True, incarnation=machine.incarnation)
    row = lent_row(machine, request)
    if row is None:
        ownership = machine.ownership
        ended = ownership.is_us(request.gid, request.joined) and ownership.has_ended(
            request.shard, request.epoch
        )
        held = ownership.rows.get(request.shard)
        restoring = held is not None and held.fence is not None
        level = needs_level(machine, held) if held is not None else 0
        return pb.PullReply(
            ready=False, ended=ended, incarnation=machine.incarnation, restoring=restoring, needs_level=level
        )
    cursor = cursor_from_pb(getattr(request, "from"))
    if request.is_busy and row.state is not State.FROZEN:
        part = BUSY_PART**2 if cursor == START else BUSY_PART  # the copies of many shards begin together
        pace = replace(
            pace, chunk_items=max(1, pace.chunk_items // part), chunk_bytes=max(1, pace.chunk_bytes // part)
        )
    reply = pb.PullReply(ready=True, clock_ms=machine.clock_ms, incarnation=machine.incarnation)
    reply.left_bytes = _left_bytes(machine.engine, row, cursor)
    reply.work = sum(load.work for load in machine.loads.values())
    reply.leaves = not machine.ownership.addresses
    size, items = 0, Items()
    # One chunk may have items of several phases, so that a small shard takes few round trips.
    while request.can_finish and not _is_full(items, size, pace):
        if cursor.phase == JOURNAL:
            cursor, size = _replay(machine.engine, row, cursor, items, size, pace)
            break
        phase = cursor.phase
        cursor, size = _copy(machine.engine, row, cursor, items, size, pace)
        if cursor.phase == phase:
            break  # the chunk is full, or this request has looked at enough items
    round_up_prepared(items, machine.expiry, request.level)
    keys = put_items(reply, items, request.level)
    if machine.expiry.has(row):
        add_ttls(reply, keys, machine.expiry, request.level)
    reply.last_fence = machine.locks.last
    reply.next.CopyFrom(cursor_to_pb(cursor))
    reply.left_changes = max(0, row.journal - cursor.position) if cursor.phase == JOURNAL else 0
    reply.frozen = row.state is State.FROZEN
    reply.final = row.state is State.FROZEN and cursor == Cursor(JOURNAL, b"", row.journal)
    return reply


def _is_full(items: Items, size: int, pace: Pace) -> bool:
    return size >= pace.chunk_bytes or len(items) >= pace.chunk_items


def _left_bytes(engine: Engine, row: Row, cursor: Cursor) -> int:
    """About how much data is still to be copied. The journal counts as 0.

    Its items may replace copied ones, and a move must not wait for space that it does not need.
    """
    if cursor.phase == JOURNAL:
        return 0
    start, end = layout.data_range(row.start, row.end)
    return engine.estimate(max(start, cursor.key) if cursor.phase == DATA else start, end)


def _copy(engine: Engine, row: Row, cursor: Cursor, items: Items, size: int, pace: Pace) -> tuple[Cursor, int]:
    """The items after the cursor, but for those in the journal: they follow with it.

    Otherwise the copy would chase keys that only grow, and never end if clients insert faster than the taker copies.
    """
    start, end = (
        layout.record_range(row.shard) if cursor.phase == RECORDS else layout.data_range(row.start, row.end)
    )
    start = max(start, cursor.key)
    noted = _noted(engine, row.shard, start)
    least, left, unread = next(noted, None), pace.chunk_items * LOOKS, pace.chunk_bytes * LOOKS
    room, full = pace.chunk_items - len(items), pace.chunk_bytes
    for key, value in engine.scan(start, end):  # hot: runs per item
        while least is not None and least < key and left > 0:  # deleted since
            least, left = next(noted, None), left - 1
        if left <= 0 or unread <= 0 or room <= 0 or size >= full:
            return Cursor(cursor.phase, key), size
        left -= 1
        unread -= len(value)
        if key != least:
            items[key] = value
            size += len(key) + len(value)
            room -= 1
    return Cursor(DATA if cursor.phase == RECORDS else JOURNAL), size


def _noted(engine: Engine, shard: int, start: bytes) -> Iterator[bytes]:
    """The items in the shard's journal, from `start` on."""
    before = len(layout.place_key(shard, b""))
    return (
        place[before:] for place, _ in engine.scan(layout.place_key(shard, start), layout.place_range(shard)[1])
    )


def _replay(
    engine: Engine, row: Row, cursor: Cursor, items: Items, size: int, pace: Pace
) -> tuple[Cursor, int]:
    """The current values of items that changed after the cursor."""
    position, left = cursor.position, pace.chunk_items * LOOKS
    for at, key in journal.since(engine, row.shard, position):
        if _is_full(items, size, pace) or left <= 0:
            return Cursor(JOURNAL, b"", position), size
        position, left = at + 1, left - 1
        if key not in items:
            value = items[key] = engine.get(key)
            size += len(key) + len(value or b"")
    # Continue behind the last item, even if it has moved in the journal. This replica may lag behind the cursor.
    return Cursor(JOURNAL, b"", max(position, row.journal)), size


class MoveLog:
    """Logs one line when a hand-over begins, and one with its duration when it ends.

    Only the leader logs them. A new leader measures the duration from the beginning of its leadership.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        """`clock`: in seconds."""
        self._clock = clock
        # By shard and epoch: whether it arrives, the other group, and since when.
        self._under_way: dict[tuple[int, int], tuple[bool, str, float]] = {}

    def leads_no_more(self) -> None:
        self._under_way.clear()

    def look(self, moving: Collection[Row], rows: Mapping[int, Row]) -> None:
        """Log what has changed since the last call. `moving`: the `rows` that are being handed over."""
        if not moving and not self._under_way:
            return
        present = {(row.shard, row.epoch): row for row in moving}
        for (shard, epoch), (comes, peer, since) in list(self._under_way.items()):
            if (shard, epoch) not in present:
                del self._under_way[shard, epoch]
                how = _end(comes, peer, f"{self._clock() - since:.1f} s", rows.get(shard))
                log.info("shard %d %s (configuration %d)", shard, how, epoch)
        for (shard, epoch), row in present.items():
            if (shard, epoch) not in self._under_way:
                comes = row.state is State.PULLING
                peer = f"group {row.peer.gid}" if row.peer is not None else "another group"
                self._under_way[shard, epoch] = comes, peer, self._clock()
                way = (
                    f"moves here from {peer}" if comes else f"moves to {peer}; this group serves it until then"
                )
                log.info("shard %d %s (configuration %d)", shard, way, epoch)


def _end(comes: bool, peer: str, took: str, row: Row | None) -> str:
    serves = row is not None and row.state is State.SERVING
    if comes:
        return (
            f"arrived from {peer} after {took}"
            if serves
            else f"did not arrive from {peer}, because the map has changed"
        )
    if serves:
        return f"stays here and does not move to {peer}"
    return f"moved to {peer} after {took}; its copy here is deleted"
