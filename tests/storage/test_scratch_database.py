"""The partitions of a scratch database behave like separate engines, and share a bounded number of files."""

import re
from contextlib import closing
from dataclasses import replace
from random import Random

import psutil
import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage import scratch_database
from shardkv.storage.scratch_database import Partition, ScratchDatabase
from shardkv_addons.backup.restoring.cluster_writer import table_writer
from tests.check.sources import ROOT

KEYS = [b"\0", b"a", b"d", b"d\xff\xff", b"p", b"p\0\0\0", b"p\0\0\1", b"z"]
APPLIED = SnapshotMeta(1, 1)


@pytest.fixture
def database(tmp_path, monkeypatch):
    small = replace(scratch_database.OPTIONS, open_files=20, write_buffer_bytes=1 << 20)
    monkeypatch.setattr(scratch_database, "OPTIONS", small)
    monkeypatch.setattr(scratch_database, "LOADED_TABLE_BYTES", 10_000)
    with closing(ScratchDatabase(tmp_path)) as database:
        yield database


def test_each_partition_behaves_like_a_dict_of_its_own(database):
    rng, models = Random(1), {}
    for loaded_keys in KEYS, [], KEYS[::2]:
        partition = database.new_partition()
        models[partition] = {key: rng.randbytes(4) for key in loaded_keys}
        partition.load(list(models[partition].items()))
        partition.finish_loading(APPLIED)
        assert partition.applied == APPLIED
    for index in range(2, 200):
        partition, model = rng.choice(list(models.items()))
        start, end = sorted(rng.sample([b"", *KEYS, b"\xff"], 2))
        pairs = sorted((key, value) for key, value in model.items() if value and start <= key < end)
        assert list(partition.scan(start, end)) == pairs
        assert list(partition.scan_back(start, end)) == pairs[::-1]
        assert list(partition.keys(start, end)) == [key for key, _ in pairs]
        assert partition.multi_get(KEYS) == list(map(partition.get, KEYS)) == list(map(model.get, KEYS))

        changes = {key: rng.choice([None, rng.randbytes(4)]) for key in rng.sample(KEYS, 4)}
        partition.write([(start, end)], changes, SnapshotMeta(index, 1))
        model |= {key: None for key, _ in pairs} | changes
        assert [each for each in models if each.applied.index == index] == [partition]


def test_a_table_from_the_log_goes_into_its_partition(database):
    other, partition = database.new_partition(), database.new_partition()
    with closing(table_writer()) as writer:
        writer.add({b"da": b"1", b"db": b"2"})
        partition.ingest(writer.finish(), b"e", 0)
    assert dict(partition.scan(b"", b"\xff")) == {b"da": b"1", b"db": b"2"}
    assert not dict(other.scan(b"", b"\xff"))


def test_a_partition_has_all_that_a_state_machine_needs_to_apply_entries():
    sources = [*(ROOT / "shardkv/state").rglob("*.py"), ROOT / "shardkv/storage/engine.py"]
    called = {name for path in sources for name in re.findall(r"engine\.(\w+)\(", path.read_text())}
    assert called - set(dir(Partition)) == {"close", "flush", "install", "open_sink", "open_snapshot"}


def test_a_full_disk_is_reported_as_such(database, monkeypatch):
    def fail(options):
        raise Exception("IO error: No space left on device: While appending to file")

    monkeypatch.setattr(scratch_database, "SstFileWriter", fail)
    with pytest.raises(OSError, match="No space left"):
        database.new_partition().load([(b"k", b"v")])


def most_open_files_of_a_scan(partition, directory):
    most = 0
    for position, _ in enumerate(partition.scan(b"", b"\xff")):
        if position % 100 == 0:
            most = max(most, sum(str(directory) in file.path for file in psutil.Process().open_files()))
    return most


@pytest.mark.costly
@pytest.mark.parametrize("tables", [12, 120])
def test_the_open_files_do_not_grow_with_the_loaded_data(database, tmp_path, tables):
    partition = database.new_partition()
    for table in range(tables):
        partition.load([(b"d%03d/%02d" % (table, number), bytes(1000)) for number in range(20)])
    partition.finish_loading(APPLIED)
    assert len(list(tmp_path.rglob("*.sst"))) == tables
    assert most_open_files_of_a_scan(partition, tmp_path) <= 20


@pytest.mark.costly
@pytest.mark.parametrize("megabytes", [10, 100])
def test_the_open_files_do_not_grow_with_the_replayed_writes(database, tmp_path, megabytes):
    partition, rng = database.new_partition(), Random(1)
    for _ in range(megabytes * 20):
        partition.write([], {b"d%d" % rng.randrange(200): bytes(50_000)}, APPLIED)
    # Each megabyte makes a table. If compactions lag, RocksDB stops the writes at 36 tables in level 0.
    assert most_open_files_of_a_scan(partition, tmp_path) <= 20 + 36
