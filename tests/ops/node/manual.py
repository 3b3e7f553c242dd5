"""Finds the shell blocks of a procedure in the operator's pages."""

import re

from tests.check.shell_blocks import shell_blocks
from tests.check.sources import page_named


def blocks(heading, page="deploy"):
    return [block.text for block in shell_blocks(page_named(f"{page}.md")) if re.match(heading, block.heading)]


def steps(heading, page="failures"):
    """The shell blocks of a procedure."""
    return blocks(re.escape(heading) + "$", page)
