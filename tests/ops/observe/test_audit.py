"""Tests that unauthenticated callers can neither flood the audit log or the ordinary log, nor forge a line."""

import json
import logging
import os
import queue
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.access.audit import BURST, KEPT_FILES, KNOWN_USE_SECONDS, MAX_TEXT, AuditLog, describe
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv_ops.observe.exporting import log_output
from shardkv_ops.observe.exporting.log_output import JsonFormatter, TextFormatter, _RateLimitedQueueHandler
from tests.ops.observe.audit_files import lines


def test_untrusted_text_can_neither_forge_a_line_nor_make_one_long(tmp_path: Path) -> None:
    audit = AuditLog(tmp_path / "audit.log")
    forged = 'x\n{"kind": "admin", "allowed": true}\x1b[2J\x85\u2028\u202e'
    audit.record(
        "denied", who=forged, address="10.0.0.1:7", listener="main", what="a" * 10_000, allowed=False, why="no"
    )
    audit.close()
    text = (tmp_path / "audit.log").read_bytes()
    assert text.count(b"\n") == 1 and text.isascii() and b"\x1b" not in text and len(text) < 1000
    (line,) = lines(tmp_path / "audit.log")
    assert line["who"] == r'x\n{"kind": "admin", "allowed": true}\x1b[2J\x85\u2028\u202e'
    assert len(line["what"]) <= MAX_TEXT + 1 and line["allowed"] is False
    assert (tmp_path / "audit.log").stat().st_mode & 0o777 == 0o600


@pytest.mark.costly
def test_a_flood_of_one_kind_is_counted_and_hides_no_other(tmp_path: Path) -> None:
    audit = AuditLog(tmp_path / "audit.log")
    began = time.monotonic()
    for _ in range(50_000):
        audit.record("denied", allowed=False, why="no")
    audit.record("admin", who="root", what="leave: gids: 2", allowed=True)
    seconds = time.monotonic() - began
    audit.close()
    found = lines(tmp_path / "audit.log")
    assert [line["who"] for line in found if line["kind"] == "admin"] == ["root"]
    written = sum(line["kind"] == "denied" for line in found)
    assert BURST <= written <= BURST + 1 + 20 * seconds
    assert written + sum(line.get("left_out", 0) for line in found) == 50_000


def test_the_rejections_of_one_user_do_not_hide_those_of_another(tmp_path):
    audit = AuditLog(tmp_path / "audit.log")
    for _ in range(2 * BURST):
        audit.record("denied", who="loud", allowed=False)
        audit.record("login", who=os.urandom(8).hex(), allowed=False)
    for _ in range(20):
        audit.record("denied", who="quiet", allowed=False)
    audit.close()
    found = lines(tmp_path / "audit.log")
    assert sum(line["who"] == "quiet" for line in found) == 20
    assert sum(line["kind"] == "login refused" for line in found) < 2 * BURST, (
        "unauthenticated names share one rate limit"
    )
    loud = [line for line in found if line["who"] == "loud"]
    written = sum(line["kind"] == "denied" for line in loud)
    assert written + sum(line.get("left_out", 0) for line in loud) == 2 * BURST


