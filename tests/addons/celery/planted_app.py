"""A worker's application (`worker_app.py`) with the change that the variable PLANTED names."""

import os
import time
from pathlib import Path

from celery import signals
from celery.worker import request, strategy

from shardkv_addons.celery import internals
from tests.addons.celery.application import runs
from tests.addons.celery.worker_app import app

JOURNAL = Path(os.environ["TEST_JOURNAL"])


def slow_children():
    """Once the test has noted "slow", a new child starts only after it has noted "slow-open"."""

    @signals.worker_process_init.connect(weak=False)
    def wait(**_):
        if runs(JOURNAL, "slow"):
            app.tasks["note"]("child")
            while not runs(JOURNAL, "slow-open"):
                time.sleep(0.05)


def slow_exits():
    """A child exits only after the test has noted "exit-open"."""

    @signals.worker_process_shutdown.connect(weak=False)
    def wait(**_):
        app.tasks["gated"]("exit")


def rate_limit():
    app.tasks["note"].rate_limit = "1/h"


def missed_callback():
    """Celery takes the callback from the request's class."""

    def create_request_cls(base, task, pool, *arguments, **options):
        class Request(request.create_request_cls(base, task, pool, *arguments, **options)):
            def execute_using_pool(self, pool):
                self.on_success = type(self).on_success.__get__(self)
                return super().execute_using_pool(pool)

        return Request

    strategy.create_request_cls = create_request_cls


def bypass():
    """Celery's strategy passes requests straight to the pool."""
    default = strategy.default

    def bypassing(task, app, consumer, **options):
        consumer.on_task_request = lambda request: request.execute_using_pool(consumer.pool)
        return default(task, app, consumer, **options)

    strategy.default = bypassing


def renamed_in_pool():
    """The pool no longer has one of its private attributes."""
    internals.PREFORK_NAMES += " _renamed"


globals()[os.environ["PLANTED"]]()
