"""Status lines about corruption and truncated logs are in plain words, and count as problems only until
solved.
"""

from pathlib import Path
from typing import Any

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.shardctrler.balance.state import HOUR_MS
from shardkv.shardctrler.shard_map import Config
from shardkv.storage.tables import classify_error, describe_corruption
from shardkv.wire.status import Damage, ReplicaStatus
from shardkv_ops.observe.diagnosing.diagnosis import notes
from shardkv_ops.observe.symptoms.replica_problems import NOTE_LIFETIME_MS, corruption_problems, replica_notes
from shardkv_ops.process.serving.wiring import with_relative_path
from tests.ops.observe.statuses import overview_of

NOW = 10 * NOTE_LIFETIME_MS


def status(repaired_ms: int, lost: bool = False, suspect: bool = False, **more: Any) -> ReplicaStatus:
    item = {"file": "rocks/db-1/000008.sst", "why": "W", "found_ms": NOW - 9000, "repaired_ms": repaired_ms}
    damage = {
        "history": [{**item, "repaired_from": 1}],
        "now_ms": NOW,
        "state_lost": lost,
        "suspect_disk": suspect,
    }
    return ReplicaStatus.parse({"wall_ms": NOW, "damage": {**damage, "leader": 1, "alone": False}, **more})


def test_corruption_is_a_problem_until_it_is_repaired_and_then_a_note_for_a_day() -> None:
    present = status(0, lost=True)
    assert replica_notes(present) == []
    (line,) = corruption_problems(present)
    assert "000008.sst was found corrupt" in line and "waiting for the leader's snapshot" in line
    present.damage |= Damage(refused="it needs 150.0 MB", repairing_from=2, percent=0)
    assert (
        "the snapshot of replica 2 cannot be installed: it needs 150.0 MB." in corruption_problems(present)[0]
    )
    repaired = status(NOW - 1000)
    assert corruption_problems(repaired) == []
    (line,) = replica_notes(repaired)
    assert "000008.sst was found corrupt" in line and "repaired from replica 1" in line
    old = status(NOW - NOTE_LIFETIME_MS - 1)
    assert corruption_problems(old) == replica_notes(old) == []
    assert "replace the disk" in corruption_problems(status(NOW - 1000, suspect=True))[0]
    assert (
        corruption_problems(ReplicaStatus.parse({}))
        == replica_notes(ReplicaStatus.parse({"damage": None, "log_cut": None}))
        == []
    )


def test_a_truncated_log_is_reported_for_a_day() -> None:
    (line,) = replica_notes(ReplicaStatus.parse({"wall_ms": NOW, "log_cut": {"bytes": 1168, "at_ms": NOW - 5}}))
    assert "cut 1,168 bytes of an unfinished write" in line
    assert (
        replica_notes(
            ReplicaStatus.parse({"wall_ms": NOW, "log_cut": {"bytes": 168, "at_ms": NOW - NOTE_LIFETIME_MS}})
        )
        == []
    )
    # If the clock was a year ahead at that start, the note must not stay for a year.
    assert (
        replica_notes(
            ReplicaStatus.parse(
                {"wall_ms": NOW, "log_cut": {"bytes": 168, "at_ms": NOW + 365 * NOTE_LIFETIME_MS}}
            )
        )
        == []
    )


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        (
            "Corruption: block checksum mismatch: stored(context removed) = 3494136748, computed = 185, type "
            "= 1  in /d/rocks/db-1/000008.sst offset 20480 size 4058",
            "a block at byte 20480 does not match its checksum",
        ),
        (
            "IO error: While pread offset 32768 len 4088: /d/rocks/db-1/000008.sst: Input/output error",
            "the disk cannot read the file at byte 32768: Input/output error",
        ),
        (
            "IO error: No such file or directory: While open a file for random read: /d/rocks/db-1/000008.sst: "
            "No such file or directory",
            "the file is missing",
        ),
        ("Corruption: bad block contents in /d/rocks/db-1/000008.sst", "bad block contents"),
    ],
)
def test_an_error_of_rocksdb_is_reported_in_plain_words(text: str, meaning: str) -> None:
    assert describe_corruption(text) == meaning
    fault = classify_error(Exception(text), Path("/d/rocks"))
    assert isinstance(fault, CorruptState)
    relative = with_relative_path(Path("/d"), fault)
    assert (relative.file, relative.reason) == ("rocks/db-1/000008.sst", meaning)
    assert with_relative_path(Path("/other"), fault).file == "/d/rocks/db-1/000008.sst"


def test_changes_that_the_cluster_made_by_itself_are_shown_for_an_hour() -> None:
    done = [
        {"at_ms": NOW - age, "num": age, "kind": "split", "shard": 3, "reason": "W"} for age in (HOUR_MS, 7)
    ]
    auto = {"done": done, "would": "merge", "notes": ["a hot key"]}
    leads = {"role": "leader", "wall_ms": NOW, "auto": auto}
    lines = notes(overview_of(Config(), {"a:1": None, "b:1": leads}))
    assert lines[0] == "auto: configuration 7: split of shard 3: W"
    assert "would merge" in lines[1] and lines[2:] == ["auto: a hot key"]
    assert notes(overview_of(Config(), {"a:1": leads | {"role": "follower"}})) == []
