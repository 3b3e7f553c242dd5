"""How the feature levels of a migration's two groups decide whether TTLs stay exact or are rounded up."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.server.migration.ttls import add_ttls, remaining_ttls, round_up_prepared
from shardkv.state import layout
from shardkv.state.codec import items_of
from shardkv.state.ownership import JOURNAL, Cursor
from shardkv.state.txn.participant import Participant
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import PUT, WITH_TTL
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.ttl import COARSE_MIN_MS, pack_with_ttl
from tests.server.migration_sources import request_from
from tests.state.expiring_group import Group, TimedGroup, votes_yes
from tests.state.one_machine import LOST, learn

EXACT = Feature.EXACT_DEADLINES.level
COARSE = EXACT - 1
SESSION = b"t" * 16  # The session in which `votes_yes` prepares.
PARTICIPANT = layout.participant_key(1, SESSION, 1)


@pytest.mark.parametrize(("target_level", "ttl_ms"), [(COARSE, COARSE_MIN_MS), (EXACT, 50)])
def test_a_prepared_ttl_is_rounded_up_only_below_the_level_of_exact_deadlines(target_level, ttl_ms):
    group = TimedGroup()
    assert votes_yes(group, 1, Body(writes=((WITH_TTL, b"a", pack_with_ttl(50, PUT, b"1")),)))
    group.do(learn(LOST))
    reply = source.pull(group.machine, request_from(Cursor(JOURNAL), level=target_level), DEFAULT_OPTIONS)
    assert Participant.decode(SESSION, 1, items_of(reply)[PARTICIPANT]).ttls_ms == {b"a": ttl_ms}


def test_a_deleted_participant_stays_deleted_for_an_older_target():
    items = {PARTICIPANT: None}
    round_up_prepared(items, Group().machine.expiry, COARSE)
    assert items == {PARTICIPANT: None}


def sent_ttl_ms(source_level, target_level, uncounted_ms):
    """The time with which a key migrates that has a TTL of 5 s."""
    group, reply = Group(source_level), pb.PullReply()
    group.put(b"a", 5000)
    group.machine.set_uncounted_time_source(lambda: uncounted_ms)
    add_ttls(reply, group.machine.expiry.entries([b"a"]), group.machine.expiry, target_level)
    return reply.left_ms[0]


@pytest.mark.parametrize(("target_level", "left_ms"), [(COARSE, COARSE_MIN_MS), (EXACT, 1)])
def test_an_overdue_key_migrates_with_the_shortest_ttl_that_the_target_supports(target_level, left_ms):
    assert sent_ttl_ms(EXACT, target_level, 60_000) == left_ms


@pytest.mark.parametrize(("level", "deducted_ms"), [(COARSE, 0), (EXACT, 300)])
def test_only_a_source_with_exact_deadlines_deducts_its_uncounted_time(level, deducted_ms):
    assert sent_ttl_ms(level, EXACT, 0) - sent_ttl_ms(level, EXACT, 300) == deducted_ms


@pytest.mark.parametrize(("level", "left_ms"), [(COARSE, [5000, 0, 1000]), (EXACT, [3000, 0, 1])])
def test_only_a_target_with_exact_deadlines_deducts_its_wait(level, left_ms):
    reply = pb.PullReply(left_ms=[5000, 0, 1000])
    assert remaining_ttls(reply, Group(level).machine.expiry, 2.0) == left_ms
