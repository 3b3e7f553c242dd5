"""The controllers record the time of the last backups."""

import asyncio
from pathlib import Path

import pytest

from shardkv.wire.status import ReplicaStatus
from shardkv_ops.observe.collecting.backup_times import FILE, BackupTimes


def test_a_controller_keeps_the_newest_times_over_a_restart(tmp_path: Path) -> None:
    known = BackupTimes(tmp_path)
    assert known.until_ms == {"backup": 0, "archive": 0}
    for payload in (b'{"backup": 5}', b'{"archive": 9, "later kinds": "x"}', b'{"backup": 3}'):
        asyncio.run(known.record(payload))
    for wrong in (b"", b"[]", b'{"backup": "x"}', b'{"backup": 1e400}', b'{"backup": 1%s}' % (b"0" * 400)):
        with pytest.raises(ValueError):
            asyncio.run(known.record(wrong))
    assert known.until_ms == BackupTimes(tmp_path).until_ms == {"backup": 5, "archive": 9}
    (tmp_path / FILE).write_bytes(b"\0")
    assert BackupTimes(tmp_path).until_ms == {"backup": 0, "archive": 0}


def test_the_unfinished_groups_are_those_of_the_last_round_also_after_a_restart(tmp_path: Path) -> None:
    for payload, expected in (
        (b'{"archive": 5, "archive_unfinished": [1, 2]}', [1, 2]),
        (b'{"backup": 6, "archive_period": 10}', [1, 2]),
        (b'{"archive": 7}', []),
        (b'{"archive": 8, "archive_unfinished": [1]}', [1]),
        (b'{"archive_period": 0}', []),
    ):
        asyncio.run(BackupTimes(tmp_path).record(payload))
        assert BackupTimes(tmp_path).status()["archive"].unfinished_groups == expected
    for wrong in (b"1", b"[0]", b"[true]", b'["1"]'):
        with pytest.raises(ValueError):
            asyncio.run(BackupTimes(tmp_path).record(b'{"archive": 9, "archive_unfinished": %s}' % wrong))
    assert BackupTimes(tmp_path).status()["archive"].is_forgotten


def test_a_controller_inherits_the_newest_record_unless_it_has_one(tmp_path: Path) -> None:
    def start() -> BackupTimes:
        return BackupTimes(tmp_path, lambda: 100.0, lambda: 0.0)

    record = {"has_succeeded": True, "age_ms": 9000, "until_ms": 5, "period_ms": 10, "unfinished_groups": [2]}
    older, newer = (
        ReplicaStatus.parse({"backups": {"archive": record | {"period_age_ms": age}}}) for age in (2000, 1000)
    )
    for peers in ([ReplicaStatus()], [older, newer, ReplicaStatus()], [older]):
        asyncio.run(start().inherit_archive(peers))
    assert start().status() == newer.backups
