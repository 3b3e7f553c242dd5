"""What the two groups of a migration deduct from TTLs, and which targets a source serves."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.server.migration.ttls import add_ttls, remaining_ttls
from shardkv.state.ownership import JOURNAL, Cursor
from shardkv.wire.kv.features import MIN_LEVEL
from tests.server.migration.migration_sources import request_from
from tests.state.expiring_group import Group
from tests.state.one_machine import LOST, learn


def sent_ttl_ms(uncounted_ms):
    """The time with which a key migrates that has a TTL of 5 s."""
    group, reply = Group(), pb.PullReply()
    group.put(b"a", 5000)
    group.machine.set_uncounted_time_source(lambda: uncounted_ms)
    add_ttls(reply, group.machine.expiry.entries([b"a"]), group.machine.expiry)
    return reply.left_ms[0]


def test_a_source_deducts_its_uncounted_time_but_leaves_an_overdue_key_a_ttl():
    assert sent_ttl_ms(0) - sent_ttl_ms(300) == 300
    assert sent_ttl_ms(60_000) == 1


def test_a_target_deducts_its_wait():
    assert remaining_ttls(pb.PullReply(left_ms=[5000, 0, 1000]), 2.0) == [3000, 0, 1]


@pytest.mark.parametrize(
    ("target_level", "expected"), [(MIN_LEVEL - 1, (False, MIN_LEVEL)), (MIN_LEVEL, (True, 0))]
)
def test_a_source_serves_no_target_below_the_minimum_level(target_level, expected):
    group = Group()
    group.do(learn(LOST))
    reply = source.pull(group.machine, request_from(Cursor(JOURNAL), level=target_level), DEFAULT_OPTIONS)
    assert (reply.ready, reply.needs_level) == expected
