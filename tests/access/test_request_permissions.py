"""What the authorizer reads from a request: the permission that it needs, its ranges, and its audit line."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.access.audit import describe_admin
from shardkv.access.payloads import restrict_footprint
from shardkv.access.unary import BATCH_READS, login_in, permission_for
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Role, User
from shardkv.wire.calls import Permission
from shardkv.wire.kv import wait_queue
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.transactions import Body, pack, unpack
from shardkv.wire.kv.wait_queue import READ_COVER

READ, WRITE = Permission.READ, Permission.WRITE


@pytest.mark.parametrize(
    ("operations", "permission"),
    [(["get"], READ), (sorted(BATCH_READS), READ), (["get", "put"], WRITE), ([], WRITE)],
)
def test_a_batch_needs_the_permission_to_write_unless_it_consists_of_reads(operations, permission):
    request = pb.BatchRequest(operations=[{name: {}} for name in operations])
    assert permission_for("/shardkv.shardkv.KV/Batch", request) is permission


@pytest.mark.parametrize(
    ("transaction", "permission"),
    [
        (None, READ),
        (pb.TxnRequest(read=[b"k"]), READ),
        (pb.TxnRequest(read=[b"k"], write=[{"key": b"k", "expect_version": 1}]), READ),
        (pb.TxnRequest(read=[b"k"], write=[{"key": b"k", "add": 1}]), WRITE),
        (pb.TxnRequest(write=[{"key": b"k", "expect_version": 1}]), WRITE),
    ],
    ids=["not received yet", "a read", "a read with a condition", "a write", "no read"],
)
def test_a_transaction_needs_the_permission_to_write_unless_it_only_reads(transaction, permission):
    assert permission_for("/shardkv.shardkv.KV/Txn", transaction) is permission


def test_a_call_without_metadata_has_no_login():
    assert login_in(None) is None


@pytest.mark.parametrize(
    ("prefixes", "cover", "cut"),
    [
        ((b"b",), (b"a", b"b"), []),
        ((b"b",), (b"c", b"d"), []),
        ((b"b",), (b"a", b""), [(b"b", b"c")]),
        ((b"b", b"b/inner"), (b"a", b"z"), [(b"b", b"c")]),
        ((b"\xff",), (b"a", b"\xff5"), [(b"\xff", b"\xff5")]),
        ((b"\xff",), (b"a", b""), [(b"\xff", b"")]),
        ((b"\xff",), (b"a", b"b"), []),
    ],
)
def test_a_cover_is_cut_to_its_overlaps_with_the_users_prefixes(prefixes, cover, cut):
    footprint = pack(Body(ranges=((*cover, READ_COVER),), writes=((PUT, prefixes[0], b""),)))
    payload = wait_queue.pack_request(wait_queue.Request(wait_queue.Action.WAIT, bytes(16), 0, footprint))
    restricted = wait_queue.unpack_request(restrict_footprint(User("u", Role.READ_WRITE, prefixes), payload))
    assert list(unpack(restricted.footprint).ranges) == [(*each, READ_COVER) for each in cut]


@pytest.mark.parametrize(("force", "command"), [(False, "revoke"), (True, "revoke --force")])
def test_the_audit_log_names_each_revoked_certificate_and_its_holder(force, command):
    revoke = ctl.Revoke(
        certificates=[{"serial": "0a", "user": "app"}, {"serial": "0b", "host": "db1"}], force=force
    )
    line = describe_admin(ctl.AdminRequest(revoke=revoke.SerializeToString()))
    assert line == f"{command}: 0a of app, 0b of db1"
