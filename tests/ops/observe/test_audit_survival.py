"""The lines of an audit log stay findable after a power cut, a full disk, and months of routine logins."""

import errno
import json
import os
import queue
import time
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.access import repetitions
from shardkv.access.audit import AuditLog
from shardkv.access.repetitions import LOGIN_BURST, ROUTINE_BURST, SUMMARY_SECONDS, Line, Repetitions
from shardkv.wire.security.auth import Caller, Member, Origin
from tests.helpers.audit_search import lines_with_serial, rejections
from tests.helpers.waiting import until
from tests.ops.observe.audit_files import lines

WHOLE = b'{"time": "2026-01-01T00:00:00.000+00:00", "kind": "denied", "allowed": false, "serial": "0BAD"}\n'
PART = WHOLE[:50]
TORN_ENDS = [bytes(5000), PART, PART + bytes(5000)]
PROCESS = Caller(member=Member("c", 1, 2)).name


def append_line(path):
    audit = AuditLog(path)
    audit.record("denied", what="later", allowed=False, serial="0BAD")
    audit.close()


# ---- Torn ends


@pytest.mark.parametrize("before", [b"", WHOLE])
@pytest.mark.parametrize("end", TORN_ENDS, ids=["zeros", "part", "both"])
def test_a_torn_end_is_replaced_by_a_line(tmp_path, before, end):
    path = tmp_path / "audit.log"
    path.write_bytes(before + end)
    for _ in range(2):
        append_line(path)
    assert path.read_bytes().startswith(before)
    found = [(line["kind"], line["what"]) for line in lines(path)[bool(before) :]]
    assert found == [("torn", end.strip(b"\0").decode()), ("denied", "later"), ("denied", "later")]


def test_every_whole_line_survives_a_cut_anywhere(tmp_path):
    rng, path = Random(1), tmp_path / "audit.log"
    for _ in range(30):
        kept = (3 * WHOLE)[: rng.randrange(3 * len(WHOLE) + 1)]
        path.write_bytes(kept + rng.choice([b"", b"\0" * 9, b"\xff\0\x1b"]))
        append_line(path)
        assert sum(line["kind"] == "denied" for line in lines(path)) == kept.count(b"\n") + 1


@pytest.mark.parametrize("end", TORN_ENDS, ids=["zeros", "part", "both"])
def test_a_torn_end_that_cannot_be_removed_spoils_no_line(tmp_path, end):
    path = tmp_path / "audit.log"
    path.write_bytes(end)
    with mock.patch("os.ftruncate", side_effect=OSError(errno.ENOSPC, "full")):
        for _ in range(2):
            append_line(path)
    torn, *later = path.read_bytes().splitlines()
    assert torn == end
    assert [json.loads(line)["what"] for line in later] == ["later", "later"]


def test_a_torn_file_that_replaces_the_open_one_spoils_no_line(tmp_path):
    path = tmp_path / "audit.log"
    audit = AuditLog(path)
    path.unlink()
    path.write_bytes(PART)
    audit.record("denied", what="later", allowed=False)
    audit.close()
    torn, later = path.read_bytes().splitlines()
    assert (torn, json.loads(later)["what"]) == (PART, "later")


def test_a_line_that_fits_only_partly_is_counted_and_spoils_no_other(tmp_path, monkeypatch):
    path, write = tmp_path / "audit.log", os.write
    path.write_bytes(WHOLE)
    monkeypatch.setattr(os, "write", lambda file, data: write(file, data[:30] if b"too long" in data else data))
    audit = AuditLog(path)
    for what in ("too long", "later"):
        audit.record("denied", what=what, allowed=False)
    audit.close()
    assert [(line.get("what"), line.get("left_out")) for line in lines(path)] == [(None, None), ("later", 1)]


def test_lines_that_find_the_queue_full_are_counted(tmp_path):
    audit = AuditLog(tmp_path / "audit.log")
    with mock.patch.object(audit._lines, "put_nowait", side_effect=queue.Full):
        audit.record("login", who="app", allowed=True)
    audit.close()
    assert [(line["kind"], line["left_out"]) for line in lines(tmp_path / "audit.log")] == [("left-out", 1)]


@pytest.mark.processes
def test_the_searches_of_the_manual_read_what_older_versions_have_left(tmp_path):
    (tmp_path / "group-1-4").mkdir()
    allowed = WHOLE.replace(b"false", b"true").replace(b"0BAD", b"600D")
    for name, end in zip(["audit.log", "audit.log.1", "group-1-4/audit.log"], TORN_ENDS, strict=True):
        (tmp_path / name).write_bytes(WHOLE + end + WHOLE + allowed + WHOLE + end)
    expected = b"".join(WHOLE + end + WHOLE + WHOLE for end in TORN_ENDS).decode().splitlines()
    assert lines_with_serial(tmp_path, "0BAD") == expected
    assert rejections(tmp_path) == expected


