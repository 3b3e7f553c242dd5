"""Bugs in deduplication, shard migration, configurations and incarnations."""

from array import array
from dataclasses import replace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client.core.transport.replies import ReplyHandler
from shardkv.server.migration import source
from shardkv.server.migration.tasks import LeaderTasks
from shardkv.shardctrler.machine import JoinRecords
from shardkv.state import commands, journal, layout
from shardkv.state.codec import items_of, put_items
from shardkv.state.deduplication import SessionStore
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import JOURNAL, Cursor, Event, Ownership, ShardDescriptor, State
from shardkv.state.txn.participant import ShardParticipants
from shardkv.storage.memory import MemoryEngine

# ---- Session entries and migrations


def a_retry_is_a_new_write(patch: pytest.MonkeyPatch) -> None:
    original = ReplyHandler.retry

    def again(self: ReplyHandler, operations, *rest, **more):  # type: ignore[no-untyped-def]
        for operation in operations:
            if operation.session is not None:
                operation.session.assign_numbers([operation])
        original(self, operations, *rest, **more)

    patch.setattr(ReplyHandler, "retry", again)


def sessions_do_not_merge(patch: pytest.MonkeyPatch) -> None:
    def copy_page(self: SessionStore, row: ShardDescriptor) -> bool:
        if row.merges_sessions:
            self._batch.delete_range(*layout.session_range(row.session_source))
        return True

    patch.setattr(SessionStore, "copy_page", copy_page)


def writes_are_not_remembered(patch: pytest.MonkeyPatch) -> None:
    original = ShardMachine._apply_section

    def apply(self, section, *rest):  # type: ignore[no-untyped-def]
        row = self.ownership.find(section.shard)
        record = self._sessions.find(row, section.session) if row is not None else None
        if record is not None:
            record.empty_seqs, record.replies = array("Q"), {}
        return original(self, section, *rest)

    patch.setattr(ShardMachine, "_apply_section", apply)


def sessions_do_not_migrate(patch: pytest.MonkeyPatch) -> None:
    original = source.pull

    def pull(machine, request, *rest):  # type: ignore[no-untyped-def]
        reply = original(machine, request, *rest)
        kept = {key: value for key, value in items_of(reply).items() if not key.startswith(b"s")}
        reply.ClearField("items")
        reply.ClearField("gone")
        put_items(reply, kept)
        return reply

    patch.setattr(source, "pull", pull)


def sessions_do_not_split(patch: pytest.MonkeyPatch) -> None:
    """The new shard lacks the cached replies of the old one, so it applies retries again."""
    original, looked_up = SessionStore.copy_page, SessionStore._merged_with_source

    def copy_page(self: SessionStore, row: ShardDescriptor) -> bool:
        return not row.merges_sessions or original(self, row)

    def with_inherited(
        self: SessionStore, row: ShardDescriptor, session: bytes, own: bytes | None
    ) -> bytes | None:
        return looked_up(self, row, session, own) if row.merges_sessions else own

    patch.setattr(SessionStore, "copy_page", copy_page)
    patch.setattr(SessionStore, "_merged_with_source", with_inherited)


def sessions_are_not_in_the_snapshot(patch: pytest.MonkeyPatch) -> None:
    original = MemoryEngine.load

    def load(self: MemoryEngine, data: bytes) -> None:
        original(self, data)
        for key in list(self._pairs.irange(b"s", b"t")):
            del self._pairs[key]

    patch.setattr(MemoryEngine, "load", load)


def the_journal_is_not_replayed(patch: pytest.MonkeyPatch) -> None:
    def replay(engine, row, cursor, reply, size, limit, time):  # type: ignore[no-untyped-def]
        return Cursor(JOURNAL, b"", row.journal_length), size

    patch.setattr(source, "_read_journal", replay)


