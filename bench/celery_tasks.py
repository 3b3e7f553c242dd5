"""The Celery application of `bench/celery_brokers.py`. Its tasks write their start times to a journal file."""

import os
import time

from celery import Celery

URL = os.environ["BENCH_URL"]
JOURNAL = os.environ["BENCH_JOURNAL"]

app = Celery("bench", broker=URL, backend=URL)
if URL.startswith("shardkv://"):
    app.conf.broker_transport = "shardkv.celery:Transport"


def note_start() -> None:
    with open(JOURNAL, "a") as journal:
        journal.write(f"{time.time():.6f}\n")


@app.task(ignore_result=True)
def plain() -> None:
    note_start()


@app.task(acks_late=True)
def with_result() -> int:
    note_start()
    return 1
