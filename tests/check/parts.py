"""Measures the three parts: their code lines, and what each add-on imports of the store and its operations.

`python -m tests.check.parts` prints the figures, and with the name of an add-on also its internal names.
"""

import ast
import sys

import shardkv
from scripts import unasync
from tests.check.sources import MOUNTED, Source, dotted, sources

PACKAGES_OF = {"store": (*MOUNTED, "shardkv"), "operations": ("shardkv_ops",), "add-ons": ("shardkv_addons",)}


def code_lines(source: Source) -> int:
    """Count the lines that are neither blank, nor a comment, nor part of a docstring."""
    docstrings = {
        number
        for node in source.nodes
        if isinstance(node, ast.Expr)
        and isinstance(node.value, ast.Constant)
        and isinstance(node.value.value, str)
        for number in range(node.lineno, node.end_lineno + 1)
    }
    lines = enumerate(map(str.strip, source.text.split("\n")), 1)
    return sum(bool(line) and not line.startswith("#") and number not in docstrings for number, line in lines)


def size_of(part: str) -> int:
    """Count the code lines of a part, without its generated files."""
    files = [source for source in sources() if source.package in PACKAGES_OF[part]]
    return sum(code_lines(source) for source in files if source.name not in unasync.MADE.values())


def addons() -> list[str]:
    return sorted({source.layer for source in sources() if source.package == "shardkv_addons"} - {""})


def internal_names(addon: str) -> set[tuple[str, str]]:
    """Return the names that an add-on takes from the other parts, with their files, except the public ones."""
    files = [source for source in sources() if source.name.startswith(f"shardkv_addons/{addon}/")]
    return {name for source in files for name in internal_names_in(source)}


def internal_names_in(source: Source) -> set[tuple[str, str]]:
    """If a whole module is imported, each attribute that is used counts. Protobuf's messages count as one."""
    aliases = {node.name: node.asname for node in source.nodes if isinstance(node, ast.alias) and node.asname}
    names = set()
    for found in source.imports:
        is_public = found.file == "shardkv/__init__.py" and found.name in ("", *shardkv.__all__)
        if not found.file or found.top == "shardkv_addons" or is_public:
            continue
        is_module = not found.name or found.file.endswith((f"/{found.name}.py", f"/{found.name}/__init__.py"))
        if is_module and "_pb2" not in found.file and found.name:
            used = [node for node in source.nodes if isinstance(node, ast.Attribute)]
            module = aliases.get(found.name, found.name)
            names |= {(found.file, node.attr) for node in used if dotted(node.value) == module}
        else:
            names.add((found.file, found.name))
    return names


def main() -> None:
    for part in PACKAGES_OF:
        print(f"{part}: {size_of(part):,} code lines")
    for addon in addons():
        names = internal_names(addon)
        files = sorted({file for file, _ in names})
        print(f"{addon}: {len(names)} internal names from {len(files)} files")
        for file in files if addon in sys.argv[1:] else ():
            print(f"    {file}: {', '.join(sorted(name for each, name in names if each == file))}")


if __name__ == "__main__":
    main()
