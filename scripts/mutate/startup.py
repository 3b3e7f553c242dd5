"""The `sitecustomize` of the copy, which every Python process of a test runs first.

It imports replaced modules instead of the original ones, and provides the probes of `coverage.py` as builtins.
The flags that the probes set are in a shared file, so a test's subprocesses count too.
"""

import builtins
import marshal
import mmap
import os
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any

CODE_VARIABLE = "MUTATE_CODE"  # The folder of replacements, which has one file for each replaced module.
FLAGS_VARIABLE = "MUTATE_FLAGS"  # The file of flags, which has one byte for each probe.

_get_original_code = SourceFileLoader.get_code


def _get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
    folder = os.environ.get(CODE_VARIABLE)
    if not folder or not os.path.exists(os.path.join(folder, name)):
        return _get_original_code(loader, name)
    with open(os.path.join(folder, name), "rb") as file:
        return marshal.loads(file.read())


def open_flags(path: str) -> mmap.mmap:
    """Let the probes of this process and of its future children set their flags in this file."""
    os.environ[FLAGS_VARIABLE] = path
    with open(path, "r+b") as file:
        flags = mmap.mmap(file.fileno(), 0)

    def clause(flag: int, deciding: bool, is_last: bool, value: Any) -> Any:
        # The last clause also matters if it provides the result, as in `timeout or DEFAULT`.
        if (is_last and type(value) is not bool) or bool(value) is deciding:
            flags[flag] = 1
        return value

    def comparison(flag: int, left: Any, right: Any, compare: Callable[[Any, Any], Any]) -> Any:
        if left == right:
            flags[flag] = 1
        return compare(left, right)

    vars(builtins).update(_probe_flags=flags, _probe_clause=clause, _probe_comparison=comparison)
    return flags


if __name__ == "sitecustomize":
    import operator

    vars(builtins).update(_probe_operator=operator)
    SourceFileLoader.get_code = _get_code  # type: ignore[method-assign, assignment]
    if FLAGS_VARIABLE in os.environ:
        open_flags(os.environ[FLAGS_VARIABLE])
