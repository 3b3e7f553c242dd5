"""The module that `celery -A` loads in a test's worker. Its settings come from the environment."""

import json
import os
import time
from pathlib import Path

from celery import signals

from tests.addons.celery.application import make_app, runs

JOURNAL = Path(os.environ["TEST_JOURNAL"])

app = make_app(os.environ["TEST_URL"], JOURNAL, **json.loads(os.environ["TEST_SETTINGS"]))
app.set_default()


@signals.worker_process_init.connect
def delay_the_child(**_):
    """Stand for a child that opens connections or loads a model before it can run a task."""
    time.sleep(float(os.environ.get("TEST_CHILD_START_SECONDS", "0")))
    if runs(JOURNAL, "child-close"):
        app.tasks["gated"]("child")
