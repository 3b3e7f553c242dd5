"""The manifest of a backup with many groups."""

import hashlib
import json

import pytest

from shardkv_addons.backup.manifest import Damaged, GroupBackup, Manifest, ShardDigest

MANIFEST = Manifest("id", "c", 3, 1000, 2, {gid: GroupBackup(7, 2, f"{gid:016x}") for gid in (2, 10)})


def checksum(body):
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()


def test_the_checksum_is_the_one_that_every_release_computes_when_it_reads():
    outer = json.loads(MANIFEST.encode())
    assert outer["sha256"] == checksum(outer["backup"])
    assert Manifest.decode("x", MANIFEST.encode()) == MANIFEST


def test_the_checksum_of_release_0_9_with_the_groups_in_numeric_order_is_checked_too():
    body = json.loads(MANIFEST.encode())["backup"]
    body["groups"] = {int(gid): fields for gid, fields in body["groups"].items()}
    data = json.dumps({"sha256": checksum(body), "backup": body}).encode()
    assert Manifest.decode("x", data) == MANIFEST
    with pytest.raises(Damaged, match="does not match its checksum"):
        Manifest.decode("x", data.replace(b'"index": 7', b'"index": 8'))


def test_a_key_counts_once_although_the_target_of_its_move_has_split_the_shard():
    source = [ShardDigest(1, "", "70", 10), ShardDigest(2, "70", "", 100)]
    target = [ShardDigest(1, "", "6f00", 4), ShardDigest(3, "6f00", "70", 7), ShardDigest(2, "70", "", 30)]
    groups = {1: GroupBackup(7, 2, "", ranges=source), 2: GroupBackup(7, 2, "", ranges=target)}
    assert Manifest("id", "c", 3, 1000, 3, groups).key_count == 111
