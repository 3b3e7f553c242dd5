"""Real Celery processes for tests: workers, beat and commands that share one cluster, prefix and journal."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from shardkv import QueueStats
from tests.addons.celery.application import make_app, runs
from tests.check.sources import ROOT
from tests.helpers.waiting import until

CELERY = [sys.executable, "-m", "celery", "-A", "tests.addons.celery.worker_app"]
CLAIM_TTL = 4
WAIT = 60  # No test waits this long unless it fails.


class Process:
    def __init__(self, arguments: list[str], environment: dict[str, str], log: Path) -> None:
        self._log = log
        with log.open("w") as output:
            self.popen = subprocess.Popen(
                [*CELERY, *arguments], env=environment, cwd=ROOT, stdout=output, stderr=output, process_group=0
            )

    @property
    def log(self) -> str:
        return self._log.read_text()

    def ready(self) -> Process:
        until(lambda: " ready." in self.log or self.popen.poll() is not None)
        assert self.popen.poll() is None, self.log
        return self

    def stop(self, number: int = signal.SIGTERM) -> int:
        self.popen.send_signal(number)
        return self.popen.wait(WAIT)

    def kill(self) -> None:
        if self.popen.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.popen.pid, signal.SIGKILL)
            self.popen.wait()


class Site:
    def __init__(self, url: str, directory: Path, **settings: object) -> None:
        self.directory = directory
        self._journal = directory / "journal"
        settings = {
            "broker_transport_options": {"claim_ttl": CLAIM_TTL, "max_attempts": 3},
            "worker_lost_wait": 0.1,
            **settings,
        }
        self._environment = os.environ | {
            "TEST_URL": url,
            "TEST_JOURNAL": str(self._journal),
            "TEST_SETTINGS": json.dumps(settings),
        }
        self._processes: dict[str, Process] = {}
        self.app = make_app(url, self._journal, **settings)

    def __enter__(self) -> Site:
        return self

    def __exit__(self, *_: object) -> None:
        for name, process in self._processes.items():
            process.kill()
            print(f"--- {name}\n{process.log[-4000:]}")  # pytest shows it after a failure.
        self.app.close()

    def start(self, name: str, *arguments: str, **variables: str) -> Process:
        log = self.directory / f"{name}.log"
        self._processes[name] = Process(list(arguments), self._environment | variables, log)
        return self._processes[name]

    def worker(self, name: str, *options: str, **variables: str) -> Process:
        """Start a worker for the queue of the same name."""
        return self.start(
            name, "worker", "-n", f"{name}@test", "-Q", name, "-c2", "-linfo", *options, **variables
        )

    def command(self, *arguments: str) -> str:
        done = subprocess.run(
            [*CELERY, *arguments], env=self._environment, cwd=ROOT, capture_output=True, text=True, timeout=WAIT
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def task(self, name: str, *arguments: object, queue: str = "main", **options: object):
        """Return the signature of a task."""
        return self.app.tasks[name].s(*arguments).set(queue=queue, **options)

    def runs(self, tag: str) -> list[float]:
        return runs(self._journal, tag)

    def noted(self) -> set[str]:
        """Return the tags in the journal."""
        lines = self._journal.read_text().splitlines() if self._journal.exists() else []
        return {line.split()[0] for line in lines}

    def close_gate(self, tag: str) -> None:
        """Only the gate "child", at which a pool's new children wait, is open until it is closed."""
        self.app.tasks["note"](f"{tag}-close")

    def open_gate(self, tag: str) -> None:
        self.app.tasks["note"](f"{tag}-open")

    def stats(self, queue: str) -> QueueStats:
        transport = self.app.connection_for_read().transport
        return transport.store.queue(queue, transport.options).stats()

    def is_empty(self, queue: str) -> bool:
        return self.stats(queue) == QueueStats(0, 0, 0, 0, None)