def the_last_chunk_does_not_wait_for_the_freeze(patch: pytest.MonkeyPatch) -> None:
    original = source.pull

    def pull(machine, request, *rest):  # type: ignore[no-untyped-def]
        reply = original(machine, request, *rest)
        reply.final = reply.ready and reply.next.phase == JOURNAL
        return reply

    patch.setattr(source, "pull", pull)


def a_move_ends_before_its_journal_does(patch: pytest.MonkeyPatch) -> None:
    """The first chunk of a frozen shard's journal counts as the last."""
    original = source._reply

    def reply(
        machine: ShardMachine, row: ShardDescriptor, request: pb.PullRequest, end: Cursor
    ) -> pb.PullReply:
        built = original(machine, row, request, end)
        built.final = built.frozen and end.phase == JOURNAL
        return built

    patch.setattr(source, "_reply", reply)


def a_frozen_source_takes_its_shard_back_unconfirmed(patch: pytest.MonkeyPatch) -> None:
    """The leader has decided on that step before the freeze was applied, and the target may have installed."""
    original = Ownership.take_back

    def take_back(self: Ownership, shard: int, epoch: int, target_confirmed: bool):  # type: ignore[no-untyped-def]
        return original(self, shard, epoch, target_confirmed=True)

    patch.setattr(Ownership, "take_back", take_back)


def a_source_takes_back_a_shard_that_was_split(patch: pytest.MonkeyPatch) -> None:
    """Only its lower half has returned."""
    original = ShardDescriptor.is_returning.fget

    def is_returning(self: ShardDescriptor) -> bool:
        unchanged = [replace(each, end=self.end, foreign_change=0) for each in self.queue[:1]]
        return original(replace(self, queue=unchanged))

    patch.setattr(ShardDescriptor, "is_returning", property(is_returning))


def the_source_deletes_before_the_target_has_the_shard(patch: pytest.MonkeyPatch) -> None:
    async def release(self: LeaderTasks, shard: int, epoch: int) -> None:
        while (row := self._releasable(shard, epoch)) is not None:
            step = commands.release if row.state is State.FROZEN else commands.take_back_unfrozen
            await self._replica.propose(step(shard, epoch))

    patch.setattr(LeaderTasks, "_release", release)


def serves_while_pulling(patch: pytest.MonkeyPatch) -> None:
    served = (State.PULLING, State.SERVING, State.LENDING)
    patch.setattr(ShardDescriptor, "serves", property(lambda self: self.state in served))


def serves_when_frozen(patch: pytest.MonkeyPatch) -> None:
    served = (State.FROZEN, State.SERVING, State.LENDING)
    patch.setattr(ShardDescriptor, "serves", property(lambda self: self.state in served))


def a_chunk_is_installed_wherever_the_cursor_is(patch: pytest.MonkeyPatch) -> None:
    original = ShardMachine._install_chunk

    def install(self: ShardMachine, chunk: pb.Install, index: int):  # type: ignore[no-untyped-def]
        row = self.ownership.descriptors.get(chunk.shard)
        if row is not None and chunk.next.phase == 2:
            chunk.final = True
        return original(self, chunk, index)

    patch.setattr(ShardMachine, "_install_chunk", install)


def the_source_thaws_after_a_timeout(patch: pytest.MonkeyPatch) -> None:
    """The source serves again after a timeout, although the last chunk may be in flight or installed."""

    patch.setattr(Ownership, "attempt_at", lambda self, shard, epoch: 1 << 30)


def the_source_freezes_for_a_target_without_space(patch: pytest.MonkeyPatch) -> None:
    """The source freezes the shard and the target cannot install it, so no group serves it."""
    original = source.FreezePolicy.should_freeze

    def is_due(self, row, request, engine):
        request.can_finish = True
        return original(self, row, request, engine)

    patch.setattr(source.FreezePolicy, "should_freeze", is_due)
    patch.setattr(Ownership, "abandon", lambda self, shard, epoch, attempt: [])


