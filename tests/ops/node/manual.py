"""Finds the shell blocks of a procedure in the operator's pages."""

import re

from tests.check.shell_blocks import shell_blocks


def blocks(heading, page="deploy"):
    return [block.text for block in shell_blocks(f"docs/{page}.md") if re.match(heading, block.heading)]


def steps(heading):
    """The shell blocks of a procedure."""
    return [each.text for each in shell_blocks("docs/failures.md") if each.heading == heading]
