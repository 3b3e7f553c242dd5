"""Nothing grows with the age of a cluster, beyond what `bounds.py` states."""

from contextvars import Context

import pytest

from tests.aging.census import SCENARIOS, find_growth

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_nothing_grows_beyond_its_bound(scenario):
    # Every task would inherit the context variables that earlier tests have left, and count their items.
    growth = Context().run(find_growth, scenario)
    assert not growth, f"these counts have grown: {growth}"
