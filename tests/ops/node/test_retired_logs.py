"""A node keeps the audit logs of the replicas that it deletes, within a bound."""

import asyncio
import errno
import json
import os
from itertools import count
from unittest import mock

import pytest

from shardkv.access.audit import AuditLog
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv_ops.node import retired_logs
from shardkv_ops.node.machine import RealMachine
from shardkv_ops.node.options import SupervisorOptions
from shardkv_ops.node.retired_logs import MIN_FILE_BYTES, retire, trim_retired, without_repetitions
from tests.check.sources import ROOT
from tests.helpers.audit_search import lines_with_serial
from tests.helpers.waiting import eventually

REPLICA = pb.Assignment(gid=0, replica=4, incarnation=0xAB)


def line(second=0, day=1, port=1, **fields):
    time = f"2026-01-{day:02}T00:00:{second % 60:02}.000+00:00"
    defaults = {"time": time, "kind": "login", "who": "app", "address": f"10.0.0.1:{port}", "serial": "AA"}
    return (json.dumps(defaults | fields) + "\n").encode()


EVIDENCE = line(kind="admin", who="intruder", serial="0BAD")
DULL = b"".join(line(second=number, port=number) for number in range(500))


def replica_directory(data, name="controller-4", logs=None):
    directory = data / name
    (directory / "rocks").mkdir(parents=True)
    others = dict.fromkeys(["identity.json", ".lock", "rocks/1.sst", "log"], b"data")
    logs = {"audit.log": DULL, "audit.log.1": EVIDENCE} if logs is None else logs
    for file_name, contents in (others | logs).items():
        (directory / file_name).write_bytes(contents)
    return directory


def retire_all(data, logs):
    """Retire a replica with each of these logs, of which the first is the oldest."""
    for number, contents in enumerate(logs):
        directory = replica_directory(data, f"group-1-{number}", {"audit.log": contents})
        os.utime(directory / "audit.log", (number, number))
        retire(directory, 1)


def files_in(data):
    return {str(path.relative_to(data)): path.read_bytes() for path in data.rglob("*") if path.is_file()}


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return RealMachine(SupervisorOptions("127.0.0.1", 1, (), tmp_path, 1), pb.Node(), mock.Mock())


def test_only_the_audit_logs_of_a_deleted_replica_remain(machine, tmp_path):
    replica_directory(tmp_path)
    for _ in range(2):
        asyncio.run(machine.delete(REPLICA))
    retired = "retired-controller-4-00000000000000ab"
    assert files_in(tmp_path) == {f"{retired}/audit.log": DULL, f"{retired}/audit.log.1": EVIDENCE}
    assert [path.name for path in tmp_path.iterdir()] == [retired]


@pytest.mark.processes
def test_the_search_of_the_manual_finds_retired_and_thinned_logs(tmp_path):
    retire(replica_directory(tmp_path), 1)
    assert lines_with_serial(tmp_path, "0BAD") == [EVIDENCE.decode().strip()]
    assert len(lines_with_serial(tmp_path, "AA")) == 500
    trim_retired(tmp_path, max_bytes=2 * MIN_FILE_BYTES)
    assert len(lines_with_serial(tmp_path, "0BAD")) == len(lines_with_serial(tmp_path, "AA")) == 1


@pytest.mark.parametrize("logs", [{}, {"audit.log": b""}])
def test_nothing_remains_of_a_replica_without_audit_lines(tmp_path, logs):
    retire(replica_directory(tmp_path, logs=logs), 1)
    assert not list(tmp_path.iterdir())


def test_nothing_is_deleted_through_a_link(tmp_path):
    elsewhere = replica_directory(tmp_path, "elsewhere")
    before = files_in(elsewhere)
    (tmp_path / "link").symlink_to(elsewhere)
    with pytest.raises(OSError, match="symbolic link"):
        retire(tmp_path / "link", 1)
    directory = replica_directory(tmp_path)
    (directory / "link").symlink_to(elsewhere)
    retire(directory, 1)
    assert files_in(elsewhere) == before


class Crash(BaseException):
    pass


def crash_at(patch, step):
    """From this change of a file on, every change fails."""
    steps = count()

    def failing(real):
        def call(*arguments, **options):
            if next(steps) >= step:
                raise Crash
            return real(*arguments, **options)

        return call

    for name in ("unlink", "rmdir", "rename", "replace", "utime", "pwrite"):
        patch.setattr(os, name, failing(getattr(os, name)))


