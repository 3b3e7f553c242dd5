"""Which writes a group accepts while its disks are LOW."""

from random import Random

import pytest

from shardkv.client.queues.keys import QueueKeys, claim_key, new_stamp, stamp_key
from shardkv.server.writes.low_space import is_accepted_on_low_space
from shardkv.wire.kv.frames import APPEND, DELETE, EXPIRE, INCR, PUT, TRANSACTIONS, WITH_TTL
from shardkv.wire.kv.transactions import (
    PREPARES,
    PUT_KEEP_TTL,
    Body,
    ParticipantList,
    Prepare,
    pack,
    pack_prepare,
)
from shardkv.wire.kv.ttl import pack_ttl, pack_with_ttl

KEYS = QueueKeys(b"line\nbreak/q")
JOB = KEYS.jobs.key(1 << 60, "a" * 20)
LONGEST_STAMP = new_stamp(999_999_999, Random(0))
DELETION = (DELETE, b"k", b"")

ACCEPTED = [
    (),
    (DELETION, (EXPIRE, b"l", pack_ttl(1000))),
    ((WITH_TTL, claim_key(JOB), pack_with_ttl(2000, PUT, b"")), (PUT, stamp_key(JOB), LONGEST_STAMP)),
    ((WITH_TTL, stamp_key(JOB), pack_with_ttl(2000, PUT, LONGEST_STAMP)),),
]
REJECTED = [
    (PUT, b"k", b""),
    (PUT_KEEP_TTL, b"k", b""),
    (INCR, b"k", b"1"),
    (WITH_TTL, b"k", pack_with_ttl(2000, PUT, b"")),
    (PUT, JOB, b""),
    (PUT, stamp_key(JOB), LONGEST_STAMP + b"0"),
    (APPEND, stamp_key(JOB), b"0"),
    (PUT, stamp_key(JOB) + b"\n", b""),
    (PUT, stamp_key(JOB + b"0"), b""),
    (PUT, stamp_key(KEYS.buried_key(JOB)), b""),
]


def is_accepted(kind, writes, absent_key=b"read"):
    body = pack(Body(expected=((absent_key, None),), writes=writes))
    if kind in PREPARES:
        body = pack_prepare(Prepare(1, ParticipantList(1, ((b"a", b"z"),)), body))
    return is_accepted_on_low_space(kind, body)


@pytest.mark.parametrize("kind", sorted(TRANSACTIONS | PREPARES))
def test_a_transaction_may_store_only_claims_and_stamps(kind):
    for writes in ACCEPTED:
        assert is_accepted(kind, writes), writes
    for write in REJECTED:
        assert not is_accepted(kind, (DELETION, write)), write
    assert not is_accepted_on_low_space(kind, b"malformed")


@pytest.mark.parametrize("kind", sorted(TRANSACTIONS | PREPARES))
def test_a_claim_can_be_renewed_but_not_taken(kind):
    writes = ((WITH_TTL, claim_key(JOB), pack_with_ttl(2000, PUT, b"")),)
    assert is_accepted(kind, writes, absent_key=stamp_key(JOB))
    assert not is_accepted(kind, writes, absent_key=claim_key(JOB))


def test_a_single_write_may_store_nothing():
    assert is_accepted_on_low_space(DELETE, b"") and not is_accepted_on_low_space(PUT, b"")
