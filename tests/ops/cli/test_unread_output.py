"""Commands that run for a long time go on, and can be stopped, while nobody reads their output."""

import json
import logging
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace

import click
import pytest

from bench.live import SHARDKV, LiveCluster
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.observe.exporting import log_output
from shardkv_ops.observe.exporting.log_output import printing_in_background
from tests.helpers.waiting import until


@contextmanager
def unread_pipe(reader):
    """Yield the write end of a pipe whose reader "hangs", so that it is full, or "exits"."""
    read_end, write_end = os.pipe()
    with ExitStack() as stack:
        stack.callback(os.close, write_end)
        if reader == "exits":
            os.close(read_end)
        else:
            stack.callback(os.close, read_end)
            os.set_blocking(write_end, False)
            with suppress(BlockingIOError):
                while True:
                    os.write(write_end, b"\n" * 4096)
            os.set_blocking(write_end, True)
        yield write_end


@contextmanager
def as_standard_streams(stdout, stderr):
    """Let the process seem to have started with these files, and end the writer threads afterwards."""
    writers = []
    start = log_output._StreamWriter.start
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(log_output._StreamWriter, "start", lambda self: (writers.append(self), start(self)))
        for name, path in (("stdout", stdout), ("stderr", stderr)):
            stream = stack.enter_context(path.open("w", encoding="ascii"))
            patch.setattr(sys, name, stream)
            patch.setattr(sys, f"__{name}__", stream)
        yield
        for writer in writers:
            writer.lines.join()
            writer.stop()


def test_a_reader_gets_every_line_whole_and_in_order(tmp_path):
    out, err = tmp_path / "out", tmp_path / "err"
    with as_standard_streams(out, err):
        with printing_in_background():
            for number in range(100):
                print(number, "%s é")
        assert out.read_text() == "".join(f"{number} %s \\xe9\n" for number in range(100))
        click.echo("the last\nwords", err=True)
        assert err.read_text() == "the last\nwords\n"


def test_lines_are_dropped_while_one_reader_hangs_and_the_other_stream_goes_on(tmp_path, monkeypatch):
    monkeypatch.setattr(log_output, "MAX_QUEUED_LINES", 3)
    written, is_reading, write = queue.SimpleQueue(), threading.Event(), os.write

    def write_slowly(descriptor, data):
        if descriptor != sys.stdout.fileno():
            return write(descriptor, data)
        written.put(data[:4])
        is_reading.wait()
        return len(data[:4])

    out, err = tmp_path / "out", tmp_path / "err"
    with as_standard_streams(out, err):
        monkeypatch.setattr(os, "write", write_slowly)
        with printing_in_background():
            click.echo("first")
            assert written.get() == b"firs"
            for number in range(10):
                click.echo(number)
            click.echo("a warning", err=True)
            until(lambda: err.read_text() == "a warning\n")
            is_reading.set()
    assert [written.get() for _ in range(written.qsize())] == [b"t\n", b"0\n", b"1\n", b"2\n"]
    assert err.read_text().splitlines()[1].startswith("dropped 7 lines of standard output, ")


def test_a_log_counts_its_dropped_lines_in_their_place_even_if_no_line_follows(monkeypatch):
    monkeypatch.setattr(log_output, "MAX_QUEUED_LINES", 2)
    lines = log_output._LineQueue("this log")
    handler = log_output._RateLimitedQueueHandler(lines)
    for burst in "abcde", "fgh":
        for text in burst:
            handler.emit(logging.makeLogRecord({"msg": text}))
        *kept, note = [json.loads(log_output.JsonFormatter().format(lines.get_nowait())) for _ in range(3)]
        assert [line["message"] for line in kept] == list(burst[:2]) and lines.empty()
        assert note["level"] == "WARNING" and note["message"].startswith(f"dropped {len(burst) - 2} line")