def test_the_evidence_is_found_after_a_crash_at_any_step_and_a_repetition_completes_the_work(tmp_path):
    def delete(data):
        if (data / "controller-4").exists():
            retire(data / "controller-4", 1)
        trim_retired(data, max_bytes=MIN_FILE_BYTES)

    for step in count():
        data = tmp_path / str(step)
        replica_directory(data, logs={"audit.log": DULL + EVIDENCE})
        with pytest.MonkeyPatch.context() as patch:
            crash_at(patch, step)
            try:
                delete(data)
                break
            except Crash:
                pass
        assert any(EVIDENCE in file.read_bytes() for file in data.glob("*/audit.log*")), step
        delete(data)
        assert list(files_in(data).values()) == [line(port=0) + EVIDENCE], step
    assert step > 8


def test_a_full_disk_delays_the_bound_but_neither_the_deletion_nor_loses_a_log(machine, tmp_path, monkeypatch):
    monkeypatch.setattr(trim_retired, "__defaults__", (2 * MIN_FILE_BYTES,))
    monkeypatch.setattr("shardkv_ops.node.machine.SURVEY_SECONDS", 0.001)
    asyncio.run(machine._trim_retired_logs())  # A node does this when it starts.
    replica_directory(tmp_path)
    with mock.patch("os.pwrite", side_effect=OSError(errno.ENOSPC, "full")):
        asyncio.run(machine.delete(REPLICA))
    assert sorted(files_in(tmp_path).values()) == sorted([DULL, EVIDENCE])

    async def survey():
        task = asyncio.create_task(machine.survey())
        await eventually(lambda: not machine._is_trim_due)
        task.cancel()

    asyncio.run(survey())
    assert sorted(files_in(tmp_path).values()) == sorted([line(port=0), EVIDENCE])


def test_logs_are_thinned_only_beyond_the_bound_and_the_oldest_first(tmp_path):
    retire_all(tmp_path, [DULL] * 3)
    running = replica_directory(tmp_path)
    untouched = files_in(running)
    trim_retired(tmp_path, max_bytes=3 * len(DULL))
    assert not list(tmp_path.glob("*/*.thinned"))
    trim_retired(tmp_path, max_bytes=3 * len(DULL) - 1)
    (thinned,) = tmp_path.glob("*/*.thinned")
    assert thinned.parent.name.startswith("retired-group-1-0-") and thinned.stat().st_mtime == 0
    assert files_in(running) == untouched


def test_moves_of_replicas_with_dull_logs_push_out_no_evidence(tmp_path):
    retire_all(tmp_path, [DULL + EVIDENCE + line(serial="RARE")] + [DULL] * 9)
    trim_retired(tmp_path, max_bytes=10 * MIN_FILE_BYTES)
    kept = files_in(tmp_path)
    assert len(kept) == 10 and line(port=0) + EVIDENCE + line(serial="RARE") in kept.values()


def test_the_oldest_logs_are_deleted_if_thinning_is_not_enough(tmp_path, caplog):
    retire_all(tmp_path, [EVIDENCE] * 4)
    for _ in range(2):
        trim_retired(tmp_path, max_bytes=2 * MIN_FILE_BYTES)
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.glob("*/*")) == [
        f"retired-group-1-{number}-0000000000000001/audit.log.thinned" for number in (2, 3)
    ]
    assert len(list(tmp_path.iterdir())) == 2 and caplog.text.count("deleting") == 2


def test_thinning_keeps_each_days_first_line_of_an_event_and_all_changes():
    others = [line(day=2), line(who="other"), line(serial="BB"), line(address="10.0.0.2:1"), line(why="no")]
    not_lines = [b"\x1f\x8b\n"] * 2
    kept = [line(), *others, EVIDENCE, EVIDENCE, *not_lines]
    repetitions = [line(second=7), line(port=9), line(left_out=3), *others]
    assert without_repetitions(b"".join(kept + repetitions)) == b"".join(kept)


def test_thinning_recognizes_the_lines_of_a_real_log(tmp_path):
    audit = AuditLog(tmp_path / "audit.log")
    for kind in ("denied", "admin"):
        for port in range(3):
            audit.record(kind, who="app", address=f"[::1]:{port}", allowed=kind == "admin")
    audit.close()
    thinned = without_repetitions((tmp_path / "audit.log").read_bytes())
    events = [json.loads(each) for each in thinned.splitlines()]
    assert sum(each["kind"] == "admin" for each in events) == 3
    assert len({each["time"][:10] for each in events if each["kind"] == "denied"}) == len(events) - 3


def test_the_manual_states_the_size_limit_of_retired_logs():
    manual = (ROOT / "docs/operations/security.md").read_text()
    assert f"up to {retired_logs.MAX_RETIRED_BYTES >> 20} MiB" in manual
