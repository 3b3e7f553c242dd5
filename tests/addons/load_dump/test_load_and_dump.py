"""`load` and `dump` against a cluster. `test_file_formats.py` has the formats."""

import errno
import gzip
import io
import json
import os
import random
import re
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.client import Busy, DeadlineExceeded, Entry, OutOfSpace, ShardClerk
from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv.wire.kv.frames import Limits
from shardkv_addons.load_dump import transfer as load_dump
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.records import Report
from shardkv_ops.cli.shared.progress import counting_keys
from tests.ops.cli.commands import run


@pytest.mark.processes
def test_a_dump_of_a_loaded_dump_is_the_same(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, tmp_path: Path
) -> None:
    shardkv_cluster.clear()  # Remove what other tests have left.
    chance, first, second = random.Random(1), tmp_path / "first.jsonl", tmp_path / "second.tsv.gz"
    for number in range(300):
        shardkv_clerk.put(
            b"%d/%s" % (number, chance.randbytes(3)), chance.randbytes(9), ttl=None if number % 3 else 9e6
        )
    pairs = sorted(shardkv_clerk.scan())
    for file in (first, second):
        assert run(shardkv_cluster, "dump", str(file)).exit_code == 0
        assert [key for key, _ in shardkv_clerk.ttls()] == [
            key for key, _ in pairs if int(key.split(b"/")[0]) % 3 == 0
        ]
        assert shardkv_clerk.delete_range("", "") == 300
        result = run(shardkv_cluster, "load", str(file))
        assert (result.exit_code, result.output) == (0, "300 keys were loaded\n")
        assert sorted(shardkv_clerk.scan()) == pairs
    assert run(shardkv_cluster, "dump", "--prefix", "7/").stdout.count("\n") == 1


