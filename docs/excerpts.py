"""Copies excerpts of the source into the chapters of the tour, so that they cannot go stale.

A chapter asks for an excerpt with a marker, which a fenced block follows:

    <!-- excerpt: raft/protocol/core.py::Raft.propose -->
    <!-- excerpt: raft/wal.py::Wal.append from "text of the first line" to "text of the last line" -->
    <!-- excerpt: docs/internals/tour/bugs/vote-twice.patch -->

The symbol is a function, a class, a member of a class or a constant. `from` and `to` are optional, and each
selects the first line that contains its text. Without a symbol, they select from the whole file.
"""

import ast
import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
MARKER_START = "<!-- excerpt:"
MARKER_AND_BLOCK = re.compile(
    r"""
    (?P<marker>
        <!--\ excerpt:\ (?P<file>[\w./-]+)
        (?: ::(?P<symbol>[\w.]+) )?
        (?: \ from\ "(?P<first>[^\n]+?)" )?
        (?: \ to\ "(?P<last>[^\n]+?)" )?
        \ -->
    )\n
    ```(?P<language>\w+)\n
    .*?
    ^```$
    """,
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)


class BadExcerpt(Exception):
    """A marker is malformed, or names something that the source does not have."""


def fill_excerpts(chapter: str) -> str:
    """Return the text of a chapter with the current source in each of its excerpts."""
    filled, count = MARKER_AND_BLOCK.subn(_filled_block, chapter)
    if count != chapter.count(MARKER_START):
        raise BadExcerpt("a marker is malformed, or no fenced block follows it")
    return filled


def _filled_block(match: re.Match[str]) -> str:
    file, symbol = match["file"], match["symbol"]
    try:
        lines = _lines_of(ROOT / file, symbol)
        lines = _select(lines, match["first"], match["last"])
    except BadExcerpt as error:
        raise BadExcerpt(f"{match['marker']}: {error}") from None
    code = textwrap.dedent("\n".join(lines))
    if file.endswith(".py"):
        # The marker is invisible on the rendered page, so the block itself says where the code is.
        origin = f"{file}::{symbol}" if symbol else file
        code = f"# {origin}\n{code}"
    return f"{match['marker']}\n```{match['language']}\n{code}\n```"


def _lines_of(path: Path, symbol: str | None) -> list[str]:
    if not path.is_file():
        raise BadExcerpt("there is no such file")
    text = path.read_text(encoding="utf-8")
    lines = text.splitlines()
    if path.suffix == ".patch":
        return [line.rstrip() for line in lines if not line.startswith(("diff --git ", "index "))]
    if symbol is None:
        return lines
    node = _definition(ast.parse(text), symbol)
    decorators = getattr(node, "decorator_list", [])
    start = min(each.lineno for each in [node, *decorators]) - 1
    # A comment directly above a definition explains it.
    while start > 0 and lines[start - 1].lstrip().startswith("#"):
        start -= 1
    return lines[start : node.end_lineno]


def _definition(module: ast.Module, symbol: str) -> ast.stmt:
    scope: list[ast.stmt] = module.body
    for name in symbol.split("."):
        found = [statement for statement in scope if _defined_name(statement) == name]
        if not found:
            raise BadExcerpt(f"the file does not define {symbol}")
        definition = found[-1]  # Any earlier ones are overloads.
        scope = getattr(definition, "body", [])
    return definition


def _defined_name(statement: ast.stmt) -> str | None:
    match statement:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
    return None


def _select(lines: list[str], first: str | None, last: str | None) -> list[str]:
    if first is not None:
        lines = lines[_index_of(lines, first) :]
    if last is not None:
        end = _index_of(lines, last) + 1
        # A line that only closes a bracket belongs to the statement before it.
        while end < len(lines) and lines[end].strip() in (")", "]", "}"):
            end += 1
        lines = lines[:end]
    return lines


def _index_of(lines: list[str], text: str) -> int:
    for index, line in enumerate(lines):
        if text in line:
            return index
    raise BadExcerpt(f"no line contains {text!r}")
