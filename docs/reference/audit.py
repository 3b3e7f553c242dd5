"""The audit log reference, from the two tables in the docstring of the module that writes the log."""

import re
from collections.abc import Iterator

from shardkv.access import audit

from .markdown import inline, table

INTRODUCTION = f"""\
# Audit log reference

Each line of the audit log is one JSON object. [Security](security.md#the-audit-log) explains where the files
are, how to search them, and which lines are summarized or dropped.

A line has only ASCII characters. Control characters are escaped, and a text is truncated after
{audit.MAX_TEXT} characters. The log never contains tokens, hashes of tokens, or values."""


def definitions(title: str) -> str:
    """Convert the indented rows after `title`. Two or more spaces separate a term from its definition."""
    text = audit.__doc__.split(f"{title}\n\n")[1].partition("\n\n")[0]
    rows = []
    for row in re.split(r"\n(?=    \S)", text):
        term, definition = re.split(r" {2,}", row.strip(), maxsplit=1)
        rows.append((f"`{term}`", inline(definition)))
    return table(["name", "meaning"], rows)


def audit_page() -> Iterator[str]:
    yield INTRODUCTION
    yield "## Fields"
    yield (
        "A field without a value is an empty string, or absent if the table says when it is present.\n"
        "Lines of the kinds `left-out` and `torn` have only `time`, `kind` and the fields that their rows name."
    )
    yield definitions("A line has these fields:")
    yield from ("## Kinds of events", definitions("These are the kinds:"))
