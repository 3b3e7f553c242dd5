"""The ownership protocol has its properties in every state of the small scopes."""

import pytest

from tests.ownership.scopes import CI, QUICK
from tests.ownership.search import search

CASES = [*QUICK, *(pytest.param(name, marks=pytest.mark.costly) for name in CI)]


@pytest.mark.parametrize("name", CASES)
def test_no_state_of_the_scope_violates_a_property(name):
    result = search((QUICK | CI)[name])
    assert result.has_passed, str(result)
    assert not result.unreached, "the scope checks less than it says"