@pytest.fixture
def clock(monkeypatch):
    """The clock of the audit log, which stands still until a test sets `now`."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, time=time.time)
    monkeypatch.setattr("shardkv.access.audit.time", clock)
    return clock


@pytest.mark.parametrize(("kind", "allowed"), [("login", True), ("login", False), ("tls", False)])
def test_ordinary_traffic_hides_no_use_from_another_host_or_with_another_certificate(
    tmp_path, clock, kind, allowed
):
    audit = AuditLog(tmp_path / "audit.log")
    ordinary = [("10.0.0.1", "A")] * 2 * BURST
    for port, (host, serial) in enumerate(ordinary + [("10.0.0.2", "A"), ("10.0.0.1", "B")] * 2):
        audit.record(kind, who="app", address=f"{host}:{port}", allowed=allowed, serial=serial)
    audit.close()
    found = lines(tmp_path / "audit.log")
    written = [(line["address"].partition(":")[0], line["serial"]) for line in found if "serial" in line]
    assert written == [*ordinary[:BURST], ("10.0.0.2", "A"), ("10.0.0.1", "B")]
    assert sum(line.get("left_out", 0) for line in found) == BURST + 2


def test_first_uses_are_limited_too_and_forged_certificates_hide_no_real_one(tmp_path, clock):
    audit = AuditLog(tmp_path / "audit.log")
    for number in range(3 * BURST):
        audit.record("login", who="app", address=f"host {number}:1", allowed=True)
        audit.record("tls", address="10.0.0.1:1", allowed=False, serial=f"{number:X}", is_verified=False)
    audit.record("tls", who="revoked", address="10.0.0.1:1", allowed=False, serial="A")
    audit.close()
    found = lines(tmp_path / "audit.log")
    assert sum(line["kind"] == "login" for line in found) == 2 * BURST
    assert [line["who"] for line in found if line["kind"] == "tls"] == [""] * BURST + ["revoked"]


@pytest.mark.parametrize(
    ("seconds", "max_uses", "count"), [(KNOWN_USE_SECONDS - 1, 2, 1), (KNOWN_USE_SECONDS, 2, 2), (0, 1, 2)]
)
def test_a_use_counts_as_a_first_one_again_once_it_is_forgotten(
    tmp_path, monkeypatch, clock, seconds, max_uses, count
):
    monkeypatch.setattr("shardkv.access.audit.MAX_KNOWN_USES", max_uses)
    audit = AuditLog(tmp_path / "audit.log")
    audit.record("login", who="app", address="thief:1", allowed=True)
    clock.now = seconds
    for address in ["10.0.0.1:1"] * BURST + ["thief:1"]:
        audit.record("login", who="app", address=address, allowed=True)
    audit.close()
    assert sum(line.get("address") == "thief:1" for line in lines(tmp_path / "audit.log")) == count


def test_the_use_with_the_oldest_line_is_forgotten_first(tmp_path, monkeypatch, clock):
    monkeypatch.setattr("shardkv.access.audit.MAX_KNOWN_USES", 2)
    audit = AuditLog(tmp_path / "audit.log")
    # The last two come after the ordinary limit is used up, so only a first use gets a line.
    for host in ["recent", "old", "recent", *["busy"] * BURST, "recent", "old"]:
        audit.record("login", who="app", address=f"{host}:1", allowed=True)
    audit.close()
    addresses = [line.get("address") for line in lines(tmp_path / "audit.log")]
    assert (addresses.count("recent:1"), addresses.count("old:1")) == (2, 2)


def test_many_names_have_a_bounded_number_of_limits(tmp_path, monkeypatch):
    monkeypatch.setattr("shardkv.access.audit.MAX_LIMITS", 3)
    audit = AuditLog(tmp_path / "audit.log")
    for number in range(3 * BURST):
        audit.record("denied", who=f"user {number}", allowed=False)
    audit.close()
    assert len(audit._throttle) <= 4
    assert sum(line["kind"] == "denied" for line in lines(tmp_path / "audit.log")) < 2 * BURST


def test_a_moved_or_deleted_audit_file_is_recreated(tmp_path):
    path, kept = tmp_path / "audit.log", tmp_path / "kept"
    audit = AuditLog(path)

    def write(what):
        audit.record("admin", what=what, allowed=True)
        while not path.exists() or what not in path.read_text():
            time.sleep(0.001)

    write("first")
    path.rename(kept)
    write("after the move")
    path.unlink()
    write("after the removal")
    audit.close()
    assert [line["what"] for line in lines(path)] == ["after the removal"]
    assert [line["what"] for line in lines(kept)] == ["first"]


def test_the_audit_log_is_rotated_by_size_and_bounded(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    audit = AuditLog(path, max_file_bytes=2000)
    for number in range(190):
        audit.record(f"kind {number % 3}", what=str(number), allowed=True)
    audit.close()
    files = sorted(tmp_path.iterdir())
    assert len(files) == 1 + KEPT_FILES and all(file.stat().st_size <= 2000 for file in files)
    kept = [path.with_name(f"audit.log.{number}") for number in range(KEPT_FILES, 0, -1)] + [path]
    numbers = [int(line["what"]) for file in kept for line in lines(file)]
    assert numbers == list(range(numbers[0], 190)), "the newest lines are kept, in order"
    again = AuditLog(path, max_file_bytes=2000)
    again.record("kind", what="after a restart", allowed=True)
    again.close()
    assert lines(path)[-1]["what"] == "after a restart"


def test_lines_dropped_by_a_failing_disk_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write, full = os.write, True

    def failing(descriptor: int, data: bytes) -> int:
        if full and data.startswith(b'{"time"'):
            raise OSError(28, "No space left on device")
        return write(descriptor, data)

    audit = AuditLog(tmp_path / "audit.log")
    monkeypatch.setattr(os, "write", failing)
    for _ in range(5):
        audit.record("denied", allowed=False)
    while audit._dropped["denied", ""] < 5:
        time.sleep(0.001)
    full = False
    audit.record("denied", allowed=False)
    audit.close()
    (line,) = lines(tmp_path / "audit.log")
    assert line["left_out"] == 5


def test_admin_requests_are_logged_without_tokens() -> None:
    user = ctl.SetUser(name="app", create=True, role="read-write", prefixes=[b"app/"], verifier=b"h" * 64)
    description = describe("ctl.admin", ctl.AdminRequest(set_user=user).SerializeToString())
    assert (
        description == 'user add: name: "app" create: true role: "read-write" prefixes: "app/" with a new token'
    )
    for request, expected in (
        (ctl.AdminRequest(remove_user=ctl.RemoveUser(name="x")), 'user remove: name: "x"'),
        (ctl.AdminRequest(access_control=ctl.SetAccessControl(enabled=True)), "access enable"),
        (ctl.AdminRequest(access_control=ctl.SetAccessControl()), "access disable"),
        (ctl.AdminRequest(leave=ctl.Leave(gids=[3])), "leave: gids: 3"),
        (ctl.AdminRequest(), "ctl.admin: no operation"),
    ):
        assert describe("ctl.admin", request.SerializeToString()) == expected
    # Cover every operation that a client can send.
    for field in ctl.AdminRequest.DESCRIPTOR.oneofs_by_name["op"].fields:
        empty = ctl.AdminRequest()
        if field.name in ("import_state", "restore_accounts"):
            setattr(empty, field.name, b"verifiers of all tokens")
        elif field.message_type is None:
            setattr(empty, field.name, b"change" if field.type == field.TYPE_BYTES else 7)
        else:
            getattr(empty, field.name).SetInParent()
        description = describe("ctl.admin", empty.SerializeToString())
        assert len(description) > 3 and "verifiers" not in description
    assert describe("ctl.admin", b"\xff") == "ctl.admin: malformed"
    lost = ctl.RebuildRequest(data_is_lost=True, confirmed="00ff")
    description = describe("ctl.rebuild", lost.SerializeToString())
    assert description == 'ctl.rebuild data_is_lost: true confirmed: "00ff"'
    assert describe("raft.members", b'{"voters": {}}') == 'raft.members {"voters": {}}'
    assert describe("kv.write", b"secret value") == "kv.write"


# ---- The ordinary log


@pytest.fixture
def place() -> tuple[logging.Logger, queue.Queue[logging.LogRecord]]:
    records: queue.Queue[logging.LogRecord] = queue.Queue()
    logger = logging.Logger("test")
    logger.addHandler(_RateLimitedQueueHandler(records))
    return logger, records


def test_a_line_of_the_log_is_one_line(place: tuple[logging.Logger, queue.Queue[logging.LogRecord]]) -> None:
    logger, records = place
    logger.warning("refused a call of %s", "x\n2026-11-25 ERROR forged\r\x1b[31m" + "y" * 100_000)
    record = records.get_nowait()
    for formatter in (TextFormatter(log_output.TEXT_FORMAT), JsonFormatter()):
        text = formatter.format(record)
        assert "\n" not in text and "\x1b" not in text and r"x\n2026" in text.replace("\\\\", "\\")
        assert len(text) < log_output.MAX_MESSAGE_CHARS + 200


@pytest.mark.costly
def test_a_flood_of_one_line_is_counted_and_hides_no_other(
    place: tuple[logging.Logger, queue.Queue[logging.LogRecord]],
) -> None:
    logger, records = place

    def flood(count: int) -> list[str]:
        for number in range(count):
            logger.warning("refused a call of %s", number)
        return [records.get_nowait().getMessage() for _ in range(records.qsize())]

    first = flood(10_000)
    logger.warning("something else")
    assert records.get_nowait().getMessage() == "something else"
    assert log_output.BURST_LINES <= len(first) <= log_output.BURST_LINES + 100
    later: list[str] = []
    while not later:  # This takes a tenth of a second.
        later = flood(100)
    assert " of this kind before this one " in later[0] and later[0].endswith(" left out)")


MOVED = """
import logging, os, sys, time
from pathlib import Path
from shardkv_ops.observe.exporting.log_output import configure