def takes_back_what_was_not_given_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ownership, "has_given_up", lambda self, shard, epoch: True)


def a_configuration_is_skipped(patch: pytest.MonkeyPatch) -> None:
    original = Ownership.learn

    def learn(self, change):  # type: ignore[no-untyped-def]
        if change.num % 3 == 0:
            self.config_num = change.num
            return []
        return original(self, change)

    patch.setattr(Ownership, "learn", learn)


def the_journal_follows_the_batches(patch: pytest.MonkeyPatch) -> None:
    """Positions in the journal depend on how entries are batched, so they differ between replicas."""
    patch.setattr(journal, "append_section", lambda *_: None)
    original = ShardMachine._commit

    def commit(self: ShardMachine, applied) -> None:  # type: ignore[no-untyped-def]
        self._sessions.store()
        for row in list(self.ownership.in_state(State.LENDING)):
            start, end = layout.data_range(row.start, row.end)
            low, high = layout.session_range(row.shard)
            for key in [k for k in self._batch.changes if start <= k < end or low <= k < high]:
                self._batch.put(layout.journal_key(row.shard, row.journal_length), key)
                row.journal_length += 1
                self.ownership.changed.add(row.shard)
        original(self, applied)

    patch.setattr(ShardMachine, "_commit", commit)


def a_merge_forgets_which_groups_its_keys_left(patch: pytest.MonkeyPatch) -> None:
    """The merged shard has the epoch of its left half, and an older copy of the right half looks newer."""
    original = Ownership._fire_queued

    def fire(self, row, pending, taken):  # type: ignore[no-untyped-def]
        epoch, effects = row.epoch, original(self, row, pending, taken)
        if pending.event is Event.MERGE:
            row.epoch = epoch
        return effects

    patch.setattr(Ownership, "_fire_queued", fire)


def a_merge_forgets_what_was_read_in_the_other_half(patch: pytest.MonkeyPatch) -> None:
    original = ShardParticipants.merge

    def unite(self, store, other, *rest):  # type: ignore[no-untyped-def]
        for theirs in list(other):
            other._remove(theirs)
            other.add(replace(theirs, ranges=()))
        original(self, store, other, *rest)

    patch.setattr(ShardParticipants, "merge", unite)


# ---- Groups whose number is reused


def serves_before_its_join_is_registered(patch: pytest.MonkeyPatch) -> None:
    async def register_join(self: LeaderTasks, joined: int) -> None:
        gid = self._machine.gid
        group = (await self._controller.query(None, 2.0)).groups.get(gid)
        if group is not None:
            await self._replica.propose(commands.registered(self._machine.incarnation, group.joined))

    patch.setattr(LeaderTasks, "_register_join", register_join)


def any_incarnation_may_register_a_join(patch: pytest.MonkeyPatch) -> None:
    original = JoinRecords.register

    def register(self: JoinRecords, gid: int, incarnation: int, num: int) -> int:
        for join in self.joins.get(gid, []):
            join.incarnation = 0
        return original(self, gid, incarnation, num)

    patch.setattr(JoinRecords, "register", register)


def learns_configurations_from_before_its_join(patch: pytest.MonkeyPatch) -> None:
    def record_registration(self: Ownership, joined: int) -> bool:
        if joined <= self.joins[1]:
            return False
        self.joins = (1, joined)
        return True

    patch.setattr(Ownership, "record_registration", record_registration)


def another_incarnation_replies_to_a_pull(patch: pytest.MonkeyPatch) -> None:
    original = source.pull

    def pull(machine, request, *rest):  # type: ignore[no-untyped-def]
        reply = original(machine, request, *rest)
        if reply.other_group:  # Reply as if the shard were empty.
            reply = pb.PullReply(ready=True, final=True, clock_ms=machine.clock_ms)
            reply.next.phase = JOURNAL
        return reply

    patch.setattr(source, "pull", pull)
