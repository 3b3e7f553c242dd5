"""The participant's fast path (`state/txn/fast_path.py`) behaves exactly like the general rules."""

from copy import deepcopy
from random import Random

import pytest

from shardkv.state import commands, deduplication
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.txn import fast_path, participant
from shardkv.state.txn.group_participants import GroupParticipants
from shardkv.state.txn.participant import PREPARED
from shardkv.state.writes import FrameWriter
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import PREPARE, PUT, SETTLE, Section
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    fingerprint_of_pairs,
    pack,
    pack_prepare,
    pack_resolve,
)
from tests.helpers.cases import cases
from tests.sim.environment.disk import SimDisk
from tests.state.histories import SEEDS, Operation, digest, history
from tests.state.one_machine import CREATED, entry, learn, member

pytestmark = pytest.mark.costly


# Each history reaches one of these limits, which are normally far higher.
BOUNDS = {"MAX_SEQ_WINDOW": 12, "MAX_SHARD_BYTES": 9000, "MAX_PARTICIPANT_BYTES": 1300}
# What `python -m tests.state.histories` prints with the code of commit 5ca526b.
RELEASED = (
    "d9299dea176fa316 c802cc1ffa01d48e c2c92e8b69767f7e 48c6e890bef6d13c 54cf344870b13789 8eb552ca1d9311c6"
)
PUT_A = Body(writes=((PUT, b"a", b"1"),))
AFTER_RANGE = Body(ranges=((b"b", b"c", fingerprint_of_pairs([])),), writes=((PUT, b"a", b"2"),))


@pytest.mark.parametrize("seed", cases([*SEEDS[::2], *SEEDS[1::2]], fast=1))
def test_the_fast_path_votes_and_commits_like_the_general_rules(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise replicas of different versions would diverge during an upgrade."""
    monkeypatch.setattr(deduplication, "COPY_PAGE_SESSIONS", 1)
    name, bound = list(BOUNDS.items())[seed // 2]
    users = [module for module in (fast_path, participant) if hasattr(module, name)]
    assert users
    for module in users:
        monkeypatch.setattr(module, name, bound)
    apply, grown = GroupParticipants.apply, list[int]()

    def counted(
        self: GroupParticipants, descriptor: ShardDescriptor, section: Section, writing: FrameWriter
    ) -> list[bytes]:
        replies = apply(self, descriptor, section, writing)
        grown.append(writing.charged_bytes)  # This size decides whether the remainder of a frame is deferred.
        if (parts := self.by_shard.get(descriptor.shard)) is not None:
            assert parts.bytes == sum(part.size for part in deepcopy(parts))
            assert [each[2] for each in parts.states()] == [part.state for part in deepcopy(parts)]
            undecided = [part.issued_ms for part in deepcopy(parts) if part.state is PREPARED]
            assert list(parts.prepared_issue_times_ms()) == undecided
        return replies

    monkeypatch.setattr(GroupParticipants, "apply", counted)
    quick, quick_grown = history(seed), grown.copy()
    grown.clear()
    monkeypatch.setattr(GroupParticipants, "_may_use_fast_path", lambda self, descriptor: False)
    assert (quick, quick_grown) == (history(seed), grown)


def test_the_state_equals_that_of_replicas_of_the_last_release() -> None:
    """Both may be in one group during an upgrade. Feature levels 0 and 1 are released, so this never
    changes.
    """
    assert [digest(history(seed)) for seed in SEEDS] == RELEASED.split()


def part(number: int, body: Body = PUT_A, first: int = 0, issued_ms: int = 1000) -> Operation:
    """One of two participants of a transaction."""
    whole = ParticipantList(first or number, ((b"a", b"b"), (b"y", b"z")))
    return number, PREPARE, body.keys[0], pack_prepare(Prepare(issued_ms, whole, pack(body)))


def commit(number: int, key: bytes = b"a") -> Operation:
    return number, SETTLE, key, pack_resolve(ResolveAction.COMMIT, 1000)


# The first participant of a session never takes the fast path. Each frame is its `acked_below` and its
# operations.
SITUATIONS: dict[str, list[tuple[int, list[Operation]]]] = {
    "a late copy of an acknowledged part": [
        (1, [part(1)]),
        (1, [commit(1), part(2), commit(2)]),
        (9, [part(9), commit(9)]),
        (9, [part(2)]),
    ],
    "a number behind those of its transaction": [(1, [part(1), commit(1)]), (1, [part(4, first=2)])],
    "a later part for the same key, which has read a range": [
        (1, [part(1), commit(1)]),
        (1, [part(2), commit(2), part(3, AFTER_RANGE), commit(3), part(4), commit(4)]),
    ],
    "the number of an ordinary write": [(1, [part(1), commit(1)]), (1, [(2, PUT, b"c", b"")]), (1, [part(2)])],
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_rare_cases_fall_back_to_the_general_rules(situation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Random logs may miss these cases, but replicas of different versions must agree on them."""

    def scenario() -> list[object]:
        machine = member(MemoryEngine(SimDisk(Random(1)).open()))
        machine.apply([entry(1, learn(CREATED))])
        outputs: list[object] = []
        for index, (acked, operations) in enumerate(SITUATIONS[situation], 2):
            seqs, kinds, keys, values = zip(*operations, strict=True)
            section = frames.pack_section(1, b"s" * 16, acked, bytes(kinds), seqs, keys, values)
            frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=3)
            outputs += machine.apply([entry(index, commands.frame(frame, 1 << 20))])
            outputs.append(machine.change_buffer.changes_after([(b"", b"")], index - 1, 0, 1 << 20).changes)
        return [*outputs, list(machine.engine.scan(b"", b"\xff"))]

    quick = scenario()
    monkeypatch.setattr(GroupParticipants, "_may_use_fast_path", lambda self, descriptor: False)
    assert quick == scenario()
