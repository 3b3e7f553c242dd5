"""Limits the code lines of each part. `python -m tests.check.parts` prints the present figures."""

import pytest

from tests.check.parts import PACKAGES_OF, code_lines, size_of
from tests.check.sources import Source

# Raising a ceiling takes a commit of its own, with the reason. See STYLE.md.
CEILINGS = {
    "store": 75_251,
    "operations": 27_278,
    "add-ons": 26_194,
}


@pytest.mark.smoke
@pytest.mark.parametrize("part", PACKAGES_OF)
def test_a_part_has_no_more_code_lines_than_its_ceiling(part):
    assert size_of(part) <= CEILINGS[part], "remove code, or raise the ceiling in a commit that says why"


def test_comments_docstrings_and_blank_lines_do_not_count():
    lines = [
        '"""A module."""',
        "",
        "def f():",
        '    """A docstring',
        '    of two lines."""',
        "    # A comment.",
        '    return "text"  # A comment beside code.',
    ]
    assert code_lines(Source("wire/example.py", "\n".join(lines))) == 2
