"""The Celery application of these tests. It does not import shardkv: its settings alone select it.

Tasks record their runs in a journal file, so that a test can count them without the cluster.
"""

import ctypes
import fcntl
import os
import signal
import time
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject, SoftTimeLimitExceeded

TRANSPORT = "shardkv.celery:Transport"


def runs(journal: Path, tag: str) -> list[float]:
    """Return the times at which a task has noted `tag`."""
    lines = journal.read_text().splitlines(keepends=True) if journal.exists() else []
    return [float(line.split()[1]) for line in lines if line.startswith(f"{tag} ") and line.endswith("\n")]


def make_app(url: str, journal: Path, **settings: object) -> Celery:
    app = Celery("tests", set_as_current=False)
    app.conf.update({"broker_transport": TRANSPORT, "broker_url": url, "result_backend": url, **settings})

    def task(**options):
        return lambda function: app.task(name=function.__name__, shared=False, **options)(function)

    @task()
    def note(tag):
        with journal.open("a") as file:
            file.write(f"{tag} {time.time()}\n")
        return tag

    @task()
    def brief(tag, seconds):
        note(tag)
        time.sleep(seconds)

    def pass_gate(tag):
        """Note the run, and wait until the test notes TAG-open."""
        note(tag)
        while not runs(journal, f"{tag}-open"):
            time.sleep(0.05)
        return tag

    @task(acks_late=True)
    def gated(tag):
        return pass_gate(tag)

    @task()
    def gated_with_early_ack(tag):
        return pass_gate(tag)

    def keep_gil(tag):
        """Note the run. The first one waits in a C call, with the GIL, until the test unlocks the journal."""
        note(tag)
        if len(runs(journal, tag)) == 1:
            with journal.open() as file:
                ctypes.PyDLL(None).flock(file.fileno(), fcntl.LOCK_SH)

    @task(acks_late=True)
    def keeps_gil(tag):
        keep_gil(tag)

    @task()
    def keeps_gil_with_early_ack(tag):
        keep_gil(tag)

    @task(bind=True)
    def gated_then_retried(self, tag):
        if not self.request.retries:
            pass_gate(tag)
            raise self.retry(countdown=0)
        return tag

    @task(acks_late=True)
    def catches_soft_limit(tag):
        try:
            return pass_gate(tag)
        except SoftTimeLimitExceeded:
            return "interrupted"

    @task()
    def add(a, b):
        return a + b

    @task()
    def total(numbers):
        return sum(numbers)

    @task()
    def echo(value):
        return value

    @task()
    def text_of(size):
        return "x" * size

    @task(bind=True)
    def flaky(self):
        if self.request.retries < 2:
            raise self.retry(countdown=0.1)
        return self.request.retries

    @task(acks_late=True, reject_on_worker_lost=True)
    def poison(tag):
        note(tag)
        os.kill(os.getpid(), signal.SIGKILL)

    @task(acks_late=True, reject_on_worker_lost=True)
    def poison_until_gate_opens(tag):
        """Redis buries no task, so a test must be able to end the crashes."""
        if not runs(journal, f"{tag}-open"):
            brief(tag, 0.2)
            os.kill(os.getpid(), signal.SIGKILL)

    @task(acks_late=True)
    def rejects(tag):
        note(tag)
        raise Reject(requeue=True)

    @task()
    def on_error(request, error, traceback):
        note(f"errback-{request.id}")

    return app
