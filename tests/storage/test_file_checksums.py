"""What SUMS covers and which changes it allows, on plain files without a database."""

import hashlib
from random import Random

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.storage.checksums import HASH_BYTES, PIECE_BYTES, TAIL_BYTES, Checksums, hash_file, hash_tail
from shardkv.storage.database import ROCKSDICT_CONFIG

TABLE = "000009.sst"
MANIFEST = "MANIFEST-000005"


def digest(data):
    return hashlib.blake2b(data, digest_size=HASH_BYTES).hexdigest()


@pytest.fixture
def checksums(tmp_path):
    for name in TABLE, MANIFEST, "IDENTITY", "OPTIONS-000007", ROCKSDICT_CONFIG, "LOG":
        (tmp_path / name).write_bytes(b"contents")
    (tmp_path / "CURRENT").write_text(MANIFEST + "\n")
    checksums = Checksums(tmp_path, {})
    checksums.refresh([TABLE])
    return checksums


@pytest.mark.parametrize("size", [0, TAIL_BYTES, TAIL_BYTES + 1, PIECE_BYTES + 1, PIECE_BYTES + TAIL_BYTES])
def test_a_file_and_its_tail_are_hashed_in_bounded_pieces(tmp_path, size):
    data = Random(1).randbytes(size)
    path = tmp_path / TABLE
    path.write_bytes(data)
    pieces = []
    assert hash_file(path, throttle=pieces.append) == (size, digest(data), digest(data[-TAIL_BYTES:]))
    assert hash_tail(path) == digest(data[-TAIL_BYTES:])
    assert sum(pieces) == size
    assert all(0 < piece <= PIECE_BYTES for piece in pieces)


def test_a_manifest_may_grow_but_not_shrink_below_its_last_hash(checksums, tmp_path):
    (tmp_path / MANIFEST).write_bytes(b"contents and more")
    checksums.refresh([])
    (tmp_path / MANIFEST).write_bytes(b"contents")
    with pytest.raises(CorruptState, match="8 bytes instead of 17"):
        Checksums.load(tmp_path).check(MANIFEST)


@pytest.mark.parametrize("name", [TABLE, "IDENTITY", "OPTIONS-000007"])
def test_a_refresh_does_not_accept_a_change_to_an_immutable_file(checksums, tmp_path, name):
    (tmp_path / name).write_bytes(b"CONTENTS")
    checksums.refresh([TABLE])
    with pytest.raises(CorruptState, match=name):
        checksums.check_before_open()


@pytest.mark.parametrize("name", [TABLE, "OPTIONS-000007"])
def test_a_file_that_rocksdb_may_delete_is_forgotten(checksums, tmp_path, name):
    (tmp_path / name).unlink()
    checksums.check_before_open()
    assert not checksums.are_complete()
    checksums.refresh([])
    assert checksums.are_complete()


def test_current_may_name_a_newer_manifest_only_if_that_exists(checksums, tmp_path):
    (tmp_path / "CURRENT").write_text("MANIFEST-000006\n")
    with pytest.raises(CorruptState, match="CURRENT"):
        checksums.check_before_open()
    (tmp_path / "MANIFEST-000006").touch()
    checksums.check_before_open()
    checksums.check("CURRENT")


def test_current_must_not_go_back_to_an_older_manifest(checksums, tmp_path):
    (tmp_path / "MANIFEST-000004").touch()
    (tmp_path / "CURRENT").write_text("MANIFEST-000004\n")
    with pytest.raises(CorruptState, match="CURRENT"):
        checksums.check_before_open()


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_an_ingested_table_is_read_only_if_its_hash_was_forgotten(tmp_path, is_forgotten):
    (tmp_path / TABLE).write_bytes(b"table")
    checksums = Checksums(tmp_path, {})
    checksums.expect(b"table", bytes.fromhex(digest(b"table")))
    if is_forgotten:
        checksums.forget_expected()
    reads = []
    checksums.refresh([TABLE], reads.append)
    assert reads == ([5] if is_forgotten else [])
    checksums.check(TABLE)


@pytest.mark.parametrize(("old", "new"), [(b"SKVSUMS", b"SKVSUMZ"), (b"000009", b"000008")])
def test_a_change_to_sums_itself_is_corruption(checksums, tmp_path, old, new):
    path = tmp_path / "SUMS"
    path.write_bytes(path.read_bytes().replace(old, new))
    with pytest.raises(CorruptState, match="SUMS"):
        Checksums.load(tmp_path)


def test_a_refresh_finds_a_truncated_current(checksums, tmp_path):
    (tmp_path / "CURRENT").write_text(MANIFEST)
    with pytest.raises(CorruptState, match="CURRENT"):
        checksums.refresh([])


def test_a_truncated_identity_is_corruption(checksums, tmp_path):
    (tmp_path / "IDENTITY").write_bytes(b"")
    with pytest.raises(CorruptState, match="IDENTITY"):
        checksums.check_before_open()
