"""The headers of values in the tables of a migration, in rebuilt backups, and in validated ranges."""

from shardkv.server.reads.validation import validate_reads
from shardkv.state.values import HEADER, MARKER
from shardkv.wire.kv import transactions
from shardkv.wire.kv.frames import PUT
from shardkv_addons.backup.restoring.restore import RebuiltGroup
from tests.state.versioned_groups import Groups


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
