"""The headers of values in the tables of a migration, in rebuilt backups, and in validated ranges."""

from __future__ import annotations

import asyncio
from unittest import mock

from shardkv import shardkv_pb2 as pb
from shardkv.backup.restoring.restore import RebuiltGroup
from shardkv.server.migration import source
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.server.reads.validation import validate_reads
from shardkv.state.codec import cursor_to_pb
from shardkv.state.ownership import DATA, Cursor
from shardkv.state.values import HEADER, MARKER
from shardkv.wire.kv import transactions
from shardkv.wire.kv.frames import PUT
from tests.state.versioned_groups import Groups


def test_a_table_for_a_lower_level_has_no_headers():
    groups, writer = Groups(6, 5), mock.Mock(**{"finish.return_value": None})
    groups.write(PUT, b"k", b"value")
    _, shard, epoch = groups.begin_move(b"k", 2)
    start = {"from": cursor_to_pb(Cursor(DATA)), "shard": shard, "epoch": epoch}
    request = pb.PullRequest(gid=1, joined=1, can_finish=True, level=5, table_pages=1, **start)
    with mock.patch.object(groups.machine(1).engine, "table_writer", return_value=writer):
        asyncio.run(source.pull_table(groups.machine(1), request, DEFAULT_OPTIONS, lambda: None))
    writer.add.assert_called_once_with({b"dk": b"value"})


def test_the_write_of_an_undecided_transaction_may_imitate_a_header():
    groups, imitation = Groups(6), HEADER.pack(MARKER, 7) + b"value"
    rebuilt = RebuiltGroup.__new__(RebuiltGroup)
    rebuilt.machine, rebuilt._engine = groups.machine(1), groups.machine(1).engine
    rebuilt.write({b"dk": imitation, b"ddeleted": None, b"xother": b"the record of a TTL"})
    assert groups.read(b"k")[0] == imitation
    assert groups.machine(1).engine.get(b"xother") == b"the record of a TTL", "only values have headers"


def test_a_read_only_transaction_compares_a_range_without_its_headers():
    groups = Groups(6)
    groups.write(PUT, b"k", b"value")
    body = transactions.Body((), ((b"a", b"z", transactions.fingerprint_of_pairs([(b"k", b"value")])),))
    request = transactions.pack_comparison(transactions.NO_LOG_POSITION, transactions.pack(body))
    assert validate_reads(groups.machine(1), request, lambda _: None)[1][0] == transactions.AS_EXPECTED