@pytest.mark.processes
def test_a_bad_line_loads_nothing_and_an_interrupted_load_can_resume(
    shardkv_cluster: ThrowawayCluster,
    shardkv_clerk: ShardClerk,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(load_dump, "BATCH_KEYS", 4)
    good = [json.dumps({"key": f"k{number}", "value": "1"}) + "\n" for number in range(10)]
    bad = tmp_path / "bad.jsonl"
    bad.write_text("".join(good) + '{"key": "", "value": ""}\n')
    result = run(shardkv_cluster, "load", str(bad))
    assert result.exit_code == 1 and "bad.jsonl, line 11: key '' has 0 bytes" in result.stderr
    assert shardkv_clerk.count() == 0
    # A file may change after its check.
    changed = load_dump.LoadInput("it", io.BytesIO(bad.read_bytes()), read_records, b"")
    with pytest.raises(load_dump.Failed, match=r"line 11.* 8 keys of it were loaded: `--after 8` resumes"):
        load_dump.BatchLoader("it", changed.records(Limits(), Report()), 0).load(
            shardkv_clerk, counting_keys("loaded")
        )
    assert shardkv_clerk.count() == 8
    result = run(shardkv_cluster, "load", "--after", "8", "-", given="".join(good).encode())
    assert result.output == "2 keys were loaded\n" and shardkv_clerk.count() == 10


@pytest.mark.processes
def test_the_last_record_of_a_key_wins_across_batches_in_flight(shardkv_cluster, shardkv_clerk, monkeypatch):
    monkeypatch.setattr(load_dump, "BATCH_KEYS", 100)
    chance = random.Random(1)
    pairs = [(b"%d" % (number // 20 + chance.randrange(8)), b"%d" % number) for number in range(2000)]
    # Every other batch has TTLs, and therefore takes another lane of the clerk.
    rows = [b"%s,%s,%s\n" % (key, value, b"900" if int(value) // 100 % 2 else b"") for key, value in pairs]
    table = b"".join([b"key,value,ttl\n", *rows])
    assert run(shardkv_cluster, "load", given=table).exit_code == 0
    assert dict(shardkv_clerk.scan()) == dict(pairs)
    result = run(shardkv_cluster, "load", "--after", "2001", given=table)
    assert (result.exit_code, result.stdout) == (0, "0 keys were loaded\n")
    assert "`--after 2001` skips all of it" in result.stderr


@pytest.mark.processes
def test_the_name_of_a_dump_decides_its_format(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, tmp_path: Path
) -> None:
    shardkv_clerk.put("a", "1")
    line, table = b'{"key": "a", "value": "1"}\n', b"key,value,ttl,encoding\na,1,,\n"

    def dumped(name: str, *options: str) -> bytes:
        assert run(shardkv_cluster, "dump", "--prefix", "a", str(tmp_path / name), *options).exit_code == 0
        return (tmp_path / name).read_bytes()

    refused = run(shardkv_cluster, "dump", str(tmp_path / "a.xlsx"))
    assert refused.exit_code == 2 and ".xlsx files cannot be written" in refused.stderr
    assert not list(tmp_path.iterdir())
    assert dumped("a.json") == dumped("a.bak") == gzip.decompress(dumped("a.gz")) == line
    assert dumped("a.xlsx", "--format", "csv") == gzip.decompress(dumped("a.CSV.gz")) == table
    assert dumped("a.tsv") == table.replace(b",", b"\t")


@pytest.mark.processes
def test_a_dump_keeps_the_ttls_of_keys_that_appear_meanwhile_and_skips_locks(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk
) -> None:
    with shardkv_clerk.batch() as batch:
        for number in range(1500):
            batch.put(f"a/{number:04}", "x" * 200)
    command = [*SHARDKV, "dump", "--no-snapshot", "--controllers", shardkv_cluster.controllers[0]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as dump:
        assert dump.stdout is not None and dump.stderr is not None
        dump.stdout.readline()  # The pipe is too small for the first page, so the dump now waits for us.
        shardkv_clerk.put("session", "Ada", ttl=1800)
        with (
            shardkv_clerk.lock("job"),
            shardkv_clerk.semaphore("pool", 2),
            shardkv_clerk.register("web", "here"),
        ):
            rows = [json.loads(line) for line in dump.stdout]
        assert dump.stderr.read() == b"shardkv: skipped 3 locks and registrations\n"
    (session,) = [row for row in rows if not row["key"].startswith("a/")]
    assert dump.returncode == 0 and session["key"] == "session" and 1600 < session["ttl"] <= 1803


@pytest.mark.processes
def test_a_dump_of_a_snapshot_keeps_ttls_and_skips_locks(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk
) -> None:
    shardkv_clerk.put("snapshot/session", "1", ttl=1800)
    with shardkv_clerk.lock("snapshot/job"):
        result = run(shardkv_cluster, "dump", "--prefix", "snapshot/")
    (row,) = map(json.loads, result.stdout.splitlines())
    assert row["key"] == "snapshot/session" and 1600 < row["ttl"] <= 1800
    assert result.stderr == "shardkv: skipped 1 lock or registration\n"


@pytest.mark.processes
def test_a_dump_whose_snapshot_expires_fails_and_names_the_alternative(
    shardkv_cluster: ThrowawayCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    export = load_dump.export_entries

    def lose_snapshot(snapshot):
        entries = export(snapshot)
        snapshot.close()
        return entries

    monkeypatch.setattr(load_dump, "export_entries", lose_snapshot)
    result = run(shardkv_cluster, "dump", str(tmp_path / "all.jsonl"))
    assert result.exit_code == 1 and "--no-snapshot" in result.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.processes
def test_a_dump_keeps_fractions_of_a_second(
    shardkv_cluster: ThrowawayCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = [(b"a", Entry(b"1", 0.25)), (b"b", Entry(b"2", 0.0)), (b"c", Entry(b"3", 60.0))]
    monkeypatch.setattr(ShardClerk, "scan_entries", lambda clerk, prefix: entries)
    rows = run(shardkv_cluster, "dump", "--no-snapshot", "--format", "csv").stdout.splitlines()
    assert rows[1:] == ["a,1,0.25,", "b,2,0.01,", "c,3,60,"]


@pytest.mark.processes
def test_after_skips_lines_of_the_first_file_only(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, tmp_path: Path
) -> None:
    for name in "ab":
        (tmp_path / name).write_text(f"key,value\nafter/{name}1,1\nafter/{name}2,1\n")
    assert run(shardkv_cluster, "load", "--after", "2", str(tmp_path / "a"), str(tmp_path / "b")).exit_code == 0
    assert [key for key, _ in shardkv_clerk.scan(prefix="after/")] == [b"after/a2", b"after/b1", b"after/b2"]


@pytest.mark.processes
def test_sigterm_says_how_to_resume(
    shardkv_cluster: ThrowawayCluster,
    shardkv_clerk: ShardClerk,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = tmp_path / "first.csv"
    first.write_text("key,value\nfirst,1\n")
    lines = "".join(json.dumps({"key": f"k{number}", "value": "x"}) + "\n" for number in range(70)).encode()

    class BatchUntilSignal(load_dump.PutBatch):
        def __init__(self, clerk, puts):
            if puts[0][0] == b"k42":
                signal.raise_signal(signal.SIGTERM)
            super().__init__(clerk, puts)

    with monkeypatch.context() as patch:
        patch.setattr(load_dump, "BATCH_KEYS", 21)
        patch.setattr(load_dump, "PutBatch", BatchUntilSignal)
        stopped = run(shardkv_cluster, "load", str(first), "-", given=lines)
    # The second batch may still be in flight.
    resume = re.search(r"resume with `(--after (21|42) -)`", stopped.stderr)
    assert stopped.exit_code == 130 and resume is not None, stopped.stderr
    result = run(shardkv_cluster, "load", *resume[1].split(), given=lines)
    assert result.output == f"{70 - int(resume[2])} keys were loaded\n"
    assert shardkv_clerk.count(prefix="k") == 70


@pytest.mark.processes
def test_leased_keys_of_an_etcd_export_fail_the_command(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk
) -> None:
    export = b'{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="},{"key":"Yg==","value":"MQ==","lease":7}]}'
    result = run(shardkv_cluster, "load", given=export)
    assert (
        result.exit_code == 1
        and "1 with an etcd lease, whose TTL is not in the export, such as b" in result.stderr
    )
    assert shardkv_clerk.multi_get(["a", "b"]) == {"a": b"1", "b": None}


@pytest.mark.processes
def test_a_truncated_etcd_export_fails_the_command(shardkv_cluster, shardkv_clerk):
    export = b'{"header":{},"kvs":[{"key":"YQ==","value":"MQ=="}],"more":true,"count":2}'
    result = run(shardkv_cluster, "load", given=export)
    assert result.exit_code == 1 and "incomplete" in result.stderr and "1 key was loaded" in result.stderr


def test_overlapping_dumps_leave_a_complete_file(tmp_path):
    file = tmp_path / ("n" * 250)
    second = load_dump.open_output(file)
    with load_dump.open_output(file) as first:
        first.write(b"first")
        second.__enter__().write(b"the second")
    assert not second.__exit__(KeyboardInterrupt, KeyboardInterrupt(), None)
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"first"]


def test_a_dump_onto_a_symbolic_link_replaces_its_target(tmp_path):
    link = tmp_path / "latest"
    link.symlink_to("target")
    for content in (b"created", b"replaced"):
        with load_dump.open_output(link) as stream:
            stream.write(content)
        assert link.is_symlink() and (tmp_path / "target").read_bytes() == content


def test_a_pipe_that_claims_to_be_seekable_is_copied(monkeypatch):
    class WindowsPipe(io.FileIO):
        def seekable(self):
            return True

        def seek(self, offset, whence=0):
            return 14 if whence else 0

    reading, writing = os.pipe()
    os.write(writing, b"key,value\na,1\n")
    os.close(writing)
    with WindowsPipe(reading) as pipe:
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=pipe))
        with load_dump.open_inputs(["-"], read_records, b"") as (source,):
            source.check(Limits(), counting_keys("checked"))
            assert [record.key for record in source.records(Limits(), Report())] == [b"a"]


def test_a_pipe_that_does_not_fit_on_the_disk_loads_nothing(monkeypatch):
    class FullDisk(io.BytesIO):
        def write(self, data):
            raise OSError(errno.ENOSPC, "No space left on device")

    reading, writing = os.pipe()
    os.write(writing, b"key,value\na,1\n")
    os.close(writing)
    monkeypatch.setattr(load_dump.tempfile, "TemporaryFile", lambda buffering: FullDisk())
    with open(reading, "rb") as pipe:
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=pipe))
        with pytest.raises(
            load_dump.Failed, match=r"nothing was loaded, .* standard input .*No space.* TMPDIR"
        ):
            load_dump.open_inputs(["-"], read_records, b"").__enter__()


@pytest.mark.processes
def test_a_closed_pipe_ends_a_dump_silently_on_windows(shardkv_cluster, shardkv_clerk):
    shardkv_clerk.put("a", "1")
    program = """if True:
        import errno, io, sys
        from shardkv.__main__ import main
        from shardkv.wire.util import platform

        class WindowsPipe(io.FileIO):
            def write(self, data):
                try:
                    return super().write(data)
                except BrokenPipeError:
                    raise OSError(errno.EINVAL, "Invalid argument") from None

        platform.IS_POSIX = False
        sys.stdout = io.TextIOWrapper(io.BufferedWriter(WindowsPipe(1, "w", closefd=False)))
        main()
    """
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-c", program, "dump", "--controllers", shardkv_cluster.controllers[0]]
    done = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, timeout=60)
    os.close(writing)
    assert (done.returncode, done.stderr) == (1, b"")


@pytest.mark.processes
@pytest.mark.parametrize(
    ("errors", "timeouts", "has_snapshot"),
    [
        ([Busy], [None, 120], True),
        ([Busy, Busy], [None, 120], False),
        ([DeadlineExceeded], [None], False),
        ([OutOfSpace], [None], False),
    ],
)
def test_a_dump_waits_for_a_snapshot_and_fails_without_one(
    shardkv_cluster, monkeypatch, tmp_path, errors, timeouts, has_snapshot
):
    take, seen = load_dump.take_snapshot, []

    def take_after_errors(clerk, prefix, timeout):
        seen.append(timeout)
        if len(seen) <= len(errors):
            raise errors[len(seen) - 1]("not now")
        return take(clerk, prefix, timeout)

    monkeypatch.setattr(load_dump, "take_snapshot", take_after_errors)
    result = run(shardkv_cluster, "dump", str(tmp_path / "all"))
    assert seen == timeouts and ("waiting up to 120 s for a snapshot: not now" in result.stderr) == (
        Busy in errors
    )
    assert (result.exit_code == 0) == (tmp_path / "all").exists() == has_snapshot
    assert ("--no-snapshot" in result.stderr) != has_snapshot
    live = run(shardkv_cluster, "dump", str(tmp_path / "all"), "--no-snapshot", "-o", "json")
    assert live.exit_code == 0 and json.loads(live.stdout)["snapshot"] is False
