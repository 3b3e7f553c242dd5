"""The project's source files as the layout tests read them: their syntax trees and their imports."""

import ast
import os
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

from shardkv import raft

ROOT = Path(__file__).parent.parent.parent
# The folder with the README, docs/ and examples/ whose programs run. `compat/test_last_manual.py` changes it.
MANUAL = Path(os.environ.get("MANUAL_UNDER_TEST", ROOT))
PACKAGES = ("wire", "raft", "shardctrler", "client", "shardkv", "shardkv_ops", "shardkv_addons", "bench")
# These packages lie beside `shardkv`, and are imported as its subpackages through links in `shardkv/`.
MOUNTED = PACKAGES[:4]
PARTS = PACKAGES[4:7]  # The installed packages of the store, its operations and the add-ons.
# The file that defines each name of Raft's interface.
RAFT_FILES = {
    name: f"raft/{module.replace('.', '/')}.py" for module, names in raft.INTERFACE.items() for name in names
}


def page_named(name: str) -> Path:
    """The page of the manual with this file name, in whichever folder it lies."""
    (page,) = (MANUAL / "docs").rglob(name)
    return page


@dataclass(frozen=True)
class Import:
    module: str  # This follows the folders: `raft.replica`, not `shardkv.raft.replica`.
    name: str  # The imported name, which is empty for `import module`.
    file: str  # The project file that is imported, or empty for an external module.

    @property
    def top(self) -> str:
        return self.module.split(".")[0]


@dataclass(frozen=True)
class Source:
    name: str  # The path from the repository's root.
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text)

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """Every node, except those that only say whether a name is read or written."""
        nodes: list[ast.AST] = [self.tree]
        for node in nodes:  # `ast.walk` takes much longer.
            for value in vars(node).values():
                if type(value) is list:
                    nodes += [each for each in value if isinstance(each, ast.AST)]
                elif isinstance(value, ast.AST) and not isinstance(value, ast.expr_context):
                    nodes.append(value)
        return nodes

    @property
    def package(self) -> str:
        return self.name.split("/")[0]

    @property
    def layer(self) -> str:
        """The folder of one of the three parts to which the file belongs, or empty for other files."""
        parts = self.name.split("/")
        return parts[1] if parts[0] in PARTS and len(parts) > 2 else ""

    @cached_property
    def imports(self) -> list[Import]:
        """All imports, also those inside functions and those for type checkers only."""
        found = []
        for node in self.nodes:
            if isinstance(node, ast.Import):
                found += [_import(alias.name, "") for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                found += [_import(node.module or "", alias.name) for alias in node.names]
        return found


@cache
def _import(module: str, name: str) -> Import:
    top, _, rest = module.partition(".")
    if top == "shardkv" and (rest or name).split(".")[0] in MOUNTED:
        module, name = rest or name, name if rest else ""
    if top not in (*PACKAGES, "tests"):
        return Import(module, name, "")
    if module == "raft" and name in RAFT_FILES:
        return Import(module, name, RAFT_FILES[name])
    for candidate in (f"{module}.{name}" if name else module, module):
        path = candidate.replace(".", "/")
        for file in (f"{path}.py", f"{path}/__init__.py"):
            if (ROOT / file).exists():
                return Import(module, name, file)
    return Import(module, name, module.replace(".", "/") + ".py")


@cache
def sources() -> list[Source]:
    """Return every source file of the layered packages, without generated code."""
    paths = (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py")))
    return [
        Source(str(path.relative_to(ROOT)), path.read_text())
        for path in paths
        if "_pb2" not in path.name and not any(parent.is_symlink() for parent in path.parents)
    ]


def find_import_cycle(files: list[Source]) -> list[str]:
    """A cycle of files that import each other; empty if there is none."""
    graph = {each.name: sorted({found.file for found in each.imports} - {"", each.name}) for each in files}
    done: set[str] = set()

    def visit(file: str, way: list[str]) -> list[str]:
        if file in way:
            return [*way[way.index(file) :], file]
        if file not in done:
            for other in graph.get(file, ()):
                if found := visit(other, [*way, file]):
                    return found
            done.add(file)
        return []

    return next((found for file in sorted(graph) if (found := visit(file, []))), [])


def dotted(node: ast.AST) -> str:
    """`a.b.c` as text, with "?" for parts that are not names. (`ast.unparse` of every node would take
    seconds.)
    """
    if isinstance(node, ast.Attribute):
        return f"{dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else "?"