@pytest.mark.parametrize(("write_seconds", "waited"), [(0.25, 5), (1.0, 10), (1000.0, 2)])
def test_the_exit_waits_for_a_slow_reader_but_not_for_ever(monkeypatch, write_seconds, waited):
    """The clock is simulated, and so is the thread, which has 20 lines to write."""
    monkeypatch.setattr(log_output._StreamWriter, "start", lambda self: None)
    writer, clock = log_output._StreamWriter(sys.stderr), SimpleNamespace(now=0.0)

    def sleep(_):
        clock.now += 0.25
        written = clock.now // write_seconds
        writer.lines.unfinished_tasks, writer._writing_since = 20 - written, written * write_seconds

    monkeypatch.setattr(log_output, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    writer.lines.unfinished_tasks = 20
    writer.wait_for_lines(0.0)
    assert clock.now == waited


def test_the_last_error_is_written_after_the_wait_for_a_hung_stdout(tmp_path, monkeypatch):
    is_reading, write = threading.Event(), os.write

    def write_slowly(descriptor, data):
        is_reading.wait() if descriptor == sys.stdout.fileno() else time.sleep(0.02)
        return write(descriptor, data)

    err = tmp_path / "err"
    with as_standard_streams(tmp_path / "out", err):
        monkeypatch.setattr(os, "write", write_slowly)
        with printing_in_background():
            click.echo("unread")
        click.echo("the last error", err=True)
        written = err.read_text()
        is_reading.set()
    assert written == "the last error\n"


def test_streams_that_a_program_has_redirected_are_left_alone(capsys):
    with printing_in_background():
        print("a line")
        assert capsys.readouterr().out == "a line\n"


@pytest.mark.processes
def test_the_archiver_goes_on_and_ends_at_sigterm(tmp_path):
    """One archiver has each kind of reader. The first prints JSON, and the second makes backups."""
    options = {"hangs": ["-o", "json"], "exits": ["--backup-every", "1s"]}
    with LiveCluster(groups=1, replicas=1, controllers=1, shards=1) as live, ExitStack() as stack:
        clerk, archivers = stack.enter_context(live.clerk()), []
        for reader, more in options.items():
            pipe = stack.enter_context(unread_pipe(reader))
            command = [*SHARDKV, "backup", "archive", str(tmp_path / reader), "--interval", "0.1", *more]
            archiver = subprocess.Popen(command, env=os.environ | live.environment, stdout=pipe, stderr=pipe)
            stack.enter_context(archiver)
            stack.callback(archiver.kill)
            archivers.append(archiver)

        def have_grown():
            clerk.incr("counter")
            assert [archiver.poll() for archiver in archivers] == [None, None]
            return all(len(list((tmp_path / reader).glob("archive/*/*/*"))) > 5 for reader in options)

        until(have_grown)
        until(lambda: len(json.loads(live.run("backup", "list", str(tmp_path / "exits"), "-o", "json"))) > 1)
        for archiver in archivers:
            archiver.send_signal(signal.SIGTERM)
        assert [archiver.wait() for archiver in archivers] == [130, 130]


@pytest.mark.processes
def test_up_ends_in_order_after_its_reader_has_exited(tmp_path):
    """Ctrl-C ends `tee` too, in `shardkv up | tee log`."""
    sizes = ["--groups", "1", "--replicas", "1", "--controllers", "1"]
    command = [*SHARDKV, "up", "--ephemeral", *sizes, "--port", str(free_port_base(20))]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as up:
        try:
            assert any(b"Ctrl-C" in line for line in up.stdout)
        finally:
            up.stdout.close()
            up.send_signal(signal.SIGINT)
    assert up.returncode == 0 and not (tmp_path / "data" / "cluster.json").exists()


PROXY = """
import logging
from shardkv_ops.cli.run.serve import serve
from shardkv_addons.proxy import run
run.run_proxy = lambda *arguments, **options: logging.getLogger("shardkv.resp").warning("a warning")
serve.main(["redis", "--controllers", "127.0.0.1:1"], standalone_mode=False)
"""


@pytest.mark.processes
def test_a_warning_does_not_block_a_proxy():
    with unread_pipe("hangs") as pipe:
        assert subprocess.run([sys.executable, "-c", PROXY], stderr=pipe, timeout=60).returncode == 0


@pytest.mark.processes
def test_a_proxy_writes_its_last_warning_before_it_exits():
    slow_disk = "import os, time; write = os.write; os.write = lambda *given: time.sleep(0.2) or write(*given)"
    done = subprocess.run([sys.executable, "-c", slow_disk + PROXY], capture_output=True, timeout=60)
    assert done.stderr == b"a warning\n"


SERVER = """
import logging, pathlib
from shardkv_ops.observe.exporting import log_output
log_output.FLUSH_SECONDS = 0.1
log_output.configure("text", "INFO", pathlib.Path("log"))
logging.info("stopping")
"""


@pytest.mark.processes
@pytest.mark.parametrize("reader", ["hangs", "exits"])
def test_a_server_ends_although_its_log_is_not_read(reader):
    with unread_pipe(reader) as pipe:
        assert subprocess.run([sys.executable, "-c", SERVER], stderr=pipe, timeout=60).returncode == 0


@pytest.mark.processes
def test_a_server_logs_to_a_stream_that_a_program_has_redirected():
    program = f"import io, sys; sys.stderr = io.StringIO(); sys.stderr.write = sys.stdout.write{SERVER}"
    program = program.replace("log_output.FLUSH_SECONDS = 0.1", "")
    assert subprocess.check_output([sys.executable, "-c", program], timeout=60).endswith(b"root stopping\n")


AUDITED = """
from shardkv.access.audit import AuditLog
from shardkv_ops.observe.exporting.log_output import queue_unhandled_warnings
queue_unhandled_warnings()
audit = AuditLog(None)
audit.record("login", who="app", allowed=True)
audit.close()
"""


@pytest.mark.processes
@pytest.mark.parametrize("reader", ["hangs", "exits"])
def test_a_proxy_ends_although_its_audit_lines_are_not_read(reader):
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with unread_pipe(reader) as pipe:
        done = subprocess.run([sys.executable, "-c", AUDITED], stderr=pipe, env=buffered, timeout=30)
    assert done.returncode == 0
