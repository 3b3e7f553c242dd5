"""The module that `celery -A` loads in a test's worker. Its settings come from the environment."""

import json
import os
from pathlib import Path

from tests.celery.application import make_app

app = make_app(
    os.environ["TEST_URL"], Path(os.environ["TEST_JOURNAL"]), **json.loads(os.environ["TEST_SETTINGS"])
)
app.set_default()
