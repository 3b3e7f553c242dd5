"""The stores that the benchmark measures: a cluster of any revision, and a real Redis."""

import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from bench.cpu import becomes_idle
from bench.live import free_port_base
from bench.pairs import ROOT, cluster_of, code_with_benchmarks, environment
from bench.patterns.cells import CLERK, Cell, Result
from bench.patterns.load import MAX_COUNT_SECONDS, max_warm_up_seconds
from bench.patterns.watchers import STARTS_PER_SECOND
from bench.redis_proxy import redis_process

# A process that takes this much longer than its work should, including its start, is taken to hang.
GRACE_SECONDS = 15.0
# A cluster is idle if it uses less than this many cores during one sample. Idle watchers stay below that.
IDLE_CORES = 0.25
IDLE_SAMPLE_SECONDS = 0.05
# A cluster that is still busy so long after its load has ended is replaced, which takes about as long.
DRAIN_SECONDS = 2.0


class Settings(NamedTuple):
    seconds: float
    timeout: float
    watchers: int


def run_load(code: Path, cell: Cell, address: str, settings: Settings) -> Result | None:
    """Run the load process with the code in `code`. Returns None if it crashes or hangs."""
    arguments = [json.dumps(cell), address, str(settings.seconds), str(settings.timeout)]
    max_seconds = max_warm_up_seconds(settings.timeout) + max(settings.seconds, MAX_COUNT_SECONDS)
    try:
        done = subprocess.run(
            [sys.executable, "-m", "bench.patterns.load", *arguments],
            cwd=code,
            env=environment(code),
            capture_output=True,  # The clerks of a collapsed cell log many warnings.
            text=True,
            timeout=max_seconds + GRACE_SECONDS,
            check=True,
        )
    except subprocess.TimeoutExpired:
        print(f"the load process has hung in {cell}", file=sys.stderr)
    except subprocess.CalledProcessError as error:
        print(f"the load process has failed in {cell}:\n{error.stderr[-2000:]}", file=sys.stderr)
    else:
        return Result(*json.loads(done.stdout))
    return None


class Redis:
    """A `redis-server` that syncs each write. It keeps no work of a closed connection."""

    def __init__(self, port: int, settings: Settings) -> None:
        self._address, self._settings = f"127.0.0.1:{port}", settings

    def measure(self, cell: Cell) -> Result | None:
        return run_load(ROOT, cell, self._address, self._settings)


class Revision:
    """A revision's own servers, Redis proxy and clerk. The cluster starts when a cell needs it."""

    def __init__(self, code: Path, settings: Settings) -> None:
        self._code, self._settings = code, settings
        self._running = ExitStack()
        self._pids: list[int] = []
        self._controllers = self._proxy = ""
        self._has_watchers = False

    def measure(self, cell: Cell) -> Result | None:
        """Measure a cell, and leave no work behind that could slow the next measurement of any store."""
        needs_watchers = cell.pattern == "watched"
        if self._has_watchers and not needs_watchers:
            self.stop()
        if not self._pids:
            self._start()
        if needs_watchers and not self._has_watchers:
            self._start_watchers()
        address = self._controllers if cell.front_end == CLERK else self._proxy
        result = run_load(self._code, cell, address, self._settings)
        if result is None or not becomes_idle(self._pids, IDLE_CORES, IDLE_SAMPLE_SECONDS, DRAIN_SECONDS):
            self.stop()
        return result

    def stop(self) -> None:
        for pid in self._pids:  # A graceful stop would wait for the backlog.
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._pids, self._has_watchers = [], False
        self._running.close()

    def _start(self) -> None:
        port = free_port_base(1)
        manifest = self._running.enter_context(cluster_of(self._code, "--redis-port", str(port)))
        self._pids = [process["pid"] for process in manifest["processes"]]
        self._controllers, self._proxy = ",".join(manifest["controllers"]), f"127.0.0.1:{port}"

    def _start_watchers(self) -> None:
        count = self._settings.watchers
        watchers = subprocess.Popen(
            [sys.executable, "-m", "bench.patterns.watchers", self._controllers, str(count)],
            cwd=self._code,
            env=environment(self._code),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._running.enter_context(watchers)
        self._running.callback(watchers.kill)
        assert watchers.stdout is not None
        # The limit is generous, because each watcher's own calls have a timeout.
        has_output, _, _ = select.select(
            [watchers.stdout], [], [], count / STARTS_PER_SECOND + 4 * GRACE_SECONDS
        )
        if not has_output or not watchers.stdout.readline():
            raise SystemExit(f"{count:,} watchers could not start. Try fewer with --watchers")
        self._has_watchers = True


@contextmanager
def open_revision(revision: str, settings: Settings) -> Iterator[Revision]:
    with code_with_benchmarks(revision) as code:
        store = Revision(code, settings)
        try:
            yield store
        finally:
            store.stop()


@contextmanager
def open_redis(settings: Settings) -> Iterator[Redis]:
    with redis_process() as (port, _):
        yield Redis(port, settings)
