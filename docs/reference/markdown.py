"""Writes Markdown. A page is a sequence of blocks, which blank lines separate."""

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence

WIDTH = 112


def code(text: str) -> str:
    return f"`{text}`"


def enumerated(items: Iterable[str], conjunction: str = "and") -> str:
    """Join the items as a sentence does: "a, b and c"."""
    *others, last = items
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def link(heading: str, text: str = "") -> str:
    """A link to a heading of the same page. Its text is the heading, unless `text` is given."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[`{text or heading}`](#{anchor})"


def fenced(text: str, language: str) -> str:
    return f"```{language}\n{text}\n```"


def paragraph(text: str) -> str:
    return textwrap.fill(text, WIDTH, break_on_hyphens=False, break_long_words=False)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table without its empty columns, or no block if there are no rows."""
    cells = [[" ".join(cell.split()).replace("|", r"\|") for cell in row] for row in rows]
    columns = [(title, "---", *column) for title, *column in zip(header, *cells, strict=True) if any(column)]
    return "\n".join("| " + " | ".join(row) + " |" for row in zip(*columns, strict=True))


def inline(text: str) -> str:
    """Convert plain text to Markdown: keep `code` and a *term*, mark options as code, and escape the rest."""
    parts = re.split(r"(`[^`]+`|(?<![\w-])--[a-z][\w-]*)", text)
    parts[::2] = [re.sub(r"([*\\~]|<(?=[\w/])|(?<!\w)_)", r"\\\1", part) for part in parts[::2]]
    parts[::2] = [re.sub(r"(?<!\S)\\\*([a-z]+)\\\*", r"*\1*", part) for part in parts[::2]]
    parts[1::2] = [f"`{part.strip('`')}`" for part in parts[1::2]]
    return "".join(parts)


def prose(text: str, language: str) -> Iterator[str]:
    """Convert a docstring or help text. A paragraph is code if it is indented or has click's \\b."""
    for paragraph in re.split(r"\n\n+(?! )|(?<=[:.])\n\n(?= )", text):
        if literal := re.fullmatch(r"\x08\n(?:([^\n]+:)\n)?(.*)", paragraph, re.DOTALL):
            yield inline(literal[1] or "")
            yield fenced(textwrap.dedent(literal[2]), "text")
        elif paragraph.startswith("    "):
            yield fenced(textwrap.dedent(paragraph), language)
        else:
            yield inline(paragraph)
