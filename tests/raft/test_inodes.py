"""A disk that is running out of inodes counts as short of space."""

import os
from contextlib import closing

import pytest

from shardkv.raft.disk import RealDirectory
from shardkv.wire.util.volumes import SCARCE_INODES

MIB = 1 << 20


@pytest.mark.parametrize(
    ("free_mib", "total_inodes", "free_inodes", "usable_mib", "scarce_inodes"),
    [
        (5000, 9000, 0, 0, 0),
        (5000, 9000, SCARCE_INODES - 1, SCARCE_INODES - 1, SCARCE_INODES - 1),
        (5000, 9000, SCARCE_INODES, 5000, None),
        (100, 9000, 100, 100, None),
        (5000, 0, 0, 5000, None),
        (5000, 9000, -1, 5000, None),
    ],
)
def test_scarce_inodes_limit_the_free_space(
    free_mib, total_inodes, free_inodes, usable_mib, scarce_inodes, tmp_path, monkeypatch
):
    blocks = MIB, MIB, 9000, free_mib, free_mib
    stats = os.statvfs_result((*blocks, total_inodes, free_inodes, free_inodes, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: stats)
    with closing(RealDirectory(tmp_path)) as directory:
        assert directory.free_bytes() == usable_mib * MIB
        assert directory.volume().scarce_inodes == scarce_inodes
