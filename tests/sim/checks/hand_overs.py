"""Checks that a migration hands over exactly the state that its source has frozen.

Clients notice a lost write only if they read it before the next one, and a lost session entry only if they
retry. So this check copies a shard's state when the source freezes it. When the target installs the last chunk,
it must have the same values, versions, deadlines, fencing tokens, session entries and participants. These
differences are correct:

- Each group counts down TTLs by itself, so deadlines may differ by about the duration of the migration.
- The target may raise the date of a session entry, up to its own time (`server/migration/sessions.py`). An
  entry may be missing once it has expired by that time. The target may keep one that the source has swept.
- If either group was below `Feature.VERSIONS` during the copy, keys may get a new, higher version, and the
  short TTLs of prepared writes may be rounded up.
- A recovery or the loss of a group rewrites its history. So its migrations of that time are not compared.
  One that neither group had begun is compared, but a recovered target raises its versions, as it cannot know.

The check reads the engines' pairs directly and draws no random number, so it does not change a seed's course.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import overlap
from shardkv.state import layout
from shardkv.state.expiry import MAX_TICK_MS
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.timers import EXPIRY_ENTRY
from shardkv.state.txn.participant import Participant
from shardkv.state.values import value_in, version_in
from shardkv.wire.kv.ttl import COARSE_MIN_MS
from shardkv.wire.sessions import used_ms_of, with_used_ms
from tests.sim.loop import world_time

CONTROLLERS = 0
# A TTL may be rounded up to a tick, may get a tick of slack, and may lose a tick that was not counted yet.
ROUNDING_MS = 3 * MAX_TICK_MS
MAX_CLOCK_RATE = 1.5  # No simulated clock runs faster than this.
MAX_DIFFERENCES = 3  # A failure shows this many.


class Migration(NamedTuple):
    shard: int
    epoch: int
    source: int
    target: int

    @classmethod
    def of(cls, gid: int, descriptor: ShardDescriptor) -> Migration:
        ends = (descriptor.peer.gid, gid) if descriptor.state is State.PULLING else (gid, descriptor.peer.gid)
        return cls(descriptor.shard, descriptor.epoch, *ends)


@dataclass
class ShardState:
    """What one group has of a shard. The first four fields are by client key."""

    values: dict[bytes, bytes]
    versions: dict[bytes, int]  # They are 0 in a group without versions.
    left_ms: dict[bytes, int]
    fencing_tokens: dict[bytes, int]  # Each key with a TTL has one, which is 0 unless it is held as a lock.
    sessions: dict[bytes, bytes]
    participants: dict[bytes, Participant]
    last_token: int

    @classmethod
    def read(cls, machine: ShardMachine, shard: int, start: bytes, end: bytes) -> ShardState:
        state = cls({}, {}, {}, {}, {}, {}, machine.locks.last_token)
        # A split or a merge that has waited for the last chunk has already changed the descriptors.
        descriptors = [each for each in machine.ownership.descriptors.values() if each.is_complete]
        descriptors = [each for each in descriptors if overlap(each.start, each.end, start, end)]
        for item, stored in _pairs(machine, *layout.data_range(start, end)):
            key = item[1:]
            descriptor = next(each for each in descriptors if each.contains(key))
            state.values[key] = value_in(stored, machine.has_versions)
            state.versions[key] = version_in(stored, key, descriptor)
        for item, stored in _pairs(machine, *layout.expiry_range(start, end)):
            due_ms, _, state.fencing_tokens[item[1:]] = EXPIRY_ENTRY.unpack(stored)
            state.left_ms[item[1:]] = max(0, due_ms - machine.expiry.counted_ms)
        state.sessions.update(_pairs(machine, *layout.session_range(shard)))
        for item, stored in _pairs(machine, *layout.participant_range(shard)):
            _, session, number = layout.parse_participant_key(item)
            state.participants[item] = Participant.decode(session, number, stored)
        return state


def _pairs(machine: ShardMachine, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """The pairs in a range of the engine, with the changes of the step that is being applied."""
    stored = machine.engine._pairs
    pairs = {item: stored[item] for item in stored.irange(start, end, inclusive=(True, False))}
    pairs |= {item: value for item, value in machine._batch.changes.items() if start <= item < end}
    return ((item, value) for item, value in pairs.items() if value is not None)


class HandOvers:
    """Compares the two ends of each migration in one world."""

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self._configured_at: dict[int, float] = {}  # When each configuration was committed.
        # The state for each migration and attempt. It is replaced by None once it has been compared.
        self._frozen: dict[tuple[Migration, int], ShardState | None] = {}
        self._begun: set[Migration] = set()
        self._without_versions: set[Migration] = set()
        self._rewritten: set[Migration] = set()

    def on_config(self, num: int) -> None:
        self._configured_at.setdefault(num, world_time())

    def on_applied(self, machine: ShardMachine) -> None:
        """Call this after each batch of entries, because a replica may then send or request a chunk."""
        for descriptor in machine.ownership.descriptors.values():
            if descriptor.peer is not None:
                self._note(machine, descriptor)

    def forget(self, gid: int) -> None:
        """The history of the group or of the controllers ends, or a recovery rewrites it."""
        self._rewritten.update(each for each in self._begun if gid in (CONTROLLERS, each.source, each.target))

    def watch(self, machine: ShardMachine, is_current: Callable[[], bool]) -> None:
        """Wrap the two steps themselves, because later entries of their batch may change the shard."""
        freeze_shard, install_chunk = machine._freeze_shard, machine._install_chunk

        def freeze(step: pb.Step) -> bool:
            has_frozen = freeze_shard(step)
            if has_frozen and is_current():
                self._on_frozen(machine, machine.ownership.descriptors[step.shard])
            return has_frozen

        def install(chunk: pb.Install, index: int) -> tuple[list, bool]:
            descriptor = machine.ownership.descriptors.get(chunk.shard)
            before = descriptor and replace(descriptor)
            effects, is_installed = install_chunk(chunk, index)
            if is_installed and chunk.final and is_current():
                self._on_installed(machine, before)
            return effects, is_installed

        machine._freeze_shard, machine._install_chunk = freeze, install

    def _note(self, machine: ShardMachine, descriptor: ShardDescriptor) -> Migration:
        migration = Migration.of(machine.gid, descriptor)
        self._begun.add(migration)
        if not machine.has_versions:
            self._without_versions.add(migration)
        return migration

    def _on_frozen(self, machine: ShardMachine, descriptor: ShardDescriptor) -> None:
        attempt = self._note(machine, descriptor), descriptor.attempt
        if attempt not in self._frozen:  # Otherwise another replica has come first.
            self._frozen[attempt] = ShardState.read(machine, descriptor.shard, descriptor.start, descriptor.end)

    def _on_installed(self, machine: ShardMachine, before: ShardDescriptor) -> None:
        migration = self._note(machine, before)
        attempt = migration, before.attempt
        if migration in self._rewritten:
            return
        assert attempt in self._frozen, f"{migration} has ended, although its source has not frozen the shard"
        source, self._frozen[attempt] = self._frozen[attempt], None
        if source is None:
            return  # Another replica has come first.
        target = ShardState.read(machine, before.shard, before.start, before.end)
        elapsed_ms = 1000 * (world_time() - self._configured_at.get(migration.epoch, 0.0))
        has_versions = migration not in self._without_versions
        keeps_versions = has_versions and migration.epoch > machine.recovered_through
        differences = [
            *_differences("the value", source.values, target.values),
            *_version_differences(source, target, keeps_versions),
            *_deadline_differences(source, target, ROUNDING_MS + MAX_CLOCK_RATE * elapsed_ms),
            *_session_differences(source, target, machine.clock.now_ms, machine.clock.ttl_ms),
            *_participant_differences(source, target, has_versions),
        ]
        summary = f"{migration} has not handed over what its source has frozen:"
        assert not differences, "\n".join([summary, *differences[:MAX_DIFFERENCES]])
        self.counts["hand-overs compared"] += 1
        self.counts["hand-overs with TTLs"] += bool(source.left_ms)
        self.counts["hand-overs with participants"] += bool(source.participants)


def _describe(what: str, key: bytes, at_source: object, at_target: object) -> str:
    return f"{what} of {key!r} is {at_source!r} at the source, and {at_target!r} at the target"


def _differences(what: str, at_source: dict, at_target: dict) -> Iterator[str]:
    for key in sorted({*at_source, *at_target}):
        if at_source.get(key) != at_target.get(key):
            yield _describe(what, key, at_source.get(key), at_target.get(key))


def _version_differences(source: ShardState, target: ShardState, has_versions: bool) -> Iterator[str]:
    if target.last_token < source.last_token:
        yield f"the counter of versions has fallen from {source.last_token} to {target.last_token}"
    for key, version in target.versions.items():
        is_new_or_absent = version > source.last_token or not version
        if version != source.versions.get(key) and (has_versions or not is_new_or_absent):
            yield _describe("the version", key, source.versions.get(key), version)


def _deadline_differences(source: ShardState, target: ShardState, tolerance_ms: float) -> Iterator[str]:
    yield from _differences("the fencing token (None: no TTL)", source.fencing_tokens, target.fencing_tokens)
    for key, left_ms in source.left_ms.items():
        if abs(left_ms - target.left_ms.get(key, left_ms)) > tolerance_ms:
            yield _describe("the TTL in ms", key, left_ms, target.left_ms[key])


def _session_differences(source: ShardState, target: ShardState, now_ms: int, ttl_ms: int) -> Iterator[str]:
    for item, frozen in source.sessions.items():
        used_ms, arrived = used_ms_of(frozen), target.sessions.get(item)
        if arrived is None:
            is_correct = used_ms + ttl_ms < now_ms
        else:
            has_valid_date = used_ms <= used_ms_of(arrived) <= max(used_ms, now_ms)
            is_correct = has_valid_date and with_used_ms(arrived, used_ms) == frozen
        if not is_correct:
            yield _describe("the session entry", item, frozen, arrived)


def _participant_differences(source: ShardState, target: ShardState, has_versions: bool) -> Iterator[str]:
    def comparable(state: ShardState) -> dict[bytes, Participant]:
        return {item: each if has_versions else _rounded_up(each) for item, each in state.participants.items()}

    return _differences("the participant", comparable(source), comparable(target))


def _rounded_up(participant: Participant) -> Participant:
    ttls_ms = {key: max(ms, COARSE_MIN_MS) if ms > 0 else ms for key, ms in participant.ttls_ms.items()}
    return replace(participant, ttls_ms=ttls_ms)
