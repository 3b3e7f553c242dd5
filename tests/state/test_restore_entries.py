"""The log entries of a restore at one shard: who holds its lock, and which chunks it accepts."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import Group, Merge, Move
from shardkv.state import commands
from shardkv.state.change_buffer import RangeRestored
from shardkv.state.locks import token_ceiling
from shardkv.state.restore_steps import CHUNK_WINDOW, list_restore_locks
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.ttl import COARSE_MIN_MS, pack_ttl_and_token
from tests.state.driven_machine import CREATE_LEFT, LOSE_LEFT, DrivenMachine, put
from tests.state.one_machine import ONE, TWO

BEGIN, BEAT, SEAL, END = pb.RestoreStep.BEGIN, pb.RestoreStep.BEAT, pb.RestoreStep.SEAL, pb.RestoreStep.END
Reply = pb.RestoreReply
GAIN_RIGHT = Move(2, b"m", b"", TWO, ONE)


def restoring(level: int = Feature.TABLES.level) -> DrivenMachine:
    """A group in which the run "first" has locked shard 1."""
    group = DrivenMachine(level=level)
    assert group.restore_step(BEGIN).outcome == Reply.DONE
    return group


def send_chunk(group: DrivenMachine, table_data: bytes = b"", **fields) -> int:
    chunk = pb.RestoreChunk(**{"shard": 1, "run": "first"} | fields)
    command = commands.with_table(table_data, commands.restore_chunk(chunk.SerializeToString()))
    return Reply.FromString(group.log(command)).outcome


def send_page(group: DrivenMachine, *items: bytes, value: bytes = b"1", **fields) -> int:
    return send_chunk(group, page=frames.pack_page(True, b"", [(item, value) for item in items]), **fields)


def send_table(group: DrivenMachine, first: bytes, last: bytes, **fields) -> int:
    return send_chunk(group, b"file", table=pb.Table(first=first, last=last), **fields)


# ---- The lock


def test_a_restore_does_not_begin_in_a_shard_that_is_missing_migrating_or_about_to_change() -> None:
    group = DrivenMachine(moves=(CREATE_LEFT, GAIN_RIGHT))
    assert group.restore_step(BEGIN, shard=9).outcome == Reply.NOT_SERVED
    assert group.restore_step(BEGIN, shard=2).outcome == Reply.NOT_SERVED
    group.learn(merge=Merge(1, 2, holder=1))
    assert group.restore_step(BEGIN, shard=1).outcome == Reply.NOT_SERVED


def test_a_restore_does_not_begin_in_a_shard_with_data_or_a_prepared_transaction() -> None:
    group = DrivenMachine()
    group.prepare(Body(writes=(put(b"a"),)))
    group.write(put(b"x"), shard=2)
    assert group.restore_step(BEGIN, shard=1).outcome == Reply.NOT_SERVED
    assert group.restore_step(BEGIN, shard=2).outcome == Reply.HAS_DATA


@pytest.mark.parametrize("mismatch", [{"over_run": "third"}, {"over_beat": 1}, {"generation": 1}])
def test_a_takeover_names_the_last_heartbeat_and_deletes_the_restored_keys(mismatch) -> None:
    group = restoring()
    send_page(group, b"da")
    send_page(group, b"xa", value=pack_ttl_and_token(5000, 0), number=1, ttls=True)
    takeover = {"run": "second", "generation": 2, "over_run": "first", "over_beat": 0}
    rejection = group.restore_step(BEGIN, **takeover | mismatch)
    assert (rejection.outcome, rejection.fence.run) == (Reply.OTHER_RUN, "first")
    assert group.has_ttl(b"a")
    assert group.restore_step(BEGIN, **takeover).outcome == Reply.DONE
    assert group.keys() == []
    assert not group.has_ttl(b"a")


@pytest.mark.parametrize(
    ("fields", "outcome", "outcome_of_end"),
    [
        ({"run": "second"}, Reply.OTHER_RUN, Reply.OTHER_RUN),
        ({"shard": 2}, Reply.OTHER_RUN, Reply.DONE),
        ({"shard": 9}, Reply.NOT_SERVED, Reply.DONE),
    ],
)
def test_a_run_changes_nothing_where_it_holds_no_lock(fields, outcome, outcome_of_end) -> None:
    group = restoring()
    lock = group.descriptor().restore_lock
    assert send_page(group, b"da", **fields) == outcome
    assert group.restore_step(SEAL, **fields).outcome == outcome
    assert group.restore_step(END, **fields).outcome == outcome_of_end
    assert group.descriptor().restore_lock == lock


def test_a_restore_ends_only_after_a_seal_that_counts_all_chunks() -> None:
    group = restoring()
    send_page(group, b"db", number=1)
    assert group.restore_step(SEAL, chunks=0).outcome == Reply.INCOMPLETE
    send_page(group, b"da", number=0)
    assert group.restore_step(SEAL, chunks=3).outcome == Reply.INCOMPLETE
    assert group.restore_step(BEAT).outcome == Reply.DONE
    assert group.restore_step(END).outcome == Reply.INCOMPLETE
    assert group.restore_step(SEAL, chunks=2).outcome == Reply.DONE
    assert group.restore_step(BEAT).fence.sealed
    assert send_page(group, b"dc", number=2) == Reply.MALFORMED
    assert group.restore_step(END).outcome == Reply.DONE


def test_a_delayed_begin_of_a_finished_restore_does_not_lock_the_shard_again() -> None:
    group = restoring()
    group.restore_step(SEAL)
    group.restore_step(END)
    rejection = group.restore_step(BEGIN, generation=1)
    assert (rejection.outcome, rejection.fence.generation) == (Reply.OTHER_RUN, 1)
    assert group.restore_step(BEGIN, generation=2).outcome == Reply.DONE


def test_only_the_release_of_the_lock_ends_the_watches_of_the_shard() -> None:
    group = restoring()

    def events_of(kind) -> list:
        before = group.index
        group.restore_step(kind)
        page = group.machine.change_buffer.changes_after([(b"", b"")], before, 0, 1000)
        return [event for _, event in page.ended]

    assert events_of(SEAL) == []
    assert events_of(END) == [RangeRestored(b"", b"m")]
    assert events_of(END) == []


@pytest.mark.parametrize(
    ("level", "token"),
    [(Feature.TOKEN_CEILING.level - 1, 42), (Feature.TOKEN_CEILING.level, token_ceiling(9000))],
)
def test_a_successful_seal_skips_the_tokens_that_the_old_cluster_may_have_issued(level, token) -> None:
    group = restoring(level)
    group.wall_ms = 9000
    group.restore_step(SEAL, chunks=1, last_fence=42)
    assert group.machine.locks.last_token == 0
    group.restore_step(SEAL, chunks=0, last_fence=42)
    assert group.machine.locks.last_token == token


def test_the_list_of_locks_names_the_sources_of_incoming_shards() -> None:
    group = DrivenMachine(moves=(CREATE_LEFT, GAIN_RIGHT))
    group.restore_step(BEGIN)
    group.learn(moves=(LOSE_LEFT,))
    group.learn(moves=(Move(1, b"", b"m", Group(3, ("c:1",), 1), ONE),))
    reply = list_restore_locks(group.machine.ownership)
    assert [(each.shard, each.fence.run) for each in reply.fenced] == [(1, "first")]
    assert {source.gid for source in reply.givers} == {2, 3}


# ---- Chunks


@pytest.mark.parametrize("number", [0, CHUNK_WINDOW - 1])
def test_a_chunk_in_the_window_is_installed_once(number) -> None:
    group = restoring()
    assert send_page(group, b"dc", number=CHUNK_WINDOW) == Reply.TOO_FAR
    assert send_page(group, b"da", number=number) == Reply.DONE
    assert send_page(group, b"db", number=number) == Reply.DONE
    assert group.keys() == [b"a"]


@pytest.mark.parametrize("items", [[], [b"d"], [b"da", b"dm"], [b"db", b"da"], [b"da", b"da"]])
def test_a_page_must_have_ascending_keys_of_its_shard(items) -> None:
    group = restoring()
    assert send_page(group, *items) == Reply.MALFORMED
    assert send_page(group, b"d\0", b"dl") == Reply.DONE


def test_a_page_must_not_begin_below_its_shard() -> None:
    group = restoring()
    group.restore_step(BEGIN, shard=2)
    assert send_page(group, b"dl", shard=2) == Reply.MALFORMED
    assert send_page(group, b"dm", shard=2) == Reply.DONE


@pytest.mark.parametrize(
    ("ttl_ms", "outcome"), [(COARSE_MIN_MS - 1, Reply.MALFORMED), (COARSE_MIN_MS, Reply.DONE)]
)
def test_a_restored_ttl_must_be_long_enough_for_the_feature_level(ttl_ms, outcome) -> None:
    group = restoring(Feature.TTLS.level)
    assert send_page(group, b"xa", value=pack_ttl_and_token(ttl_ms, 0), ttls=True) == outcome


@pytest.mark.parametrize(("first", "last"), [(b"db", b"dc"), (b"dd", b"dc"), (b"dc", b"dm")])
def test_a_table_must_follow_all_earlier_chunks_and_keys_within_its_shard(first, last) -> None:
    group = restoring()
    began_at = group.index
    assert send_table(group, b"dc", b"dd", number=1) == Reply.TOO_FAR
    send_page(group, b"db")
    assert send_table(group, first, last, number=1) == Reply.MALFORMED
    assert send_table(group, b"db\0", b"db\0", number=1) == Reply.DONE
    assert group.engine.ingests == [(b"file", began_at)]


def test_a_restore_that_began_without_tables_accepts_none_after_an_upgrade() -> None:
    group = restoring(Feature.TABLES.level - 1)
    group.log(commands.raise_level(Feature.TABLES.level))
    send_page(group, b"da")
    assert send_table(group, b"db", b"dc", number=1) == Reply.MALFORMED
