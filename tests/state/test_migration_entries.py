"""What the log entries of a migration, a rebuilt map or a recovery do to one group's engine."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler.shard_map import Merge, Shard
from shardkv.state import commands, journal, layout
from shardkv.state.expiry import GRACE_MS
from shardkv.state.locks import token_ceiling
from shardkv.state.machine import recovery_command
from shardkv.state.ownership import DATA, JOURNAL, SESSIONS, Cursor
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import NO_SESSION
from tests.state.driven_machine import (
    CREATE_LEFT,
    GAIN_LEFT,
    IN_JOURNAL,
    LOSE_LEFT,
    DrivenMachine,
    put,
    put_with_ttl,
)
from tests.state.one_machine import entry, learn

PAIRS = [(layout.data_key(b"a"), b"1")]
AT_B = Cursor(DATA, layout.data_key(b"b"))


@pytest.fixture
def target() -> DrivenMachine:
    return DrivenMachine(moves=(GAIN_LEFT,))


# ---- The target


@pytest.mark.parametrize("mismatch", [{"shard": 9}, {"epoch": 2}, {"attempt": 1}, {"start": AT_B}])
def test_a_chunk_must_continue_the_current_attempt_at_its_cursor(target, mismatch) -> None:
    assert not target.install(PAIRS, **mismatch)
    assert target.keys() == []
    assert target.install(PAIRS)
    assert target.keys() == [b"a"]


def test_a_repeated_chunk_does_not_overwrite_a_shard_that_is_served(target) -> None:
    target.install(PAIRS, final=True)
    target.write(put(b"a", b"later"))
    assert not target.install(PAIRS, final=True)
    assert target.value(b"a") == b"later"


def test_a_key_from_the_journal_loses_the_ttl_of_its_earlier_copy(target) -> None:
    target.install(PAIRS, to=AT_B, left_ms=[5000])
    assert target.has_ttl(b"a")
    target.install(PAIRS, start=AT_B, to=IN_JOURNAL)
    assert not target.has_ttl(b"a")


@pytest.mark.parametrize("first_has_base_versions", [False, True])
def test_keys_keep_their_versions_only_if_all_chunks_have_base_versions(
    target, first_has_base_versions
) -> None:
    base_versions = [pb.Floor(version=7)]
    target.install(PAIRS, floors=base_versions if first_has_base_versions else [])
    target.install(start=IN_JOURNAL, floors=base_versions, final=True)
    assert target.machine.version_of(b"a") == (
        7 if first_has_base_versions else target.machine.locks.last_token
    )


def test_a_target_without_versions_ignores_base_versions() -> None:
    target = DrivenMachine((GAIN_LEFT,), Feature.VERSIONS.level - 1)
    target.install(PAIRS, floors=[pb.Floor(version=7)], final=True)
    assert target.descriptor().base_versions == ()


@pytest.mark.parametrize(("level", "grace_ms"), [(Feature.TTLS.level - 1, 0), (Feature.TTLS.level, GRACE_MS)])
def test_an_arrived_shard_has_a_grace_period_once_keys_can_expire(level, grace_ms) -> None:
    target = DrivenMachine((GAIN_LEFT,), level)
    target.install(final=True)
    assert target.descriptor().grace_until_ms == grace_ms


def test_a_key_that_is_due_during_the_copy_expires_when_its_shard_is_served(target) -> None:
    target.install(PAIRS, left_ms=[1])
    for _ in range(3):
        target.log(commands.tick(1000, 10))
    assert target.keys() == [b"a"]
    target.install(start=IN_JOURNAL, final=True)
    target.log(commands.tick(0, 10))
    assert target.keys() == []


def test_announced_tables_get_a_prepared_range_and_wait_for_a_durable_descriptor(target) -> None:
    began_at = target.index
    target.install(to=AT_B, announces_tables=True)
    target.install(start=AT_B, table=pb.Table(first=b"db", last=b"dc"), table_data=b"file")
    assert target.engine.prepared_ranges == [layout.data_range(b"", b"m")]
    assert target.engine.ingests == [(b"file", began_at)]


@pytest.mark.parametrize(
    ("cursor", "kept"), [(Cursor(SESSIONS, b"s1"), []), (AT_B, [b"a"]), (Cursor(JOURNAL), [b"a", b"b", b"c"])]
)
def test_a_restart_deletes_ingested_keys_that_are_ahead_of_the_cursor(cursor, kept) -> None:
    target = DrivenMachine((GAIN_LEFT,), Feature.TABLES.level)
    target.install(to=cursor)
    target.engine.write([], {b"da": b"1", b"db": b"1", b"dc": b"1"}, target.engine.applied)
    target.restart()
    assert target.keys() == kept


# ---- The source


def test_a_release_deletes_the_data_ttls_and_sessions_and_frees_their_space() -> None:
    source = DrivenMachine()
    source.learn(moves=(LOSE_LEFT,))
    source.write(put_with_ttl(b"a"))
    source.log(commands.freeze(1, 2))
    source.log(commands.release(1, 2))
    ranges = {layout.data_range(b"", b"m"), layout.expiry_range(b"", b"m"), layout.session_range(1)}
    assert [item for each in ranges for item in source.engine.keys(*each)] == []
    assert set(source.engine.reclaimed) == ranges


def test_a_shard_that_is_taken_back_keeps_its_data_but_not_its_journal() -> None:
    source = DrivenMachine(level=0)
    source.learn(moves=(LOSE_LEFT,))
    source.write(put(b"a"))
    source.learn(moves=(GAIN_LEFT,))
    source.log(commands.take_back_unfrozen(1, 2))
    assert source.keys() == [b"a"]
    assert source.journaled() == []
    assert not list(source.engine.keys(*layout.journal_index_range(1)))


@pytest.mark.parametrize(
    ("level", "positions"), [(Feature.PACKED_PAGES.level - 1, [4]), (Feature.PACKED_PAGES.level, [0, 1, 4])]
)
def test_a_journal_repeats_a_key_only_while_it_groups_changes(monkeypatch, level, positions) -> None:
    monkeypatch.setattr(journal, "MAX_GROUPED_CHANGES", 2)
    source = DrivenMachine(level=level)
    source.learn(moves=(LOSE_LEFT,))
    for _ in range(5):
        source.write(put(b"a"), session=NO_SESSION)
    assert list(journal.since(source.engine, 1, 0)) == [(position, b"da") for position in positions]


# ---- Merges, rebuilt maps and recoveries


def test_a_put_removes_a_ttl_that_a_merge_has_brought_into_its_shard() -> None:
    group = DrivenMachine()
    group.write(put_with_ttl(b"x"), shard=2)
    group.write(put(b"a"), shard=1)
    group.learn(merge=Merge(1, 2, holder=1))
    group.write(put(b"x"), shard=1)
    assert not group.has_ttl(b"x")


@pytest.mark.parametrize(("move", "skips"), [(GAIN_LEFT, False), (CREATE_LEFT, True)])
def test_a_rebuilt_map_skips_to_the_token_ceiling_only_if_a_shard_is_lost(move, skips) -> None:
    group = DrivenMachine(moves=(), level=Feature.TOKEN_CEILING.level)
    group.wall_ms = 9000
    group.learn(initial=(Shard(1, b"", b"m"), Shard(2, b"m", b"")), moves=(move,))
    assert group.machine.locks.last_token == (token_ceiling(9000) if skips else 0)


RAISES_LEVEL = entry(3, commands.raise_level(Feature.TTLS.level))


@pytest.mark.parametrize(
    ("level", "unapplied", "skips"),
    [
        (Feature.TTLS.level, [], True),
        (0, [RAISES_LEVEL], True),
        (0, [entry(3, learn())], False),
        (0, [Entry(3, 1, EntryKind.MEMBERSHIP, RAISES_LEVEL.data)], False),
    ],
)
def test_a_recovery_skips_tokens_only_if_the_group_can_have_issued_some(level, unapplied, skips) -> None:
    command = recovery_command(DrivenMachine(level=level).machine, unapplied)
    assert command[STAMP.size :] == (commands.skip_tokens() if skips else learn())