@pytest.mark.processes
def test_the_search_for_rejections_prints_json_after_a_power_cut(tmp_path):
    path = tmp_path / "audit.log"
    path.write_bytes(WHOLE[:-5] + bytes(100))  # The line of the kind `torn` quotes this rejection.
    append_line(path)
    assert [json.loads(line)["what"] for line in rejections(tmp_path)] == ["later"]


# ---- Repeated logins


@pytest.fixture
def one_routine_line(monkeypatch):
    monkeypatch.setattr(repetitions, "ROUTINE_BURST", 1)


def login(port=0, **fields):
    defaults = {"kind": "login", "who": "app", "address": f"10.0.0.1:{port}", "allowed": True, "serial": "AA"}
    return Line(float(port), ("login", "app"), defaults | fields)


@pytest.mark.parametrize(
    ("fields", "written"),
    [
        ({"kind": "tls"}, ROUTINE_BURST),
        ({"who": PROCESS}, ROUTINE_BURST),
        ({}, LOGIN_BURST),
        ({"who": "operator"}, LOGIN_BURST),
        ({"kind": "tls", "allowed": False}, LOGIN_BURST),
        ({"kind": "login refused", "who": PROCESS, "allowed": False}, LOGIN_BURST),
        ({"kind": "admin", "who": PROCESS}, 2 * LOGIN_BURST),
        ({"kind": "read-all"}, 2 * LOGIN_BURST),
    ],
)
def test_how_many_repetitions_get_lines_of_their_own(fields, written):
    held = Repetitions()
    assert sum(not held.hold(login(port, **fields), 0.0) for port in range(2 * LOGIN_BURST)) == written


@pytest.mark.parametrize(
    "other",
    [{"address": "10.0.0.2:1"}, {"serial": "BB"}, {"who": "replica 9"}, {"origin_address": "10.0.0.9:1"}],
    ids=str,
)
def test_routine_logins_hide_no_other_login(one_routine_line, other):
    held = Repetitions()
    assert [held.hold(login(port, who=PROCESS), 0.0) for port in range(2)] == [False, True]
    assert not held.hold(login(**{"who": PROCESS} | other), 0.0)


@pytest.mark.parametrize(("count", "left_out"), [(2, None), (3, 1), (9, 7)])
def test_a_summary_is_the_last_repetition_with_the_number_of_the_others(one_routine_line, count, left_out):
    held = Repetitions()
    for port in range(count):
        held.hold(login(port, kind="tls"), float(port))
    assert held.take_summaries(SUMMARY_SECONDS) == []
    (summary,) = held.take_summaries(SUMMARY_SECONDS + 1)
    assert (summary.timestamp, summary.fields["address"]) == (count - 1, f"10.0.0.1:{count - 1}")
    assert summary.fields.get("left_out") == left_out
    assert held.take_summaries(2 * SUMMARY_SECONDS) == []


def test_logins_beyond_the_remembered_ones_all_get_lines(one_routine_line, monkeypatch):
    monkeypatch.setattr(repetitions, "MAX_BUCKETS", 2)
    held = Repetitions()
    assert [held.hold(login(kind="tls", serial=each), 0.0) for each in "ABCABC"] == [0, 0, 0, 1, 1, 0]


def test_a_probe_every_five_seconds_needs_two_lines_in_ten_minutes():
    held, written, counted = Repetitions(), 0, 0
    probes = 6 * 3600 // 5
    for number in range(probes):
        line = login(number, kind="tls")
        new = [] if held.hold(line, 5.0 * number) else [line]
        new += held.take_summaries(5.0 * number if number < probes - 1 else float("inf"))
        written += len(new)
        counted += sum(1 + each.fields.get("left_out", 0) for each in new)
    assert written <= ROUTINE_BURST + 2 * 6 * 6 and counted == probes


def test_the_log_writes_summaries_when_they_are_due_and_when_it_is_closed(
    one_routine_line, tmp_path, monkeypatch
):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, time=time.time)
    monkeypatch.setattr("shardkv.access.audit.time", clock)
    path = tmp_path / "audit.log"
    audit = AuditLog(path)

    def log_in(times):
        for port in range(times):
            origin = Origin(f"10.0.0.9:{port}", "BB")
            audit.record("login", who=PROCESS, address=f"10.0.0.1:{port}", allowed=True, origin=origin)

    log_in(5)
    clock.now = SUMMARY_SECONDS
    audit.record("admin", allowed=True)  # This wakes the writer.
    until(lambda: path.read_text().count("\n") == 3)
    log_in(4)
    audit.close()
    assert [line.get("left_out") for line in lines(path) if line["kind"] == "login"] == [None, 3, None, 2]
