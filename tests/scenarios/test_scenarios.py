"""The scenario scripts give the output that is recorded in them.

After an intended change, record the output again and read the diff:

    REWRITE=1 python -m pytest tests/scenarios
"""

import os

import pytest

from tests.scenarios.scripts import SCRIPTS, current_text


@pytest.mark.smoke
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_a_scenario_gives_its_recorded_output(script):
    found = current_text(script)
    if os.environ.get("REWRITE"):
        script.write_text(found, encoding="utf-8")
    assert found == script.read_text(encoding="utf-8")