path, kept, last = map(Path, sys.argv[1:])
configure("text", "INFO", path)

def write(text):
    logging.info(text)
    while not path.exists() or text not in path.read_text():
        time.sleep(0.001)

write("first")
files = len(os.listdir("/proc/self/fd"))
path.rename(kept)
write("after the move")
path.unlink()
write("after the removal")
assert len(os.listdir("/proc/self/fd")) == files
path.rename(last)
path.symlink_to(kept)
logging.info("behind a link")
raise SystemExit("the last words")
"""


@pytest.mark.processes
def test_a_moved_or_deleted_log_is_recreated(tmp_path: Path) -> None:
    """`shardkv up` redirects the standard error of its processes there."""
    path, kept, last = (tmp_path / name for name in ("log", "kept", "last"))
    with path.open("ab") as output:
        command = [sys.executable, "-c", MOVED, *map(str, (path, kept, last))]
        subprocess.run(command, stdout=output, stderr=output, timeout=30)
    assert "first" in kept.read_text() and "move" not in kept.read_text()
    for line in ("after the removal", "the last words", "behind a link"):
        assert line in last.read_text() and line not in kept.read_text(), (
            "the log must not be written through a link"
        )
    assert last.stat().st_mode & 0o777 == 0o600


@pytest.mark.processes
def test_the_audit_log_can_go_to_standard_error() -> None:
    code = (
        "from shardkv.access.audit import AuditLog; a = AuditLog(None); a.record('login', who='me', "
        "allowed=True); a.close()"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=30)
    assert json.loads(done.stderr)["who"] == "me"
