"""The controllers record the time of the last backups."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from shardkv.observe.collecting.backup_times import FILE, BackupTimes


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
